//! A revocation of all credentials, with an open watch and a continuous backup.

use super::cluster::Cluster;
use super::continuous::{start_recording, wait_for_archive};
use super::kubernetes::Kubernetes;
use super::plugin::Plugin;
use super::s3::S3Server;
use crate::harness::access::Access;
use crate::harness::load::{Load, Target};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(600);
const MANIFEST: &str = "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {name: db}
spec:
  replicas: 3
  resources: {requests: {cpu: 20m, memory: 64Mi}}
  auth: {enabled: true}
  clients: [{name: app, password: {}, permissions: [{prefix: ''}]}]
";

type Secret = BTreeMap<String, String>;

pub async fn revoke(k8s: &Kubernetes) -> anyhow::Result<String> {
    let s3 = S3Server::start(k8s).await?;
    let cluster = Cluster::create(k8s, "e2e-revocation", "db", MANIFEST, 3).await?;
    start_recording(&cluster, &s3).await?;
    let mut leaked = Vec::new();
    for name in ["db-client", "db-apiserver", "db-root", "app"] {
        let secret = read_secret(&cluster, name).await?;
        ensure!(gives_access(&cluster, &secret).await?, "Secret {name} does not work");
        leaked.push((name, secret));
    }
    let mut intruder = cluster.access().await?.client().await?;
    let mut watch = intruder.watch("after", None).await?;
    let (mounted, update) = cluster.mounted_access(Duration::from_secs(2)).await?;
    let load = Load::start(Target::Shared(mounted), "load/", Duration::from_millis(100))?;

    let start = Instant::now();
    Plugin::new(&cluster)?
        .run(&["revoke", "db", "--yes", "--no-wait"])
        .await?
        .success()?;
    until(TIMEOUT, "the credentials are revoked", || async {
        let object = cluster.object().await?;
        let is_done = Cluster::condition(&object, "CredentialsRevoked").as_deref() == Some("True");
        is_done
            .then_some(())
            .with_context(|| object["status"]["problem"].to_string())
    })
    .await?;
    let duration = start.elapsed();
    cluster.wait_settled(3, TIMEOUT).await?;
    update.abort();
    let summary = load.stop().await;

    for (name, old) in &leaked {
        ensure!(!gives_access(&cluster, old).await?, "the earlier Secret {name} works");
        ensure!(
            gives_access(&cluster, &read_secret(&cluster, name).await?).await?,
            "the new Secret {name} does not work"
        );
    }
    let access = cluster.access().await?;
    access.client().await?.put("after", "", None).await?;
    while let Ok(Some(response)) = tokio::time::timeout(TIMEOUT, watch.message()).await? {
        ensure!(response.events().is_empty(), "the earlier watch continues");
    }
    let writes = summary.check(&access).await?;
    wait_for_archive(&cluster, access.revision().await?).await?;
    let archive = k8s.get(&["-n", &cluster.namespace, "etcdbackup", "log"]).await?["status"]["archive"].take();
    ensure!(archive["gaps"].is_null(), "the archive has a gap: {archive}");
    k8s.delete_namespace(&cluster.namespace).await?;
    s3.stop().await?;
    Ok(format!(
        "revoked in {duration:.0?}; {writes}; longest gap between writes {:.1?}",
        summary.longest_gap
    ))
}

pub(super) async fn read_secret(cluster: &Cluster, name: &str) -> anyhow::Result<Secret> {
    let mut secret = cluster.k8s.get(&["-n", &cluster.namespace, "secret", name]).await?;
    let encoded: Secret = serde_json::from_value(secret["data"].take())?;
    encoded
        .into_iter()
        .map(|(key, text)| Ok((key, String::from_utf8(STANDARD.decode(text)?)?)))
        .collect()
}

/// Whether any member accepts the Secret's certificate, or its password on a connection with current credentials.
async fn gives_access(cluster: &Cluster, secret: &Secret) -> anyhow::Result<bool> {
    let current = read_secret(cluster, "db-client").await?;
    for endpoint in cluster.member_access().await?.endpoints {
        let connect = |own: &Secret| {
            Access::with_tls(
                vec![endpoint.clone()],
                &current["ca.crt"],
                &own["tls.crt"],
                &own["tls.key"],
                "localhost",
            )
        };
        let by_certificate = secret.contains_key("tls.crt").then(|| connect(secret));
        let by_password = secret
            .get("password")
            .map(|password| connect(&current).with_user(&secret["username"], password));
        for access in by_certificate.iter().chain(&by_password) {
            if access.revision().await.is_ok() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
