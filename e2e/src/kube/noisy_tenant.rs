//! Two real API servers share a cluster, and one of them writes ten times its limits.
//!
//! Invariant: times are printed, never asserted.

use super::apiserver::{ApiServer, Store};
use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::plugin::Plugin;
use crate::bench::kubernetes::load::quantile;
use anyhow::{Context, ensure};
use kube::api::{DeleteParams, ListParams};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_secs(180);
const FLOOD_TIME: Duration = Duration::from_secs(120);
const CONTROL_TIME: Duration = Duration::from_secs(60);
/// The flood is ten times `writesPerSecond`. What is admitted reaches `storage` after half of its time.
const FLOOD_INTERVAL: Duration = Duration::from_millis(20);
const FLOOD_VALUE_BYTES: usize = 10_000;
const QUIET_INTERVAL: Duration = Duration::from_millis(50);

const CLUSTER: &str = "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {name: db}
spec:
  storage: {size: 1Gi}
  resources: {requests: {cpu: 20m, memory: 64Mi}}
  deletionPolicy: Delete
  auth: {enabled: true}
  auditLog: {}
  clients:
  - {name: quiet, permissions: [{prefix: /quiet/}], secret: {format: KubeAPIServer}}
  - {name: noisy, permissions: [{prefix: /noisy/}], secret: {format: KubeAPIServer}}
";
const LIMITS: &str =
    r#"[{"op": "add", "path": "/spec/clients/1/limits", "value": {"storage": "3Mi", "writesPerSecond": 5}}]"#;

async fn api_server(cluster: &Cluster, number: u16, name: &str) -> anyhow::Result<ApiServer> {
    let store = cluster
        .k8s
        .wait_until(TIMEOUT, "the tenant has its Secret", || Store::of_secret(cluster, name))
        .await?;
    let flags = [&format!("--etcd-prefix=/{name}"), "--etcd-compaction-interval=0"];
    let server = ApiServer::start(&cluster.k8s, number, &store, &flags).await?;
    cluster
        .k8s
        .wait_until(TIMEOUT, "the API server is ready", || server.check_ready())
        .await?;
    Ok(server)
}

/// Returns the p99 in milliseconds. Fails with the first request that does.
async fn write_quietly(server: &ApiServer, time: Duration) -> anyhow::Result<f64> {
    let (end, mut times) = (Instant::now() + time, Vec::new());
    while Instant::now() < end {
        let started = Instant::now();
        server
            .write("steady", &format!("{started:?}"))
            .await
            .context("a request of the quiet tenant")?;
        times.push(started.elapsed());
        tokio::time::sleep(QUIET_INTERVAL).await;
    }
    Ok(quantile(&mut times, 0.99))
}

/// Returns how many ConfigMaps were requested, and how many created.
async fn flood(server: &Arc<ApiServer>) -> (usize, usize) {
    let (mut requests, mut ticks) = (JoinSet::new(), tokio::time::interval(FLOOD_INTERVAL));
    for n in 0..FLOOD_TIME.as_millis() / FLOOD_INTERVAL.as_millis() {
        ticks.tick().await;
        let server = server.clone();
        requests.spawn(async move {
            server
                .write(&format!("flood-{n}"), &"x".repeat(FLOOD_VALUE_BYTES))
                .await
                .is_ok()
        });
    }
    let results = requests.join_all().await;
    (results.len(), results.iter().filter(|is_created| **is_created).count())
}

pub async fn limits(k8s: &Kubernetes) -> anyhow::Result<String> {
    let cluster = Cluster::create(k8s, "e2e-noisy", "db", CLUSTER, 3).await?;
    let namespace = cluster.namespace.as_str();
    let quiet = api_server(&cluster, 2, "quiet").await?;
    let noisy = Arc::new(api_server(&cluster, 3, "noisy").await?);
    let pods = async || {
        anyhow::Ok(
            k8s.get(&["-n", namespace, "pods"]).await?["items"]
                .as_array()
                .context("no pods")?
                .iter()
                .map(|pod| pod["metadata"]["uid"].clone())
                .collect::<Vec<_>>(),
        )
    };
    let before = pods().await?;
    k8s.kubectl(&["-n", namespace, "patch", "etcd", "db", "--type=json", "-p", LIMITS])
        .await?;
    let condition = |condition: &'static str| async move {
        let wait = format!("--for=condition={condition}");
        k8s.kubectl(&["-n", namespace, "wait", "etcd/db", &wait, "--timeout=50s"])
            .await
    };
    condition("ClientsWithinLimits").await?;
    let control = write_quietly(&quiet, CONTROL_TIME).await?;

    let (p99, (requested, created)) = tokio::join!(write_quietly(&quiet, FLOOD_TIME), flood(&noisy));
    let p99 = p99?;
    let top = Plugin::new(&cluster)?
        .run(&["top", "db", "--by", "client"])
        .await?
        .success()?;
    ensure!(top.starts_with("noisy causes"), "{top}");
    ensure!(
        (100..=330).contains(&created),
        "{created} of {requested} ConfigMaps were created"
    );
    ensure!(
        noisy.write("more", &"x".repeat(FLOOD_VALUE_BYTES * 2)).await.is_err(),
        "the storage is not limited"
    );
    condition("ClientsWithinLimits=False").await?;
    condition("AlarmsClear").await?;
    let events = k8s
        .kubectl(&[
            "-n",
            namespace,
            "get",
            "events",
            "--field-selector=reason=LimitNearlyUsed",
        ])
        .await?;
    ensure!(
        events.contains("limits.storage") && events.contains("limits.writesPerSecond"),
        "{events}"
    );

    let started = Instant::now();
    noisy
        .maps
        .delete_collection(&DeleteParams::default(), &ListParams::default())
        .await?;
    k8s.wait_until(TIMEOUT, "the noisy tenant can write again", || {
        noisy.write("again", "there")
    })
    .await?;
    let recovered = started.elapsed().as_secs_f64();
    condition("ClientsWithinLimits").await?;
    ensure!(pods().await? == before, "members were restarted for the limits");
    let logs = k8s
        .kubectl(&[
            "-n",
            namespace,
            "logs",
            "--tail=-1",
            "--selector=app.kubernetes.io/instance=db",
        ])
        .await?;
    let audited = logs
        .lines()
        .filter(|line| line.contains(r#""operation":"Put","key":"/noisy/configmaps/default/flood-"#))
        .filter(|line| !line.contains(r#""outcome":"rejected""#))
        .count();
    ensure!(
        audited == created,
        "{audited} lines in the audit log for {created} ConfigMaps"
    );
    drop((quiet, noisy));
    k8s.delete_namespace(namespace).await?;
    Ok(format!(
        "{created} of {requested} ConfigMaps admitted and audited; the other tenant had no failure, and a p99 of {p99:.0} ms against \
         {control:.0} ms ({:.2}x); recovered {recovered:.1} s after the deletion began",
        p99 / control
    ))
}
