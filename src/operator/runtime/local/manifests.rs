//! The manifest file of the local runtime.

use super::records::ClusterRecord;
use super::{Layout, journal, namespaces};
use crate::api::parts::Store;
use crate::api::{self, Document, EtcdBackup, EtcdCluster, convert};
use crate::backup::storage::location::{Secrets, StoreContext, StoreLocation};
use crate::backup::storage::store;
use crate::certificates::Identity;
use crate::etcd_client::login::Login;
use crate::etcd_client::{Access, MissingEntry};
use crate::operator::reconciler::passwords;
use crate::planner::access::{ROOT, SecretKey};
use crate::system::files;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::ObjectMeta;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] files::Error),
    #[error("{} is refused:\n{}", file.display(), problems.join("\n"))]
    Refused {
        file: PathBuf,
        /// Each with line, field and remedy.
        problems: Vec<String>,
    },
}

impl Error {
    pub fn refused(file: &Path, problems: Vec<String>) -> Error {
        Error::Refused {
            file: file.to_owned(),
            problems,
        }
    }

    pub fn empty(path: &Path) -> Error {
        let problem = "  it contains no EtcdCluster, EtcdBackup or Secret: add one";
        Error::refused(path, vec![problem.to_owned()])
    }
}

/// Each variant has the name of a Secret with certificates.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error("the manifest has no Secret {0}: add it, with ca.crt, tls.crt and tls.key")]
    Missing(String),
    #[error("Secret {0} has no entry {1}: set ca.crt, tls.crt and tls.key")]
    MissingEntry(String, &'static str),
    #[error("Secret {0} {1}")]
    IncompletePair(String, MissingEntry),
}

/// The objects of a manifest file.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Manifests {
    pub clusters: BTreeMap<String, EtcdCluster>,
    pub backups: Vec<EtcdBackup>,
    pub secrets: BTreeMap<String, Secret>,
    /// Base directory of relative paths.
    pub base: PathBuf,
}

impl Secrets for Manifests {
    fn entries(&self, name: &str) -> std::io::Result<Option<BTreeMap<String, Vec<u8>>>> {
        Ok(self.secret(name))
    }
}

impl Manifests {
    pub(super) fn secret(&self, name: &str) -> Option<BTreeMap<String, Vec<u8>>> {
        let secret = self.secrets.get(name)?;
        let plain = secret
            .string_data
            .iter()
            .flatten()
            .map(|(key, text)| (key.clone(), text.clone().into_bytes()));
        let encoded = secret
            .data
            .iter()
            .flatten()
            .map(|(key, bytes)| (key.clone(), bytes.0.clone()));
        // As with an API server, stringData wins.
        Some(encoded.chain(plain).collect())
    }

    /// Reads a file, or all YAML and JSON files of a directory. The error lists all problems of a file. A file or
    /// directory without objects is refused: it may be half written.
    pub fn read(path: &Path) -> Result<Manifests, Error> {
        Manifests::from_texts(path, read_texts(path)?)
    }

    /// The objects of the texts, which were read from `path`.
    pub fn from_texts(path: &Path, texts: Vec<(PathBuf, String)>) -> Result<Manifests, Error> {
        let mut manifests = Manifests {
            base: Manifests::base(path),
            ..Manifests::default()
        };
        for (file, text) in texts {
            manifests.add(&file, &text)?;
        }
        let crossings = namespaces::crossings(&manifests);
        if !crossings.is_empty() {
            return Err(Error::refused(path, crossings));
        }
        manifests.not_empty(path)
    }

    fn not_empty(self, path: &Path) -> Result<Manifests, Error> {
        if self.clusters.is_empty() && self.backups.is_empty() && self.secrets.is_empty() {
            return Err(Error::empty(path));
        }
        Ok(self)
    }

    /// Base directory of relative paths in the manifests of `path`.
    pub fn base(path: &Path) -> PathBuf {
        let base = if path.is_dir() {
            path
        } else {
            path.parent().unwrap_or(Path::new(""))
        };
        std::path::absolute(base).unwrap_or_else(|_| base.to_owned())
    }

    pub fn location(&self, store: &Store) -> Result<StoreLocation, store::Error> {
        StoreLocation::open(store, self, StoreContext::Local(&self.base))
    }

    /// The CA in a Secret, with its client certificate if it has one.
    pub(super) fn access(&self, name: &str) -> Result<Access, SecretError> {
        self.entry(name, "ca.crt")?;
        let entries = self.secret(name).unwrap_or_default();
        let text = |entry: &str| Some(String::from_utf8_lossy(entries.get(entry)?).into_owned());
        Access::from_entries(text).map_err(|missing| SecretError::IncompletePair(name.to_owned(), missing))
    }

    /// The login of a backup by `endpoints`.
    pub(super) fn login(&self, user: Option<&str>, password: &SecretKey) -> Result<Login, passwords::Error> {
        let entries = self.secret(&password.name).map(passwords::text_entries);
        let password = passwords::password_in(entries, password, "spec.passwordSecretRef")?;
        Ok(Login::new(user.unwrap_or(ROOT), password))
    }

    pub(super) fn identity(&self, secret: &str) -> Result<Identity, SecretError> {
        Ok(Identity {
            certificate: self.entry(secret, "tls.crt")?,
            key: self.entry(secret, "tls.key")?,
        })
    }

    fn entry(&self, name: &str, entry: &'static str) -> Result<String, SecretError> {
        let secret = self.secret(name).ok_or_else(|| SecretError::Missing(name.to_owned()))?;
        let bytes = secret
            .get(entry)
            .ok_or_else(|| SecretError::MissingEntry(name.to_owned(), entry))?;
        Ok(String::from_utf8_lossy(bytes).into_owned())
    }

    /// Adds the objects of one file.
    fn add(&mut self, file: &Path, text: &str) -> Result<(), Error> {
        let refused = |problems| Error::refused(file, problems);
        for document in documents(file, text)? {
            match document {
                Document::Cluster(cluster) => {
                    let name = cluster.name_any();
                    if self.clusters.insert(name.clone(), *cluster).is_some() {
                        let why = "is used twice: locally, clusters of all namespaces share one directory";
                        return Err(refused(vec![format!("  metadata.name: {name:?} {why}; rename one")]));
                    }
                }
                Document::Backup(backup) => {
                    let is_same = |known: &mut EtcdBackup| known.metadata.name == backup.metadata.name;
                    let earlier = self.backups.extract_if(.., is_same).next();
                    let collision =
                        |earlier: EtcdBackup| namespaces::collision("EtcdBackup", &earlier.metadata, &backup.metadata);
                    if let Some(problem) = earlier.and_then(collision) {
                        return Err(refused(vec![problem]));
                    }
                    self.backups.push(*backup);
                }
                Document::Secret(mut secret) => {
                    if let Some(earlier) = self.secrets.get(&secret.name_any())
                        && let Some(problem) = namespaces::collision("Secret", &earlier.metadata, &secret.metadata)
                    {
                        if (&earlier.data, &earlier.string_data) != (&secret.data, &secret.string_data) {
                            return Err(refused(vec![problem]));
                        }
                        // Equal copies serve all their namespaces.
                        secret.metadata.namespace = None;
                    }
                    self.secrets.insert(secret.name_any(), *secret);
                }
                Document::Other(name) => tracing::debug!("{name} is not needed on this machine"),
            }
        }
        Ok(())
    }

    /// Changes from `old` that are not allowed.
    pub fn forbidden_changes(&self, old: &Manifests, directory: &Path) -> Vec<String> {
        let mut problems = Vec::new();
        for (name, cluster) in &self.clusters {
            let layout = Layout::new(directory, name);
            if let Some(before) = old.clusters.get(name).filter(|before| before.spec != cluster.spec) {
                // The previous file may itself have been rejected.
                let record = ClusterRecord::load(&layout).ok().flatten();
                let accepted = record.as_ref().and_then(ClusterRecord::accepted);
                let before = accepted.as_ref().map_or(&before.spec, |accepted| &accepted.spec);
                let journal = journal::load(&layout).unwrap_or_default();
                let has_members = record.is_some_and(|record| !record.volumes.is_empty());
                let stage = convert::Stage::new(has_members, journal.cluster_id.is_some());
                let found = convert::check_change(before, &cluster.spec, stage);
                problems.extend(found.iter().map(|error| format!("  EtcdCluster {name}: {error}")));
                problems.extend(recreation_advice(&layout, &found).map(|advice| format!("  {advice}")));
            }
        }
        for backup in &self.backups {
            let name = backup.name_any();
            if let Some(before) = old.backups.iter().find(|before| before.name_any() == name) {
                let found = convert::check_backup_change(&before.spec, &backup.spec);
                problems.extend(found.into_iter().map(|error| format!("  EtcdBackup {name}: {error}")));
            }
        }
        problems
    }
}

/// How to get a new cluster with the same name, if that is what a change of `bootstrap` needs. Unlike on Kubernetes, a
/// deleted cluster resumes from the data that it has retained.
pub(super) fn recreation_advice(layout: &Layout, errors: &[convert::FieldError]) -> Option<String> {
    errors.iter().any(|error| error.path == "spec.bootstrap").then(|| {
        format!(
            "To create it again under this name, stop `quorate local up` and move {} to another place. It holds the \
             cluster's data, also after `quorate local delete`",
            layout.root().display()
        )
    })
}

/// The objects of one file, without what an API server has added to them.
pub fn documents(file: &Path, text: &str) -> Result<Vec<Document>, Error> {
    let mut documents = api::read(text)
        .map_err(|errors| Error::refused(file, errors.iter().map(|error| format!("  {error}")).collect()))?;
    for document in &mut documents {
        match document {
            Document::Cluster(cluster) => {
                plain(&mut cluster.metadata);
                cluster.status = None;
            }
            Document::Backup(backup) => {
                plain(&mut backup.metadata);
                backup.status = None;
            }
            Document::Secret(_) | Document::Other(_) => {}
        }
    }
    Ok(documents)
}

/// The text of a file, or of all YAML and JSON files of a directory.
pub fn read_texts(path: &Path) -> Result<Vec<(PathBuf, String)>, Error> {
    let files = if path.is_dir() {
        manifest_files(path)?
    } else {
        vec![path.to_owned()]
    };
    let read = |file: PathBuf| {
        let bytes = std::fs::read(&file).map_err(files::failed("read", &file))?;
        decode(file, &bytes)
    };
    files.into_iter().map(read).collect()
}

pub fn read_stdin() -> Result<Vec<(PathBuf, String)>, Error> {
    let file = PathBuf::from("stdin");
    let mut bytes = Vec::new();
    std::io::stdin()
        .read_to_end(&mut bytes)
        .map_err(files::failed("read", &file))?;
    Ok(vec![decode(file, &bytes)?])
}

fn decode(file: PathBuf, bytes: &[u8]) -> Result<(PathBuf, String), Error> {
    match user_text::decode(bytes) {
        Ok(text) => Ok((file, text)),
        Err(why) => Err(Error::refused(&file, vec![format!("  {why}")])),
    }
}

/// As kubectl reads a directory: by name, without subdirectories.
fn manifest_files(directory: &Path) -> Result<Vec<PathBuf>, files::Error> {
    let entries = std::fs::read_dir(directory).map_err(files::failed("list", directory))?;
    let mut found = Vec::new();
    for entry in entries {
        let path = entry.map_err(files::failed("list", directory))?.path();
        let extension = path.extension().and_then(|extension| extension.to_str());
        if path.is_file() && matches!(extension, Some("yaml" | "yml" | "json")) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// Drops what an API server had added to an exported object, such as its uid, or the time of its deletion.
fn plain(metadata: &mut ObjectMeta) {
    let exported = std::mem::take(metadata);
    *metadata = ObjectMeta {
        name: exported.name,
        namespace: exported.namespace,
        labels: exported.labels,
        annotations: exported.annotations,
        ..ObjectMeta::default()
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Manifests, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        Manifests::read(file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_file_without_objects_is_refused() {
        for text in ["", "\n", "# nothing\n", "---\n---\n"] {
            let error = read(text).unwrap_err();
            assert!(error.contains("contains no EtcdCluster"), "{text:?}: {error}");
        }
    }

    #[test]
    fn exported_objects_are_accepted() {
        let exported = "
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: Namespace
  metadata: {name: etcd}
- apiVersion: quorate.dev/v1alpha1
  kind: EtcdCluster
  metadata:
    name: db
    uid: 5a4c1f4e
    resourceVersion: '7'
    managedFields: []
    deletionTimestamp: '2026-01-01T00:00:00Z'
  spec: {storage: {size: 10Gi}}
  status: {phase: Running}
";
        let manifests = read(exported).unwrap();
        let cluster = &manifests.clusters["db"];
        assert_eq!((cluster.metadata.uid.as_ref(), cluster.status.as_ref()), (None, None));
        assert_eq!(
            cluster.metadata.deletion_timestamp, None,
            "it is not being deleted here"
        );
        let error = read(&exported.replace("10Gi}", "10Gi}, size: 3")).unwrap_err();
        assert!(
            error.contains("line 16") && error.contains("items[1].spec.size"),
            "{error}"
        );
        assert!(error.contains("spec.replicas"), "{error}");
    }
}
