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
use std::pin::Pin;
use std::time::Duration;

use jiff::Timestamp;
use tokio::fs;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{cloud, directory, s3, transport};

/// Size of a part of an upload. All services allow at least 10,000 parts, so an object can have 156 GiB.
pub(crate) const PART: usize = 16 << 20;

/// A transfer without progress fails after this time.
/// A job may meet two stalls in a row, and must fail within two minutes.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(55);
/// Time limit for removing what a failed transfer has left. The store may be the reason for the failure.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Receives the keys of a listing.
pub type Found<'a> = &'a mut (dyn FnMut(String) + Send);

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
    #[error("{field}: {remedy}. Error {doing} {uri}: {reason}")]
    Remote {
        cause: ErrorCause,
        /// The setting that the user should check.
        field: &'static str,
        doing: &'static str,
        uri: String,
        reason: String,
        remedy: &'static str,
    },
    /// The object is intact as far as is known, but only its owner can make it readable.
    #[error("{uri} {why}")]
    Inaccessible { uri: String, why: &'static str },
    /// A lock keeps the object in place and visible.
    #[error("{uri} is protected by a retention policy or a hold")]
    Retained { uri: String },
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

/// Why an operation on a store has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCause {
    /// There are no credentials, or the store does not accept them.
    Unauthenticated,
    /// The credentials are valid, but lack a permission.
    Forbidden,
    /// The object may neither be read nor listed, so it is unknown whether it exists.
    Undisclosed,
    /// Another setting, or what it names, must be corrected.
    Misconfigured,
    /// The store has returned only a part of a listing.
    Incomplete,
    /// The store's certificate cannot be verified.
    Untrusted,
    /// The connection has failed.
    Unreachable,
    /// A transfer has made no progress for [`STALL_TIMEOUT`].
    Stalled,
    /// The store has reported an error from which it may recover.
    Unavailable,
}

pub(crate) const NETWORK_REMEDY: &str = "check the store, and the network and proxies on the way to it";
const ARCHIVED: &str =
    "is in an archive class: restore or rehydrate it, and exempt the backups from lifecycle transitions";
pub(crate) const TRUST_REMEDY: &str = "name a Secret whose ca.crt has the store's CA or its self-signed \
    certificate, and use a host name of that certificate";

#[derive(Debug, thiserror::Error)]
#[error("the transfer made no progress for {STALL_TIMEOUT:?}")]
pub(crate) struct Stalled;

impl From<Stalled> for io::Error {
    fn from(stalled: Stalled) -> io::Error {
        io::Error::new(io::ErrorKind::TimedOut, stalled)
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum IncompleteListing {
    #[error("the listing is truncated, and has no new continuation token")]
    NoToken,
    #[error("the response is not a listing")]
    NotAListing,
    #[error("the listing ends early")]
    Cut,
}

impl IncompleteListing {
    pub const REMEDY: &str = "use the endpoint of a server that implements listings with continuation tokens, \
        and check the proxies on the way to it";
}

/// Reads the next part of an upload to `uri`. Only the last one is smaller than [`PART`].
pub(crate) async fn read_part(uri: String, from: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, Error> {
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
pub(crate) async fn in_time<T>(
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
    /// The error for a code of S3, R2, Google or Azure that concerns only one object.
    pub(crate) fn of_object(code: &str, uri: String) -> Option<Error> {
        match code {
            "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated" => {
                Some(Error::Inaccessible { uri, why: ARCHIVED })
            }
            "RetentionPolicyNotMet"
            | "ObjectUnderActiveHold"
            | "ObjectLockedByBucketPolicy"
            | "BlobImmutableDueToPolicy"
            | "BlobImmutableDueToLegalHold" => Some(Error::Retained { uri }),
            _ => None,
        }
    }

    /// Whether a retry may succeed without manual action.
    pub fn retryable(&self) -> bool {
        match self {
            Error::Key { .. } | Error::Invalid { .. } | Error::Exists { .. } | Error::Inaccessible { .. } => false,
            Error::File { .. }
            | Error::Locked { .. }
            | Error::Retained { .. }
            | Error::Late { .. }
            | Error::Secret { .. } => true,
            Error::Remote { cause, .. } => matches!(
                cause,
                ErrorCause::Untrusted | ErrorCause::Unreachable | ErrorCause::Stalled | ErrorCause::Unavailable
            ),
        }
    }

    /// Why an operation on the store has failed. `None` if the error is about a setting or the state of an object.
    pub fn cause(&self) -> Option<ErrorCause> {
        match self {
            Error::Remote { cause, .. } => Some(*cause),
            Error::File { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
                Some(ErrorCause::Forbidden)
            }
            Error::File { source, .. } => Some(transport::cause_of(source).unwrap_or(ErrorCause::Unavailable)),
            _ => None,
        }
    }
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
        let cause = transport::cause_of(&source).unwrap_or(ErrorCause::Unreachable);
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

/// An error and everything that it wraps.
pub(crate) fn causes<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'a (dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error), |error| {
        // The source of an io::Error skips the error inside.
        match error.downcast_ref().and_then(io::Error::get_ref) {
            Some(inner) => Some(inner as _),
            None => error.source(),
        }
    })
}

/// The innermost error: the others only name the layer that failed.
pub(crate) fn root_cause<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    causes(error).last().unwrap_or(error)
}

/// Aborts a multipart upload that has failed.
pub(crate) async fn abort_upload(uri: String, abort: impl Future<Output = Result<(), Error>>) {
    if let Err(error) = in_time(CLEANUP_TIMEOUT, uri, abort).await {
        tracing::warn!(%error, "parts of a failed upload stay in the store until a lifecycle rule removes them");
    }
}
