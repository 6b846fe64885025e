//! Operators that are killed or hang.

use super::cluster::Cluster;
use super::install::{self, NAMESPACE};
use super::kubernetes::Kubernetes;
use super::repair::Repair;
use crate::harness::load::Load;
use crate::harness::wait::until;
use anyhow::{Context, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Between two deaths of the operator during a long case.
const KILL_INTERVAL: Duration = Duration::from_secs(25);

/// Pid of the operator. All nodes are on this machine.
pub fn pid() -> anyhow::Result<i32> {
    crate::harness::process::other_pids()
        .find(|pid| {
            std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| {
                let arguments: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
                arguments.first() == Some(&b"/usr/local/bin/quorate".as_slice())
                    && arguments.contains(&b"operator".as_slice())
            })
        })
        .context("the operator is not running")
}

/// Deletes the operator's pod without a grace period. The Deployment replaces it.
pub async fn delete_pod(k8s: &Kubernetes) -> anyhow::Result<()> {
    let delete = [
        "-n",
        NAMESPACE,
        "delete",
        "pods",
        "-l",
        "app.kubernetes.io/name=quorate",
        "--grace-period=0",
        "--force",
        "--wait=false",
    ];
    k8s.kubectl(&delete).await.map(drop)
}

/// Deletes it again and again, and counts. Returns the first error.
pub async fn kill_repeatedly(k8s: &Kubernetes, kills: &AtomicUsize) -> anyhow::Error {
    loop {
        tokio::time::sleep(KILL_INTERVAL).await;
        if let Err(error) = delete_pod(k8s).await {
            return error;
        }
        kills.fetch_add(1, Ordering::Relaxed);
    }
}

/// The operator is killed repeatedly while members are added and removed.
pub async fn killed(cluster: &Cluster, load: &Load) -> anyhow::Result<String> {
    cluster.wait_settled(3, TIMEOUT).await?;
    load.reset();
    let start = Instant::now();
    let mut kills = 0;
    for (replicas, delays) in [(5, [2, 5, 7]), (3, [1, 4, 6])] {
        let patch = format!("{{\"spec\":{{\"replicas\":{replicas}}}}}");
        cluster.patch(&patch).await?;
        for seconds in delays {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            delete_pod(&cluster.k8s).await?;
            kills += 1;
        }
        cluster.wait_settled(replicas, Duration::from_secs(240)).await?;
    }
    load.wait_for_write(TIMEOUT).await?;
    let hash = cluster.member_access().await?.check_equal_hashes().await?;
    Ok(format!(
        "{}; killed {kills} times; hash {hash}",
        Repair::finished("3 -> 5 -> 3", start, load)
    ))
}

/// A hanging operator is restarted by its liveness probe, and repairs a cluster afterwards.
pub async fn frozen(cluster: &Cluster) -> anyhow::Result<String> {
    cluster.wait_settled(3, TIMEOUT).await?;
    let frozen_pid = pid()?;
    let start = Instant::now();
    kill(Pid::from_raw(frozen_pid), Signal::SIGSTOP)?;
    let restarted = until(Duration::from_secs(150), "the operator is restarted", || async {
        match pid()? {
            new if new != frozen_pid => Ok(start.elapsed()),
            _ => bail!("it still hangs"),
        }
    })
    .await;
    // In case it was not restarted.
    let _ = kill(Pid::from_raw(frozen_pid), Signal::SIGCONT);
    let restarted = restarted?;
    let victim = cluster.pods().await?.first().context("no pods")?.clone();
    let delete = ["-n", &cluster.namespace, "delete", "pod", &victim.name, "--wait=false"];
    cluster.k8s.kubectl(&delete).await?;
    until(Duration::from_secs(90), "the operator recreates a pod", || async {
        let pods = cluster.pods().await?;
        let recreated = pods
            .iter()
            .any(|pod| pod.name == victim.name && pod.uid != victim.uid && pod.ready);
        if recreated { Ok(()) } else { bail!("{pods:?}") }
    })
    .await?;
    cluster.wait_settled(3, TIMEOUT).await?;
    Ok(format!(
        "restarted after {:.0} s, a deleted pod was back after {:.0} s",
        restarted.as_secs_f64(),
        start.elapsed().as_secs_f64()
    ))
}

/// Another release of the operator does nothing, and an event names the one that manages the cluster.
pub async fn other_release(cluster: &Cluster) -> anyhow::Result<String> {
    const OTHER: &str = "e2e-other-release";
    let before = cluster.wait_settled(3, TIMEOUT).await?;
    let k8s = &cluster.k8s;
    k8s.create_restricted_namespace(OTHER).await?;
    let start = Instant::now();
    let refused = match install::other_release(k8s, OTHER).await {
        Ok(()) => {
            until(Duration::from_secs(90), "an event names the first release", || async {
                let events = k8s.list(&["-n", &cluster.namespace, "events.events.k8s.io"]).await?;
                let names_it = |event: &serde_json::Value| {
                    let note = event["note"].as_str().unwrap_or_default();
                    note.contains("another release of the operator, in namespace quorate-system")
                };
                ensure!(events.iter().any(names_it), "{} events", events.len());
                Ok(())
            })
            .await
        }
        Err(error) => Err(error),
    };
    let named = start.elapsed().as_secs_f64();
    // In this time it would restart members, because its server image differs.
    tokio::time::sleep(Duration::from_secs(20)).await;
    let after = cluster.pods().await;
    k8s.run_tool("helm", &["uninstall", "other", "-n", OTHER, "--wait"], TIMEOUT)
        .await?;
    k8s.delete_namespace(OTHER).await?;
    refused?;
    let uids = |pods: &[super::cluster::Pod]| pods.iter().map(|pod| pod.uid.clone()).collect::<Vec<_>>();
    let after = after?;
    if uids(&before) != uids(&after) {
        bail!("members were restarted: {before:?}, then {after:?}");
    }
    Ok(format!("refused after {named:.0} s, no member was restarted"))
}
