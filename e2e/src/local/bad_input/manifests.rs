//! Invalid manifests: of a new cluster, and as edits of a running one.

use super::{TIMEOUT, check_contains};
use crate::harness::local::{LocalCluster, manifest};
use crate::harness::process::{self, Programs};
use crate::harness::report::Report;
use anyhow::{Context, ensure};
use std::time::Duration;

struct InvalidManifest {
    name: &'static str,
    text: String,
    /// Parts of the error.
    error: &'static [&'static str],
}

fn invalid_manifests() -> Vec<InvalidManifest> {
    let new = |name, text, error| InvalidManifest { name, text, error };
    vec![
        new(
            "invalid YAML",
            "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {name: db\n".to_owned(),
            &["line"],
        ),
        new(
            "misspelled field",
            manifest("replica: 3"),
            &["spec.replica", "replicas"],
        ),
        new(
            "field of the wrong type",
            manifest("replicas: three"),
            &["spec.replicas", "three"],
        ),
        new(
            "even number of members",
            manifest("replicas: 4"),
            &["spec.replicas", "use 3 or 5"],
        ),
        new(
            "unknown kind",
            manifest("replicas: 3").replace("kind: EtcdCluster", "kind: EtcdClutser"),
            &["EtcdClutser", "EtcdCluster"],
        ),
        new("empty file", String::new(), &["contains no EtcdCluster"]),
        new(
            "flag that the operator sets",
            manifest("replicas: 3\nextraArgs:\n  data-dir: /tmp/x"),
            &["spec.extraArgs", "data-dir"],
        ),
    ]
}

pub async fn check(programs: &Programs, report: &mut Report) {
    let manifests = invalid_manifests();
    for manifest in &manifests {
        let result = rejected_by_up(programs, manifest).await;
        report.check(&format!("manifest: {}", manifest.name), result);
    }
    let result = rejected_as_edits(programs, &manifests).await;
    report.check("the same as edits of a running cluster", result);
    let result = deleted_by_command_only(programs).await;
    report.check("a cluster that is missing from the file", result);
}

/// `quorate local up` fails and creates nothing.
async fn rejected_by_up(programs: &Programs, manifest: &InvalidManifest) -> anyhow::Result<String> {
    let local = LocalCluster::prepare(programs, "replicas: 3")?;
    local.write_manifest(&manifest.text)?;
    let file = local.manifest_path().display().to_string();
    let output = process::run(local.up_command(&programs.quorate).into(), Duration::from_secs(60)).await?;
    ensure!(output.code == Some(1), "exit code {:?}", output.code);
    ensure!(!local.cluster().exists(), "a cluster was created");
    check_contains(&output.stderr.replace(&file, "FILE"), manifest.error)
}

/// The last valid manifest remains in effect.
async fn rejected_as_edits(programs: &Programs, manifests: &[InvalidManifest]) -> anyhow::Result<String> {
    let local = LocalCluster::create(programs, "replicas: 3", 3).await?;
    for manifest in manifests {
        local.write_manifest(&manifest.text)?;
        for part in manifest.error {
            local.wait_for_log(part, TIMEOUT).await?;
        }
        local
            .wait_for_log("the last valid version remains in effect", TIMEOUT)
            .await?;
    }
    let status = local.status().context("no status")?;
    ensure!(status.phase == "Running" && status.members.len() == 3, "{status:?}");
    local.access()?.client().await?.put("still", "there", None).await?;
    Ok(format!("{} edits rejected; the cluster keeps serving", manifests.len()))
}

/// It keeps running until a command deletes it.
async fn deleted_by_command_only(programs: &Programs) -> anyhow::Result<String> {
    let local = LocalCluster::create(programs, "replicas: 1\ndeletionPolicy: Delete", 1).await?;
    local.write_manifest(&manifest("replicas: 1").replace("name: db", "name: other"))?;
    local
        .wait_for_log("keeps running; to delete it: quorate local delete db", TIMEOUT)
        .await?;
    local.access()?.client().await?.put("still", "there", None).await?;
    let directory = local.root();
    let directory = directory.to_string_lossy();
    let output = local.quorate(&["local", "delete", "db", "--dir", &directory]).await?;
    ensure!(output.code == Some(0), "{}", output.stderr);
    ensure!(!local.cluster().exists(), "its directory still exists");
    Ok(output.stdout.trim().replace('\n', "; "))
}
