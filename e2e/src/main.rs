//! End-to-end suites: our programs together with etcd's own, on the loopback address and in temporary directories.
//!
//! Every suite prints its checks and figures as it runs. The exit code is 0 only if all checks passed.

mod bench;
mod harness;
mod kube;
mod kubeadm;
mod life;
mod local;
mod server;

use anyhow::Context;
use clap::{Parser, Subcommand};
use harness::process::Programs;
use std::path::PathBuf;
use std::process::ExitCode;

/// End-to-end suites. QUORATE_E2E_KEEP=1 keeps the directories of clusters.
#[derive(Debug, Parser)]
#[command(name = "e2e", version, about)]
struct Cli {
    /// Directory of `quorate` and `quorate-server` [default: that of this program]
    #[arg(long, global = true)]
    bin_dir: Option<PathBuf>,
    /// Server to test instead of `quorate-server`, also under `quorate local up`
    #[arg(long, global = true, env = "QUORATE_SERVER_BIN")]
    server: Option<PathBuf>,
    /// Directory of etcd, etcdctl, etcdutl and benchmark, built by e2e/tools/build.sh
    #[arg(long, global = true, env = "QUORATE_ETCD_BIN_DIR")]
    etcd_bin_dir: Option<PathBuf>,
    #[command(subcommand)]
    suite: Suite,
}

#[derive(Debug, Subcommand)]
enum Suite {
    /// Upstream etcdctl, command by command, against `quorate local up` with TLS
    Etcdctl,
    /// Snapshots and data directories moved to real etcd and back
    Exchange,
    /// A careless real etcd that Quorate looks after: space alarm, defragmentation, backup and restore
    External,
    /// Real etcd taken over under load and given back: no acknowledged write is lost
    Adoption,
    /// Clusters with members of real etcd and ours
    Mixed,
    /// Our server in place of etcd 3.4, 3.5 and 3.6, with and without v2 keys, and the way back
    OlderVersions,
    /// arm64 members under qemu beside native ones, and sealed backups restored across the architectures
    Arm64 {
        /// Directory of the arm64 binaries, built by e2e/tools/arm64.sh
        binaries: PathBuf,
    },
    /// Members of a running cluster changed to upstream etcd, to its previous minor version, and back
    Engines,
    /// Mixed clusters and engine changes with etcd's newest patch release and its next minor version
    LaterVersions,
    /// Members killed and stalled under load: no acknowledged write is lost
    Chaos(server::chaos::Options),
    /// What the same clients notice on etcd and on our server when disks, CPUs and links are slow or fail. Needs root and strace
    BadDays(server::bad_days::Options),
    /// Unmodified client libraries on our server, and for comparison on etcd and the previous release
    Clients(server::clients::Options),
    /// Lost directories, lost quorum, scaling, an exceeded quota, a killed operator
    Repair {
        /// [default: all]
        #[arg(value_enum)]
        parts: Vec<local::repair::Part>,
    },
    /// Quorum or all data lost: approval of recoveries, and backups found by their manifests
    Recovery,
    /// The recovery of a survivor is killed after each of its file operations, and retried. Needs root and strace
    KilledRecovery(local::killed_recovery::Options),
    /// Random lives with two stores, drills, stale survivors, outages, rollbacks and total losses: every restore has the recorded data
    Life(life::Lives),
    /// Backups, retention and restores with S3, Azure and Google servers of others
    Stores,
    /// CAs and certificates rotated under load
    Rotation,
    /// Patroni, and an API server set up as Kamaji does it, through a rolling update
    Consumers(local::consumers::Options),
    /// User errors and broken environments: errors name field, file and remedy. Full disks need root
    BadInput,
    /// More load than three members can serve, and idle connections
    Overload(server::overload::Options),
    /// Many clients make the same large request to a member with a memory limit (needs root)
    Bursts(server::bursts::Options),
    /// Seeded mixes of fast, slow and stopped clients, with ample memory and under a tight limit (needs root)
    Mixes(server::bursts::mixes::Options),
    /// Seeded workloads on one member, whose costs are compared with the previous release and etcd (needs root)
    Costs(server::bursts::mixes::costs::Options),
    /// `kubectl quorate doctor` on etcd clusters that we do not manage, well and badly configured
    Doctor,
    /// Values of mixed sizes through hundreds of compactions: the database is about as small as etcd's
    Ageing(server::ageing::Options),
    /// Real power cuts under load, with a control that must lose data. Needs root
    PowerCuts(server::power_cuts::Options),
    /// A real Kubernetes with the shipped chart and images. Needs root
    Kube(kube::Options),
    /// A real Kubernetes whose API servers store everything in three of our members. Needs root
    KubernetesStore(server::kubernetes_store::Options),
    /// A control plane of the real kubeadm is switched to our server, operated, restored and switched back. Needs root
    Kubeadm(kubeadm::Options),
    /// The load of Kubernetes and of upstream's benchmark on real etcd and ours, alternating
    Bench(bench::Options),
    /// Print the README's chart as SVG
    Chart {
        /// The output of `bench --only volumes -o json`
        results: PathBuf,
    },
    /// Lists, watchers, defragmentation, restarts and new members with much data, on real etcd and ours
    BenchSize(bench::size::Options),
    /// The load of API servers, and everything that reads all data, with 1 GB and 10 GB of pods, beside etcd
    BenchPods(bench::pods::Options),
    /// Backup, replacement, defragmentation and restore of a large database, with the operator's defaults
    Large(local::large::Options),
    /// etcd's own tests on our server
    Conformance(server::conformance::Options),
    /// etcd's robustness suite on a server that was built with the feature `failpoints`
    Robustness(server::robustness::Options),
}

#[tokio::main]
async fn main() -> ExitCode {
    let cli = Cli::parse();
    // Dropping an interrupted suite kills all processes that it started.
    let result = tokio::select! {
        result = run(cli) => result,
        error = interrupted() => Err(error),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("e2e: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn interrupted() -> anyhow::Error {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut interrupt), Ok(mut terminate)) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        return anyhow::anyhow!("cannot install signal handlers");
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    anyhow::anyhow!("interrupted")
}

async fn run(cli: Cli) -> anyhow::Result<bool> {
    let bin_dir = match cli.bin_dir {
        Some(dir) => dir,
        None => std::env::current_exe()?
            .parent()
            .context("this program has no directory")?
            .to_owned(),
    };
    let programs = Programs {
        quorate: bin_dir.join("quorate"),
        server: cli.server.unwrap_or_else(|| bin_dir.join("quorate-server")),
        etcd_bin_dir: cli.etcd_bin_dir,
    };
    match cli.suite {
        Suite::Etcdctl => server::etcdctl::suite(&programs).await,
        Suite::Exchange => server::exchange::suite(&programs).await,
        Suite::Adoption => local::adoption::suite(&programs).await,
        Suite::External => local::external::suite(&programs).await,
        Suite::OlderVersions => server::mixed::older::suite(&programs).await,
        Suite::Mixed => server::mixed::suite(&programs).await,
        Suite::Arm64 { binaries } => server::arm64::suite(&programs, &binaries).await,
        Suite::Engines => local::engines::suite(&programs).await,
        Suite::LaterVersions => local::later_versions::suite(&programs).await,
        Suite::Chaos(options) => server::chaos::suite(&programs, &options).await,
        Suite::BadDays(options) => server::bad_days::suite(&programs, &options).await,
        Suite::Clients(options) => server::clients::suite(&programs, &options).await,
        Suite::Repair { parts } => {
            let parts = if parts.is_empty() { local::repair::ALL } else { &parts };
            local::repair::suite(&programs, parts).await
        }
        Suite::Life(lives) => life::suite(&programs, &lives).await,
        Suite::Recovery => local::recovery::suite(&programs).await,
        Suite::KilledRecovery(options) => local::killed_recovery::suite(&programs, &options).await,
        Suite::Stores => local::stores::suite(&programs).await,
        Suite::Rotation => local::rotation::suite(&programs).await,
        Suite::Consumers(options) => local::consumers::suite(&programs, &options).await,
        Suite::BadInput => local::bad_input::suite(&programs).await,
        Suite::Doctor => local::doctor::suite(&programs).await,
        Suite::Ageing(options) => server::ageing::suite(&programs, &options).await,
        Suite::PowerCuts(options) => server::power_cuts::suite(&programs, &options).await,
        Suite::Kube(options) => kube::suite(&options).await,
        Suite::Overload(options) => server::overload::suite(&programs, &options).await,
        Suite::Bursts(options) => server::bursts::suite(&programs, &options).await,
        Suite::Mixes(options) => server::bursts::mixes::suite(&programs, &options).await,
        Suite::Costs(options) => server::bursts::mixes::costs::suite(&programs, &options).await,
        Suite::KubernetesStore(options) => server::kubernetes_store::suite(&programs, &options).await,
        Suite::Kubeadm(options) => kubeadm::suite(&programs, &options).await,
        Suite::Bench(options) => benchmarks(&programs, &options).await,
        Suite::Chart { results } => bench::volumes::chart::print(&results),
        Suite::BenchPods(options) => bench::pods::suite(&programs, &options).await,
        Suite::BenchSize(options) => bench::size::suite(&programs, &options).await,
        Suite::Large(options) => local::large::suite(&programs, &options).await,
        Suite::Conformance(options) => server::conformance::suite(&programs, &options).await,
        Suite::Robustness(options) => server::robustness::suite(&programs, &options).await,
    }
}

async fn benchmarks(programs: &Programs, options: &bench::Options) -> anyhow::Result<bool> {
    match options.only.as_deref() {
        Some("apiserver") => bench::control_plane::api_server(programs, options).await,
        Some("calls") => bench::calls::suite(programs, options).await,
        Some("tenant") => bench::control_plane::tenant(programs, options).await,
        Some("kubernetes") => bench::kubernetes::suite(programs, options).await,
        Some("volumes") => bench::volumes::suite(programs, options).await,
        Some("endurance") => bench::volumes::endurance(programs, options).await,
        Some("disruption") => bench::disruption::members(programs, options).await,
        Some("operations") => bench::disruption::operator(programs, options).await,
        Some("overhead") => bench::kubernetes::overhead(programs, options).await,
        Some("backup") => bench::backup::suite(programs, options.rounds, options.quick).await,
        Some("many-backups") => bench::many_backups::suite(programs, options).await,
        Some("continuous") => bench::history::suite(programs, options.rounds).await,
        None if !options.quick && options.output == bench::Output::Table => {
            Ok(bench::control_plane::api_server(programs, options).await?
                && bench::control_plane::tenant(programs, options).await?
                && bench::kubernetes::suite(programs, options).await?
                && bench::suite(programs, options).await?
                && bench::calls::suite(programs, options).await?
                && bench::disruption::members(programs, options).await?
                && bench::disruption::operator(programs, options).await?
                && bench::kubernetes::overhead(programs, options).await?
                && bench::backup::suite(programs, options.rounds, false).await?
                && bench::history::suite(programs, options.rounds).await?)
        }
        _ => bench::suite(programs, options).await,
    }
}
