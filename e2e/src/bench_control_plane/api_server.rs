//! A kube-apiserver in front of a cluster, and the controllers that may use it.

use super::histogram::Histogram;
use crate::bench_kubernetes::cluster::Cluster;
use crate::harness::process::BackgroundProcess;
use anyhow::ensure;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use test_support::ReservedPort;
use tokio::process::Command;

const START_TIMEOUT: Duration = Duration::from_secs(300);
const FLAGS: [&str; 8] = [
    "--bind-address=127.0.0.1",
    "--advertise-address=127.0.0.1",
    "--endpoint-reconciler-type=none",
    "--permit-port-sharing",
    "--service-account-issuer=bench",
    "--service-cluster-ip-range=10.96.0.0/16",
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
    kubeconfig: PathBuf,
    processes: Vec<BackgroundProcess>,
    _port: ReservedPort,
}

impl ApiServer {
    pub async fn start(program: &Path, cluster: &Cluster) -> anyhow::Result<ApiServer> {
        let (directory, port) = (cluster.directory.path(), ReservedPort::new());
        let [key, tokens, kubeconfig] = ["accounts.key", "tokens.csv", "kubeconfig"].map(|name| directory.join(name));
        let token = format!("{:032x}", rand::random::<u128>());
        // The API server cannot derive the public key from this format.
        let pair = rcgen::KeyPair::generate()?;
        std::fs::write(&key, pair.serialize_pem() + &pair.public_key_pem())?;
        std::fs::write(&tokens, format!("{token},admin,1,system:masters\n"))?;
        let [ca, certificate, client_key] = cluster.tls.client_files();
        let server = json!({ "server": format!("https://{}", port.address()), "certificate-authority": ca });
        let access = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "bench",
            "clusters": [{ "name": "bench", "cluster": server }],
            "users": [{ "name": "admin", "user": { "token": token } }],
            "contexts": [{ "name": "bench", "context": { "cluster": "bench", "user": "admin" } }],
        });
        std::fs::write(&kubeconfig, access.to_string())?;
        let files = [
            ("etcd-cafile", ca),
            ("etcd-certfile", certificate),
            ("etcd-keyfile", client_key),
            ("tls-cert-file", certificate),
            ("tls-private-key-file", client_key),
            ("token-auth-file", &tokens),
            ("service-account-key-file", &key),
            ("service-account-signing-key-file", &key),
        ];
        let mut command = Command::new(program);
        command
            .args(files.map(|(flag, path)| format!("--{flag}={}", path.display())))
            .arg(format!(
                "--etcd-servers={}",
                cluster.servers.access().endpoints.join(",")
            ))
            .arg(format!("--secure-port={}", port.number()))
            .args(FLAGS);
        let (client, started) = (connect(&kubeconfig).await?, Instant::now());
        let process = BackgroundProcess::start(command, &directory.join("apiserver.log"))?;
        for path in READINESS_PATHS {
            while let Err(error) = get(&client, path).await {
                ensure!(
                    started.elapsed() < START_TIMEOUT,
                    "{path}: {error}\n{}",
                    process.log_tail(3)
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(ApiServer {
            client,
            start_time: started.elapsed(),
            kubeconfig,
            processes: vec![process],
            _port: port,
        })
    }

    /// Starts kube-controller-manager or kube-scheduler, and waits until it holds its Lease.
    pub async fn start_controller(&mut self, program: &Path) -> anyhow::Result<()> {
        let name = program.file_name().unwrap_or_default().display();
        let mut command = Command::new(program);
        command.arg("--kubeconfig").arg(&self.kubeconfig).arg("--secure-port=0");
        let process = BackgroundProcess::start(command, &self.kubeconfig.with_file_name(format!("{name}.log")))?;
        let (lease, started) = (
            format!("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}"),
            Instant::now(),
        );
        while get(&self.client, &lease).await.is_err() {
            ensure!(
                started.elapsed() < START_TIMEOUT,
                "{name} does not start: {}",
                process.log_tail(3)
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        self.processes.push(process);
        Ok(())
    }

    /// The durations of its calls to the store so far.
    pub async fn storage_calls(&self) -> anyhow::Result<Histogram> {
        Histogram::parse(&get(&self.client, "/metrics").await?, "etcd_request_duration_seconds")
    }
}

async fn connect(kubeconfig: &Path) -> anyhow::Result<Client> {
    let kubeconfig = Kubeconfig::read_from(kubeconfig)?;
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    // Every error counts.
    config.default_retry = false;
    Ok(Client::try_from(config)?)
}

async fn get(client: &Client, path: &str) -> anyhow::Result<String> {
    Ok(client.request_text(http::Request::get(path).body(Vec::new())?).await?)
}
