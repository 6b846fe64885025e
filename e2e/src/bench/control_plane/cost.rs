//! What the members of a cluster use.

use crate::harness::process::{cpu_seconds, own_memory_mib, rss_mib};
use crate::harness::servers::Servers;
use anyhow::Context;
use std::time::Instant;

/// The mean of the members.
#[derive(Debug, serde::Serialize)]
pub struct Cost {
    pub millicores: f64,
    pub resident_mib: f64,
    pub own_mib: f64,
    /// Not a number without `--memory`.
    pub working_set_mib: f64,
    pub database_mib: f64,
}

pub struct Meter {
    started: Instant,
    cpu_seconds: f64,
}

fn mean(servers: &Servers, figure: fn(i32) -> Option<f64>) -> anyhow::Result<f64> {
    let sum: Option<f64> = servers.pids().into_iter().map(figure).sum();
    Ok(sum.context("a member has exited")? / servers.members.len() as f64)
}

impl Meter {
    pub fn start(servers: &Servers) -> anyhow::Result<Meter> {
        Ok(Meter {
            started: Instant::now(),
            cpu_seconds: mean(servers, cpu_seconds)?,
        })
    }

    /// The CPU time since the start, and the current sizes.
    pub async fn read(&self, servers: &Servers) -> anyhow::Result<Cost> {
        let millicores = (mean(servers, cpu_seconds)? - self.cpu_seconds) / self.started.elapsed().as_secs_f64() * 1e3;
        let database_bytes = servers.metric("etcd_mvcc_db_total_size_in_bytes").await? / servers.members.len() as f64;
        let working_sets: anyhow::Result<f64> = servers.memory_groups.iter().map(|group| group.working_set_mib()).sum();
        Ok(Cost {
            working_set_mib: working_sets? / servers.memory_groups.len() as f64,
            millicores,
            resident_mib: mean(servers, rss_mib)?,
            own_mib: mean(servers, own_memory_mib)?,
            database_mib: database_bytes / f64::from(1 << 20),
        })
    }
}
