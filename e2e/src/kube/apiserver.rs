//! A second kube-apiserver with an etcd of its own, and its clients while that `EtcdCluster` is restored from a backup.

use super::backup::{RESTORED_AUTOMATICALLY, delete_all_members};
use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::plugin::Plugin;
use super::s3::{BUCKET, S3Server, backup, create_secrets, wait_verified};
use crate::harness::process::BackgroundProcess;
use crate::harness::wait::until;
use anyhow::{Context, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ListParams, Patch, PatchParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::{WatchStreamExt, reflector, watcher};
use kube::{Client, Config, ResourceExt};
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio_stream::StreamExt;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Data of ConfigMaps by name.
type ConfigMapData = BTreeMap<String, Option<BTreeMap<String, String>>>;

/// How an API server reaches its etcd.
pub struct Store {
    /// Comma-separated.
    pub endpoints: String,
    /// Additional lines of /etc/hosts.
    pub hosts: String,
    /// The certificate of the CA, the client certificate and its key.
    pub files: [Vec<u8>; 3],
}

impl Store {
    fn hosts_file(&self) -> String {
        format!("127.0.0.1 localhost\n{}", self.hosts)
    }

    /// From the cluster's Secret for this purpose.
    pub async fn of_cluster(cluster: &Cluster) -> anyhow::Result<Store> {
        Store::of_secret(cluster, &format!("{}-apiserver", cluster.name)).await
    }

    /// From a Secret of the format `KubeAPIServer`.
    pub async fn of_secret(cluster: &Cluster, secret: &str) -> anyhow::Result<Store> {
        let (k8s, namespace, name) = (&cluster.k8s, &cluster.namespace, &cluster.name);
        let secret = k8s.get(&["-n", namespace, "secret", secret]).await?;
        let service = k8s.get(&["-n", namespace, "service", name]).await?;
        let entry = |key: &str| -> anyhow::Result<Vec<u8>> {
            let data = secret["data"][key].as_str();
            Ok(STANDARD.decode(data.with_context(|| format!("the Secret has no {key}"))?)?)
        };
        let endpoints = String::from_utf8(entry("endpoints")?)?;
        let host = endpoints
            .trim_start_matches("https://")
            .split(':')
            .next()
            .unwrap_or_default();
        let address = service["spec"]["clusterIP"].as_str().context("no clusterIP")?;
        Ok(Store {
            // The node does not use the cluster's DNS.
            hosts: format!("{address} {host}\n"),
            files: [
                entry("etcd-ca.crt")?,
                entry("apiserver-etcd-client.crt")?,
                entry("apiserver-etcd-client.key")?,
            ],
            endpoints,
        })
    }
}

/// A running API server. It is killed when this value is dropped.
pub struct ApiServer {
    pub process: BackgroundProcess,
    pub port: u16,
    pub maps: Api<ConfigMap>,
    directory: tempfile::TempDir,
}

/// ConfigMaps of the API server at a port of this machine.
pub async fn config_maps(k8s: &Kubernetes, port: u16) -> anyhow::Result<Api<ConfigMap>> {
    let file = Kubeconfig::read_from(k8s.kubeconfig())?;
    let mut config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
    config.cluster_url = format!("https://127.0.0.1:{port}").parse()?;
    Ok(Api::default_namespaced(Client::try_from(config)?))
}

impl ApiServer {
    /// Starts an API server with a number above 1, and waits until it accepts a ConfigMap.
    pub async fn start(k8s: &Kubernetes, number: u16, store: &Store, flags: &[&str]) -> anyhow::Result<ApiServer> {
        let directory = tempfile::tempdir()?;
        let hosts = directory.path().join("hosts");
        std::fs::write(&hosts, store.hosts_file())?;
        let mut command = k8s.script_command();
        command.args(["apiserver", &number.to_string()]).arg(&hosts);
        command.arg(format!("--etcd-servers={}", store.endpoints)).args(flags);
        for (flag, content) in ["cafile", "certfile", "keyfile"].iter().zip(&store.files) {
            let path = directory.path().join(flag);
            std::fs::write(&path, content)?;
            command.arg(format!("--etcd-{flag}={}", path.display()));
        }
        let process = BackgroundProcess::start(command, &directory.path().join("log"))?;
        // cluster.sh selects it.
        let port = 6442 + number;
        let server = ApiServer {
            process,
            port,
            maps: config_maps(k8s, port).await?,
            directory,
        };
        until(TIMEOUT, "the API server accepts a ConfigMap", || async {
            let written = server.write("first", "there").await;
            written.with_context(|| server.process.log_tail(3))
        })
        .await?;
        Ok(server)
    }

    /// Lets the store's name resolve to its present address, as the cluster's DNS would. The credentials stay.
    pub fn resolve(&self, store: &Store) -> anyhow::Result<()> {
        Ok(std::fs::write(self.directory.path().join("hosts"), store.hosts_file())?)
    }

    /// Its readiness includes checks of etcd.
    pub async fn check_ready(&self) -> anyhow::Result<()> {
        let request = kube::core::Request::new("").get("readyz", &Default::default())?;
        self.maps.clone().into_client().request_text(request).await?;
        Ok(())
    }

    /// Writes a ConfigMap. Returns its revision.
    pub async fn write(&self, name: &str, value: &str) -> anyhow::Result<u64> {
        let map = serde_json::json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name }, "data": { "value": value },
        });
        let params = PatchParams::apply("e2e").force();
        let written = self.maps.patch(name, &params, &Patch::Apply(&map)).await?;
        Ok(written.resource_version().context("no resourceVersion")?.parse()?)
    }

    /// Lists the ConfigMaps. Fails if an informer has other ones.
    async fn list_with_informer(&self, informer: &reflector::Store<ConfigMap>) -> anyhow::Result<ConfigMapData> {
        let params = ListParams::default();
        let listed = tokio::time::timeout(Duration::from_secs(10), self.maps.list(&params)).await;
        let listed = listed.context("the API server does not respond")??;
        let listed: ConfigMapData = listed.items.iter().map(name_and_data).collect();
        let informed: ConfigMapData = informer.state().iter().map(|map| name_and_data(map)).collect();
        if listed != informed {
            bail!("the API server has {listed:?}, the informer {informed:?}");
        }
        Ok(listed)
    }
}

fn name_and_data(map: &ConfigMap) -> (String, Option<BTreeMap<String, String>>) {
    (map.name_any(), map.data.clone())
}

/// Why a cluster is restored.
pub enum RestoreCause {
    VolumesDeleted,
    /// The user rolls the running cluster back.
    Request,
}

/// The store is restored from a backup. An informer that was started before ends up with exactly the objects in the backup, and no
/// revision is reused.
pub async fn restore(k8s: &Kubernetes, cause: RestoreCause) -> anyhow::Result<String> {
    let s3 = S3Server::start(k8s).await?;
    let cluster = Cluster::create(k8s, "e2e-apiserver", "db", RESTORED_AUTOMATICALLY, 3).await?;
    let namespace = cluster.namespace.as_str();
    create_secrets(k8s, namespace).await?;
    let server = ApiServer::start(k8s, 2, &Store::of_cluster(&cluster).await?, &[]).await?;
    for number in 0..20 {
        server.write(&format!("kept-{number}"), "as backed up").await?;
    }
    let (informer, writer) = reflector::store::<ConfigMap>();
    let events = watcher(server.maps.clone(), watcher::Config::default()).default_backoff();
    let events = reflector(writer, events);
    // Dropping the set stops the task.
    let mut informer_task = tokio::task::JoinSet::new();
    informer_task.spawn(async move {
        let mut events = pin!(events);
        while events.next().await.is_some() {}
    });
    let in_sync = "the informer is in sync";
    let backed_up = until(TIMEOUT, in_sync, || server.list_with_informer(&informer)).await?;

    let destination = s3.destination(BUCKET, "s3", ", prefix: apiserver");
    k8s.apply(namespace, &backup("last", "db", &destination, "")).await?;
    wait_verified(k8s, namespace, "last", TIMEOUT).await?;
    for number in 0..5 {
        server.write(&format!("late-{number}"), "newer than the backup").await?;
    }
    let old_revision = server.write("kept-0", "newer than the backup").await?;
    let before = until(TIMEOUT, in_sync, || server.list_with_informer(&informer)).await?;
    if before.len() != backed_up.len() + 5 {
        bail!("{} ConfigMaps, then {}", backed_up.len(), before.len());
    }

    let start = Instant::now();
    match cause {
        RestoreCause::VolumesDeleted => delete_all_members(&cluster).await?,
        RestoreCause::Request => {
            let arguments = ["restore", "db", "--backup", "last", "--in-place", "--yes"];
            Plugin::new(&cluster)?.run(&arguments).await?.success()?;
        }
    }
    let description = "the API server and the informer have the objects of the backup";
    until(Duration::from_secs(420), description, || async {
        let current = server.list_with_informer(&informer).await?;
        if current == backed_up {
            return Ok(());
        }
        let unexpected = current.iter().filter(|(name, data)| backed_up.get(*name) != Some(data));
        let unexpected: Vec<&String> = unexpected.map(|(name, _)| name).collect();
        bail!(
            "{} of {} ConfigMaps; not in the backup: {unexpected:?}",
            current.len(),
            backed_up.len()
        )
    })
    .await?;
    let restored = start.elapsed().as_secs_f64();
    let next = until(TIMEOUT, "a ConfigMap is written", || {
        server.write("after", "the restore")
    })
    .await?;
    if next <= old_revision {
        bail!("revision {next} after the restore, {old_revision} before");
    }
    until(TIMEOUT, "the informer receives it", || async {
        if server.list_with_informer(&informer).await?.contains_key("after") {
            Ok(())
        } else {
            bail!("it is missing")
        }
    })
    .await?;
    cluster.wait_settled(3, Duration::from_secs(240)).await?;
    drop(informer_task);
    drop(server);
    s3.stop().await?;
    k8s.delete_namespace(namespace).await?;
    Ok(format!(
        "{} ConfigMaps restored after {restored:.1} s, API server and informer kept running; revision {old_revision} -> {next}",
        backed_up.len()
    ))
}
