//! The chart for one cluster with its own operator: Bitnami's addresses, a root password and its rotation, a backup, and the uninstall.

use super::cluster::Cluster;
use super::install::NAMESPACE as OPERATOR_NAMESPACE;
use super::kubernetes::Kubernetes;
use super::plugin::Plugin;
use super::s3::{self, BUCKET, S3Server};
use crate::harness::process;
use crate::harness::wait::until;
use anyhow::{bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(240);
const NAMESPACE: &str = "e2e-chart";
const SERVICE: &str = "app-etcd.e2e-chart.svc.cluster.local:2379";
const NEW_PASSWORD: &str = "rotated-password";
const VALUES: &str = "replicaCount=3,persistence.size=1Gi,resources.requests.cpu=20m,resources.requests.memory=64Mi,\
    cluster.deletionPolicy=Delete,quorate.image.pullPolicy=Never";

pub async fn install_and_use(k8s: &Kubernetes) -> anyhow::Result<String> {
    k8s.create_restricted_namespace(NAMESPACE).await?;
    let scale_main_operator = async |replicas: &str| {
        k8s.kubectl(&["-n", OPERATOR_NAMESPACE, "scale", "deployment/quorate", replicas])
            .await
    };
    // It watches all namespaces.
    scale_main_operator("--replicas=0").await?;
    let result = run(k8s).await;
    scale_main_operator("--replicas=1").await?;
    k8s.kubectl(&["delete", "namespace", NAMESPACE, "--wait=false"]).await?;
    result
}

async fn helm(k8s: &Kubernetes, arguments: &[&str]) -> anyhow::Result<String> {
    k8s.run_tool("helm", &[arguments, &["-n", NAMESPACE]].concat(), TIMEOUT)
        .await?
        .success()
}

async fn install(k8s: &Kubernetes, more: &[&str]) -> anyhow::Result<String> {
    helm(
        k8s,
        &[&["upgrade", "--install", "app", "charts/etcd", "--set", VALUES], more].concat(),
    )
    .await
}

async fn password(k8s: &Kubernetes) -> anyhow::Result<String> {
    let secret = k8s.get(&["-n", NAMESPACE, "secret", "app-etcd"]).await?;
    let encoded = secret["data"]["etcd-root-password"].as_str().unwrap_or_default();
    Ok(String::from_utf8(STANDARD.decode(encoded)?)?)
}

/// Writes a key as root, at an address that the cluster's DNS resolves.
async fn put(k8s: &Kubernetes, address: &str, password: &str) -> anyhow::Result<String> {
    let resolv_conf = tempfile::NamedTempFile::new()?;
    std::fs::write(&resolv_conf, k8s.resolv_conf().await?)?;
    let mut command = k8s.node_command(1, resolv_conf.path());
    command
        .arg(k8s.program("etcdctl")?)
        .args(["--endpoints", address, "put", "/chart/a", "1"]);
    command.env("ETCDCTL_USER", format!("root:{password}"));
    process::run(command, Duration::from_secs(20)).await?.success()
}

async fn run(k8s: &Kubernetes) -> anyhow::Result<String> {
    helm(k8s, &["lint", "--strict", "charts/etcd"]).await?;
    let old_volume = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data-app-etcd-0}, \
        spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}";
    k8s.apply(NAMESPACE, old_volume).await?;
    match install(k8s, &[]).await {
        Err(error) if format!("{error:#}").contains("would start empty in its place") => {}
        other => bail!("the chart is installed beside the volume of a StatefulSet: {other:?}"),
    }
    k8s.kubectl(&["-n", NAMESPACE, "delete", "pvc", "data-app-etcd-0"])
        .await?;

    let start = Instant::now();
    install(k8s, &["--wait"]).await?;
    let cluster = Cluster::new(k8s, NAMESPACE, "app-etcd");
    let status = &cluster.object().await?["status"];
    ensure!(status["readyReplicas"] == 3, "helm --wait has returned early: {status}");
    let pods = cluster.wait_settled(3, TIMEOUT).await?;
    let settled = start.elapsed().as_secs_f64();
    let generated = password(k8s).await?;
    let headless = SERVICE.replacen("app-etcd", "app-etcd-headless", 1);
    let ordinals = (0..3).map(|ordinal| format!("app-etcd-{ordinal}.{headless}"));
    for address in ordinals.chain([headless.clone(), SERVICE.to_owned()]) {
        until(TIMEOUT, &format!("a write at {address}"), || {
            put(k8s, &address, &generated)
        })
        .await?;
    }
    ensure!(
        put(k8s, SERVICE, "wrong").await.is_err(),
        "a wrong password is accepted"
    );

    install(k8s, &[]).await?;
    ensure!(
        password(k8s).await? == generated,
        "an upgrade has changed the generated password"
    );
    let start = Instant::now();
    install(k8s, &["--set", &format!("auth.rbac.rootPassword={NEW_PASSWORD}")]).await?;
    until(TIMEOUT, "the new password works", || put(k8s, SERVICE, NEW_PASSWORD)).await?;
    let rotated = start.elapsed().as_secs_f64();
    ensure!(
        put(k8s, SERVICE, &generated).await.is_err(),
        "the old password is still accepted"
    );
    let uids = |pods: Vec<super::cluster::Pod>| pods.into_iter().map(|pod| pod.uid).collect::<Vec<_>>();
    ensure!(
        uids(cluster.wait_settled(3, TIMEOUT).await?) == uids(pods),
        "members were restarted"
    );

    back_up(k8s).await?;
    let printed = Plugin::new(&cluster)?.run(&["top"]).await?.success()?;
    ensure!(printed.contains("/chart/"), "top shows no keys: {printed}");
    let objects = [
        "-n",
        NAMESPACE,
        "get",
        "pods,events,etcdclusters,etcdbackups,configmaps",
        "-o",
        "json",
    ];
    let shown = k8s.kubectl(&objects).await?
        + &k8s
            .kubectl(&["-n", NAMESPACE, "logs", "deployment/app-quorate"])
            .await?;
    ensure!(
        !shown.contains(&generated) && !shown.contains(NEW_PASSWORD),
        "a password appears outside of Secrets"
    );

    helm(k8s, &["uninstall", "app", "--wait"]).await?;
    let left = k8s.list(&["-n", NAMESPACE, "etcdclusters"]).await?;
    ensure!(left.is_empty(), "the uninstall has left the cluster behind: {left:?}");
    Ok(format!(
        "settled after {settled:.1} s; five addresses resolve; the password was rotated in {rotated:.1} s"
    ))
}

/// Takes one backup of the cluster, and one by its address and password.
async fn back_up(k8s: &Kubernetes) -> anyhow::Result<()> {
    let server = S3Server::start(k8s).await?;
    s3::create_secrets(k8s, NAMESPACE).await?;
    let destination = server.destination(BUCKET, "s3", ", prefix: chart");
    let by_address =
        format!("endpoints: ['http://{SERVICE}']\n  passwordSecretRef: {{name: app-etcd, key: etcd-root-password}}");
    for (name, source) in [("own", "clusterRef: {name: app-etcd}"), ("by-address", &by_address)] {
        let backup = s3::backup(name, "app-etcd", &destination, "");
        k8s.apply(NAMESPACE, &backup.replace("clusterRef: {name: app-etcd}", source))
            .await?;
        s3::wait_verified(k8s, NAMESPACE, name, TIMEOUT).await?;
    }
    server.stop().await
}
