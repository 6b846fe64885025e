//! Repairs of deleted pods, containers and volumes.

use super::cluster::{Cluster, Pod};
use super::node_loss::spread_members;
use crate::harness::load::Load;
use crate::harness::wait::until;
use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The result of a repair, or of a planned change.
#[derive(Debug)]
pub struct Repair {
    pub description: String,
    /// Until the cluster was settled.
    pub duration: Duration,
    /// The longest time without an acknowledged write.
    pub longest_gap: Duration,
}

impl Repair {
    /// A repair that has just finished.
    pub fn finished(description: impl Into<String>, start: Instant, load: &Load) -> Repair {
        Repair {
            description: description.into(),
            duration: start.elapsed(),
            longest_gap: load.longest_gap(),
        }
    }
}

impl std::fmt::Display for Repair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (duration, gap) = (self.duration.as_secs_f64(), self.longest_gap.as_secs_f64());
        write!(
            f,
            "{} in {duration:.1} s; longest gap between writes {gap:.2} s",
            self.description
        )
    }
}

pub fn names(pods: &[Pod]) -> Vec<&str> {
    pods.iter().map(|pod| pod.name.as_str()).collect()
}

/// The process of a member. All nodes share this machine's process table.
pub fn pid_of(member: &Pod) -> anyhow::Result<i32> {
    let flag = format!("--name={}", member.name);
    crate::harness::process::other_pids()
        .find(|pid| {
            std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| {
                line.split(|byte| *byte == 0)
                    .any(|argument| argument == flag.as_bytes())
            })
        })
        .with_context(|| format!("no process on this machine has the argument {flag}"))
}

pub async fn pod_deleted(cluster: &Cluster, load: &Load, n: usize) -> anyhow::Result<Repair> {
    let before = cluster.wait_settled(3, TIMEOUT).await?;
    let victim = before.get(n % 3).context("no pods")?;
    load.reset();
    let start = Instant::now();
    let delete = ["-n", &cluster.namespace, "delete", "pod", &victim.name, "--wait=false"];
    cluster.k8s.kubectl(&delete).await?;
    load.wait_for_write(TIMEOUT).await?;
    until(TIMEOUT, "the pod is replaced", || async {
        if cluster.pods().await?.iter().any(|pod| pod.uid == victim.uid) {
            bail!("{} still exists", victim.name)
        } else {
            Ok(())
        }
    })
    .await?;
    let after = cluster.wait_settled(3, Duration::from_secs(90)).await?;
    if !names(&after).contains(&victim.name.as_str()) {
        bail!("{} was replaced although its volume exists: {after:?}", victim.name);
    }
    Ok(Repair::finished("the member is back", start, load))
}

pub async fn container_killed(cluster: &Cluster, load: &Load, n: usize) -> anyhow::Result<Repair> {
    let before = cluster.wait_settled(3, TIMEOUT).await?;
    // In turn, because the kubelet delays repeated restarts of a container.
    let victim = before.get(n % 3).context("no pods")?;
    let pid = pid_of(victim)?;
    load.reset();
    let start = Instant::now();
    kill(Pid::from_raw(pid), Signal::SIGKILL)?;
    load.wait_for_write(TIMEOUT).await?;
    until(TIMEOUT, "the container is restarted", || async {
        let pods = cluster.pods().await?;
        match pods.iter().find(|pod| pod.uid == victim.uid) {
            Some(pod) if pod.restarts > victim.restarts && pod.ready => Ok(()),
            other => bail!("{other:?}"),
        }
    })
    .await?;
    cluster.wait_settled(3, TIMEOUT).await?;
    Ok(Repair::finished("the container is running again", start, load))
}

/// The member is replaced by one with another name.
pub async fn volume_deleted(cluster: &Cluster, load: &Load, n: usize) -> anyhow::Result<Repair> {
    let before = cluster.wait_settled(3, TIMEOUT).await?;
    let victim = before.get(n % 3).context("no pods")?;
    load.reset();
    let start = Instant::now();
    for kind in ["pvc", "pod"] {
        let delete = ["-n", &cluster.namespace, "delete", kind, &victim.name, "--wait=false"];
        cluster.k8s.kubectl(&delete).await?;
    }
    load.wait_for_write(TIMEOUT).await?;
    let description = format!("{} is replaced", victim.name);
    until(Duration::from_secs(150), &description, || async {
        let pods = cluster.pods().await?;
        if names(&pods).contains(&victim.name.as_str()) {
            bail!("{pods:?}")
        } else {
            Ok(())
        }
    })
    .await?;
    cluster.wait_settled(3, Duration::from_secs(120)).await?;
    let repair = Repair::finished("the member is replaced", start, load);
    spread_members(cluster).await?;
    Ok(repair)
}

/// All members come back with their volumes.
pub async fn all_pods_deleted(cluster: &Cluster, load: &Load) -> anyhow::Result<String> {
    let before = cluster.wait_settled(3, TIMEOUT).await?;
    load.reset();
    let start = Instant::now();
    let selector = format!("quorate.dev/cluster={}", cluster.name);
    let delete = [
        "-n",
        &cluster.namespace,
        "delete",
        "pods",
        "-l",
        &selector,
        "--wait=false",
    ];
    cluster.k8s.kubectl(&delete).await?;
    load.wait_for_write(Duration::from_secs(120)).await?;
    let after = cluster.wait_settled(3, Duration::from_secs(120)).await?;
    if names(&before) != names(&after) {
        bail!("members were replaced: {:?}, then {:?}", names(&before), names(&after));
    }
    Ok(Repair::finished("the same three members are back", start, load).to_string())
}
