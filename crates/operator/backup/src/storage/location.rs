//! The location of backups: a destination of the API, opened as a store.

use std::path::Path;

use super::cloud::location::CloudContext;
use super::secrets::entries;
pub use super::secrets::{Entries, Secrets};
use super::store::{Destination, Store};
use super::{s3, store};
use crate::artifact::key_origin::KeyOrigin;
use crate::artifact::seal;
use api::EtcdBackup;
use api::etcd_backup as spec;
use api::parts;

/// An opened destination.
#[derive(Debug, Clone)]
pub struct StoreLocation {
    pub store: Store,
    /// Prefix of the keys, without a leading or trailing slash.
    pub prefix: String,
    /// The key of the only object, if the manifest names it.
    pub key: Option<String>,
    /// Encryption keys. The first one encrypts new backups.
    pub keys: Vec<seal::Key>,
    pub key_origin: KeyOrigin,
    /// The user of a command trusts unencrypted objects although there is a key.
    pub allows_unencrypted: bool,
}

/// Where a destination is opened.
#[derive(Debug, Clone, Copy)]
pub enum StoreContext<'a> {
    /// Locally, for the owner of the machine: relative directories start at this path, and any address is allowed.
    Local(&'a Path),
    /// In a pod, for anyone who may create an EtcdBackup: the volume of `destination.pvc` is mounted at this path, and
    /// addresses of the node are refused.
    Pod(&'a Path),
}

impl StoreLocation {
    pub fn requires_encryption(&self) -> bool {
        !self.keys.is_empty() && !self.allows_unencrypted
    }

    /// Opens a destination. Errors name the field.
    pub fn open(
        written: &parts::Store,
        secrets: &dyn Secrets,
        context: StoreContext<'_>,
    ) -> Result<StoreLocation, store::Error> {
        let invalid = |field, reason: String| Err(store::Error::Invalid { field, reason });
        let keys = match &written.encryption_secret_ref {
            None => Vec::new(),
            Some(named) => encryption_keys(&named.name, secrets)?,
        };

        if let Some(names) = written.object_names() {
            let prefix = names.prefix.as_deref().unwrap_or_default().trim_matches('/').to_owned();
            return Ok(StoreLocation {
                store: open_bucket(written, secrets, matches!(context, StoreContext::Pod(_)))?,
                prefix,
                key: names.key.clone(),
                keys,
                key_origin: KeyOrigin::Secret,
                allows_unencrypted: false,
            });
        }

        let directory = match (context, &written.directory, &written.pvc) {
            (StoreContext::Local(base), Some(directory), _) => base.join(&directory.path),
            (StoreContext::Pod(volume), _, Some(pvc)) => match pvc.sub_path.as_deref() {
                None => volume.to_owned(),
                Some(path) if is_relative(path) => volume.join(path),
                Some(path) => {
                    let reason = format!("{path:?} is not a plain relative path; use one such as backups/main");
                    return invalid("destination.pvc.subPath", reason);
                }
            },
            (StoreContext::Local(_), _, Some(_)) => {
                let reason = "a persistent volume claim needs Kubernetes: use s3, gcs, azure or directory here".into();
                return invalid("destination.pvc", reason);
            }
            (StoreContext::Pod(_), Some(_), _) => {
                let reason =
                    "a local directory is only supported by `quorate local`: use s3, gcs, azure or pvc here".into();
                return invalid("destination.directory", reason);
            }
            (_, None, None) => return invalid("destination", "set one of s3, gcs, azure, pvc and directory".into()),
        };

        // The source of a restore may be one file.
        let (directory, key) = match (directory.parent(), directory.file_name()) {
            (Some(parent), Some(name)) if directory.is_file() => {
                (parent.to_owned(), Some(name.to_string_lossy().into_owned()))
            }
            _ => (directory, None),
        };
        Ok(StoreLocation {
            store: Store::open(&Destination::Directory(directory))?,
            prefix: String::new(),
            key,
            keys,
            key_origin: KeyOrigin::Secret,
            allows_unencrypted: false,
        })
    }

    /// The keys that a new backup may have, in order of preference.
    /// The last one is unique, unless the user has chosen it.
    ///
    /// A file system always refuses to create a name twice, so the plain name is safe there. Some object stores do not.
    pub fn artifact_keys(&self, cluster: &str, backup: &EtcdBackup, unique: &str) -> Vec<String> {
        if let Some(key) = &self.key {
            return vec![key.clone()];
        }
        let suffix = match backup.spec.compression {
            spec::Compression::Zstd => "db.zst",
            spec::Compression::None => "db",
        };
        let sealed = if self.keys.is_empty() { "" } else { ".sealed" };
        let (below, name) = (self.below(), backup.metadata.name.as_deref().unwrap_or_default());
        let plain = matches!(self.store, Store::Directory(_)).then(|| name.to_owned());
        let names = plain.into_iter().chain([format!("{name}-{unique}")]);
        names
            .map(|name| format!("{below}{cluster}/{name}.{suffix}{sealed}"))
            .collect()
    }

    /// This location for a restore, which also reads the objects that were deleted from a bucket with versioning.
    pub fn with_hidden(&self) -> StoreLocation {
        let mut location = self.clone();
        if let Store::S3(bucket) = &mut location.store {
            bucket.shows_hidden = true;
        }
        location
    }

    /// This location for an archive. Below the name of a file, no restore would find its segments.
    pub fn for_archive(self) -> Result<StoreLocation, store::Error> {
        let Some(key) = &self.key else { return Ok(self) };
        Err(store::Error::Invalid {
            field: "destination",
            reason: format!(
                "{} is a file, but a continuous backup needs a directory",
                self.store.uri(key)
            ),
        })
    }

    /// The common start of all keys in this location.
    pub fn below(&self) -> String {
        match (&self.key, self.prefix.as_str()) {
            (Some(key), _) => key.clone(),
            (None, "") => String::new(),
            (None, prefix) => format!("{prefix}/"),
        }
    }
}

/// The field of [`store::Error::Secret`] if no encryption key can be read.
pub const KEY_FIELD: &str = "destination.encryptionSecretRef";

fn encryption_keys(name: &str, secrets: &dyn Secrets) -> Result<Vec<seal::Key>, store::Error> {
    let incomplete = |reason| store::Error::Secret {
        field: KEY_FIELD,
        reason,
    };
    let entries = entries(secrets, KEY_FIELD, name)?.ok_or_else(|| {
        incomplete(format!(
            "there is no Secret {name:?}: create it, with the entry {}",
            seal::ENTRY
        ))
    })?;
    let current = seal::Key::from_secret(&entries).map_err(|error| incomplete(format!("Secret {name:?} {error}")))?;
    for entry in seal::Key::unreadable(&entries) {
        tracing::warn!("entry {entry} of Secret {name:?} is ignored: it is not 32 bytes, nor 32 bytes in base64");
    }
    Ok([vec![current], seal::Key::previous(&entries)].concat())
}

/// Whether a relative path stays below its root.
fn is_relative(path: &str) -> bool {
    use std::path::Component;
    Path::new(path)
        .components()
        .all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

/// Opens a store in the cloud.
fn open_bucket(
    written: &parts::Store,
    secrets: &dyn Secrets,
    refuse_node_addresses: bool,
) -> Result<Store, store::Error> {
    let context = CloudContext {
        secrets,
        refuse_node_addresses,
        variable: &|name| std::env::var(name).ok().filter(|value| !value.is_empty()),
    };
    Store::open(&match (&written.s3, &written.gcs, &written.azure) {
        (_, Some(gcs), _) => Destination::Cloud(context.google(gcs)?),
        (_, _, Some(azure)) => Destination::Cloud(context.azure(azure)?),
        (s3, None, None) => {
            let written = s3.clone().unwrap_or_default();
            Destination::S3(s3::location::open(&written, secrets, !refuse_node_addresses)?)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_a_directory_of_backups_or_one_file() {
        let volume = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(volume.path().join("backups/db")).unwrap();
        std::fs::write(volume.path().join("backups/db/a.db"), "").unwrap();
        let open = |path: &str| {
            let store = serde_yaml::from_str(&format!("pvc: {{claimName: c, subPath: {path}}}")).unwrap();
            let secrets = crate::jobs::pod::MountedSecrets(volume.path().into());
            StoreLocation::open(&store, &secrets, StoreContext::Pod(volume.path())).unwrap()
        };
        let (directory, file) = (open("backups"), open("backups/db/a.db"));
        assert_eq!((directory.key.as_deref(), file.key.as_deref()), (None, Some("a.db")));
        assert!(directory.for_archive().is_ok() && file.for_archive().is_err());
    }
}
