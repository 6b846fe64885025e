//! A planned move through the archive, as docs/runbooks/relocate.md describes. A second namespace stands for the other
//! Kubernetes cluster: the two EtcdClusters share only the bucket and what the runbook copies.

use super::cluster::Cluster;
use super::continuous::{start_recording, wait_for_archive};
use super::kubernetes::Kubernetes;
use super::revocation::read_secret;
use super::s3::{BUCKET, S3Server, create_secrets};
use crate::harness::access::Access;
use crate::harness::load::{Load, Target};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(300);

fn manifest(replicas: u32, password: Value) -> Value {
    json!({
        "apiVersion": "quorate.dev/v1alpha1", "kind": "EtcdCluster", "metadata": {"name": "db"},
        "spec": {
            "replicas": replicas,
            "resources": {"requests": {"cpu": "20m", "memory": "64Mi"}},
            "auth": {"enabled": true},
            "clients": [{"name": "app", "password": password, "permissions": [{"prefix": ""}]}],
        },
    })
}

pub async fn planned_move(k8s: &Kubernetes) -> anyhow::Result<String> {
    let s3 = S3Server::start(k8s).await?;
    let source = Cluster::create(k8s, "e2e-source", "db", &manifest(3, json!({})).to_string(), 3).await?;
    start_recording(&source, &s3).await?;
    let access = source.access().await?;
    let load = Load::start(Target::Fixed(access.clone()), "load/", Duration::from_millis(50))?;
    let target = prepare_target(&source, &s3).await?;
    let (app, root) = (
        read_secret(&source, "app").await?,
        read_secret(&source, "db-root").await?,
    );

    let (summary, stopped) = (load.stop().await, Instant::now());
    let revision = access.revision().await?;
    wait_for_archive(&source, revision).await?;
    ensure!(access.revision().await? == revision, "somebody still writes");
    source.patch(r#"{"spec":{"replicas":0}}"#).await?;
    let start = json!({"spec": {"replicas": 3, "bootstrap": {"restore": {"target": {"revision": revision}}}}});
    target.patch(&start.to_string()).await?;
    target.wait_available(TIMEOUT).await?;
    let (endpoints, name) = (target.access().await?.endpoints, format!("db.{}.svc", target.namespace));
    let moved = Access::with_tls(endpoints, &app["ca.crt"], &app["tls.crt"], &app["tls.key"], &name);
    let write = || async { Ok(moved.client().await?.put("moved", "", None).await?) };
    until(TIMEOUT, "the source's certificate works", write).await?;
    let downtime = stopped.elapsed();

    target.wait_settled(3, TIMEOUT).await?;
    for login in [&app, &root] {
        let by_password = moved.clone().with_user(&login["username"], &login["password"]);
        by_password.revision().await.context("a password of the source")?;
    }
    let keys = summary.check_latest_values(&moved).await?;
    target.patch(r#"{"spec":{"bootstrap":null}}"#).await?;
    target.wait_settled(3, TIMEOUT).await?;
    ensure!(source.pods().await?.is_empty(), "the source still runs");
    for cluster in [&source, &target] {
        k8s.delete_namespace(&cluster.namespace).await?;
    }
    s3.stop().await?;
    Ok(format!(
        "all {keys} keys moved, and the old credentials work; no writes for {downtime:.0?}"
    ))
}

/// Creates the target without members, with the source's passwords and client CA.
async fn prepare_target(source: &Cluster, s3: &S3Server) -> anyhow::Result<Cluster> {
    let (k8s, target) = (&source.k8s, Cluster::new(&source.k8s, "e2e-target", "db"));
    k8s.create_restricted_namespace(&target.namespace).await?;
    create_secrets(k8s, &target.namespace).await?;
    let passwords = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "moved-passwords"},
        "stringData": {
            "root": read_secret(source, "db-root").await?["password"],
            "app": read_secret(source, "app").await?["password"],
        },
    });
    k8s.apply(&target.namespace, &passwords.to_string()).await?;
    let mut object = manifest(0, json!({"secretRef": {"name": "moved-passwords", "key": "app"}}));
    object["spec"]["auth"]["rootPasswordSecretRef"] = json!({"name": "moved-passwords", "key": "root"});
    let store = s3.destination(BUCKET, "s3", ", prefix: db");
    object["spec"]["bootstrap"]["restore"]["source"] = serde_yaml::from_str(&store)?;
    k8s.apply(&target.namespace, &object.to_string()).await?;

    let created = until(TIMEOUT, "the target has a CA", || client_ca(&target));
    let created = created.await?;
    let name = created["metadata"]["name"].as_str().context("no name")?;
    let patch = json!({"data": client_ca(source).await?["data"]}).to_string();
    k8s.kubectl(&["-n", &target.namespace, "patch", "secret", name, "-p", &patch])
        .await?;
    Ok(target)
}

async fn client_ca(cluster: &Cluster) -> anyhow::Result<Value> {
    let selected = ["-n", &cluster.namespace, "secrets", "-l", "quorate.dev/cluster=db"];
    let is_ca = |secret: &Value| {
        secret["metadata"]["name"]
            .as_str()
            .is_some_and(|name| name.ends_with("-client-ca"))
    };
    let secrets = cluster.k8s.list(&selected).await?;
    secrets.into_iter().find(is_ca).context("there is no client CA")
}
