//! A kube-apiserver in front of a cluster, and the controllers that may use it.

use super::histogram::Histogram;
use crate::harness::api_server::{get, launch};
use crate::harness::process::BackgroundProcess;
use crate::harness::servers::Servers;
use crate::harness::wait::retry;
use anyhow::Context;
use kube::Client;
use std::path::Path;
use std::time::{Duration, Instant};
use test_support::ApiServerSetup;
use tokio::process::Command;

const START_TIMEOUT: Duration = Duration::from_secs(300);
const FLAGS: [&str; 3] = [
    "--permit-port-sharing",
    "--disable-admission-plugins=ServiceAccount",
    // With the default of five minutes, a round would either miss the compaction or pay for ten rounds.
    "--etcd-compaction-interval=20s",
];
/// The API server rejects a list with a selector until it has loaded all pods.
const READINESS_PATHS: [&str; 3] = [
    "/readyz",
    "/api/v1/namespaces/kube-node-lease",
    "/api/v1/pods?resourceVersion=0&fieldSelector=spec.nodeName%3Dnone",
];

/// Its processes are killed when it is dropped.
pub struct ApiServer {
    pub client: Client,
    /// From the start of the process until it served pods from its cache.
    pub start_time: Duration,
    processes: Vec<BackgroundProcess>,
    setup: ApiServerSetup,
}

impl ApiServer {
    pub async fn start(program: &Path, servers: &Servers) -> anyhow::Result<ApiServer> {
        let files @ [ca, certificate, key] = servers.tls.as_ref().context("no TLS")?.client_files();
        let setup = ApiServerSetup::new(&servers.directory, Some(files))?;
        let endpoints = servers.access().endpoints.join(",");
        let mut command = setup.command(program)?;
        command
            .arg(format!("--etcd-servers={endpoints}"))
            .arg(format!("--etcd-cafile={}", ca.display()))
            .arg(format!("--etcd-certfile={}", certificate.display()))
            .arg(format!("--etcd-keyfile={}", key.display()))
            .args(FLAGS);

        let started = Instant::now();
        let (process, client) = launch(&setup, command, &READINESS_PATHS, START_TIMEOUT).await?;
        Ok(ApiServer {
            client,
            start_time: started.elapsed(),
            processes: vec![process],
            setup,
        })
    }

    /// Starts kube-controller-manager or kube-scheduler, and waits until it holds its Lease.
    pub async fn start_controller(&mut self, program: &Path) -> anyhow::Result<()> {
        let name = program.file_name().unwrap_or_default().display();
        let kubeconfig = self.setup.kubeconfig();
        let mut command = Command::new(program);
        command.arg("--kubeconfig").arg(&kubeconfig).arg("--secure-port=0");
        let process = BackgroundProcess::start(command, &kubeconfig.with_file_name(format!("{name}.log")))?;
        let lease = format!("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}");
        let started = retry(START_TIMEOUT, || get(&self.client, &lease)).await;
        started.with_context(|| format!("{name} does not start: {}", process.log_tail(3)))?;
        self.processes.push(process);
        Ok(())
    }

    /// The durations of its calls to the store so far.
    pub async fn storage_calls(&self) -> anyhow::Result<Histogram> {
        Histogram::parse(&get(&self.client, "/metrics").await?, "etcd_request_duration_seconds")
    }
}
