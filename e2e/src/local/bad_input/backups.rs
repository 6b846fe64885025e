//! Backups to wrongly configured stores, and restores of corrupt artifacts.

use super::{TIMEOUT, check_contains, files, single_line};
use crate::harness::local::LocalCluster;
use crate::harness::process::{BackgroundProcess, Programs, run};
use crate::harness::report::Report;
use anyhow::{Context, ensure};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;

/// The project's own S3 server.
struct ObjectStore {
    _server: BackgroundProcess,
    /// The Secret that it printed, as a document of a manifest.
    secret: String,
    endpoint: String,
    root: PathBuf,
}

impl ObjectStore {
    async fn start(programs: &Programs, local: &LocalCluster) -> anyhow::Result<ObjectStore> {
        let root = local.scratch("objects");
        let mut command = Command::new(&programs.quorate);
        command
            .args(["local", "object-store", "--bucket", "backups", "--dir"])
            .arg(&root);
        let server = BackgroundProcess::start(command, &local.scratch("objects.log"))?;
        let announced = async || {
            let log = server.log();
            let (start, stop) = log.find("---\n").zip(log.find("serving")).context(log.clone())?;
            let endpoint = log.split("endpoint: ").nth(1).and_then(|rest| rest.lines().next());
            let endpoint = endpoint.context("no endpoint was printed")?.to_owned();
            Ok((log.get(start..stop).unwrap_or_default().to_owned(), endpoint))
        };
        let (secret, endpoint) = local.retry(TIMEOUT, announced).await?;
        Ok(ObjectStore {
            _server: server,
            secret,
            endpoint,
            root,
        })
    }

    fn backup(&self, name: &str, bucket: &str, secret: &str) -> String {
        format!(
            "---\napiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata:\n  name: {name}\nspec:\n  clusterRef:\n    \
             name: db\n  destination:\n    s3:\n      endpoint: {}\n      bucket: {bucket}\n      forcePathStyle: true\n      \
             credentialsSecretRef:\n        name: {secret}\n      caSecretRef:\n        name: object-store\n",
            self.endpoint
        )
    }
}

pub async fn check_stores(programs: &Programs, report: &mut Report) -> anyhow::Result<()> {
    let mut local = LocalCluster::create(programs, "replicas: 1", 1).await?;
    let store = ObjectStore::start(programs, &local).await?;
    local.access()?.client().await?.put("kept", "value", None).await?;
    let wrong_secret = store
        .secret
        .replace("name: object-store\nstring", "name: wrong\nstring")
        .replace("secretAccessKey: ", "secretAccessKey: not-");
    ensure!(
        wrong_secret.contains("name: wrong"),
        "the store printed no Secret: {}",
        store.secret
    );
    local.extra_documents = store.secret.clone()
        + &wrong_secret
        + &store.backup("good", "backups", "object-store")
        + &store.backup("wrong-credentials", "backups", "wrong")
        + &store.backup("no-bucket", "nowhere", "object-store")
        + &store.backup("no-secret", "backups", "absent");
    local.write_spec("replicas: 1")?;
    let backups: [(&str, &str, &[&str]); 4] = [
        ("valid destination", "good", &["read back and verified"]),
        (
            "wrong credentials",
            "wrong-credentials",
            &["Warning", "destination.s3.credentialsSecretRef"],
        ),
        ("missing bucket", "no-bucket", &["Warning", "destination.s3.bucket"]),
        (
            "missing Secret",
            "no-secret",
            &["SecretMissing", "\"absent\"", "create it"],
        ),
    ];
    for (description, name, expected) in backups {
        let line = local.wait_for_log(&format!("backup {name}: "), TIMEOUT).await?;
        report.check(&format!("S3: {description}"), check_contains(&line, expected));
    }
    local.extra_documents += &store
        .secret
        .replace("name: object-store\nstring", "name: absent\nstring");
    local.write_spec("replicas: 1")?;
    let line = local.wait_for_log("backup no-secret: stored", TIMEOUT).await?;
    report.check("S3: Secret that is created later", check_contains(&line, &["verified"]));
    let manifests = files(&store.root)?
        .into_iter()
        .filter(|path| path.to_string_lossy().ends_with(".manifest.json"))
        .count();
    report.check_that(
        "S3: only the valid backups have a manifest",
        manifests == 2,
        format!("{manifests} manifests in the store"),
    );
    Ok(())
}

pub async fn check_artifacts(programs: &Programs, report: &mut Report) -> anyhow::Result<()> {
    let mut local = LocalCluster::create(programs, "replicas: 1", 1).await?;
    let mut client = local.access()?.client().await?;
    for n in 0..50 {
        client.put(format!("k/{n}"), vec![b'v'; 1000], None).await?;
    }
    for compression in ["zstd", "none"] {
        local.extra_documents += &format!(
            "---\napiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata:\n  name: as-{compression}\nspec:\n  \
             clusterRef:\n    name: db\n  compression: {compression}\n  destination:\n    directory:\n      path: backups\n"
        );
    }
    local.write_spec("replicas: 1")?;
    for compression in ["zstd", "none"] {
        let line = local
            .wait_for_log(&format!("backup as-{compression}: "), TIMEOUT)
            .await?;
        ensure!(line.contains("verified"), "{line}");
    }
    let artifacts: Vec<PathBuf> = files(&local.scratch("backups"))?
        .into_iter()
        .filter(|path| !path.to_string_lossy().ends_with(".manifest.json"))
        .collect();
    ensure!(artifacts.len() == 2, "{artifacts:?}");
    for artifact in &artifacts {
        let good = std::fs::read(artifact)?;
        let compressed = artifact.extension().is_some_and(|extension| extension == "zst");
        let kind = if compressed { "compressed" } else { "plain" };
        for (damage, bytes) in [
            ("truncated", truncated(&good)),
            ("flipped-bit", with_flipped_bit(&good)?),
        ] {
            std::fs::write(artifact, bytes)?;
            let result = rejected_by_cluster(programs, &local, artifact).await;
            report.check(&format!("restore of a {kind} artifact: {damage}"), result);
            if !compressed {
                let directory = local.scratch(&format!("restored-{damage}"));
                let result = rejected_by_etcdutl(programs, artifact, &directory).await;
                report.check(&format!("etcdutl snapshot restore: {damage}"), result);
            }
        }
        std::fs::write(artifact, good)?;
    }
    Ok(())
}

fn truncated(bytes: &[u8]) -> Vec<u8> {
    bytes.get(..bytes.len() * 2 / 3).unwrap_or_default().to_vec()
}

fn with_flipped_bit(bytes: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut bytes = bytes.to_vec();
    let middle = bytes.len() / 2;
    *bytes.get_mut(middle).context("the artifact is empty")? ^= 0x10;
    Ok(bytes)
}

/// A new cluster that restores the artifact reports the damage, and does not start.
async fn rejected_by_cluster(programs: &Programs, source: &LocalCluster, artifact: &Path) -> anyhow::Result<String> {
    let spec = format!(
        "replicas: 1\nbootstrap:\n  restore:\n    source:\n      directory:\n        path: {}",
        artifact.display()
    );
    let mut local = LocalCluster::start(programs, &spec)?;
    let name = artifact.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let line = local
        .wait_for_log("the cluster cannot be restored from", TIMEOUT)
        .await?;
    let status = local.status().context("no status")?;
    ensure!(
        status.phase != "Running" && !status.is("Available") && local.member_names().is_empty(),
        "the cluster was started: {status:?}"
    );
    local.interrupt().await?;
    let line = line.replace(&*source.scratch("").to_string_lossy(), "DIR/");
    check_contains(&line, &[&name, "is damaged"])
}

async fn rejected_by_etcdutl(programs: &Programs, artifact: &Path, directory: &Path) -> anyhow::Result<String> {
    let mut command = Command::new(&programs.quorate);
    command
        .args(["etcdutl", "snapshot", "restore"])
        .arg(artifact)
        .arg("--data-dir")
        .arg(directory);
    let output = run(command, Duration::from_secs(60)).await?;
    ensure!(output.code != Some(0), "accepted: {}", single_line(&output.stdout));
    ensure!(!directory.join("member").exists(), "a data directory was left behind");
    Ok(single_line(&output.stderr))
}
