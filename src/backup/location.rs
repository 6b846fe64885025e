//! The location of backups: a destination of the API, opened as a store.

use std::collections::BTreeMap;
use std::path::Path;

use aws_credential_types::provider::SharedCredentialsProvider;

use super::cloud::location::CloudContext;
use super::identity::CloudIdentity;
use super::s3::{self, Location, static_credentials};
use super::{Destination, Error, Manifest, Store, fetch, seal, store};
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
    /// Encryption key.
    pub seal: Option<seal::Key>,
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
        let seal = match &written.encryption_secret_ref {
            None => None,
            Some(named) => Some(encryption_key(&named.name, secrets)?),
        };
        if let Some(names) = written.object_names() {
            let prefix = names.prefix.as_deref().unwrap_or_default().trim_matches('/').to_owned();
            return Ok(StoreLocation {
                store: open_bucket(written, secrets, matches!(context, StoreContext::Pod(_)))?,
                prefix,
                key: names.key.clone(),
                seal,
            });
        }
        let directory = match (context, &written.directory, &written.pvc) {
            (StoreContext::Local(base), Some(directory), _) => base.join(&directory.path),
            (StoreContext::Pod(volume), _, Some(pvc)) => match pvc.sub_path.as_deref() {
                None => volume.to_owned(),
                Some(path) if is_relative(path) => volume.join(path),
                Some(path) => {
                    let reason = format!("{path:?} is not a plain relative path; write one such as backups/main");
                    return invalid("destination.pvc.subPath", reason);
                }
            },
            (StoreContext::Local(_), _, Some(_)) => {
                let reason =
                    "a persistent volume claim needs Kubernetes: write s3, gcs, azure or directory here".into();
                return invalid("destination.pvc", reason);
            }
            (StoreContext::Pod(_), Some(_), _) => {
                let reason =
                    "a local directory is only supported by `quorate local`: write s3, gcs, azure or pvc here".into();
                return invalid("destination.directory", reason);
            }
            (_, None, None) => return invalid("destination", "set one of s3, gcs, azure, pvc and directory".into()),
        };
        Ok(StoreLocation {
            store: Store::open(&Destination::Directory(directory))?,
            prefix: String::new(),
            key: None,
            seal,
        })
    }

    /// The key of the artifact of a backup.
    pub fn artifact(&self, cluster: &str, backup: &EtcdBackup, name: &str) -> String {
        let suffix = match backup.spec.compression {
            spec::Compression::Zstd => "db.zst",
            spec::Compression::None => "db",
        };
        let sealed = if self.seal.is_some() { ".sealed" } else { "" };
        match (&self.key, self.prefix.as_str()) {
            (Some(key), _) => key.clone(),
            (None, "") => format!("{cluster}/{name}.{suffix}{sealed}"),
            (None, prefix) => format!("{prefix}/{cluster}/{name}.{suffix}{sealed}"),
        }
    }
}

/// Selects backups in a store when no status contains their location. Unset fields match everything.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackupQuery<'a> {
    /// Name of the cluster.
    pub cluster: Option<&'a str>,
    /// Id of the cluster, in hexadecimal.
    pub cluster_id: Option<&'a str>,
    /// Name of a backup, or of the policy that created it.
    pub backup: Option<&'a str>,
}

impl BackupQuery<'_> {
    fn matches(&self, manifest: &Manifest) -> bool {
        let named = |name: &str| {
            let rest = manifest.backup.strip_prefix(name);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
        };
        self.cluster.is_none_or(|name| manifest.cluster == name)
            && self.cluster_id.is_none_or(|id| manifest.cluster_id == id)
            && self.backup.is_none_or(named)
    }
}

impl StoreLocation {
    /// The newest verified backup that matches, found by manifests only.
    pub async fn newest(&self, query: &BackupQuery<'_>) -> Result<Option<Manifest>, Error> {
        let prefix = match (&self.key, self.prefix.as_str()) {
            (Some(key), _) => key.clone(),
            (None, "") => String::new(),
            (None, prefix) => format!("{prefix}/"),
        };
        fetch::newest(&self.store, &prefix, |manifest| query.matches(manifest)).await
    }
}

fn encryption_key(name: &str, secrets: &dyn Secrets) -> Result<seal::Key, store::Error> {
    let field = "destination.encryptionSecretRef";
    let incomplete = |reason| store::Error::Secret { field, reason };
    let entries = secrets.secret(name).ok_or_else(|| {
        incomplete(format!(
            "there is no Secret {name:?}: create it, with the entry {}",
            seal::ENTRY
        ))
    })?;
    seal::Key::from_secret(&entries).map_err(|error| incomplete(format!("Secret {name:?} {error}")))
}

/// Restricts a store to one artifact, like `spec.bootstrap.restore.source`: by the key, or by the file in
/// `pvc.subPath`.
pub fn set_artifact(store: &mut parts::Store, key: &str) {
    if let Some(names) = store.object_names_mut() {
        (*names.prefix, *names.key) = (None, Some(key.to_owned()));
    }
    if let Some(pvc) = &mut store.pvc {
        let below = pvc
            .sub_path
            .take()
            .map(|path| format!("{}/", path.trim_end_matches('/')));
        pvc.sub_path = Some(format!("{}{key}", below.unwrap_or_default()));
    }
}

/// The reverse of [`set_artifact`]: returns the key and leaves its location in the store.
pub fn split_artifact(store: &mut parts::Store) -> Option<String> {
    if let Some(names) = store.object_names() {
        return names.key.clone();
    }
    let pvc = store.pvc.as_mut()?;
    let path = pvc.sub_path.take()?;
    let (directory, file) = path.rsplit_once('/').unwrap_or(("", &path));
    pvc.sub_path = (!directory.is_empty()).then(|| directory.to_owned());
    Some(file.to_owned())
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
            let mut location = s3_location(&s3.clone().unwrap_or_default(), secrets)?;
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
    let wanted = names.first().copied().unwrap_or_default();
    let entries = secrets.secret(secret).ok_or_else(|| {
        incomplete(format!(
            "there is no Secret {secret:?}: create it, with the entry {wanted}"
        ))
    })?;
    let value = names.iter().find_map(|name| entries.get(*name));
    let value = value.ok_or_else(|| incomplete(format!("Secret {secret:?} has no entry {wanted}: add it")))?;
    String::from_utf8(value.clone())
        .map(|text| text.trim_end().to_owned())
        .map_err(|_| incomplete(format!("entry {wanted} of Secret {secret:?} is not text")))
}

fn s3_location(s3: &parts::S3, secrets: &dyn Secrets) -> Result<Location, store::Error> {
    let entry = |field, secret: &str, names: &[&str]| text_entry(secrets, field, secret, names);
    let field = "destination.s3.credentialsSecretRef";
    let ca = s3.ca_secret_ref.as_ref();
    let ca_pem = ca.map(|ca| entry(s3::CA_FIELD, &ca.name, &["ca.crt"])).transpose()?;
    let region = region(s3.region.clone(), std::env::var("AWS_REGION").ok());
    let credentials = match &s3.credentials_secret_ref {
        Some(secret) => static_credentials(
            // Secrets that were made for other tools have the names of their environment variables.
            &entry(field, &secret.name, &["accessKeyID", "AWS_ACCESS_KEY_ID"])?,
            &entry(field, &secret.name, &["secretAccessKey", "AWS_SECRET_ACCESS_KEY"])?,
            entry(field, &secret.name, &["sessionToken", "AWS_SESSION_TOKEN"]).ok(),
        ),
        None => {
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
    fn artifact_key_round_trips() {
        for (written, key) in [
            ("s3: {bucket: abc, prefix: p}", "p/db/one.db"),
            ("pvc: {claimName: c, subPath: etcd/}", "db/one.db"),
            ("pvc: {claimName: c}", "one.db"),
        ] {
            let mut store: parts::Store = serde_yaml::from_str(written).unwrap();
            set_artifact(&mut store, key);
            let found = split_artifact(&mut store).unwrap();
            let directory = store.pvc.and_then(|pvc| pvc.sub_path);
            match written.starts_with("s3") {
                true => assert_eq!(found, key),
                false => assert_eq!((found.as_str(), directory.is_some()), ("one.db", key != "one.db")),
            }
        }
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
        assert!(s3_location(&s3, &upstream).is_ok());
        let incomplete = s3_location(&s3, &Entries(&[("AWS_ACCESS_KEY_ID", "a")])).unwrap_err();
        assert!(
            incomplete.to_string().contains("has no entry secretAccessKey"),
            "{incomplete}"
        );
    }
}
