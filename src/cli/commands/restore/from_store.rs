//! `restore --manifest --source`: the manifest of a new cluster, when only the backups are left.
//!
//! The command downloads the state, because only the data shows its size and its users, and that it can be restored.
//!
//! Invariants:
//! 1. Only the manifest goes to stdout, and no output contains a secret.
//! 2. The printed store is the one that the user has named, whatever the backup says.

mod advice;
mod objects;

use super::{Options, manifest, yaml};
use crate::api::parts::{NameRef, Store};
use crate::backup::Manifest;
use crate::backup::artifact::settings::Settings;
use crate::backup::jobs::{pod, source};
use crate::backup::objects::fetch;
use crate::backup::recovery::restore::{self, Fetched};
use crate::backup::storage::location::StoreLocation;
use crate::cli::commands::{Format, Selection, table};
use anyhow::{Context, bail};
use archive::database::Snapshot;
use clap::Args;
use objects::Objects;
use proto::authpb::User;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The command needs no cluster, so it does not wait long for one.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The Secret with the encryption key, unless the user names another.
const KEY_SECRET: &str = "backup-key";

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "When only the backups are left")]
pub struct StoreOptions {
    /// Read the backups here, without a cluster: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://ACCOUNT/CONTAINER/PREFIX,
    /// a path, or the JSON of an EtcdBackup's spec.destination, which also names the Secrets of the manifest
    #[arg(long, value_name = "LOCATION", conflicts_with_all = ["in_place", "backup"])]
    pub source: Option<String>,
    /// Cluster id in hexadecimal, if the location holds backups of several clusters
    #[arg(long, requires = "source", conflicts_with_all = ["in_place", "backup"])]
    cluster_id: Option<String>,
    /// Directory with the Secrets that the JSON names, as DIR/SECRET/ENTRY. Without them, your own credentials are used
    #[arg(long, value_name = "DIR", default_value = ".")]
    secrets: PathBuf,
    #[command(flatten)]
    pub keys: source::KeyFiles,
}

/// The state that the manifest restores.
struct Content {
    fetched: Fetched,
    /// Of the snapshot that the state starts from. A file that another tool has written has none.
    manifest: Option<Manifest>,
    /// Those in `manifest`, or why they are unusable.
    settings: Option<anyhow::Result<Settings>>,
    keys: u64,
    /// The larger of the database and the snapshot, which the restore downloads first.
    bytes: u64,
    /// `None` if authentication is disabled.
    users: Option<Vec<User>>,
}

pub(super) async fn run(selection: &Selection, options: &Options, text: &str, output: Format) -> anyhow::Result<()> {
    options.into.as_deref().map(manifest::check_name).transpose()?;
    let mut given = source::parse(text)?;
    let (secrets, keys) = (&options.store.secrets, &options.store.keys);
    let mut location = source::open(
        &with_own_credentials(&given, secrets),
        secrets,
        Path::new(pod::VOLUME),
        keys,
    )?;
    source::detect_prefix(text, &mut given, &mut location).await;
    let content = read(&location, options).await?;

    let name = new_name(options, &content)?;
    let store = for_cluster(given, text, !keys.paths.is_empty())?;
    let mut objects = Objects::new(&name, selection.namespace.as_deref(), &store, options.at, &content)?;
    if exists(selection, &name).await {
        // The printed policies would suspend those of the running cluster.
        objects.policies.clear();
        objects.notes.push(format!(
            "warning: {name} exists, and bootstrap applies only to a new cluster: choose another --into"
        ));
    } else if output == Format::Json && !std::mem::take(&mut objects.policies).is_empty() {
        objects
            .notes
            .push("JSON has only the cluster: -o yaml also prints its policies".to_owned());
    }

    let lines = advice::lines(&objects, &store, &keys.paths, &content, selection);
    // Names come from the store, and must not control the terminal.
    lines
        .iter()
        .for_each(|line| eprintln!("{}", line.replace(user_text::is_control, "?")));

    let documents = yaml::stream(std::iter::once(&objects.cluster).chain(&objects.policies));
    let output = if output == Format::Yaml { Format::Table } else { output };
    table::print(&objects.cluster, output, |_| documents)
}

fn credentials(store: &mut Store) -> Option<(&'static str, &mut Option<NameRef>)> {
    match (&mut store.s3, &mut store.gcs, &mut store.azure) {
        (Some(s3), ..) => Some(("s3-credentials", &mut s3.credentials_secret_ref)),
        (_, Some(gcs), _) => Some(("gcs-credentials", &mut gcs.credentials_secret_ref)),
        (.., Some(azure)) => Some(("azure-credentials", &mut azure.credentials_secret_ref)),
        (None, None, None) => None,
    }
}

/// The Secrets that the JSON names are meant for the new cluster, and need not be on this machine.
fn with_own_credentials(given: &Store, secrets: &Path) -> Store {
    let is_absent = |secret: &mut NameRef| !secrets.join(&secret.name).is_dir();
    let mut store = given.clone();
    store.encryption_secret_ref.take_if(is_absent);
    credentials(&mut store).and_then(|(_, secret)| secret.take_if(is_absent));
    store
}

/// Adds what this machine's environment has supplied to the command, and what the new cluster therefore lacks.
fn for_cluster(mut store: Store, text: &str, has_key_files: bool) -> anyhow::Result<Store> {
    let named = |name: &str| Some(NameRef { name: name.to_owned() });
    if has_key_files && store.encryption_secret_ref.is_none() {
        store.encryption_secret_ref = named(KEY_SECRET);
    }
    if let Some(directory) = &mut store.directory {
        directory.path = std::path::absolute(&directory.path)?.to_string_lossy().into_owned();
    }
    if let Some(s3) = store.s3.as_mut().filter(|s3| s3.region.is_none()) {
        s3.region = source::aws_setting(&["AWS_REGION", "AWS_DEFAULT_REGION"], "region");
    }

    // JSON without credentials selects the cloud identity of the pod.
    if text.trim_start().starts_with('{') {
        return Ok(store);
    }
    if let Some((name, secret)) = credentials(&mut store) {
        *secret = named(name);
    }
    Ok(store)
}

async fn read(location: &StoreLocation, options: &Options) -> anyhow::Result<Content> {
    let subject = source::chosen_cluster(options.store.cluster_id.as_deref())?;
    let directory = tempfile::tempdir().context("creating a temporary directory; TMPDIR selects its place")?;
    let path = directory.path().join("snapshot.db");
    let (key, cluster) = (location.key.as_deref(), options.cluster.as_deref());
    let fetched = restore::download_named(location, key, subject, cluster, options.at, &path).await?;

    let manifest = match (&fetched.snapshot_key, fetched.verified_revision) {
        (Some(key), Some(_)) => Some(fetch::read_manifest(&location.with_hidden().store, key).await?),
        _ => None,
    };
    let snapshot = Snapshot::open(&path)?;
    let snapshot_bytes = manifest.as_ref().map_or(0, |manifest| manifest.snapshot_bytes);
    Ok(Content {
        keys: snapshot.examine(&|| false)?.keys,
        bytes: std::fs::metadata(&path)?.len().max(snapshot_bytes),
        users: snapshot.users()?,
        settings: manifest
            .as_ref()
            .and_then(|manifest| Some(open_settings(location, manifest, manifest.settings.as_ref()?))),
        fetched,
        manifest,
    })
}

fn open_settings(location: &StoreLocation, manifest: &Manifest, stored: &str) -> anyhow::Result<Settings> {
    let key = match &manifest.encryption {
        Some(encryption) => {
            let key = location.keys.iter().find(|key| key.id() == encryption.key_id);
            Some(key.context("no --encryption-key opens them")?)
        }
        None if location.requires_encryption() => bail!("they are not encrypted. {}", restore::ALLOW_UNENCRYPTED),
        None => None,
    };
    Ok(Settings::open(stored, &manifest.snapshot_sha256, key)?)
}

fn new_name(options: &Options, content: &Content) -> anyhow::Result<String> {
    let stored = content.manifest.as_ref().map(|manifest| &manifest.cluster);
    if let (Some(named), Some(stored)) = (&options.cluster, stored)
        && named != stored
    {
        bail!(
            "--source holds the backups of {stored:?}, not of {named:?}: correct it, or name the new cluster with --into"
        );
    }

    let old = options.cluster.as_ref().or(stored);
    let name = options.into.clone().or(old.map(|old| format!("{old}-restored")));
    let name = name.context("the snapshot does not name its cluster: name the new one with --into")?;
    manifest::check_name(&name)?;
    Ok(name)
}

/// Whether a cluster with this name is known to have data.
async fn exists(selection: &Selection, name: &str) -> bool {
    let lookup = async { selection.backend().await?.one(Some(name)).await };
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await;
    matches!(found, Ok(Ok(known)) if known.status.cluster_id.is_some())
}
