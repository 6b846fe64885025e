//! The backup of a large database: memory of its pod, duration, and latency of writes.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::s3::{BUCKET, S3Server, backup, create_secrets};
use crate::harness::load::{Load, Target};
use crate::harness::wait::until;
use anyhow::{Context, bail};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Memory limit of the backup's pod.
const MEMORY_LIMIT_MIB: u64 = 128;
const VALUE_BYTES: usize = 512 << 10;
/// Duration of the latency measurement before the backups.
const BASELINE: Duration = Duration::from_secs(15);

/// Backs up a database of random values under load, with each kind of verification.
pub async fn large_backup(k8s: &Kubernetes) -> anyhow::Result<String> {
    let mib: usize = std::env::var("QUORATE_KUBE_DATABASE_MIB")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(200);
    let s3 = S3Server::start(k8s).await?;
    let cluster = Cluster::quick_start(k8s, "e2e-large").await?;
    create_secrets(k8s, &cluster.namespace).await?;
    let access = cluster.access().await?;
    let mut client = access.client().await?;
    let count = (mib << 20) / VALUE_BYTES;
    for number in 0..count {
        let mut value = vec![0_u8; VALUE_BYTES];
        rand::fill(&mut value[..]);
        client
            .put(format!("large/{number}"), value, None)
            .await
            .with_context(|| format!("value {number} of {count}"))?;
    }
    let load = Load::start(Target::Fixed(access), "steady/", Duration::from_millis(10))?;
    load.reset();
    tokio::time::sleep(BASELINE).await;
    let mut results = vec![format!("p99 of writes {:.1} ms before", milliseconds(load.p99()))];
    let timeout = Duration::from_secs(120 + mib as u64 / 2);
    for verify in ["Hash", "Restore"] {
        let result = take_backup(&cluster, &s3, &load, verify, timeout).await;
        results.push(result.with_context(|| format!("verify: {verify}"))?);
    }
    let size = client.status().await?.db_size() >> 20;
    load.stop().await;
    s3.stop().await?;
    k8s.delete_namespace(&cluster.namespace).await?;
    Ok(format!("{size} MiB; {}", results.join("; ")))
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// Takes a backup in a pod with a memory limit.
async fn take_backup(
    cluster: &Cluster,
    s3: &S3Server,
    load: &Load,
    verify: &str,
    timeout: Duration,
) -> anyhow::Result<String> {
    let (k8s, namespace) = (&cluster.k8s, cluster.namespace.as_str());
    let name = format!("with-{}", verify.to_lowercase());
    let destination = s3.destination(BUCKET, "s3", ", prefix: large");
    let spec = format!("  verify: {verify}\n  resources: {{limits: {{memory: {MEMORY_LIMIT_MIB}Mi}}}}\n");
    let manifest = backup(&name, &cluster.name, &destination, &spec);
    let manifest = manifest.replace("timeout: 90s", &format!("timeout: {}s", timeout.as_secs()));
    load.reset();
    let start = Instant::now();
    k8s.apply(namespace, &manifest).await?;
    // A single call, because polling with kubectl would slow down the writes more than the backup.
    let (object, timeout_flag) = (
        format!("etcdbackup/{name}"),
        format!("--timeout={}s", timeout.as_secs()),
    );
    let wait = [
        "-n",
        namespace,
        "wait",
        "--for=jsonpath={.status.phase}=Completed",
        &object,
        &timeout_flag,
    ];
    let mut memory = PodMemory::default();
    let pod = format!("{name}-backup");
    let output = tokio::select! {
        output = k8s.run_tool("kubectl", &wait, timeout + Duration::from_secs(10)) => output?,
        error = watch_memory(cluster, &pod, &mut memory) => return Err(error),
    };
    let (elapsed, p99) = (start.elapsed().as_secs_f64(), load.p99());
    let (anonymous, peak) = (memory.anonymous >> 20, memory.peak >> 20);
    if output.code != Some(0) {
        let status = k8s.get(&["-n", namespace, &object]).await?["status"].clone();
        bail!("not completed after {elapsed:.0} s with {anonymous} MiB of memory: {status}");
    }
    if anonymous == 0 || peak > MEMORY_LIMIT_MIB {
        bail!("the pod used {peak} MiB, {anonymous} MiB of them anonymous, of {MEMORY_LIMIT_MIB} MiB");
    }
    Ok(format!(
        "verify {verify} in {elapsed:.1} s, {anonymous} MiB of memory ({peak} MiB with the page cache), p99 {:.1} ms",
        milliseconds(p99)
    ))
}

/// Maximum memory of a pod, in bytes.
#[derive(Default)]
struct PodMemory {
    anonymous: u64,
    /// Including the page cache.
    peak: u64,
}

/// Measures the memory of a pod until it fails to do so.
async fn watch_memory(cluster: &Cluster, pod: &str, memory: &mut PodMemory) -> anyhow::Error {
    let description = format!("pod {pod} has a cgroup");
    let found = until(Duration::from_secs(60), &description, || async {
        let object = cluster.k8s.get(&["-n", &cluster.namespace, "pod", pod]).await?;
        let uid = object["metadata"]["uid"].as_str().context("no uid")?;
        find_cgroup(uid).with_context(|| format!("no pod{uid} below /sys/fs/cgroup"))
    })
    .await;
    let directory = match found {
        Ok(directory) => directory,
        Err(error) => return error,
    };
    loop {
        // The cgroup is deleted with the pod.
        if let Some(current) = read_memory(&directory) {
            memory.anonymous = memory.anonymous.max(current.anonymous);
            memory.peak = memory.peak.max(current.peak);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// The memory cgroup of a pod on this machine, in cgroup v1 or v2.
fn find_cgroup(uid: &str) -> Option<PathBuf> {
    let root = Path::new("/sys/fs/cgroup");
    let mut pending = vec![match root.join("memory") {
        v1 if v1.is_dir() => v1,
        _ => root.to_owned(),
    }];
    while let Some(directory) = pending.pop() {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        for path in entries.map(|entry| entry.path()).filter(|path| path.is_dir()) {
            if path.ends_with(format!("pod{uid}")) {
                return Some(path);
            }
            pending.push(path);
        }
    }
    None
}

/// The current anonymous memory, and the peak.
fn read_memory(cgroup: &Path) -> Option<PodMemory> {
    let stat = std::fs::read_to_string(cgroup.join("memory.stat")).ok()?;
    let anonymous = stat
        .lines()
        .find_map(|line| line.strip_prefix("total_rss ").or(line.strip_prefix("anon ")))?;
    let peak = ["memory.max_usage_in_bytes", "memory.peak"]
        .iter()
        .find_map(|file| std::fs::read_to_string(cgroup.join(file)).ok())?;
    Some(PodMemory {
        anonymous: anonymous.parse().ok()?,
        peak: peak.trim().parse().ok()?,
    })
}
