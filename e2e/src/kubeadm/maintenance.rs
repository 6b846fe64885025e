//! The operator runs in the cluster whose members it maintains, as docs/external.md describes.

use super::clients::config_maps;
use super::page::Page;
use super::plane::{Plane, TIMEOUT};
use crate::harness::s3::{ACCESS_KEY, BUCKET, S3Server, SECRET_KEY};
use anyhow::{Context, bail, ensure};
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use std::time::Duration;

const NAMESPACE: &str = "kube-system";
const PLUGIN: &str = "kubectl quorate -n kube-system";
/// The objects of config/samples/control-plane.yaml.
const CLUSTER: &str = "control-plane";
const POLICY: &str = "control-plane-hourly";
/// Longer than the operator's Lease lasts.
const LEASE_EXPIRY: Duration = Duration::from_secs(20);

pub fn page(plane: &Plane) -> anyhow::Result<Page> {
    Page::read(&plane.api.file("docs/external.md"))
}

pub async fn install(plane: &Plane, s3: &S3Server) -> anyhow::Result<String> {
    let helm = "upgrade --install quorate charts/quorate -n quorate-system --create-namespace --wait --timeout=280s";
    let helm = Vec::from_iter(helm.split(' '));
    plane.machines.k8s.run_tool("helm", &helm, TIMEOUT).await?.success()?;
    let [create_secret, create_key] = page(plane)?.blocks("A kubeadm control plane")?;
    plane.shell(1, &format!("{create_secret}\n{create_key}")).await?;
    let credentials = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s3-credentials"},
        "stringData": {"accessKeyID": ACCESS_KEY, "secretAccessKey": SECRET_KEY},
    });
    plane.api.apply(NAMESPACE, &credentials.to_string()).await?;
    let store = format!(
        "bucket: {BUCKET}\n      endpoint: {}\n      forcePathStyle: true\n      allowHTTP: true",
        s3.endpoint
    );
    let sample = std::fs::read_to_string(plane.api.file("config/samples/control-plane.yaml"))?
        .replace("10.0.0.", &plane.machines.network)
        .replace("bucket: etcd-backups", &store)
        .replace("window: 2h", "window: 2h\n      settle: 2s")
        .replace("eu-central-1", "us-east-1");
    plane.api.apply(NAMESPACE, &sample).await?;
    wait_maintained(plane).await?;
    Ok(format!("{}; {}", defragment(plane).await?, doctor(plane).await?))
}

/// Waits until the operator reports the current cluster as ready, and has archived its current revision.
pub async fn wait_maintained(plane: &Plane) -> anyhow::Result<()> {
    let revision = plane.revision().await?;
    let id = plane.cluster_id().await?;
    let is_maintained = async || {
        let status = plane.api.get(&["-n", NAMESPACE, "etcd", CLUSTER]).await?["status"].take();
        let reported = status["clusterID"]
            .as_str()
            .and_then(|id| u64::from_str_radix(id, 16).ok());
        ensure!(reported == Some(id) && is_true(&status, "Ready"), "{status}");
        let status = plane.api.get(&["-n", NAMESPACE, "etcdbackup", POLICY]).await?["status"].take();
        let mut windows = status["archive"]["windows"].as_array().into_iter().flatten();
        let is_archived = windows.any(|window| window["lastRevision"].as_u64() >= Some(revision));
        ensure!(is_archived && is_true(&status, "Archiving"), "{status}");
        Ok(())
    };
    plane
        .wait(&format!("revision {revision} is archived"), is_maintained)
        .await
}

fn is_true(status: &Value, condition: &str) -> bool {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    conditions.any(|found| found["type"] == condition && found["status"] == "True")
}

/// Rewrites a large ConfigMap, which adds about 1 MB to the history.
async fn add_history(plane: &Plane, number: usize) -> anyhow::Result<()> {
    let object = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "large"},
        "data": {"text": format!("{number:010}").repeat(100_000)},
    });
    let maps = kube::Api::<k8s_openapi::api::core::v1::ConfigMap>::default_namespaced(
        config_maps(plane, 1).await?.into_client(),
    );
    let params = PatchParams::apply("e2e").force();
    maps.patch_metadata("large", &params, &Patch::Apply(&object)).await?;
    Ok(())
}

async fn database_sizes(plane: &Plane) -> anyhow::Result<Vec<u64>> {
    let statuses = plane.statuses().await?;
    Ok(statuses.iter().filter_map(|status| status["dbSize"].as_u64()).collect())
}

async fn defragment(plane: &Plane) -> anyhow::Result<String> {
    const GARBAGE_MB: u64 = 20;
    for number in 0..=GARBAGE_MB {
        add_history(plane, number as usize).await?;
    }
    let revision = plane.revision().await?;
    // The recorder must read the writes before they are compacted.
    wait_maintained(plane).await?;
    plane
        .shell(1, &format!("quorate etcdctl compact {revision} --physical"))
        .await?;
    let before = database_sizes(plane).await?;
    plane.shell(1, &format!("{PLUGIN} defrag {CLUSTER}")).await?;
    let has_shrunk = async || {
        let after = database_sizes(plane).await?;
        let shrunk = before
            .iter()
            .zip(&after)
            .filter(|(before, after)| **after + GARBAGE_MB * 500_000 < **before);
        ensure!(shrunk.count() == 3, "the sizes were {before:?}, and are {after:?}");
        Ok(after)
    };
    let after = plane.wait("all members are defragmented", has_shrunk).await?;
    Ok(format!(
        "defragmented from {} to {} MB",
        before[0] / 1_000_000,
        after[0] / 1_000_000
    ))
}

async fn doctor(plane: &Plane) -> anyhow::Result<String> {
    // The exit code is 1 if a check fails, as that for encrypted Secrets does with kubeadm's defaults.
    let script = format!("{PLUGIN} doctor {CLUSTER} -o json || [ $? = 1 ]");
    let report: Value = serde_json::from_str(&plane.shell(1, &script).await?)?;
    let findings = Vec::from_iter(report["findings"].as_array().into_iter().flatten());
    let verdict = |check: &str| {
        let finding = findings.iter().find(|finding| finding["check"] == check);
        finding.and_then(|finding| finding["verdict"].as_str())
    };
    for check in ["odd number of members, three or more, all answering", "no alarm"] {
        ensure!(verdict(check) == Some("pass"), "{check}: {report}");
    }
    let count = |name: &str| format!("{} {name}", report[name]);
    let failed = findings.iter().filter(|finding| finding["verdict"] == "fail");
    let failed = Vec::from_iter(failed.filter_map(|finding| finding["check"].as_str()));
    Ok(format!(
        "doctor: {}; failed: {failed:?}",
        ["passed", "warned", "unseen"].map(count).join(", ")
    ))
}

pub async fn undelete(plane: &Plane) -> anyhow::Result<String> {
    let create = "kubectl create namespace shop
                  kubectl -n shop create secret generic password --from-literal=password=open
                  kubectl -n shop create deployment web --image=localhost/pause:1 --replicas=2";
    let objects = "kubectl -n shop rollout status deployment/web --timeout=300s > /dev/null
                   kubectl -n shop get namespace/shop secret/password deployment/web -o json | jq -c '.items[] | [.metadata.uid, .data]'";
    let before = plane.shell(1, &format!("({create}) > /dev/null\n{objects}")).await?;
    plane.shell(1, "kubectl delete namespace shop").await?;
    wait_maintained(plane).await?;
    let undelete = format!("{PLUGIN} undelete {CLUSTER} --kube-namespace shop --yes");
    let result = plane.shell(1, &undelete).await?;
    let after = plane.shell(1, objects).await?;
    ensure!(after == before, "the objects were {before}, and are {after}");
    Ok(result.lines().next().unwrap_or_default().to_owned())
}

async fn lease_renewal(plane: &Plane) -> anyhow::Result<String> {
    let leases = plane.api.list(&["-n", "quorate-system", "leases"]).await?;
    let times = leases.iter().filter_map(|lease| lease["spec"]["renewTime"].as_str());
    Ok(times.max().context("the operator has no Lease")?.to_owned())
}

async fn has_alarm(plane: &Plane) -> anyhow::Result<bool> {
    Ok(plane.shell(1, "quorate etcdctl alarm list").await?.contains("NOSPACE"))
}

/// Adds keys of 1 MB until one is refused. They have no slash, so no member takes them for a flood and avoids the alarm.
async fn fill(plane: &Plane) -> anyhow::Result<usize> {
    for number in 0..500 {
        let put = format!("head -c 1000000 /dev/zero | tr '\\0' x | quorate etcdctl put excess-{number} 2>&1 || true");
        if plane.shell(1, &put).await?.contains("database space exceeded") {
            return Ok(number);
        }
    }
    bail!("500 MB have not exceeded the quota")
}

/// History does not fill the quota. Live keys do, and the members recover without the operator once they are deleted.
pub async fn no_space(plane: &Plane) -> anyhow::Result<String> {
    let has_compacted = async || {
        let key = plane.shell(1, "quorate etcdctl get compact_rev_key").await?;
        ensure!(!key.trim().is_empty(), "no API server has compacted yet");
        Ok(())
    };
    plane.wait("Kubernetes compacts", has_compacted).await?;
    let statuses = plane.statuses().await?;
    let quota_mb = statuses[0]["dbSizeQuota"].as_u64().context("no quota")? / 1_000_000;
    for number in 0..2 * quota_mb {
        add_history(plane, number as usize).await?;
    }

    let written = fill(plane).await?;
    let renewed = plane
        .wait("the Lease is read", async || lease_renewal(plane).await)
        .await?;
    tokio::time::sleep(LEASE_EXPIRY).await;
    ensure!(has_alarm(plane).await?, "the alarm has ended before its cause");
    let later = plane
        .wait("the Lease is read", async || lease_renewal(plane).await)
        .await?;
    ensure!(later == renewed, "the Lease was renewed under the alarm");

    plane.shell(1, "quorate etcdctl del --prefix excess-").await?;
    let is_renewed = async || {
        ensure!(
            lease_renewal(plane).await? > renewed,
            "it was last renewed at {renewed}"
        );
        Ok(())
    };
    plane.wait("the operator renews its Lease", is_renewed).await?;
    wait_maintained(plane).await?;
    // The commands for members that do not free space themselves.
    let [cure] = page(plane)?.blocks("The control plane's database is full")?;
    plane.shell(1, &cure).await?;
    let health = plane.wait_healthy(&plane.ours).await?;
    Ok(format!(
        "twice the quota of history fits; full after {written} MB of keys; the operator and the archive resume; {health}"
    ))
}
