//! Stores for backups: a bucket of S3 or another cloud, or a directory.
//!
//! Invariants:
//! - An object becomes visible only when complete: multipart uploads are completed or aborted, files are renamed into
//!   place.
//! - An object is not replaced, if the store supports conditional writes.
//! - Memory usage does not depend on the size of the object.
//! - Errors name the field of the manifest that can fix them, and have an [`ErrorCause`].
//! - An object counts as absent only if the store says so, and a listing is whole or an error.
//! - A transfer ends only at its caller's deadline, or after [`STALL_TIMEOUT`] without progress.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::fs;
use tokio::io::AsyncReadExt;

pub use super::error::{Error, ErrorCause, STALL_TIMEOUT};
use super::error::{NETWORK_REMEDY, cause_of, root_cause};
pub(crate) use super::transfer::CLEANUP_TIMEOUT;
pub use super::transfer::{Found, Reader};
use super::{cloud, directory, s3};

/// The destination of backups, made from `spec.destination` of an `EtcdBackup` and its Secrets.
#[derive(Debug, Clone)]
pub enum Destination {
    S3(s3::Location),
    Cloud(cloud::Container),
    /// Keys are relative paths.
    Directory(PathBuf),
}

/// The futures of the clients are large. They are boxed,
/// because every caller's future and stack frame would contain them.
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

    /// Stores a file. Fails with [`Error::Exists`] if the key is in use and the store can detect that. On failure
    /// nothing becomes visible. After `limit`, the upload fails.
    pub async fn put_file(&self, key: &str, path: &Path, limit: Duration) -> Result<(), Error> {
        let open = |error| Error::File {
            what: "reading",
            path: path.into(),
            source: error,
        };
        let file = fs::File::open(path).await.map_err(open)?;
        match self {
            Store::S3(bucket) => Box::pin(bucket.put(key, file, limit)).await,
            Store::Cloud(container) => Box::pin(container.put(key, file, limit)).await,
            Store::Directory(root) => directory::write(root, key, file, limit).await,
        }
    }

    /// Opens an object for reading; `None` if it does not exist.
    pub async fn get(&self, key: &str) -> Result<Option<Reader>, Error> {
        let opened = match self {
            Store::S3(bucket) => Box::pin(bucket.get(key)).await,
            Store::Cloud(container) => Box::pin(container.get(key)).await,
            Store::Directory(root) => return directory::read(root, key).await,
        };
        let mut denial = match opened {
            Err(error) if error.cause() == Some(ErrorCause::Forbidden) => error,
            opened => return opened,
        };
        // S3 denies a request for a missing key unless the whole bucket may be listed.
        // Ceph RGW does so even if its prefix may.
        match self.list(key).await {
            Ok(keys) if keys.iter().all(|listed| listed != key) => return Ok(None),
            Ok(_) => {}
            Err(error) if error.retryable() => return Err(error),
            Err(_) => {
                if let Error::Remote { cause, .. } = &mut denial {
                    *cause = ErrorCause::Undisclosed;
                }
            }
        }
        Err(denial)
    }

    /// The modification time of an object, by the store's clock; `None` if the response has none.
    pub async fn modified(&self, key: &str) -> Result<Option<jiff::Timestamp>, Error> {
        match self {
            Store::S3(bucket) => Box::pin(bucket.modified(key)).await,
            Store::Cloud(container) => Box::pin(container.modified(key)).await,
            Store::Directory(root) => directory::modified(root, key).await,
        }
    }

    /// Whether the store reports that an object exists and is not deleted. `false` proves nothing.
    pub(crate) async fn confirms(&self, key: &str) -> bool {
        match self {
            Store::S3(bucket) => bucket.confirms(key).await,
            Store::Cloud(_) | Store::Directory(_) => matches!(self.modified(key).await, Ok(Some(_))),
        }
    }

    /// Describes an error of a [`Reader`]. An interrupted download proves nothing about the object.
    pub fn read_error(&self, key: &str, source: io::Error) -> Error {
        let field = match self {
            Store::S3(_) => s3::ENDPOINT_FIELD,
            Store::Cloud(container) => container.field(),
            Store::Directory(root) => return directory::failed("reading", &root.join(key), source),
        };
        let cause = cause_of(&source).unwrap_or(ErrorCause::Unreachable);
        Error::Remote {
            cause,
            field,
            doing: "reading",
            uri: self.uri(key),
            reason: root_cause(&source).to_string(),
            remedy: NETWORK_REMEDY,
        }
    }

    /// The file of an object in a directory. It may be a member's database, with that member's log beside it.
    pub(crate) fn path(&self, key: &str) -> Option<std::path::PathBuf> {
        match self {
            Store::Directory(root) => Some(root.join(key)),
            Store::S3(_) | Store::Cloud(_) => None,
        }
    }

    /// Reads a small object, at most 1 MiB.
    pub async fn get_small(&self, key: &str) -> Result<Option<Vec<u8>>, Error> {
        let Some(reader) = self.get(key).await? else {
            return Ok(None);
        };
        let mut bytes = Vec::new();
        let read = reader.take(1 << 20).read_to_end(&mut bytes).await;
        read.map_err(|source| self.read_error(key, source))?;
        Ok(Some(bytes))
    }

    /// Deletes an object; succeeds if it does not exist.
    pub async fn delete(&self, key: &str) -> Result<(), Error> {
        match self {
            Store::S3(bucket) => Box::pin(bucket.delete(key)).await,
            Store::Cloud(container) => Box::pin(container.delete(key)).await,
            Store::Directory(root) => directory::remove(root, key).await,
        }
    }

    /// All keys with a prefix, sorted.
    pub async fn list(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let mut keys = Vec::new();
        self.list_each(prefix, &mut |key| keys.push(key)).await?;
        keys.sort();
        Ok(keys)
    }

    /// Passes on the keys with a prefix in any order, without collecting them.
    pub async fn list_each(&self, prefix: &str, found: Found<'_>) -> Result<(), Error> {
        match self {
            Store::S3(bucket) => Box::pin(bucket.list(prefix, found)).await,
            Store::Cloud(container) => Box::pin(container.list(prefix, found)).await,
            Store::Directory(root) => directory::list(root, prefix, found).await,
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
