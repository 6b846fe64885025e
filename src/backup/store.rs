//! Stores for backups: a bucket of S3 or another cloud, or a directory.
//!
//! Invariants:
//! - An object becomes visible only when complete: multipart uploads are completed or aborted, files are renamed into
//!   place.
//! - An object is not replaced, if the store supports conditional writes.
//! - Memory usage does not depend on the size of the object.
//! - Errors name the field of the manifest that can fix them.

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use jiff::Timestamp;
use tokio::fs;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{cloud, directory, s3};

/// Size of a part of an upload. All services allow at least 10,000 parts, so an object can have 156 GiB.
pub(super) const PART: usize = 16 << 20;

pub type Reader = Pin<Box<dyn AsyncRead + Send>>;

/// The destination of backups, made from `spec.destination` of an `EtcdBackup` and its Secrets.
#[derive(Debug, Clone)]
pub enum Destination {
    S3(s3::Location),
    Cloud(cloud::Container),
    /// Keys are relative paths.
    Directory(PathBuf),
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An empty key, or one that would escape the directory.
    #[error("key {key:?} is not a plain relative path; use one such as \"backups/main\"")]
    Key { key: String },
    #[error("{what} {path}: {source}")]
    File {
        what: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("{cause}: {remedy}. Error {doing} {uri}: {reason}")]
    Remote {
        cause: RemoteCause,
        doing: &'static str,
        uri: String,
        reason: String,
        remedy: &'static str,
    },
    /// The object is hidden, but its data cannot be deleted yet.
    #[error("{uri} is protected by Object Lock{}", until_text(.until))]
    Locked {
        uri: String,
        /// `None`: unknown, or a legal hold.
        until: Option<Timestamp>,
    },
    #[error("{uri} exists, and a backup is never overwritten: choose another key, or delete that object")]
    Exists { uri: String },
    #[error("{uri} was not written in time")]
    Late { uri: String },
    /// It lacks what is needed, and may be completed later.
    #[error("{field}: {reason}")]
    Secret { field: &'static str, reason: String },
    #[error("{field}: {reason}")]
    Invalid { field: &'static str, reason: String },
}

/// The most likely cause of a failed request, with the field that the user should check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RemoteCause {
    /// The field, or what it names, must be corrected.
    #[error("{0}")]
    Setting(&'static str),
    /// The store may recover by itself.
    #[error("{0}")]
    Outage(&'static str),
}

/// Reads the next part of an upload to `uri`. Only the last one is smaller than [`PART`].
pub(super) async fn read_part(uri: String, from: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, Error> {
    let mut part = Vec::new();
    let read = from.take(PART as u64).read_to_end(&mut part).await;
    read.map_err(|source| Error::File {
        what: "reading the data for",
        path: uri.into(),
        source,
    })?;
    Ok(part)
}

/// Ends work that takes too long, so that its remains can be removed.
pub(super) async fn in_time<T>(
    limit: Duration,
    uri: String,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let done = tokio::time::timeout(limit, work).await;
    done.unwrap_or(Err(Error::Late { uri }))
}

fn until_text(until: &Option<Timestamp>) -> String {
    until.map_or(String::new(), |until| format!(" until {until}"))
}

impl Error {
    /// Whether a retry may succeed without manual action.
    pub fn retryable(&self) -> bool {
        match self {
            Error::Key { .. } | Error::Invalid { .. } | Error::Exists { .. } => false,
            Error::File { .. } | Error::Locked { .. } | Error::Late { .. } | Error::Secret { .. } => true,
            Error::Remote { cause, .. } => matches!(cause, RemoteCause::Outage(_)),
        }
    }
}

#[derive(Debug, Clone)]
pub enum Store {
    S3(s3::Bucket),
    Cloud(cloud::Container),
    Directory(PathBuf),
}

impl Store {
    /// Prepares a destination without connecting to it.
    pub fn open(destination: &Destination) -> Result<Store, Error> {
        Ok(match destination {
            Destination::S3(location) => Store::S3(s3::Bucket::new(location)?),
            Destination::Cloud(container) => Store::Cloud(container.clone()),
            Destination::Directory(path) => Store::Directory(path.clone()),
        })
    }

    /// Stores a file. Fails with [`Error::Exists`] if the key is in use and the store can detect that. On failure nothing becomes
    /// visible. After `limit`, a large upload fails.
    pub async fn put_file(&self, key: &str, path: &Path, limit: Duration) -> Result<(), Error> {
        let open = |error| Error::File {
            what: "reading",
            path: path.into(),
            source: error,
        };
        let file = fs::File::open(path).await.map_err(open)?;
        match self {
            Store::S3(bucket) => bucket.put(key, file, limit).await,
            Store::Cloud(container) => container.put(key, file, limit).await,
            Store::Directory(root) => directory::write(root, key, file, limit).await,
        }
    }

    /// Opens an object for reading; `None` if it does not exist.
    pub async fn get(&self, key: &str) -> Result<Option<Reader>, Error> {
        match self {
            Store::S3(bucket) => bucket.get(key).await,
            Store::Cloud(container) => container.get(key).await,
            Store::Directory(root) => directory::read(root, key).await,
        }
    }

    /// Reads a small object, at most 1 MiB.
    pub async fn get_small(&self, key: &str) -> Result<Option<Vec<u8>>, Error> {
        let Some(reader) = self.get(key).await? else {
            return Ok(None);
        };
        let mut bytes = Vec::new();
        let read = reader.take(1 << 20).read_to_end(&mut bytes).await;
        read.map_err(|source| Error::File {
            what: "reading",
            path: self.uri(key).into(),
            source,
        })?;
        Ok(Some(bytes))
    }

    /// Deletes an object; succeeds if it does not exist.
    pub async fn delete(&self, key: &str) -> Result<(), Error> {
        match self {
            Store::S3(bucket) => bucket.delete(key).await,
            Store::Cloud(container) => container.delete(key).await,
            Store::Directory(root) => directory::remove(root, key).await,
        }
    }

    /// All keys with a prefix, sorted.
    pub async fn list(&self, prefix: &str) -> Result<Vec<String>, Error> {
        match self {
            Store::S3(bucket) => bucket.list(prefix).await,
            Store::Cloud(container) => container.list(prefix).await,
            Store::Directory(root) => directory::list(root, prefix).await,
        }
    }

    /// The address of an object for messages.
    pub fn uri(&self, key: &str) -> String {
        match self {
            Store::S3(bucket) => bucket.uri(key),
            Store::Cloud(container) => container.uri(key),
            Store::Directory(root) => format!("file://{}", root.join(key).display()),
        }
    }
}

/// The innermost error: the others only name the layer that failed.
pub(super) fn root_cause<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    std::iter::successors(Some(error), |error| error.source())
        .last()
        .unwrap_or(error)
}
