//! A real Kubernetes that stores everything in three of our members, with TLS: two API servers, controllers and, unless
//! `--nodes 0` is given, kubelets. Objects are created, changed, deleted, watched and listed through both API servers, while
//! the leader is killed, another one stalled, and the disk of a third one hangs for a minute.
//!
//! Invariants:
//! 1. The two watches of a kind go to two API servers, each with its own watch on etcd.
//! 2. Every list is compared with the state that the events up to its revision result in, even during the faults.
//! 3. A request is retried only once, after three seconds.

mod checks;
mod deployment;
mod faults;
mod requests;
mod secrets;
pub mod watch;
mod workload;

use crate::harness::hanging_disk::HangingDisk;
use crate::harness::process::Programs;
use crate::harness::report::Report;
use crate::harness::servers::{Servers, Tls};
use crate::kube::kubernetes::Kubernetes;
use anyhow::Context;
use clap::Args;
use requests::ApiServers;
use secrets::Secrets;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use workload::Amount;

#[derive(Debug, Args)]
pub struct Options {
    /// Directory of kube-apiserver, kubectl and the others, built by e2e/tools/build.sh DIR etcd kube
    #[arg(long, env = "QUORATE_KUBE_BIN_DIR")]
    kube_bin_dir: PathBuf,
    /// Directory for the state of the Kubernetes cluster
    #[arg(long, env = "QUORATE_STORE_STATE", default_value = "/tmp/quorate-store")]
    state: PathBuf,
    /// Number of nodes; 0: only the control plane
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Number of ConfigMaps
    #[arg(long, default_value_t = 5_000)]
    config_maps: usize,
    /// Number of Leases (coordination.k8s.io)
    #[arg(long, default_value_t = 1_000)]
    leases: usize,
    /// Run real etcd instead of our server, for comparison
    #[arg(long)]
    etcd: bool,
    /// This process runs in the network of the control plane. Set by the suite itself
    #[arg(long, hide = true)]
    inside: bool,
}

const NAMESPACE: &str = "store";
/// Interval of compactions by the API server. Each compacts up to the revision of the previous one.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(20);
/// Lifetime of objects of kind Event.
const EVENT_TTL: Duration = Duration::from_secs(20);
/// Size of each member's disk. The image file grows with its content only.
const DISK_MIB: u64 = 4096;

/// Creates the network, and runs this program again inside it.
pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let k8s = Kubernetes::new(&options.kube_bin_dir, &options.state)?;
    if options.inside {
        return run_inside(programs, options, k8s).await;
    }
    k8s.script(&["down"], Duration::from_secs(120)).await?;
    k8s.script(&["net"], Duration::from_secs(30)).await?;
    let mut arguments = vec!["in".to_owned(), "0".to_owned()];
    arguments.push(std::env::current_exe()?.to_string_lossy().into_owned());
    arguments.push(format!("--server={}", programs.server.display()));
    let etcd_bin_dir = programs.etcd_bin_dir.iter();
    arguments.extend(etcd_bin_dir.map(|dir| format!("--etcd-bin-dir={}", dir.display())));
    arguments.extend(["kubernetes-store".to_owned(), "--inside".to_owned()]);
    arguments.push(format!("--kube-bin-dir={}", options.kube_bin_dir.display()));
    arguments.push(format!("--state={}", options.state.display()));
    arguments.push(format!("--nodes={}", options.nodes));
    arguments.push(format!("--config-maps={}", options.config_maps));
    arguments.push(format!("--leases={}", options.leases));
    arguments.extend(options.etcd.then(|| "--etcd".to_owned()));
    let passed = k8s.run_inside(&arguments).await;
    if std::env::var_os("QUORATE_E2E_KEEP").is_none() {
        k8s.script(&["down"], Duration::from_secs(120)).await?;
    }
    passed
}

/// Writes a configuration that encrypts Secrets with aescbc and a random key.
fn write_encryption_config(file: &Path) -> anyhow::Result<()> {
    let key: [u8; 32] = rand::random();
    let text = format!(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n- resources: [secrets]\n  \
         providers:\n  - aescbc: {{keys: [{{name: key1, secret: {}}}]}}\n  - identity: {{}}\n",
        secrets::base64(&key)
    );
    std::fs::write(file, text).with_context(|| format!("writing {}", file.display()))
}

async fn run_inside(programs: &Programs, options: &Options, k8s: Kubernetes) -> anyhow::Result<bool> {
    let mut report = Report::new("kubernetes-store");
    let directory = options.state.join("etcd");
    let tls = directory.join("tls");
    let program = if options.etcd {
        programs.upstream("etcd")?
    } else {
        programs.server.clone()
    };
    let mut members = Servers::with_tls(&directory, &vec![program; 3], &[], Some(Tls::generate(&tls)?))?;
    let mut disks = Vec::new();
    for member in &mut members.members {
        let disk = directory.join(&member.name);
        disks.push(HangingDisk::mount(&disk, DISK_MIB).await?);
        member.data = disk.join("data");
    }
    members.start_all().await?;

    let encryption_config = directory.join("encryption.yaml");
    write_encryption_config(&encryption_config)?;
    let start = Instant::now();
    let endpoints = members.access().endpoints.join(",");
    let flags = format!(
        "--encryption-provider-config={} --etcd-compaction-interval={}s --event-ttl={}s",
        encryption_config.display(),
        COMPACTION_INTERVAL.as_secs(),
        EVENT_TTL.as_secs()
    );
    let k8s = k8s.with_environment(&[
        ("ETCD_SERVERS", &endpoints),
        ("ETCD_TLS", &tls.to_string_lossy()),
        ("APISERVERS", "2"),
        ("APISERVER_FLAGS", &flags),
    ]);
    let nodes = options.nodes.to_string();
    k8s.script(&["up", &nodes], Duration::from_secs(500))
        .await
        .with_context(|| members.log_tail())?;
    report.figure(
        "start of two API servers and the nodes",
        format!("{:.0} s, {nodes} nodes", start.elapsed().as_secs_f64()),
    );
    let apis = ApiServers::new(&options.state.join("admin.kubeconfig")).await?;
    apis.create_namespace(NAMESPACE).await?;
    let has_nodes = options.nodes > 0;
    if has_nodes {
        let result = deployment::create(&k8s).await;
        report.check("a Deployment, a Job and a Service run on the nodes", result);
    }
    let secrets = Secrets::create(&apis).await?;

    let amount = Amount {
        config_maps: options.config_maps,
        leases: options.leases,
    };
    let result = workload::run(&apis, amount, async |progress| {
        faults::inject(&mut members, &mut disks, progress, amount, has_nodes.then_some(&k8s)).await
    })
    .await;
    let (log, faults) = match result {
        Ok(result) => result,
        Err(error) => {
            report.check::<String>("the workload completes", Err(error));
            report.figure("members", members.log_tail());
            return Ok(report.finish());
        }
    };
    report.figure("faults", faults);
    report.check("no request fails twice", log.check_requests());
    report.check(
        "both watches of ConfigMaps agree",
        checks::check_watches_agree(&log.config_maps),
    );
    report.check("both watches of Leases agree", checks::check_watches_agree(&log.leases));
    report.check(
        "every acknowledged change has an event",
        checks::check_changes_observed([&log.config_maps, &log.leases]),
    );
    report.check(
        "lists of ConfigMaps match their revision",
        checks::check_lists(&log.config_maps),
    );
    report.check("lists of Leases match their revision", checks::check_lists(&log.leases));
    if has_nodes {
        let result = deployment::wait_available(&k8s).await;
        report.check("the Deployment was restarted, its Service responds", result);
    }
    report.check(
        "Secrets are stored encrypted",
        secrets.check_encrypted(&apis, &members).await,
    );
    report.check(
        "the API server compacts the store",
        checks::check_compacted(&members.access()).await,
    );
    report.check("Events expire with their leases", apis.check_events_expire().await);
    report.check(
        "all members have the same hash",
        members.access().check_equal_hashes().await,
    );
    for (name, value) in apis.storage_metrics().await? {
        report.figure(&name, value);
    }
    report.figure("requests", log.throughput());
    Ok(report.finish())
}
