//! The etcd of a control plane, whose members run on the nodes outside of Kubernetes, is taken over and given back. Its API servers and
//! their clients keep running.

use super::adoption::{Handover, INTERVAL, Stages, check, use_endpoints, wait_stage};
use super::api_clients::{ApiClients, LoadBalancer};
use super::apiserver::{ApiServer, Store};
use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use crate::harness::access::Access;
use crate::harness::load::{Load, Target};
use crate::harness::process::BackgroundProcess;
use crate::harness::servers::Tls;
use crate::harness::watcher::Watcher;
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use test_support::{MemberFlags, Urls};

const TIMEOUT: Duration = Duration::from_secs(240);
/// API servers must not remove revisions whose events are checked.
const FLAGS: &[&str] = &["--etcd-compaction-interval=0"];

/// Runs processes on the nodes, outside Kubernetes.
struct Machines<'a> {
    k8s: &'a Kubernetes,
    addresses: Vec<String>,
    directory: tempfile::TempDir,
}

impl Machines<'_> {
    async fn new(k8s: &Kubernetes) -> anyhow::Result<Machines<'_>> {
        let nodes = k8s.list(&["nodes"]).await?;
        let address = |node: &serde_json::Value| {
            let addresses = node["status"]["addresses"].as_array()?;
            let internal = addresses.iter().find(|address| address["type"] == "InternalIP")?;
            Some(internal["address"].as_str()?.to_owned())
        };
        let addresses: Vec<String> = nodes.iter().filter_map(address).collect();
        ensure!(addresses.len() == 3, "three nodes are needed: {addresses:?}");
        let directory = tempfile::tempdir()?;
        std::fs::write(directory.path().join("resolv.conf"), k8s.resolv_conf().await?)?;
        Ok(Machines {
            k8s,
            addresses,
            directory,
        })
    }

    fn url(&self, n: usize, port: u16) -> String {
        format!("https://{}:{port}", self.addresses[n])
    }

    fn client_urls(&self) -> Vec<String> {
        (0..self.addresses.len()).map(|n| self.url(n, 2379)).collect()
    }

    /// Runs one of etcd's programs on a node.
    fn start(&self, n: usize, program: &str, name: &str, flags: &[String]) -> anyhow::Result<BackgroundProcess> {
        let home = self.directory.path().join(name);
        std::fs::create_dir_all(&home)?;
        let resolv_conf = self.directory.path().join("resolv.conf");
        let mut command = self.k8s.node_command(n + 1, &resolv_conf);
        command
            .arg(self.k8s.program(program)?)
            .args(flags)
            .arg("--log-level=warn")
            .current_dir(&home);
        BackgroundProcess::start(command, &home.join("log"))
    }

    /// A new cluster with a member on each node.
    fn start_all(&self, tls: &Tls) -> anyhow::Result<Vec<BackgroundProcess>> {
        let names: Vec<String> = (0..self.addresses.len()).map(|n| format!("plane-{n}")).collect();
        let members = names.iter().enumerate();
        let initial: Vec<String> = members
            .map(|(n, name)| format!("{name}={}", self.url(n, 2380)))
            .collect();
        let mut processes = Vec::new();
        for (n, name) in names.iter().enumerate() {
            let (client, peer) = (self.url(n, 2379), self.url(n, 2380));
            let member = MemberFlags {
                name,
                data_dir: Path::new("data"),
                client: Urls::same(&client),
                peer: Urls::same(&peer),
                initial_cluster: &initial.join(","),
            };
            let mut flags = member.to_vec();
            flags.extend(tls.server_flags());
            processes.push(self.start(n, "etcd-3.6", name, &flags)?);
        }
        Ok(processes)
    }

    /// Runs nft on every node. Returns its output.
    async fn nft(&self, script: &str) -> anyhow::Result<String> {
        let mut output = String::new();
        for node in 1..=self.addresses.len() {
            output += &self
                .k8s
                .script(&["in", &node.to_string(), "nft", script], TIMEOUT)
                .await?;
        }
        Ok(output)
    }

    /// Lets the peer ports on the nodes see connections of pods as coming from an address that no certificate names.
    async fn start_nat(&self) -> anyhow::Result<()> {
        let nodes = self.addresses.join(", ");
        let script = format!(
            "add table ip peer-nat; add chain ip peer-nat input {{ type nat hook input priority 100; }}; \
             add rule ip peer-nat input ip saddr != {{ {nodes} }} tcp dport 2380 counter snat to 192.0.2.1"
        );
        self.nft(&script).await.map(drop)
    }

    /// Fails unless every node has translated a connection.
    async fn stop_nat(&self) -> anyhow::Result<()> {
        let rules = self.nft("list table ip peer-nat").await?;
        self.nft("delete table ip peer-nat").await?;
        ensure!(!rules.contains("packets 0 "), "{rules}");
        Ok(())
    }

    fn manifest(&self, tls: &Tls) -> anyhow::Result<String> {
        let cluster = format!(
            "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {{name: plane}}
spec:
  replicas: 3
  storage: {{size: 1Gi}}
  options: {{quotaBackendBytes: 512Mi}}
  resources: {{requests: {{cpu: 20m, memory: 64Mi}}}}
  deletionPolicy: Delete
  bootstrap:
    adopt:
      endpoints: ['{}']
      clientTLSSecretRef: {{name: etcd-client}}
      caSecretRef: {{name: etcd-ca}}
",
            self.url(0, 2379)
        );
        Ok(tls.secret("etcd-client")? + &tls.ca_secret("etcd-ca")? + "---\n" + &cluster)
    }
}

/// What an API server needs for an etcd on the nodes.
fn store(endpoints: &[String], files: [&Path; 3]) -> anyhow::Result<Store> {
    let read = |path: &Path| std::fs::read(path).with_context(|| path.display().to_string());
    let [ca, certificate, key] = files;
    Ok(Store {
        endpoints: endpoints.join(","),
        hosts: String::new(),
        files: [read(ca)?, read(certificate)?, read(key)?],
    })
}

/// Starts an API server with another etcd, moves the clients to it and stops the previous one.
async fn replace_api_server(
    balancer: &LoadBalancer,
    previous: &mut ApiServer,
    k8s: &Kubernetes,
    store: &Store,
) -> anyhow::Result<()> {
    let number = if previous.port == 6444 { 3 } else { 2 };
    let next = ApiServer::start(k8s, number, store, FLAGS).await?;
    // Its watch cache starts now. Clients that have seen an older revision would have to list all objects.
    tokio::time::sleep(Duration::from_secs(3)).await;
    balancer.switch_to(next.port);
    let mut stopped = std::mem::replace(previous, next);
    stopped.process.stop(Signal::SIGTERM, Duration::from_secs(90)).await
}

pub async fn there_and_back(k8s: &Kubernetes) -> anyhow::Result<String> {
    k8s.program("etcd-3.6")?;
    let namespace = "e2e-control-plane";
    k8s.create_restricted_namespace(namespace).await?;
    let machines = Machines::new(k8s).await?;
    let tls = Tls::generate_for(&machines.directory.path().join("pki"), &machines.addresses)?;
    let mut old = machines.start_all(&tls)?;
    let access = tls.access(machines.client_urls());
    let started = access.wait_for_leader(3, TIMEOUT).await;
    started.with_context(|| old[0].log_tail(5))?;
    let mut server = ApiServer::start(k8s, 2, &store(&machines.client_urls(), tls.client_files())?, FLAGS).await?;
    let balancer = LoadBalancer::start(server.port).await?;
    let api_clients = ApiClients::start(k8s, &balancer).await?;
    let clients = Arc::new(Mutex::new(access));
    let target = || Target::Shared(Arc::clone(&clients));
    let load = Load::start(target(), "load/", INTERVAL)?;
    load.wait_for_write(TIMEOUT).await.context("the writer cannot start")?;
    let watcher = Watcher::start(target(), "load/");

    let mut stages = Stages::start(&load, Some(&api_clients));
    machines.start_nat().await?;
    let cluster = Cluster::new(k8s, namespace, "plane");
    k8s.apply(namespace, &machines.manifest(&tls)?).await?;
    wait_stage(&cluster, "Joined", 5).await?;
    stages.finish("joined").await?;
    replace_api_server(&balancer, &mut server, k8s, &Store::of_cluster(&cluster).await?).await?;
    use_endpoints(&clients, cluster.access().await?).await;
    stages.finish("clients moved").await?;
    cluster
        .patch(r#"{"spec":{"bootstrap":{"adopt":{"goal":"Replace"}}}}"#)
        .await?;
    cluster.wait_settled(3, TIMEOUT).await?;
    for process in &mut old {
        // etcd exits when it is removed.
        process.wait(TIMEOUT).await?;
    }
    machines.stop_nat().await?;
    stages.finish("replaced").await?;

    let [ca, certificate, key] = tls.client_files().map(|path| path.display().to_string());
    let environment = [
        ("ETCDCTL_CACERT", ca),
        ("ETCDCTL_CERT", certificate),
        ("ETCDCTL_KEY", key),
    ];
    let handover = Handover::new(&cluster, &environment).await?;
    handover.request("--join").await?;
    let mut new = Vec::new();
    for n in 0..machines.addresses.len() {
        let name = format!("back-{n}");
        let certificates = machines.directory.path().join(&name).join("pki");
        let certificates = certificates.display().to_string();
        let (peer, client) = (machines.url(n, 2380), machines.url(n, 2379));
        let flags = [
            "--peer-url",
            &peer,
            "--client-url",
            &client,
            "--certificates",
            &certificates,
        ];
        let start = async |command: &str| {
            let flags: Vec<String> = command.split(' ').skip(1).map(str::to_owned).collect();
            // The cluster has the version of our server now.
            new.push(machines.start(n, "etcd", &name, &flags)?);
            Ok(())
        };
        handover.join(&name, &flags, start).await?;
    }
    stages.finish("the user's members joined").await?;
    let access: Access = tls.access(machines.client_urls());
    let back = store(&machines.client_urls(), tls.client_files())?;
    replace_api_server(&balancer, &mut server, k8s, &back).await?;
    handover.leave(&clients, &access, &mut stages).await?;

    let text = stages.summary();
    let noticed = api_clients.finish().await?;
    let summary = load.stop().await;
    let checked = check(&summary, &watcher, &access).await?;
    drop(server);
    k8s.delete_namespace(namespace).await?;
    Ok(format!("{text}; {noticed}; {checked}"))
}
