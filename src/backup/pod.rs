//! `quorate backup` and `quorate restore`, which run in a pod in the user's namespace.
//!
//! Invariants:
//! 1. The pod does not use the API server and needs no permissions: its input is in its arguments and mounts, its
//!    result in the termination message.
//! 2. Credentials are read from mounted files, or come from the cloud identity of the pod.
//! 3. The termination message always fits, and is written unless the process is killed.

use super::location::{Secrets, StoreContext, StoreLocation};
pub use super::run::Outcome;
use super::run::{self, BackupTools, Source};
use super::source::{self, Selection};
use super::{Etcdutl, store, trial};
use crate::api::EtcdBackup;
use crate::api::parts::Store as StoreSpec;
use crate::etcd_client::login::Login;
use crate::etcd_client::{Access, Connections};
use crate::planner::cause::abridge;
use anyhow::{Context, bail};
use clap::Args;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Mount path of the Secrets, each in a directory with its name.
pub const SECRETS: &str = "/run/quorate/secrets";
/// Mount path of the client certificate for the members.
pub const TLS: &str = "/run/quorate/tls";
/// Mount path of the login for the members.
pub const LOGIN: &str = "/run/quorate/login";
/// Mount path of the volume of `destination.pvc`.
pub const VOLUME: &str = "/run/quorate/volume";
/// Mount path of the spool directory.
pub const SPOOL: &str = "/spool";
/// The termination message file of Kubernetes.
pub const RESULT: &str = "/dev/termination-log";
/// Kubernetes truncates longer termination messages.
const RESULT_BYTES_MAX: usize = 4096;
/// Maximum length of a message in the result.
const TEXT_BYTES_MAX: usize = 1200;

/// Mount paths.
#[derive(Debug, Clone, Args)]
pub struct Mounts {
    /// Directory that contains a directory for every Secret
    #[arg(long, default_value = SECRETS)]
    pub secrets: PathBuf,
    /// Mount path of the volume of destination.pvc
    #[arg(long, default_value = VOLUME)]
    pub volume: PathBuf,
    /// Directory for spool files, with free space for the database
    #[arg(long, default_value = SPOOL)]
    pub spool: PathBuf,
}

/// Take a backup and report the result in the termination message.
#[derive(Debug, Clone, Args)]
pub struct BackupArgs {
    /// The EtcdBackup object as JSON
    #[arg(long, env = "QUORATE_BACKUP")]
    pub object: String,
    /// Name of the cluster, for the key and the manifest
    #[arg(long)]
    pub cluster: String,
    /// Client URLs of the members
    #[arg(long, value_delimiter = ',')]
    pub endpoints: Vec<String>,
    /// Expected cluster id in hexadecimal
    #[arg(long)]
    pub cluster_id: Option<String>,
    /// UID of the EtcdCluster, for the manifest
    #[arg(long)]
    pub cluster_uid: Option<String>,
    /// Directory with ca.crt for https endpoints, and with tls.crt and tls.key if they require a client certificate
    #[arg(long, default_value = TLS)]
    pub tls: PathBuf,
    /// Directory with the file password, if the members require one
    #[arg(long, default_value = LOGIN)]
    pub login: PathBuf,
    /// User that the password belongs to [default: root]
    #[arg(long)]
    pub user: Option<String>,
    /// Delete the stored backup in the status of the object instead of taking a new one
    #[arg(long)]
    pub remove: bool,
    /// Check the stored backup in the status of the object instead of taking a new one
    #[arg(long, conflicts_with = "remove")]
    pub check: bool,
    /// File for the result
    #[arg(long, default_value = RESULT)]
    pub result: PathBuf,
    #[command(flatten)]
    pub mounts: Mounts,
}

/// Download a stored backup as a snapshot file and verify it against its manifest.
#[derive(Debug, Clone, Args)]
pub struct RestoreArgs {
    /// Location of the backup as JSON: spec.destination of an EtcdBackup, or spec.bootstrap.restore.source
    #[arg(long)]
    pub source: String,
    /// Key of the artifact [default: the one that --source names, or the newest verified backup there]
    #[arg(long)]
    pub key: Option<String>,
    /// Cluster id in hexadecimal, if the location holds backups of several clusters
    #[arg(long, conflicts_with = "key")]
    pub cluster_id: Option<String>,
    /// Snapshot file to write
    #[arg(long)]
    pub into: PathBuf,
    #[command(flatten)]
    pub mounts: Mounts,
}

impl Outcome {
    /// The result as a termination message.
    pub fn text(&self) -> String {
        let mut short = self.clone();
        short.status.message = short.status.message.map(|text| abridge(&text, TEXT_BYTES_MAX));
        for condition in &mut short.status.conditions {
            condition.message = abridge(&condition.message, TEXT_BYTES_MAX);
        }
        let text = serde_json::to_string(&short).unwrap_or_default();
        if text.len() <= RESULT_BYTES_MAX {
            return text;
        }
        // Very long keys appear in several places: drop the conditions, which can be derived from the rest.
        short.status.conditions.clear();
        serde_json::to_string(&short).unwrap_or_default()
    }

    pub fn parse(text: &str) -> Option<Outcome> {
        serde_json::from_str(text.trim()).ok()
    }
}

/// Secrets mounted as files.
#[derive(Debug, Clone)]
pub struct MountedSecrets(pub PathBuf);

impl Secrets for MountedSecrets {
    fn secret(&self, name: &str) -> Option<BTreeMap<String, Vec<u8>>> {
        // Object names contain no slash.
        if name.contains('/') || name.starts_with('.') {
            return None;
        }
        let entries = std::fs::read_dir(self.0.join(name)).ok()?;
        let files = entries.flatten().filter(|entry| entry.path().is_file());
        Some(
            files
                .filter_map(|entry| {
                    let key = entry.file_name().into_string().ok()?;
                    Some((key, std::fs::read(entry.path()).ok()?))
                })
                .collect(),
        )
    }
}

/// Takes, checks or deletes a backup and writes the result. Returns an error if that failed.
pub async fn take(options: &BackupArgs, etcdutl: Etcdutl, server: trial::Server) -> anyhow::Result<()> {
    let object: EtcdBackup = serde_json::from_str(&options.object).context("--object is not an EtcdBackup")?;
    let location = open(&object.spec.destination, &options.mounts);
    let outcome = match source(options) {
        _ if options.remove => run::remove(&object, location).await,
        _ if options.check => run::check(&object, location).await,
        Err(error) => Outcome::failure(&error, true),
        Ok(source) => {
            let spool = options.mounts.spool.clone();
            let tools = BackupTools { spool, etcdutl, server };
            run::take(&object, &source, location, tools, &|| {
                tracing::info!("verifying the stored backup")
            })
            .await
        }
    };
    let text = outcome.text();
    std::fs::write(&options.result, &text).with_context(|| format!("cannot write {}", options.result.display()))?;
    match outcome.error() {
        Some(error) => bail!("{error}"),
        None => Ok(()),
    }
}

fn source(options: &BackupArgs) -> Result<Source, String> {
    let connections = Connections::new();
    if options.endpoints.iter().any(|url| url.starts_with("https://")) {
        connections.trust(Some(access(&options.tls)?));
    }
    connections.log_in(Login::from_directory(&options.login).map(|login| Login {
        user: options.user.clone().unwrap_or(login.user),
        ..login
    }));
    let parse = |text| u64::from_str_radix(text, 16).map_err(|_| format!("--cluster-id {text:?} is not hexadecimal"));
    Ok(Source {
        cluster: options.cluster.clone(),
        cluster_id: options.cluster_id.as_deref().map(parse).transpose()?,
        cluster_uid: options.cluster_uid.clone(),
        endpoints: options.endpoints.clone(),
        connections,
    })
}

fn open(written: &StoreSpec, mounts: &Mounts) -> Result<StoreLocation, store::Error> {
    StoreLocation::open(
        written,
        &MountedSecrets(mounts.secrets.clone()),
        StoreContext::Pod(&mounts.volume),
    )
}

fn access(directory: &Path) -> Result<Access, String> {
    Access::from_entries(|name| std::fs::read_to_string(directory.join(name)).ok())
        .map_err(|why| format!("the Secret at {} {why}", directory.display()))
}

/// Downloads a backup as a snapshot file, which is removed if it differs from the manifest.
pub async fn restore(options: &RestoreArgs, etcdutl: &Etcdutl) -> anyhow::Result<()> {
    let store: StoreSpec = serde_json::from_str(&options.source).context("--source is not a backup location")?;
    let location = match store.directory {
        Some(_) => StoreLocation::open(
            &store,
            &MountedSecrets(options.mounts.secrets.clone()),
            StoreContext::Local(Path::new("")),
        ),
        None => open(&store, &options.mounts),
    }?;
    let selection = Selection {
        key: options.key.clone(),
        cluster_id: options.cluster_id.clone(),
        ..Selection::default()
    };
    // A file that exists is replaced only by a complete snapshot.
    let partial = options.into.with_added_extension("partial");
    let found = source::download(&location, &selection, &partial, etcdutl).await?;
    let status = etcdutl
        .status(&partial)
        .await
        .inspect_err(|_| drop(std::fs::remove_file(&partial)))?;
    std::fs::rename(&partial, &options.into).with_context(|| format!("cannot write {}", options.into.display()))?;
    tracing::info!(
        revision = status.revision,
        "wrote snapshot {} from {found}",
        options.into.display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_messages_fit_into_the_result() {
        let outcome = Outcome::failure(&"ü\"".repeat(5000), true);
        let text = outcome.text();
        assert!(text.len() <= RESULT_BYTES_MAX, "{}", text.len());
        let read = Outcome::parse(&text).unwrap();
        assert!(read.error().is_some());
        assert!(read.retryable && read.status.message.unwrap().contains(" ... "));
        assert_eq!(Outcome::parse("Killed"), None);
    }

    #[test]
    fn reads_secrets_from_their_directories() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("s3")).unwrap();
        std::fs::write(dir.path().join("s3/accessKeyID"), "abc").unwrap();
        let mounted = MountedSecrets(dir.path().join("s3"));
        assert!(mounted.secret("..").is_none() && mounted.secret("../s3").is_none());
        let mounted = MountedSecrets(dir.path().to_owned());
        assert_eq!(mounted.secret("s3").unwrap()["accessKeyID"], b"abc");
        assert!(mounted.secret("absent").is_none());
    }
}
