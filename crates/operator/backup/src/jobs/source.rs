//! Opens the location of backups that a user names on the command line. It may be any directory and any address.

use super::pod::MountedSecrets;
use crate::artifact::key_origin::KeyOrigin;
use crate::artifact::seal;
use crate::storage::address;
use crate::storage::location::{StoreContext, StoreLocation};
use crate::storage::s3::profile::Profile;
use anyhow::{Context, anyhow};
use api::parts::Store;
use clap::Args;
use planner::ClusterId;
use planner::resolver::Subject;
use std::io::Read;
use std::path::{Path, PathBuf};

/// A key takes less than this in any encoding. The limit ends the reading of a file that was named by mistake.
const KEY_FILE_BYTES_MAX: u64 = 4096;

#[derive(Debug, Clone, Default, Args)]
pub struct KeyFiles {
    /// File with a key of encrypted backups: 32 bytes, raw or in base64. Repeat it for earlier keys
    #[arg(long = "encryption-key", value_name = "FILE")]
    pub paths: Vec<PathBuf>,
    /// Use unencrypted backups although there is a key. Anyone who can write to the store may have written them
    #[arg(long)]
    pub allow_unencrypted: bool,
}

impl KeyFiles {
    fn read(&self) -> anyhow::Result<Vec<seal::Key>> {
        self.paths.iter().map(|path| read_key(path)).collect()
    }

    /// For a command line without `--source`.
    pub fn warn_if_given(&self) {
        if !self.paths.is_empty() {
            eprintln!("warning: --encryption-key is ignored without --source: the cluster's backups name their key");
        }
    }
}

fn read_key(path: &Path) -> anyhow::Result<seal::Key> {
    let mut content = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(KEY_FILE_BYTES_MAX).read_to_end(&mut content));
    // The argument is not repeated, because it may be the key itself.
    read.context("--encryption-key must name a file that holds the key")?;
    seal::Key::parse(&content).with_context(|| {
        format!(
            "--encryption-key {} has neither 32 bytes nor 32 bytes in base64: save the decoded entry {} of the Secret",
            path.display(),
            seal::ENTRY
        )
    })
}

/// A setting of the AWS CLI: the first of the variables that is set, or else the property of the profile. Errors of
/// the profile are reported when the store is opened.
pub fn aws_setting(variables: &[&str], property: &str) -> Option<String> {
    let set = variables.iter().find_map(|name| variable(name));
    set.or_else(|| Profile::load().ok()?.get(property))
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Parses a URL, a path, or the JSON of a destination.
pub fn parse(source: &str) -> anyhow::Result<Store> {
    let setting = |name: &str| match name {
        "AWS_ENDPOINT_URL" => variable(name).or_else(|| Profile::load().ok()?.s3_endpoint()),
        _ => variable(name),
    };
    address::parse(source, setting).map_err(|why| anyhow!("{source:?} is not a backup location: {why}"))
}

/// Corrects a URL that looks like a snapshot, if the store has no such object, but has objects below that name.
pub async fn detect_prefix(source: &str, store: &mut Store, location: &mut StoreLocation) {
    let is_url = !source.trim_start().starts_with('{');
    let (true, Some(names), Some(key)) = (is_url, store.object_names_mut(), location.key.clone()) else {
        return;
    };
    // If the listing fails, it stays a snapshot. A server with a file system may fail the request for a directory.
    let bucket = location.with_hidden().store;
    let is_prefix = bucket.list(&format!("{key}/")).await.is_ok_and(|keys| !keys.is_empty())
        && !matches!(bucket.get(&key).await, Ok(Some(_)));
    if is_prefix {
        *names.prefix = names.key.take();
        (location.key, location.prefix) = (None, key);
    }
}

/// `secrets` has a directory for each Secret that the store names, and `volume` is where a `pvc` is mounted.
pub fn open(store: &Store, secrets: &Path, volume: &Path, key_files: &KeyFiles) -> anyhow::Result<StoreLocation> {
    // A mistyped path or a missing mount must not look like an empty store.
    if let Some(directory) = &store.directory {
        std::fs::metadata(&directory.path).with_context(|| format!("cannot read {}", directory.path))?;
    }
    let context = match store.pvc {
        Some(_) => StoreContext::Pod(volume),
        None => StoreContext::Local(Path::new("")),
    };

    // Key files add to the Secret of the keys, and take its place if it is not on this machine.
    let keys = key_files.read()?;
    let mut store = store.clone();
    store
        .encryption_secret_ref
        .take_if(|secret| !keys.is_empty() && !secrets.join(&secret.name).is_dir());

    let mut location = StoreLocation::open(&store, &MountedSecrets(secrets.to_owned()), context)?;
    if store.encryption_secret_ref.is_none() || !keys.is_empty() {
        location.key_origin = KeyOrigin::Files;
    }
    location.keys.extend(keys);
    location.allows_unencrypted = key_files.allow_unencrypted;
    Ok(location)
}

/// The cluster that `--cluster-id` selects among those in a location.
pub fn chosen_cluster(cluster_id: Option<&str>) -> anyhow::Result<Subject> {
    let parse = |text| ClusterId::parse(text).with_context(|| format!("--cluster-id {text:?} is not hexadecimal"));
    Ok(Subject::chosen(cluster_id.map(parse).transpose()?))
}
