//! Clients keep their copies of their Secrets while their cluster is deleted and comes back.

use super::apiserver::{ApiServer, Store};
use super::cluster::{Cluster, find_condition};
use super::kubernetes::Kubernetes;
use super::rebuild::offered_bootstrap;
use crate::harness::access::Access;
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(180);
const NAMESPACE: &str = "e2e-kept";

fn manifest(clients: &[&str]) -> Value {
    let with_password = |name| json!({"name": name, "password": {}, "permissions": [{"prefix": format!("/{name}/")}]});
    let plane =
        json!({"name": "plane", "permissions": [{"prefix": "/registry/"}], "secret": {"format": "KubeAPIServer"}});
    json!({
        "apiVersion": "quorate.dev/v1alpha1", "kind": "EtcdCluster", "metadata": {"name": "db"},
        "spec": {
            "replicas": 1,
            "resources": {"requests": {"cpu": "20m", "memory": "64Mi"}},
            "auth": {"enabled": true},
            "clients": Vec::from_iter(clients.iter().map(with_password).chain([plane])),
        },
    })
}

/// A client with the certificate and the password that its Secret once had.
struct Client {
    name: &'static str,
    access: Access,
}

impl Client {
    async fn copy(cluster: &Cluster, name: &'static str) -> anyhow::Result<Client> {
        let secret = cluster.k8s.get(&["-n", NAMESPACE, "secret", name]).await?;
        let password = STANDARD.decode(secret["data"]["password"].as_str().context("no password")?)?;
        let access = cluster.access_as(name).await?;
        let access = access.with_user(name, &String::from_utf8(password)?);
        Ok(Client { name, access })
    }

    async fn write(&self, cluster: &Cluster) -> anyhow::Result<()> {
        // A new Service has another address.
        let mut access = self.access.clone();
        access.endpoints = cluster.access().await?.endpoints;
        let key = format!("/{}/key", self.name);
        access.client().await?.put(key, "", None).await?;
        Ok(())
    }
}

/// Deletes the cluster, and applies it again. `keyword` selects one of the choices that its status then offers.
async fn recreate(cluster: &Cluster, manifest: &Value, keyword: Option<&str>) -> anyhow::Result<Value> {
    let delete = ["-n", NAMESPACE, "delete", "etcd/db"];
    cluster.k8s.run_tool("kubectl", &delete, TIMEOUT).await?.success()?;
    cluster.k8s.apply(NAMESPACE, &manifest.to_string()).await?;

    let mut manifest = manifest.clone();
    if let Some(keyword) = keyword {
        manifest["spec"]["bootstrap"] = offered_bootstrap(cluster, keyword).await?;
        cluster.k8s.apply(NAMESPACE, &manifest.to_string()).await?;
    }
    cluster.wait_available(TIMEOUT).await?;
    cluster.wait_settled(1, TIMEOUT).await?;
    Ok(manifest)
}

pub async fn clients_return(k8s: &Kubernetes) -> anyhow::Result<String> {
    let cluster = Cluster::create(k8s, NAMESPACE, "db", &manifest(&["app", "gone"]).to_string(), 1).await?;
    let app = until(TIMEOUT, "app has its Secret", || Client::copy(&cluster, "app")).await?;
    let gone = until(TIMEOUT, "gone has its Secret", || Client::copy(&cluster, "gone")).await?;
    until(TIMEOUT, "gone writes", || gone.write(&cluster)).await?;
    let server = ApiServer::start(k8s, 2, &Store::of_secret(&cluster, "plane").await?, &[]).await?;

    let manifest = manifest(&["app"]);
    k8s.apply(NAMESPACE, &manifest.to_string()).await?;
    until(TIMEOUT, "the removed client is locked out", || async {
        ensure!(gone.write(&cluster).await.is_err(), "it still writes");
        Ok(())
    })
    .await?;
    cluster.wait_settled(1, TIMEOUT).await?;

    let check_clients = async |when: &str| {
        until(TIMEOUT, &format!("app writes {when}"), || app.write(&cluster)).await?;
        ensure!(gone.write(&cluster).await.is_err(), "the removed client writes {when}");
        server.resolve(&Store::of_secret(&cluster, "plane").await?)?;
        until(TIMEOUT, &format!("the API server writes {when}"), || async {
            server.write("returned", when).await?;
            server.check_ready().await
        })
        .await
    };
    let from_volume = recreate(&cluster, &manifest, Some("pvc:")).await?;
    check_clients("after the deletion").await?;
    let object = cluster.object().await?;
    let advice = &find_condition(&object, "VolumesLeft").context("no volume is left")?["message"];
    ensure!(
        !advice.to_string().contains("create it again"),
        "after a restore: {advice}"
    );

    recreate(&cluster, &manifest, Some("{new:")).await?;
    let stranger = until(TIMEOUT, "app has a new Secret", || Client::copy(&cluster, "app")).await?;
    until(TIMEOUT, "the new credentials work", || stranger.write(&cluster)).await?;
    ensure!(app.write(&cluster).await.is_err(), "an empty cluster admits app");

    recreate(&cluster, &from_volume, None).await?;
    check_clients("after an empty start and the way back").await?;

    drop(server);
    k8s.delete_namespace(NAMESPACE).await?;
    Ok("an API server and a client with a password returned twice, and a removed client stayed out".to_owned())
}
