//! Names of maximum length, similar names, and a name that is taken.

use super::cluster::Cluster;
use super::invalid_specs::{SMALL, small_cluster, wait_reported};
use super::kubernetes::Kubernetes;
use crate::harness::wait::until;
use anyhow::{bail, ensure};
use std::collections::BTreeSet;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);

pub async fn names(k8s: &Kubernetes) -> anyhow::Result<String> {
    let namespace = "e2e-names";
    k8s.create_restricted_namespace(namespace).await?;
    let longest = "l".repeat(40);
    let too_long = "l".repeat(41);
    let output = k8s.try_apply(namespace, &small_cluster(&too_long, SMALL), true).await?;
    if !output.stderr.contains("at most 40 characters") {
        bail!("a name of 41 characters: {output:?}");
    }
    // The name of the Service that clients of the cluster `taken` would use.
    let service = "apiVersion: v1\nkind: Service\nmetadata: {name: taken}\nspec: {ports: [{port: 80}]}\n";
    k8s.apply(namespace, service).await?;
    let service = k8s.get(&["-n", namespace, "service", "taken"]).await?;
    let valid = [longest.as_str(), "a", "a-client", "a-peers"];
    let manifests: Vec<String> = valid
        .iter()
        .chain(&["taken"])
        .map(|name| small_cluster(name, SMALL))
        .collect();
    k8s.apply(namespace, &manifests.join("---\n")).await?;
    let mut ids = BTreeSet::new();
    for name in valid {
        let cluster = Cluster::new(k8s, namespace, name);
        cluster.wait_settled(1, TIMEOUT).await?;
        let mut client = cluster.access().await?.client().await?;
        client.put("name", name, None).await?;
        ids.insert(cluster.object().await?["status"]["clusterID"].to_string());
    }
    for name in valid {
        let mut client = Cluster::new(k8s, namespace, name).access().await?.client().await?;
        let response = client.get("name", None).await?;
        if response.kvs().first().map(|kv| kv.value()) != Some(name.as_bytes()) {
            bail!("clients of {name} reach another cluster: {response:?}");
        }
    }
    ensure!(ids.len() == valid.len(), "clusters share an id: {ids:?}");
    let taken = Cluster::new(k8s, namespace, "taken");
    wait_reported(&taken, &["Service taken exists and does not belong"], TIMEOUT).await?;
    let current = k8s.get(&["-n", namespace, "service", "taken"]).await?;
    if service["metadata"]["resourceVersion"] != current["metadata"]["resourceVersion"] {
        bail!("the foreign Service was changed: {service}, then {current}");
    }
    k8s.kubectl(&["-n", namespace, "delete", "service", "taken"]).await?;
    until(TIMEOUT, "the Service is created once the name is free", || async {
        taken.access().await?.revision().await
    })
    .await?;
    taken.wait_settled(1, TIMEOUT).await?;
    k8s.delete_namespace(namespace).await?;
    Ok("40 characters; a, a-client and a-peers; a foreign Service was left unchanged".to_owned())
}
