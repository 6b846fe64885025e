//! A running etcd that an `EtcdCluster` takes over, replaces, and gives back, under load.

use super::api_clients::ApiClients;
use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::plugin::Plugin;
use super::stateful_set::StatefulSet;
use crate::harness::access::Access;
use crate::harness::load::{Load, Summary, Target};
use crate::harness::lock;
use crate::harness::process::run;
use crate::harness::wait::until;
use crate::harness::watcher::Watcher;
use anyhow::{Context, bail};
use serde_json::Value;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(240);
/// Between two writes.
pub const INTERVAL: Duration = Duration::from_millis(5);

/// What the stages of a migration took, and what writers noticed.
pub struct Stages<'a> {
    load: &'a Load,
    /// Clients of an API server above the cluster.
    api_clients: Option<&'a ApiClients>,
    start: Instant,
    finished: Vec<String>,
}

impl Stages<'_> {
    pub fn start<'a>(load: &'a Load, api_clients: Option<&'a ApiClients>) -> Stages<'a> {
        load.reset();
        Stages {
            load,
            api_clients,
            start: Instant::now(),
            finished: Vec::new(),
        }
    }

    /// Ends a stage and starts the next one. Upstream etcd drops writes that it forwards during a transfer of the leadership, so on a
    /// slow machine a call can fail twice without a defect.
    pub async fn finish(&mut self, title: &str) -> anyhow::Result<()> {
        let elapsed = self.start.elapsed().as_secs_f64();
        self.load
            .wait_for_write(TIMEOUT)
            .await
            .with_context(|| title.to_owned())?;
        let gap = self.load.longest_gap().as_secs_f64();
        let failures = self.load.check_no_failures().err();
        let failures = failures.map_or(String::new(), |failures| format!(", {failures}"));
        let api = self.api_clients.map_or(String::new(), |clients| {
            format!(", of the API {:.2} s", clients.take_longest_gap().as_secs_f64())
        });
        self.finished.push(format!(
            "{title} in {elapsed:.1} s (longest gap {gap:.2} s{api}{failures})"
        ));
        self.load.reset();
        self.start = Instant::now();
        Ok(())
    }

    pub fn summary(&self) -> String {
        self.finished.join("; ")
    }
}

/// Clients read their endpoints again, as from a mounted Secret.
pub async fn use_endpoints(clients: &Mutex<Access>, access: Access) {
    *lock(clients) = access;
    // The writer reads them four times a second.
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Waits until a migration has reached a stage, with a number of healthy voters on both sides.
pub async fn wait_stage(cluster: &Cluster, stage: &str, voters: usize) -> anyhow::Result<()> {
    let description = format!("the stage {stage} with {voters} voters");
    let check = || async {
        let object = cluster.object().await?;
        let status = &object["status"];
        let found = status["migration"]["stage"].as_str();
        let healthy = healthy_voters(status);
        if found == Some(stage) && healthy.len() == voters && status["phase"] == "Running" {
            Ok(())
        } else {
            bail!(
                "{found:?}, {healthy:?}: {}; {}",
                status["migration"]["message"],
                status["plan"]
            )
        }
    };
    until(TIMEOUT, &description, check).await
}

fn healthy_voters(status: &Value) -> Vec<&str> {
    let members = status["members"].as_array().map_or(&[][..], Vec::as_slice);
    let healthy = members
        .iter()
        .filter(|m| m["role"] == "Voter" && m["health"] == "Healthy");
    healthy.filter_map(|member| member["name"].as_str()).collect()
}

/// The manifest of a small cluster that adopts an etcd.
fn manifest(old: &StatefulSet<'_>) -> String {
    format!(
        "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {{name: db}}
spec:
  replicas: 3
  engine: etcd
  version: 3.6.8
  image: localhost/etcd:3.6.8
  imagePullPolicy: Never
  tls: {{insecure: true}}
  storage: {{size: 1Gi}}
  options: {{quotaBackendBytes: 512Mi}}
  resources: {{requests: {{cpu: 20m, memory: 64Mi}}}}
  updateStrategy: {{minReadySeconds: 2}}
  deletionPolicy: Delete
  bootstrap:
    adopt:
      endpoints: ['http://{}:2379']
",
        old.host(0)
    )
}

/// etcd in a StatefulSet is adopted, changes to our server and back, and is given to another StatefulSet.
pub async fn there_and_back(k8s: &Kubernetes) -> anyhow::Result<String> {
    // The image of this version exists only if the program does.
    k8s.program("etcd-3.6")?;
    let namespace = "e2e-adoption";
    k8s.create_restricted_namespace(namespace).await?;
    let old = StatefulSet {
        k8s,
        namespace,
        name: "old",
        image: "localhost/etcd:3.6.8",
    };
    old.apply(3, "new", &old.initial_cluster()).await?;
    let access = old.access(3, TIMEOUT).await?;
    access.wait_for_leader(3, TIMEOUT).await?;
    let clients = Arc::new(Mutex::new(access));
    let target = || Target::Shared(Arc::clone(&clients));
    let load = Load::start(target(), "load/", INTERVAL)?;
    load.wait_for_write(TIMEOUT).await.context("the writer cannot start")?;
    let watcher = Watcher::start(target(), "load/");

    let mut stages = Stages::start(&load, None);
    let cluster = Cluster::new(k8s, namespace, "db");
    k8s.apply(namespace, &manifest(&old)).await?;
    wait_stage(&cluster, "Joined", 5).await?;
    stages.finish("joined").await?;
    use_endpoints(&clients, cluster.access().await?).await;
    stages.finish("clients moved").await?;
    cluster
        .patch(r#"{"spec":{"bootstrap":{"adopt":{"goal":"Replace"}}}}"#)
        .await?;
    cluster.wait_settled(3, TIMEOUT).await?;
    stages.finish("replaced").await?;
    old.delete().await?;

    for (title, image, patch) in [
        (
            "Quorate",
            "quorate-server",
            r#"{"spec":{"engine":"quorate","version":null,"image":null}}"#,
        ),
        (
            "etcd 3.6.8",
            "localhost/etcd:3.6.8",
            r#"{"spec":{"engine":"etcd","version":"3.6.8","image":"localhost/etcd:3.6.8"}}"#,
        ),
    ] {
        cluster.patch(patch).await?;
        let pods = cluster
            .wait_settled(3, TIMEOUT)
            .await
            .with_context(|| title.to_owned())?;
        if !pods.iter().all(|pod| pod.image.contains(image)) {
            bail!("{title}: the cluster is settled with {pods:?}");
        }
        stages.finish(&format!("changed to {title}")).await?;
    }

    let new = StatefulSet { name: "new", ..old };
    let handover = Handover::new(&cluster, &[]).await?;
    handover.request("--join").await?;
    for n in 0..3 {
        let (name, host) = (format!("{}-{n}", new.name), new.host(n));
        let [peer, client] = [2380, 2379].map(|port| format!("http://{host}:{port}"));
        let start = async |command: &str| {
            let initial = command
                .split(' ')
                .find_map(|flag| flag.strip_prefix("--initial-cluster="));
            new.apply(n + 1, "existing", initial.context("no --initial-cluster")?)
                .await
        };
        handover
            .join(&name, &["--peer-url", &peer, "--client-url", &client], start)
            .await?;
    }
    stages.finish("the user's members joined").await?;
    let access = new.access(3, TIMEOUT).await?;
    handover.leave(&clients, &access, &mut stages).await?;

    let text = stages.summary();
    let summary = load.stop().await;
    let checked = check(&summary, &watcher, &access).await?;
    k8s.delete_namespace(namespace).await?;
    Ok(format!("{text}; {checked}"))
}

/// Checks every acknowledged write and every event, and that the members have the same data.
pub async fn check(summary: &Summary, watcher: &Watcher, access: &Access) -> anyhow::Result<String> {
    let writes = summary.check(access).await?;
    let events = watcher.check(access).await?;
    let hash = access.check_equal_hashes().await?;
    Ok(format!(
        "{writes}; {} calls retried, {} failed twice; the watch returned each of {events} events once; hash {hash}",
        summary.retried,
        summary.failed.len()
    ))
}

/// Follows `kubectl quorate handover`.
pub struct Handover<'a> {
    cluster: &'a Cluster,
    plugin: Plugin<'a>,
    /// Of etcdctl.
    environment: Vec<(&'static str, String)>,
    resolv_conf: tempfile::NamedTempFile,
}

impl Handover<'_> {
    /// `environment`: credentials for etcdctl.
    pub async fn new<'a>(cluster: &'a Cluster, environment: &[(&'static str, String)]) -> anyhow::Result<Handover<'a>> {
        let resolv_conf = tempfile::NamedTempFile::new()?;
        std::fs::write(&resolv_conf, cluster.k8s.resolv_conf().await?)?;
        Ok(Handover {
            cluster,
            plugin: Plugin::new(cluster)?,
            environment: environment.to_vec(),
            resolv_conf,
        })
    }

    /// Runs it with a flag, and waits until the request is fulfilled.
    pub async fn request(&self, flag: &str) -> anyhow::Result<()> {
        let output = self.plugin.run(&["handover", &self.cluster.name, flag]).await?;
        output.success().map(drop).with_context(|| flag.to_owned())
    }

    /// Lets a member join with the printed commands, and waits until it is a voter. `start` gets the one that starts it.
    pub async fn join(
        &self,
        member: &str,
        flags: &[&str],
        start: impl AsyncFnOnce(&str) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let arguments = [&["handover", &self.cluster.name, "--member", member], flags].concat();
        let shown = self.plugin.run_json(&arguments).await?;
        let commands = shown["steps"][2]["commands"].as_array().context("no commands")?;
        let commands: Vec<&str> = commands.iter().filter_map(Value::as_str).collect();
        let [add, started] = commands[..] else {
            bail!("{commands:?}");
        };
        self.add(add).await?;
        start(started).await?;
        let is_voter = || async {
            let object = self.cluster.object().await?;
            if healthy_voters(&object["status"]).contains(&member) {
                Ok(())
            } else {
                bail!("{}; {}", object["status"]["members"], object["status"]["plan"])
            }
        };
        let description = format!("{member} is a voter");
        until(TIMEOUT, &description, is_voter).await
    }

    /// Runs `etcdctl member add`. etcd refuses a new member until all voters have been connected for five seconds (`HealthInterval` of
    /// its server).
    async fn add(&self, command: &str) -> anyhow::Result<()> {
        let Cluster {
            k8s, namespace, name, ..
        } = self.cluster;
        let scheme = if self.environment.is_empty() { "http" } else { "https" };
        let end = Instant::now() + TIMEOUT;
        loop {
            let mut etcdctl = k8s.node_command(1, self.resolv_conf.path());
            etcdctl
                .arg(k8s.program("etcdctl")?)
                .args(command.split(' ').skip(1))
                .env("ETCDCTL_ENDPOINTS", format!("{scheme}://{name}.{namespace}.svc:2379"))
                .envs(self.environment.iter().map(|(name, value)| (name, value)));
            let output = run(etcdctl, TIMEOUT).await?;
            if !output.stderr.contains("unhealthy cluster") || Instant::now() > end {
                return output.success().map(drop).with_context(|| command.to_owned());
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Clients move to the user's members, and the others leave.
    pub async fn leave(&self, clients: &Mutex<Access>, access: &Access, stages: &mut Stages<'_>) -> anyhow::Result<()> {
        use_endpoints(clients, access.clone()).await;
        stages.finish("clients moved").await?;
        self.request("--leave").await?;
        wait_stage(self.cluster, "Left", 3).await?;
        stages.finish("given back").await?;
        let Cluster {
            k8s, namespace, name, ..
        } = self.cluster;
        k8s.kubectl(&["-n", namespace, "delete", "etcd", name, "--timeout=25s"])
            .await?;
        access.wait_for_leader(3, TIMEOUT).await?;
        stages.finish("the EtcdCluster deleted").await
    }
}
