//! Renewal of certificates, and rotation of CAs, without restarts.

use super::cluster::{Cluster, Pod};
use super::kubernetes::Kubernetes;
use super::repair::Repair;
use crate::harness::load::{Load, Target};
use crate::harness::wait::until;
use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Namespace of the cluster whose CAs are rotated in the background.
pub const CA_ROTATION_NAMESPACE: &str = "e2e-ca-rotation";

/// Uid and restarts, which change when a member is restarted.
fn identities(pods: &[Pod]) -> Vec<(&str, i64)> {
    pods.iter().map(|pod| (pod.uid.as_str(), pod.restarts)).collect()
}

/// The time when each member's certificate expires.
fn expiry_times(cluster: &Value) -> Vec<String> {
    let members = cluster["status"]["members"].as_array().cloned().unwrap_or_default();
    members
        .iter()
        .filter_map(|member| member["certNotAfter"].as_str().map(str::to_owned))
        .collect()
}

/// All certificates are renewed. No member restarts, and open connections keep working.
pub async fn renewal(cluster: &Cluster, load: &Load, n: usize) -> anyhow::Result<Repair> {
    let before = cluster.wait_settled(3, TIMEOUT).await?;
    let old = expiry_times(&cluster.object().await?);
    if old.len() != 3 {
        bail!("the status has the certificates of {} members", old.len());
    }
    let mut client = cluster.access().await?.client().await?;
    let start = Instant::now();
    load.reset();
    // Certificates are valid for a year, or as long as the last repetition set. With a longer renewBefore they are due. On
    // both sides, because the status has the earlier expiry of the two.
    let (validity, renew_before) = (8600 + 400 * n, 8400 + 400 * n);
    let side = format!(r#"{{"rotation":{{"validity":"{validity}h","renewBefore":"{renew_before}h"}}}}"#);
    let patch = format!(r#"{{"spec":{{"tls":{{"client":{side},"peer":{side}}}}}}}"#);
    cluster.patch(&patch).await?;
    let description = "every member has a new certificate";
    until(Duration::from_secs(180), description, || async {
        let current = expiry_times(&cluster.object().await?);
        if current.len() == 3 && current.iter().all(|time| !old.contains(time)) {
            Ok(())
        } else {
            bail!("{old:?}, now {current:?}")
        }
    })
    .await?;
    let duration = start.elapsed();
    client
        .put("certificates", "the same connection", None)
        .await
        .context("the old connection")?;
    let mut new_client = cluster.access().await?.client().await?;
    new_client.get("certificates", None).await.context("a new connection")?;
    let after = cluster.wait_settled(3, TIMEOUT).await?;
    if identities(&before) != identities(&after) {
        bail!("pods were restarted: {before:?}, then {after:?}");
    }
    load.wait_for_write(TIMEOUT).await?;
    load.check_no_failures()?;
    Ok(Repair {
        duration,
        ..Repair::finished("certificates renewed without a restart", start, load)
    })
}

/// The clients' and the peers' CA, from their Secrets.
async fn read_cas(cluster: &Cluster) -> anyhow::Result<Vec<Value>> {
    let selector = format!("quorate.dev/cluster={}", cluster.name);
    let secrets = cluster
        .k8s
        .list(&["-n", &cluster.namespace, "secrets", "-l", &selector])
        .await?;
    let is_ca = |secret: &&Value| {
        let name = secret["metadata"]["name"].as_str();
        name.is_some_and(|name| name.ends_with("-ca"))
    };
    let mut cas = Vec::new();
    for secret in secrets.iter().filter(is_ca) {
        let text = secret["data"]["trust.json"].as_str();
        let text = text.context("a CA without trust.json")?;
        cas.push(serde_json::from_slice(&STANDARD.decode(text)?)?);
    }
    ensure!(cas.len() == 2, "{} CAs", cas.len());
    Ok(cas)
}

/// Waits until a condition on the first and the current state of both CAs holds. Returns how many seconds that took.
async fn wait_for_stage(
    cluster: &Cluster,
    first: &[Value],
    description: &str,
    timeout: Duration,
    holds: impl Fn(&Value, &Value) -> bool,
) -> anyhow::Result<f64> {
    let start = Instant::now();
    until(timeout, description, || async {
        let current = read_cas(cluster).await?;
        if first.iter().zip(&current).all(|(first, current)| holds(first, current)) {
            return Ok(start.elapsed().as_secs_f64());
        }
        let stages: Vec<String> = current
            .iter()
            .map(|ca| format!("next {}, previous {}", !ca["next"].is_null(), !ca["previous"].is_null()))
            .collect();
        bail!("{stages:?}")
    })
    .await
}

/// Both CAs of a cluster expire after ten minutes, while a writer uses its Secret as a mounted one. No member restarts, no call
/// fails twice, and the first Secret works until shortly before that. Runs in the background, because it mostly waits.
pub async fn ca_rotation(k8s: Kubernetes) -> anyhow::Result<String> {
    let manifest = "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {name: rotated}\nspec:\n  replicas: 3\n  \
        storage: {size: 1Gi}\n  options: {quotaBackendBytes: 512Mi}\n  resources: {requests: {cpu: 20m, memory: 64Mi}}\n  \
        deletionPolicy: Delete\n  tls:\n    \
        client: &side {rotation: {validity: 10m, renewBefore: 10s, caValidity: 10m, caRenewBefore: 20s}}\n    peer: *side\n";
    let cluster = Cluster::create(&k8s, CA_ROTATION_NAMESPACE, "rotated", manifest, 3).await?;
    let before = cluster.pods().await?;
    let first = read_cas(&cluster).await?;
    let old_access = cluster.access().await?;
    let (mounted, update) = cluster.mounted_access(Duration::from_secs(20)).await?;
    let load = Load::start(Target::Shared(mounted), "rotated/", Duration::from_millis(100))?;
    // The CAs are due at once, and their successors are not.
    let side = serde_json::json!({"rotation": {"validity": "10h", "caValidity": "10h", "caRenewBefore": "12m"}});
    let patch = serde_json::json!({"spec": {"tls": {"client": side, "peer": side}}});
    cluster.patch(&patch.to_string()).await?;
    let timeout = Duration::from_secs(180);
    let distributed = wait_for_stage(&cluster, &first, "the next CAs are distributed", timeout, |_, ca| {
        !ca["next"].is_null()
    })
    .await?;
    let timeout = Duration::from_secs(420);
    let signs = |_: &Value, ca: &Value| ca["isNextTrusted"] == true || ca["next"].is_null();
    wait_for_stage(&cluster, &first, "the next CA signs for clients", timeout, signs).await?;
    old_access.revision().await.context("a client with the first Secret")?;
    let replaced = wait_for_stage(&cluster, &first, "the next CAs sign", timeout, |first, ca| {
        ca["next"].is_null() && ca["current"] != first["current"]
    })
    .await?;
    let timeout = Duration::from_secs(480);
    let removed = wait_for_stage(&cluster, &first, "the old CAs are removed", timeout, |_, ca| {
        ca["next"].is_null() && ca["previous"].is_null()
    })
    .await?;
    let after = cluster.wait_settled(3, TIMEOUT).await?;
    if identities(&before) != identities(&after) {
        bail!("pods were restarted: {before:?}, then {after:?}");
    }
    let access = cluster.access().await?;
    access.revision().await.context("a client with the new Secret")?;
    // Members reload their files every few seconds.
    until(TIMEOUT, "a client with the old Secret is rejected", || async {
        match old_access.revision().await {
            Ok(_) => bail!("it is accepted"),
            Err(_) => Ok(()),
        }
    })
    .await?;
    update.abort();
    let summary = load.stop().await;
    let writes = summary.check(&access).await?;
    if let Some(first) = summary.failed.first() {
        bail!("{} calls failed twice; the first: {first}", summary.failed.len());
    }
    k8s.delete_namespace(CA_ROTATION_NAMESPACE).await?;
    Ok(format!(
        "distributed after {distributed:.0} s, signing after {replaced:.0} s, old CAs removed after {removed:.0} s; no restart; \
         {writes}, {} retried",
        summary.retried
    ))
}
