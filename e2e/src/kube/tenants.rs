//! Two real API servers on one cluster, each with a user and a key prefix of its own, as docs/access.md describes.

use super::apiserver::{ApiServer, Store};
use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use crate::harness::access::Access;
use crate::harness::wait::until;
use anyhow::{Context, bail, ensure};
use etcd_client::GetOptions;
use kube::ResourceExt;
use kube::api::{ListParams, WatchEvent, WatchParams};
use std::pin::pin;
use std::time::Duration;
use tokio_stream::StreamExt;

const TIMEOUT: Duration = Duration::from_secs(120);
const TENANTS: [&str; 2] = ["team-a", "team-b"];

const CLUSTER: &str = "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {name: db}
spec:
  replicas: 3
  storage: {size: 1Gi}
  resources: {requests: {cpu: 20m, memory: 64Mi}}
  deletionPolicy: Delete
  auth: {enabled: true}
  clients:
  - {name: team-a, permissions: [{prefix: /team-a/}], secret: {format: KubeAPIServer}}
  - {name: team-b, permissions: [{prefix: /team-b/}], secret: {format: KubeAPIServer}}
";

pub async fn two_api_servers(k8s: &Kubernetes) -> anyhow::Result<String> {
    let cluster = Cluster::create(k8s, "e2e-tenants", "db", CLUSTER, 3).await?;
    let mut tenants = Vec::new();
    for (number, name) in (2..).zip(TENANTS) {
        let store = until(TIMEOUT, "the tenant has its Secret", || {
            Store::of_secret(&cluster, name)
        })
        .await?;
        let flags = [&format!("--etcd-prefix=/{name}"), "--etcd-compaction-interval=0"];
        let server = ApiServer::start(k8s, number, &store, &flags).await?;
        until(TIMEOUT, "the API server is ready", || server.check_ready()).await?;
        write_and_watch(&server, name).await?;
        tenants.push((name, store, server));
    }
    let mut counts = Vec::new();
    for ((name, store, server), other) in tenants.iter().zip(TENANTS.iter().rev()) {
        let listed = server.maps.list(&ListParams::default()).await?;
        let has = |wanted: &str| listed.iter().any(|map| map.name_any() == wanted);
        ensure!(has(name) && !has(other), "{name} lists {listed:?}");
        counts.push(count_own_keys(&cluster, store, name, other).await?);
        let log = server.process.log();
        if let Some(line) = log.lines().find(|line| line.contains("permission denied")) {
            bail!("the API server of {name} lacks a permission: {line}");
        }
    }
    drop(tenants);
    k8s.delete_namespace(&cluster.namespace).await?;
    Ok(format!(
        "both are ready, with {counts:?} keys; neither may read or write those of the other"
    ))
}

async fn write_and_watch(server: &ApiServer, name: &str) -> anyhow::Result<()> {
    let revision = server.write(name, "created").await?.to_string();
    let mut events = pin!(
        server
            .maps
            .watch(&WatchParams::default().disable_bookmarks(), &revision)
            .await?
    );
    server.write(name, "changed").await?;
    match tokio::time::timeout(TIMEOUT, events.try_next()).await?? {
        Some(WatchEvent::Modified(map)) if map.name_any() == name => Ok(()),
        other => bail!("a watcher of {name} received {other:?}"),
    }
}

/// Uses the tenant's certificate directly. Fails if that gives access to other keys.
async fn count_own_keys(cluster: &Cluster, store: &Store, name: &str, other: &str) -> anyhow::Result<i64> {
    let [authority, certificate, key] = store.files.each_ref().map(|file| String::from_utf8_lossy(file));
    let pods = cluster.pods().await?;
    let endpoint = format!("https://{}:2379", pods.first().context("no pods")?.ip);
    let access = Access::with_tls(vec![endpoint.clone()], &authority, &certificate, &key, "localhost");
    let mut client = access.client_at(&endpoint).await?;
    let prefix = || Some(GetOptions::new().with_prefix().with_count_only());
    for result in [
        client.get(format!("/{other}/"), prefix()).await.map(drop),
        client.get("/", prefix()).await.map(drop),
        client.put(format!("/{other}/key"), "value", None).await.map(drop),
    ] {
        let is_denied = matches!(&result, Err(error) if error.to_string().contains("permission denied"));
        ensure!(is_denied, "{name} reaches the keys of {other}: {result:?}");
    }
    Ok(client.get(format!("/{name}/"), prefix()).await?.count())
}
