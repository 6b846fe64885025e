//! Two real API servers share a cluster, and one of them writes ten times its limits.
//!
//! Invariant: times are printed, never asserted.

use super::apiserver::{ApiServer, Store};
use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::plugin::Plugin;
use crate::harness::generator::{Pace, generate};
use crate::harness::report::quantile;
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use kube::api::{DeleteParams, ListParams};
use std::time::{Duration, Instant};
use tokio::time::{MissedTickBehavior, sleep};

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
    let store = until(TIMEOUT, "the tenant has its Secret", || Store::of_secret(cluster, name)).await?;
    let flags = [&format!("--etcd-prefix=/{name}"), "--etcd-compaction-interval=0"];
    let server = ApiServer::start(&cluster.k8s, number, &store, &flags).await?;
    until(TIMEOUT, "the API server is ready", || server.check_ready()).await?;
    Ok(server)
}

/// Returns the p99 in milliseconds. Fails with the first request that does.
async fn write_quietly(server: &ApiServer, time: Duration) -> anyhow::Result<f64> {
    let write = async |_| server.write("steady", &format!("{:?}", Instant::now())).await.map(drop);
    let calls = generate(Pace::Callers(1, QUIET_INTERVAL), sleep(time), write).await;
    Ok(quantile(&calls.check().context("the quiet tenant")?.times, 0.99))
}

/// Returns how many ConfigMaps were requested, and how many created.
async fn flood(server: &ApiServer) -> (usize, usize) {
    let value = "x".repeat(FLOOD_VALUE_BYTES);
    let write = async |n| server.write(&format!("flood-{n}"), &value).await.map(drop);
    let pace = Pace::Every(FLOOD_INTERVAL, MissedTickBehavior::Burst);
    let calls = generate(pace, sleep(FLOOD_TIME), write).await;
    (calls.times.len() + calls.failed.len(), calls.times.len())
}

pub async fn limits(k8s: &Kubernetes) -> anyhow::Result<String> {
    let cluster = Cluster::create(k8s, "e2e-noisy", "db", CLUSTER, 3).await?;
    let namespace = cluster.namespace.as_str();
    let quiet = api_server(&cluster, 2, "quiet").await?;
    let noisy = api_server(&cluster, 3, "noisy").await?;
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
    until(TIMEOUT, "the noisy tenant can write again", || {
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
