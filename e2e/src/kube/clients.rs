//! Clients outside of the Kubernetes cluster, and control planes that share a cluster.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use crate::harness::access::Access;
use crate::harness::wait::until;
use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(180);
/// Another namespace in which the operator may publish Secrets.
const TENANT: &str = "e2e-tenant";

const CLUSTER: &str = "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {name: shared}
spec:
  replicas: 1
  storage: {size: 1Gi}
  options: {quotaBackendBytes: 512Mi}
  resources: {requests: {cpu: 20m, memory: 64Mi}}
  deletionPolicy: Delete
  service: {client: {type: LoadBalancer, externalAddresses: ['etcd.example.org:443']}}
  auth: {enabled: true}
  clients:
  - {name: own, permissions: [{prefix: /own/}]}
  - {name: tenant, permissions: [{prefix: /tenant/}], secret: {namespace: e2e-tenant, format: ClusterAPI, name: prod}}
";

async fn secret(k8s: &Kubernetes, namespace: &str, name: &str) -> anyhow::Result<Value> {
    k8s.get(&["-n", namespace, "secret", name]).await
}

fn entry(secret: &Value, key: &str) -> anyhow::Result<String> {
    let data = secret["data"][key].as_str();
    let data = data.with_context(|| format!("{} has no {key}", secret["metadata"]["name"]))?;
    Ok(String::from_utf8(STANDARD.decode(data)?)?)
}

/// A load balancer gets its address while members run; clients reach them under that name, each with its own keys.
pub async fn clients(k8s: &Kubernetes) -> anyhow::Result<String> {
    k8s.create_restricted_namespace(TENANT).await?;
    let cluster = Cluster::create(k8s, "e2e-clients", "shared", CLUSTER, 1).await?;
    let before = cluster.pods().await?;
    let namespace = &cluster.namespace;
    let start = Instant::now();
    let address = r#"{"status":{"loadBalancer":{"ingress":[{"hostname":"lb.example.net"}]}}}"#;
    let service = ["-n", namespace, "patch", "service", "shared", "--subresource=status"];
    k8s.kubectl(&[&service[..], &["--type=merge", "-p", address]].concat())
        .await?;
    until(TIMEOUT, "the Secret has the addresses for clients outside", || async {
        let urls = entry(&secret(k8s, namespace, "own").await?, "external-endpoints")?;
        match urls.as_str() {
            "https://etcd.example.org:443,https://lb.example.net:2379" => Ok(()),
            other => bail!("{other}"),
        }
    })
    .await?;

    let (authority, tenant) = (
        secret(k8s, TENANT, "prod-etcd").await?,
        secret(k8s, TENANT, "prod-apiserver-etcd-client").await?,
    );
    let access = |server: &str| -> anyhow::Result<Access> {
        Ok(Access::with_tls(
            vec![format!("https://{}:2379", before[0].ip)],
            &entry(&authority, "tls.crt")?,
            &entry(&tenant, "tls.crt")?,
            &entry(&tenant, "tls.key")?,
            server,
        ))
    };
    // The kubelet updates mounted Secrets within about a minute.
    let outside = access("lb.example.net")?;
    until(
        TIMEOUT,
        "the member's certificate is valid for the load balancer",
        || async {
            let mut client = outside.client_at(&outside.endpoints[0]).await?;
            Ok(client.put("/tenant/a", "1", None).await?)
        },
    )
    .await?;
    let reachable = start.elapsed().as_secs_f64();
    let mut client = outside.client_at(&outside.endpoints[0]).await?;
    match client.get("/own/a", None).await {
        Err(error) if error.to_string().contains("permission denied") => {}
        other => bail!("the tenant reads keys of others: {other:?}"),
    }

    // The Secrets of a removed client are deleted, in another namespace too; then those of the whole cluster.
    cluster
        .patch(r#"{"spec":{"clients":[{"name":"own","permissions":[{"prefix":"/own/"}]}]}}"#)
        .await?;
    until(TIMEOUT, "the Secrets of the tenant are deleted", || async {
        let left = k8s.list(&["-n", TENANT, "secrets"]).await?;
        ensure!(left.is_empty(), "{} are left", left.len());
        Ok(())
    })
    .await?;
    let after = cluster.wait_settled(1, TIMEOUT).await?;
    if (&before[0].uid, before[0].restarts) != (&after[0].uid, after[0].restarts) {
        bail!("the member was restarted: {before:?}, then {after:?}");
    }
    if client.get("/tenant/a", None).await.is_ok() {
        bail!("a removed client still has access");
    }
    k8s.kubectl(&["-n", namespace, "delete", "etcd", "shared", "--timeout=120s"])
        .await?;
    k8s.delete_namespace(namespace).await?;
    k8s.delete_namespace(TENANT).await?;
    Ok(format!(
        "reached under the load balancer's name after {reachable:.0} s, without a restart; Secrets in two namespaces"
    ))
}
