//! Installs the CRDs. tests/api_servers checks which manifests they accept.

use super::kubernetes::Kubernetes;
use crate::harness::wait::until;
use anyhow::bail;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Applies crds/ and checks the conditions and the field descriptions.
pub async fn install(k8s: &Kubernetes) -> anyhow::Result<String> {
    k8s.kubectl(&["apply", "--server-side", "--force-conflicts", "-f", "crds/"])
        .await?;
    let names = ["etcdclusters.quorate.dev", "etcdbackups.quorate.dev"];
    for name in names {
        until(TIMEOUT, "the CRD is established", || async {
            let crd = k8s.get(&["crd", name]).await?;
            let conditions = crd["status"]["conditions"].as_array().cloned().unwrap_or_default();
            let find = |kind: &str| conditions.iter().find(|c| c["type"] == kind && c["status"] == "True");
            if let Some(condition) = find("NonStructuralSchema") {
                bail!("{name} is not structural: {condition}");
            }
            match find("Established") {
                Some(_) => Ok(()),
                None => bail!("{name}: {conditions:?}"),
            }
        })
        .await?;
    }
    let explained = until(TIMEOUT, "kubectl explains the fields", || explain(k8s)).await?;
    Ok(format!(
        "{} CRDs are structural and established, {explained} characters of descriptions",
        names.len()
    ))
}

/// Checks descriptions of important fields, the short names and the category.
async fn explain(k8s: &Kubernetes) -> anyhow::Result<usize> {
    let mut length = 0;
    for (field, text) in [
        ("etcdcluster.spec.replicas", "hibernates"),
        ("etcdcluster.spec.storage.size", "not decreased"),
        ("etcdcluster.spec.recovery.mode", "Automatic"),
        ("etcdcluster.status.plan.blockedBy", "remedy"),
        ("etcdbackup.spec.verify", "reads the stored backup back"),
    ] {
        let description = k8s.kubectl(&["explain", field]).await?;
        if !description.contains(text) {
            bail!("kubectl explain {field} does not contain {text:?}: {description}");
        }
        length += description.len();
    }
    for name in ["etcd", "etcdb", "quorate"] {
        k8s.kubectl(&["get", name, "-A"]).await?;
    }
    Ok(length)
}
