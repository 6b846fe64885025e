//! Keeps the smallest volume busy for a long time, to show that deferred work does not pile up.
//!
//! The load runs in periods with one compaction each. A follower is killed in the second period, and replaced in the third.

use super::{AGEING_ROUNDS, BUSY, Case, Cluster, nodes};
use crate::bench::Options;
use crate::harness::access::Access;
use crate::harness::namespace::{Private, rerun_in_namespace};
use crate::harness::process::Programs;
use crate::harness::report::quantile;
use crate::harness::servers::Servers;
use anyhow::{Context, ensure};
use etcd_client::MemberAddOptions;
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

const PERIODS: u32 = 6;
const CASE: Case = Case {
    load: nodes(10_000, 0.1, 200, Some(200.0), 300_000),
    ..BUSY
};
const DOWNTIME: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_secs(1);

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    if let Some(passed) = rerun_in_namespace(Private::Mounts).await? {
        return Ok(passed);
    }
    let mut report = options.output.report("bench, 200 writes a second on 120 IOPS");
    let mut cluster = Cluster::start(programs, &programs.server, &[], &CASE).await?;
    let mut access = cluster.servers.access();
    let victim = usize::from(cluster.servers.leader(DOWNTIME).await? == 0);
    // A write that is sent to a member while it is killed must fail.
    access.endpoints.remove(victim);
    let load = CASE.load.prepare(&access).await?;
    // The first compaction follows at once. The second one removes this history.
    load.age(CASE.load.age / AGEING_ROUNDS).await?;
    let _watches = load.watch().await?;
    cluster.limit_volumes().await?;
    let mut client = access.client().await?;
    let term = client.status().await?.raft_term();
    let length = Duration::from_secs(options.seconds) / PERIODS;
    for period in 1..=PERIODS {
        let started = Instant::now();
        let (calls, compaction, fault, stalls) = tokio::join!(
            load.write_until(CASE.load.rate, started + length),
            async { load.compact_previous().await.map(|()| started.elapsed()) },
            disturb(period, &mut cluster.servers, victim, &access, started + length),
            watch_for_stalls(&access, started + length),
        );
        let status = client.status().await?;
        let outcome = (|| {
            let (compaction, fault, ()) = (compaction?, fault?, stalls?);
            let times = calls.check()?.times;
            ensure!(status.raft_term() == term, "the leader has changed");
            ensure!(compaction < length, "the compaction took {compaction:.0?}");
            Ok(format!(
                "{} writes, median {:.0} ms, p99 {:.0} ms; compaction {compaction:.0?}; file {} MiB, RSS {:.0} MiB{fault}",
                times.len(),
                quantile(&times, 0.5),
                quantile(&times, 0.99),
                status.db_size() >> 20,
                cluster.rss_mib(),
            ))
        })();
        report.check(&format!("period {period}"), outcome);
    }
    let verified = cluster.verify_and_stop(&load).await;
    report.check("the data", verified.map(|()| "no acknowledged write is lost"));
    Ok(report.finish())
}

/// Fails as soon as a member reports an error, such as a hung disk.
async fn watch_for_stalls(access: &Access, end: Instant) -> anyhow::Result<()> {
    while Instant::now() < end {
        for endpoint in &access.endpoints {
            let status = access.client_at(endpoint).await?.status().await?;
            ensure!(status.errors().is_empty(), "{endpoint} reports {:?}", status.errors());
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Causes the fault of a period, and describes how soon the member has caught up.
async fn disturb(
    period: u32,
    servers: &mut Servers,
    victim: usize,
    access: &Access,
    end: Instant,
) -> anyhow::Result<String> {
    if !matches!(period, 2 | 3) {
        return Ok(String::new());
    }
    let (mut client, endpoint) = (access.client().await?, servers.members[victim].client_url.clone());
    let status = access.client_at(&endpoint).await?.status().await?;
    servers.stop(victim, Signal::SIGKILL).await?;
    tokio::time::sleep(DOWNTIME).await;
    let started = Instant::now();
    let mut learner = None;
    if period == 2 {
        servers.start(victim)?;
    } else {
        client
            .member_remove(status.header().context("no header")?.member_id())
            .await?;
        let options = MemberAddOptions::new().with_is_learner();
        let added = client
            .member_add([servers.members[victim].peer_url.as_str()], Some(options))
            .await?;
        learner = added.member().map(etcd_client::Member::id);
        servers.start_empty(victim)?;
    }
    loop {
        let committed = client.status().await?.raft_index();
        tokio::time::sleep(POLL).await;
        let status = async { anyhow::Ok(access.client_at(&endpoint).await?.status().await?) }.await;
        if status.is_ok_and(|status| status.raft_applied_index() >= committed) {
            break;
        }
        ensure!(Instant::now() < end, "the member has not caught up");
    }
    let time = started.elapsed();
    if let Some(id) = learner {
        client.member_promote(id).await?;
    }
    let mut victim_only = access.clone();
    victim_only.endpoints = vec![endpoint];
    watch_for_stalls(&victim_only, end).await?;
    let which = if learner.is_some() { "new" } else { "killed" };
    Ok(format!("; a {which} member has caught up after {time:.0?}"))
}
