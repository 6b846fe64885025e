//! The commands that take and read backups. The operator runs them in a pod in the user's namespace.
//!
//! Invariants:
//! 1. The pod does not use the API server and needs no permissions: its input is in its arguments and mounts, its
//!    result in the termination message.
//! 2. Credentials are read from mounted files, or come from the cloud identity of the pod.
//! 3. The termination message always fits, and is written unless the process is killed.

use super::batch::{self, Batch};
use super::idle;
pub use super::run::Outcome;
use super::run::{self, BackupTools, SourceCluster};
use crate::Etcdutl;
use crate::continuous::recorder::{self, Recording};
use crate::continuous::report::{Known, REPORT_PORT};
use crate::recovery::query::{self, Query};
use crate::snapshot::trial_restore;
use crate::storage::location::{Entries, Secrets, StoreContext, StoreLocation};
use crate::storage::store;
use anyhow::{Context, anyhow, bail};
use api::EtcdBackup;
use api::parts::Store as StoreSpec;
use clap::Args;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use planner::ClusterId;
use planner::cause::abridge;
use quorate_adapters::etcd_client::login::Login;
use quorate_adapters::etcd_client::{Access, Connections};
use quorate_adapters::system::http_server;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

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
    /// URL of a member that is closed to clients, with * in place of its name
    #[arg(long, requires = "record")]
    pub fenced_endpoint: Option<String>,
    /// Expected cluster id in hexadecimal
    #[arg(long)]
    pub cluster_id: Option<String>,
    /// UID of the EtcdCluster, for the manifest
    #[arg(long)]
    pub cluster_uid: Option<String>,
    /// Identifies the Kubernetes cluster, for the manifest and the archive
    #[arg(long)]
    pub site: Option<String>,
    /// What the cluster was last restored from, for the manifest
    #[arg(long)]
    pub parent: Option<String>,
    /// Decimal id of a member that disagrees with others, and must therefore confirm the backup
    #[arg(long)]
    pub undecided: Vec<u64>,
    /// The encoded settings of the cluster and its policies, for the manifest
    #[arg(long)]
    pub settings: Option<String>,
    /// Directory with ca.crt for https endpoints, and with tls.crt and tls.key if they require a client certificate
    #[arg(long, default_value = TLS)]
    pub tls: PathBuf,
    /// Directory with the file password, if the members require one
    #[arg(long, default_value = LOGIN)]
    pub login: PathBuf,
    /// User that the password belongs to [default: root]
    #[arg(long)]
    pub user: Option<String>,
    /// What a recent backup has found of an earlier cluster in the same directory; empty for nothing
    #[arg(long)]
    pub earlier_search: Option<String>,
    /// A part of the encoded list of stored backups to check or delete, instead of taking a new one
    #[arg(long)]
    pub batch: Vec<String>,
    /// Check the stored backup in the status of the object instead of taking a new one
    #[arg(long, conflicts_with = "batch")]
    pub check: bool,
    /// Test whether a restore can find and read what the policy in the object writes
    #[arg(long, conflicts_with_all = ["batch", "check", "record"])]
    pub probe: bool,
    /// Archive every write for the policy in the object, until the process is stopped
    #[arg(long, conflicts_with_all = ["batch", "check"])]
    pub record: bool,
    /// File for the result
    #[arg(long, default_value = RESULT)]
    pub result: PathBuf,
    #[command(flatten)]
    pub mounts: Mounts,
}

/// Read the history of some keys from a store, for `kubectl quorate`.
#[derive(Debug, Clone, Args)]
pub struct ReadArgs {
    /// Location of the backups as JSON
    #[arg(long)]
    pub source: String,
    /// The query as JSON. Without it, the process keeps its pod running until queries stop
    #[arg(long)]
    pub query: Option<String>,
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
    fn entries(&self, name: &str) -> io::Result<Option<Entries>> {
        // Object names contain no slash.
        if name.contains('/') || name.starts_with('.') {
            return Ok(None);
        }
        read_files(&self.0.join(name))
    }
}

/// The files in the directory of a Secret. `None` if it does not exist.
fn read_files(directory: &Path) -> io::Result<Option<Entries>> {
    let is_absent = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    let files = match std::fs::read_dir(directory) {
        Err(error) if is_absent(&error) => return Ok(None),
        files => files?,
    };
    let mut entries = Entries::new();
    for file in files {
        let file = file?;
        match std::fs::read(file.path()) {
            // The kubelet keeps versions in directories, and may be replacing the links to them.
            Err(error) if is_absent(&error) || file.path().is_dir() => {}
            content => drop(entries.insert(file.file_name().to_string_lossy().into_owned(), content?)),
        }
    }
    Ok(Some(entries))
}

/// The entries of a Secret for the members, as text.
fn read_texts(directory: &Path) -> anyhow::Result<impl Fn(&str) -> Option<String> + use<>> {
    let entries = read_files(directory).map_err(|error| {
        anyhow!(
            "the Secret at {} cannot be read ({error}): add fsGroup to podTemplate.spec.securityContext",
            directory.display()
        )
    })?;
    Ok(move |name: &str| String::from_utf8(entries.as_ref()?.get(name)?.clone()).ok())
}

/// Takes, checks or deletes a backup and writes the result. Returns an error if that failed.
pub async fn take(options: &BackupArgs, etcdutl: Etcdutl, server: trial_restore::Server) -> anyhow::Result<()> {
    let object: EtcdBackup = serde_json::from_str(&options.object).context("--object is not an EtcdBackup")?;
    if options.record {
        return record(options, object).await;
    }
    let location = open(&object.spec.destination, &options.mounts);
    let outcome = match source(options, object.metadata.namespace.clone()) {
        _ if !options.batch.is_empty() => match Batch::decode(options.batch.iter().map(String::as_str)) {
            Some(batch) => batch::run(&object.spec, location, &batch).await,
            None => Outcome::failure("--batch is not a list of backups", false),
        },
        _ if options.check => run::check(&object, location).await,
        _ if options.probe => run::probe(&object, location, &options.mounts.spool).await,
        Err(error) => Outcome::failure(&error.to_string(), true),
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

/// Runs the recorder until the pod is stopped. Meanwhile, the operator posts what it knows about the policy's snapshots
/// to `/report/POLICY_UID`, and gets the recorder's report. Other paths and invalid, slow or oversized bodies get a
/// 404.
async fn record(options: &BackupArgs, policy: EtcdBackup) -> anyhow::Result<()> {
    let path = format!("/report/{}", policy.metadata.uid.as_deref().unwrap_or_default());
    let (members, mounts, destination) = (options.clone(), options.mounts.clone(), policy.spec.destination.clone());
    let fenced = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let reported = Arc::clone(&fenced);
    let recording = Arc::new(Recording::new(recorder::Job {
        policy,
        cluster: options.cluster.clone(),
        site: options.site.clone(),
        source: Box::new(move || {
            let endpoints = recorder_endpoints(&members, &fenced.lock());
            Ok(SourceCluster {
                endpoints,
                ..source(&members, None)?
            })
        }),
        open: Box::new(move || open(&destination, &mounts)),
        spool: options.mounts.spool.join("recorder"),
    }));

    let listener = http_server::listen((std::net::Ipv6Addr::UNSPECIFIED, REPORT_PORT).into()).await;
    let listener = listener.with_context(|| format!("cannot listen on port {REPORT_PORT}"))?;
    let reporter = Arc::clone(&recording);
    tokio::spawn(http_server::serve(listener, "report", move |request| {
        let (reporter, is_report_path) = (Arc::clone(&reporter), request.uri().path() == path);
        let reported = Arc::clone(&reported);
        async move {
            let body = Limited::new(request.into_body(), 1 << 20).collect();
            let body = tokio::time::timeout(std::time::Duration::from_secs(5), body)
                .await
                .ok()
                .and_then(Result::ok);
            match body.and_then(|body| serde_json::from_slice::<Known>(&body.to_bytes()).ok()) {
                Some(known) if is_report_path => {
                    reported.lock().clone_from(&known.fenced);
                    let report = serde_json::to_vec(&reporter.report(known)).unwrap_or_default();
                    http_server::text(StatusCode::OK, report)
                }
                _ => http_server::text(StatusCode::NOT_FOUND, "not found\n"),
            }
        }
    }));

    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    Ok(recording
        .run(async { terminate.recv().await.unwrap_or_default() })
        .await?)
}

/// The endpoints of the `fenced` members, or else the usual ones. The names come from the network, so they may select
/// only a host in the cluster's own domain.
fn recorder_endpoints(options: &BackupArgs, fenced: &[String]) -> Vec<String> {
    let is_label = |name: &String| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    match &options.fenced_endpoint {
        Some(pattern) if !fenced.is_empty() && fenced.iter().all(is_label) => {
            fenced.iter().map(|name| pattern.replace('*', name)).collect()
        }
        _ => options.endpoints.clone(),
    }
}

/// Writes the response to a query to stdout as one line of JSON, and then the excerpt. The plugin runs it with `exec`,
/// so that no value reaches a log.
pub async fn read_history(options: &ReadArgs) -> anyhow::Result<()> {
    let Some(query) = &options.query else {
        return Ok(idle::wait(&options.mounts.spool).await?);
    };
    let _busy = idle::mark_busy(&options.mounts.spool)?;
    let query: Query =
        serde_json::from_str(query).context("--query cannot be read: use a plugin with the operator's version")?;
    let mut excerpt = tempfile::tempfile_in(&options.mounts.spool)?;
    let store = serde_json::from_str(&options.source).context("--source is not a backup location")?;
    let response = query::run(&open(&store, &options.mounts)?, &query, &excerpt, &options.mounts.spool).await?;
    std::io::Write::write_all(
        &mut std::io::stdout(),
        format!("{}\n", serde_json::to_string(&response)?).as_bytes(),
    )?;
    std::io::Seek::rewind(&mut excerpt)?;
    std::io::copy(&mut excerpt, &mut std::io::stdout())?;
    Ok(std::io::Write::flush(&mut std::io::stdout())?)
}

fn source(options: &BackupArgs, namespace: Option<String>) -> anyhow::Result<SourceCluster> {
    let connections = Connections::new();
    if options.endpoints.iter().any(|url| url.starts_with("https://")) {
        connections.trust(Some(access(&options.tls)?));
    }
    connections.log_in(Login::from_entries(read_texts(&options.login)?).map(|login| Login {
        user: options.user.clone().unwrap_or(login.user),
        ..login
    }));
    let parse = |text| ClusterId::parse(text).ok_or_else(|| anyhow!("--cluster-id {text:?} is not hexadecimal"));
    Ok(SourceCluster {
        cluster: options.cluster.clone(),
        namespace,
        site: options.site.clone(),
        cluster_id: options.cluster_id.as_deref().map(parse).transpose()?,
        cluster_uid: options.cluster_uid.clone(),
        parent: options.parent.clone(),
        undecided: options.undecided.clone(),
        settings: options.settings.clone(),
        earlier_search: options.earlier_search.clone(),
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

fn access(directory: &Path) -> anyhow::Result<Access> {
    Access::from_entries(read_texts(directory)?).map_err(|why| anyhow!("the Secret at {} {why}", directory.display()))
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
    fn recorder_follows_fenced_members_only_within_their_domain() {
        use clap::FromArgMatches;
        let line =
            "backup --object={} --cluster=db --record --endpoints=http://db:1 --fenced-endpoint=http://*.peers:2";
        let matches = BackupArgs::augment_args(clap::Command::new("backup")).get_matches_from(line.split(' '));
        let options = BackupArgs::from_arg_matches(&matches).unwrap();
        assert_eq!(recorder_endpoints(&options, &[]), ["http://db:1"]);
        assert_eq!(recorder_endpoints(&options, &["db-a".into()]), ["http://db-a.peers:2"]);
        assert_eq!(
            recorder_endpoints(&options, &["other.example/".into()]),
            ["http://db:1"]
        );
    }

    #[test]
    fn reads_secrets_from_their_directories() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("s3")).unwrap();
        std::fs::write(dir.path().join("s3/accessKeyID"), "abc").unwrap();
        let mounted = MountedSecrets(dir.path().join("s3"));
        assert!(mounted.entries("..").unwrap().is_none() && mounted.entries("../s3").unwrap().is_none());
        let mounted = MountedSecrets(dir.path().to_owned());
        assert_eq!(mounted.entries("s3").unwrap().unwrap()["accessKeyID"], b"abc");
        assert!(mounted.entries("absent").unwrap().is_none());
        // Not even root can read a link to itself.
        std::os::unix::fs::symlink("secretAccessKey", dir.path().join("s3/secretAccessKey")).unwrap();
        let store = serde_yaml::from_str("s3: {bucket: abc, credentialsSecretRef: {name: s3}}").unwrap();
        let error = StoreLocation::open(&store, &mounted, StoreContext::Pod(dir.path())).unwrap_err();
        assert!(error.to_string().contains("cannot be read"), "{error}");
    }
}
