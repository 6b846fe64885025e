//! The location of backups: a destination of the API, opened as a store.

use std::collections::BTreeMap;
use std::path::Path;

use aws_credential_types::provider::SharedCredentialsProvider;

use super::cloud::location::CloudContext;
use super::identity::CloudIdentity;
use super::s3::{self, Location, static_credentials};
use super::{Destination, Store, seal, store};
use crate::api::EtcdBackup;
use crate::api::etcd_backup as spec;
use crate::api::parts;

/// Provides the Secrets that a destination refers to.
pub trait Secrets: Sync {
    /// The entries of a Secret in the namespace of the object; `None` if it does not exist.
    fn secret(&self, name: &str) -> Option<BTreeMap<String, Vec<u8>>>;
}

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
        let file = directory.file_name().filter(|_| directory.is_file());
        let key = file.map(|name| name.to_string_lossy().into_owned());
        let directory = directory
            .parent()
            .filter(|_| key.is_some())
            .unwrap_or(&directory)
            .to_owned();
        Ok(StoreLocation {
            store: Store::open(&Destination::Directory(directory))?,
            prefix: String::new(),
            key,
            keys,
        })
    }

    /// The keys that a new backup may have, in order of preference. The last one is unique, unless the user has chosen it.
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
    let entries = secrets.secret(name).ok_or_else(|| {
        incomplete(format!(
            "there is no Secret {name:?}: create it, with the entry {}",
            seal::ENTRY
        ))
    })?;
    let current = seal::Key::from_secret(&entries).map_err(|error| incomplete(format!("Secret {name:?} {error}")))?;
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
        variable: &|name| std::env::var(name).ok(),
    };
    Store::open(&match (&written.s3, &written.gcs, &written.azure) {
        (_, Some(gcs), _) => Destination::Cloud(context.google(gcs)?),
        (_, _, Some(azure)) => Destination::Cloud(context.azure(azure)?),
        (s3, None, None) => {
            let mut location = s3_location(&s3.clone().unwrap_or_default(), secrets, !refuse_node_addresses)?;
            location.refuse_node_addresses = refuse_node_addresses;
            Destination::S3(location)
        }
    })
}

/// The first of these entries that a Secret has, as text. Errors name the first.
pub(super) fn text_entry(
    secrets: &dyn Secrets,
    field: &'static str,
    secret: &str,
    names: &[&str],
) -> Result<String, store::Error> {
    let incomplete = |reason| store::Error::Secret { field, reason };
    let entry_name = names.first().copied().unwrap_or_default();
    let entries = secrets.secret(secret).ok_or_else(|| {
        incomplete(format!(
            "there is no Secret {secret:?}: create it, with the entry {entry_name}"
        ))
    })?;
    let value = names.iter().find_map(|name| entries.get(*name));
    let value = value.ok_or_else(|| incomplete(format!("Secret {secret:?} has no entry {entry_name}: add it")))?;
    String::from_utf8(value.clone())
        .map(|text| text.trim_end().to_owned())
        .map_err(|_| incomplete(format!("entry {entry_name} of Secret {secret:?} is not text")))
}

/// With `is_local`, the access key may come from the environment of the user.
fn s3_location(s3: &parts::S3, secrets: &dyn Secrets, is_local: bool) -> Result<Location, store::Error> {
    let entry = |field, secret: &str, names: &[&str]| text_entry(secrets, field, secret, names);
    let field = "destination.s3.credentialsSecretRef";
    let ca = s3.ca_secret_ref.as_ref();
    let ca_pem = ca.map(|ca| entry(s3::CA_FIELD, &ca.name, &["ca.crt"])).transpose()?;
    let region = region(s3.region.clone(), std::env::var("AWS_REGION").ok());
    let variable = |name| std::env::var(name).ok().filter(|value| is_local && !value.is_empty());
    let of_user = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY"));
    let credentials = match (&s3.credentials_secret_ref, of_user) {
        (None, Some((id, key))) => static_credentials(&id, &key, variable("AWS_SESSION_TOKEN")),
        (Some(secret), _) => static_credentials(
            // Secrets that were made for other tools have the names of their environment variables.
            &entry(field, &secret.name, &["accessKeyID", "AWS_ACCESS_KEY_ID"])?,
            &entry(field, &secret.name, &["secretAccessKey", "AWS_SECRET_ACCESS_KEY"])?,
            entry(field, &secret.name, &["sessionToken", "AWS_SESSION_TOKEN"]).ok(),
        ),
        (None, None) => {
            let identity = CloudIdentity::from_environment(|name| std::env::var(name).ok(), &region, ca_pem.clone());
            SharedCredentialsProvider::new(identity.ok_or_else(|| store::Error::Invalid {
                field,
                reason: "name a Secret with accessKeyID and secretAccessKey, or give the pod's service account a cloud identity \
                         (AWS_ROLE_ARN and AWS_WEB_IDENTITY_TOKEN_FILE, or AWS_CONTAINER_CREDENTIALS_FULL_URI): it has none"
                    .into(),
            })?)
        }
    };
    Ok(Location {
        endpoint: s3.endpoint.clone(),
        bucket: s3.bucket.clone(),
        region,
        force_path_style: s3.force_path_style,
        allow_http: s3.allow_http,
        ca_pem,
        credentials,
        sse: s3.sse.clone(),
        kms_key_id: s3.kms_key_id.clone(),
        refuse_node_addresses: false,
    })
}

fn region(of_spec: Option<String>, of_environment: Option<String>) -> String {
    let region = of_spec.or(of_environment).filter(|region| !region.is_empty());
    region.unwrap_or_else(|| "us-east-1".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn region_comes_from_the_spec_or_the_environment() {
        let named = |name: &str| Some(name.to_owned());
        assert_eq!(region(named("eu-west-1"), named("eu-north-1")), "eu-west-1");
        assert_eq!(region(None, named("eu-north-1")), "eu-north-1");
        assert_eq!(region(None, named("")), "us-east-1");
    }

    #[test]
    fn accepts_secrets_of_other_tools() {
        struct Entries(&'static [(&'static str, &'static str)]);
        impl Secrets for Entries {
            fn secret(&self, _: &str) -> Option<BTreeMap<String, Vec<u8>>> {
                let entries = self.0.iter();
                Some(
                    entries
                        .map(|(key, text)| ((*key).to_owned(), text.as_bytes().to_vec()))
                        .collect(),
                )
            }
        }
        let s3: parts::S3 = serde_yaml::from_str("{bucket: abc, credentialsSecretRef: {name: s3}}").unwrap();
        let upstream = Entries(&[("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")]);
        assert!(s3_location(&s3, &upstream, false).is_ok());
        let incomplete = s3_location(&s3, &Entries(&[("AWS_ACCESS_KEY_ID", "a")]), false).unwrap_err();
        assert!(
            incomplete.to_string().contains("has no entry secretAccessKey"),
            "{incomplete}"
        );
    }

    #[test]
    fn a_path_names_a_directory_of_backups_or_one_file() {
        let volume = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(volume.path().join("backups/db")).unwrap();
        std::fs::write(volume.path().join("backups/db/a.db"), "").unwrap();
        let key = |path: &str| {
            let store = serde_yaml::from_str(&format!("pvc: {{claimName: c, subPath: {path}}}")).unwrap();
            let secrets = crate::backup::pod::MountedSecrets(volume.path().into());
            StoreLocation::open(&store, &secrets, StoreContext::Pod(volume.path()))
                .unwrap()
                .key
        };
        assert_eq!((key("backups"), key("backups/db/a.db")), (None, Some("a.db".into())));
    }
}
