//! The real kubeadm forms a stacked control plane with etcd 3.6 on three machines. It is switched to our server, operated, restored and
//! switched back, with the commands of docs/drop-in.md and docs/external.md.
//!
//! Invariants:
//! 1. Checked API clients run in every phase of the control plane, except in the two restores.
//! 2. Every phase starts from, and ends with, three healthy members with equal data and three ready API servers.

mod clients;
mod lifecycle;
mod machines;
mod maintenance;
mod page;
mod plane;
mod restore;
mod standalone;
mod switch;

use crate::harness::process::Programs;
use crate::harness::report::Report;
use crate::harness::s3::S3Server;
use crate::kube::kubernetes::Kubernetes;
use clap::{Args, ValueEnum};
use clients::Clients;
use machines::Machines;
use plane::Plane;
use std::path::PathBuf;
use std::time::{Duration, Instant};

#[derive(Debug, Args)]
pub struct Options {
    /// Directory of the tools, built by e2e/tools/build.sh DIR previous stacked helm s3
    #[arg(long, env = "QUORATE_KUBE_BIN_DIR")]
    kube_bin_dir: PathBuf,
    /// Directory for the machines' disks and logs
    #[arg(long, env = "QUORATE_KUBE_STATE", default_value = "/tmp/quorate-kube")]
    state: PathBuf,
    /// Directory of quorate.tar and etcd.tar, built by images/build.sh
    #[arg(long)]
    images: PathBuf,
    /// Run only these phases, on the machines that a run with QUORATE_E2E_KEEP=1 has left
    #[arg(value_enum)]
    phases: Vec<Phase>,
    /// This process runs in the network of the machines. Set by the suite itself
    #[arg(long, hide = true)]
    inside: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Phase {
    Compose,
    Systemd,
    Form,
    Baseline,
    Trial,
    Switch,
    Rejoin,
    Renew,
    Upgrade,
    Reboot,
    Operator,
    Undelete,
    NoSpace,
    Restore,
    Loss,
    Back,
}

impl Phase {
    fn title(self) -> &'static str {
        match self {
            Phase::Compose => "the Compose file: etcd 3.6, our server, and back",
            Phase::Systemd => "the systemd unit: etcd 3.6, our server, and back",
            Phase::Form => "kubeadm init and two joins, with etcd 3.6",
            Phase::Baseline => "for comparison, each member restarts as etcd 3.6",
            Phase::Trial => "one member changes to our server and back",
            Phase::Switch => "each member changes to our server",
            Phase::Rejoin => "kubeadm resets a node, and joins it again",
            Phase::Renew => "kubeadm renews the certificates",
            Phase::Upgrade => "kubeadm upgrades the control plane",
            Phase::Reboot => "all nodes are killed and boot again",
            Phase::Operator => "the operator archives and defragments; doctor",
            Phase::Undelete => "a deleted namespace is undeleted",
            Phase::NoSpace => "NOSPACE stops the operator, and is cured from a node",
            Phase::Restore => "a snapshot is restored",
            Phase::Loss => "all data is lost, and restored from the bucket",
            Phase::Back => "each member changes back to etcd 3.6",
        }
    }

    fn has_clients(self) -> bool {
        !matches!(
            self,
            Phase::Compose | Phase::Systemd | Phase::Form | Phase::Restore | Phase::Loss
        )
    }
}

/// Starts the machines, and runs this program again in their network.
pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let k8s = Kubernetes::new(&options.kube_bin_dir, &options.state)?;
    if options.inside {
        let machines = Machines::new(k8s, &options.state).await?;
        return run_inside(programs, options, &Plane::new(machines, &options.images).await?).await;
    }
    let down = || k8s.script(&["down"], Duration::from_secs(120));
    let passed = async {
        if options.phases.is_empty() {
            down().await?;
            k8s.script(&["machines", "3"], Duration::from_secs(600)).await?;
        }
        let mut arguments = vec!["in".to_owned(), "0".to_owned()];
        arguments.push(std::env::current_exe()?.to_string_lossy().into_owned());
        arguments.extend(std::env::args().skip(1));
        arguments.push("--inside".to_owned());
        k8s.run_inside(&arguments).await
    }
    .await;
    if std::env::var_os("QUORATE_E2E_KEEP").is_none() {
        down().await?;
    }
    passed
}

async fn run_inside(programs: &Programs, options: &Options, plane: &Plane) -> anyhow::Result<bool> {
    const CLIENTS: &str = "no acknowledged write is lost, no watch misses an event";
    let mut report = Report::new("kubeadm");
    plane.machines.install(programs, &options.images).await?;
    let s3 = S3Server::on(plane.machines.k8s.program("versitygw")?, plane.machines.gateway()?).await?;
    let phases = match options.phases.as_slice() {
        [] => Phase::value_variants(),
        selected => selected,
    };
    let mut clients: Option<Clients> = None;
    for &phase in phases {
        // The cure for NOSPACE compacts all history, after which no watch can resume. New watches do not expire during that phase.
        if let Some(running) = clients.take_if(|_| !phase.has_clients() || phase == Phase::NoSpace) {
            report.check(CLIENTS, running.finish().await);
        }
        if phase.has_clients() && clients.is_none() {
            clients = Some(Clients::start(plane).await?);
        }
        let start = Instant::now();
        let result = run_phase(phase, programs, plane, &s3).await;
        let result = result.map(|details| format!("{:.0} s; {details}", start.elapsed().as_secs_f64()));
        if !report.check(phase.title(), result) {
            plane.machines.save_logs().await;
            return Ok(report.finish());
        }
        if let Some(clients) = &clients {
            report.figure("API writes", clients.take_statistics());
        }
    }
    if let Some(running) = clients {
        report.check(CLIENTS, running.finish().await);
    }
    Ok(report.finish())
}

async fn run_phase(phase: Phase, programs: &Programs, plane: &Plane, s3: &S3Server) -> anyhow::Result<String> {
    match phase {
        Phase::Compose => standalone::compose(plane).await,
        Phase::Systemd => standalone::systemd(plane, programs).await,
        Phase::Form => lifecycle::form(plane).await,
        Phase::Baseline => switch::baseline(plane).await,
        Phase::Trial => switch::trial(plane).await,
        Phase::Switch => switch::to_ours(plane).await,
        Phase::Rejoin => lifecycle::rejoin(plane).await,
        Phase::Renew => lifecycle::renew(plane).await,
        Phase::Upgrade => lifecycle::upgrade(plane).await,
        Phase::Reboot => lifecycle::reboot(plane).await,
        Phase::Operator => maintenance::install(plane, s3).await,
        Phase::Undelete => maintenance::undelete(plane).await,
        Phase::NoSpace => maintenance::no_space(plane).await,
        Phase::Restore => restore::snapshot(plane).await,
        Phase::Loss => restore::from_bucket(plane, s3).await,
        Phase::Back => switch::back(plane).await,
    }
}
