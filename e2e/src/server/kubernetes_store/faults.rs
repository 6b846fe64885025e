//! Faults of the members while the workload runs.

use super::deployment;
use super::workload::{Amount, Progress};
use crate::harness::hanging_disk::HangingDisk;
use crate::harness::servers::Servers;
use crate::kube::kubernetes::Kubernetes;
use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long the killed member is down.
const DOWNTIME: Duration = Duration::from_secs(5);
/// Longer than an election, but shorter than the timeout of client connections.
const STALL: Duration = Duration::from_secs(8);
/// Longer than every timeout of members and API servers.
const HANG: Duration = Duration::from_secs(60);
/// Between the faults. A request that the first one made fail after seven seconds, etcd's timeout, is retried before the
/// second.
const PAUSE: Duration = Duration::from_secs(15);
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// Kills the leader after a third of the work, stalls the next leader after two thirds, and then the disk of the third. On a
/// Kubernetes with nodes, a Deployment is restarted at the same time. The disks are those of the members.
pub async fn inject(
    members: &mut Servers,
    disks: &mut [HangingDisk],
    progress: &Progress,
    amount: Amount,
    with_nodes: Option<&Kubernetes>,
) -> anyhow::Result<String> {
    let total = amount.config_maps + amount.leases;
    wait_for_objects(progress, total / 3).await;
    if let Some(k8s) = with_nodes {
        deployment::restart(k8s).await?;
    }
    let first = members.leader(LEADER_TIMEOUT).await?;
    let killed = progress.requests.elapsed();
    members.stop(first, Signal::SIGKILL).await?;
    tokio::time::sleep(DOWNTIME).await;
    members.start(first)?;
    members.leader(LEADER_TIMEOUT).await?;
    tokio::time::sleep(PAUSE).await;
    wait_for_objects(progress, total / 3 * 2).await;
    let second = members.leader(LEADER_TIMEOUT).await?;
    let pid = members.pid(second).context("the leader is not running")?;
    let stopped = progress.requests.elapsed();
    kill(Pid::from_raw(pid), Signal::SIGSTOP)?;
    tokio::time::sleep(STALL).await;
    kill(Pid::from_raw(pid), Signal::SIGCONT)?;
    members.leader(LEADER_TIMEOUT).await?;
    tokio::time::sleep(PAUSE).await;
    let third = members.leader(LEADER_TIMEOUT).await?;
    let hung = progress.requests.elapsed();
    disks[third].hang(HANG)?;
    disks[third].wait_until_it_responds().await?;
    let successor = members.leader(LEADER_TIMEOUT).await?;
    Ok(format!(
        "leader m{first} killed for {DOWNTIME:?} at {killed:.1} s, leader m{second} stopped for {STALL:?} at {stopped:.1} s, \
         disk of leader m{third} hung for {HANG:?} at {hung:.1} s, m{successor} leads after it"
    ))
}

async fn wait_for_objects(progress: &Progress, count: usize) {
    while progress.created.load(Ordering::Relaxed) < count {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
