//! Errors of the database, which name the file or page and the remedy.

use std::io;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An I/O error. The database is unchanged, unless later calls return [`Error::Poisoned`].
    #[error("cannot {verb} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        verb: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The file system is full. The transaction was rolled back and can be repeated once there is space.
    #[error(
        "no space left to {verb} {} ({bytes} bytes needed): enlarge the volume, or remove other files from it",
        path.display()
    )]
    NoSpace {
        /// The operation that failed.
        verb: &'static str,
        path: PathBuf,
        /// Number of bytes needed.
        bytes: u64,
    },
    /// Another process or another `Db` has the file open.
    #[error("{} is locked by another process; stop that process first", path.display())]
    Locked { path: PathBuf },
    /// The file is not a bbolt database, or both of its meta pages are corrupt.
    #[error("{} is not a readable bbolt file: {reason}; restore it from a snapshot", path.display())]
    Invalid { path: PathBuf, reason: String },
    /// A page violates the file format or does not match its checksum. Nothing was changed.
    #[error(
        "database page {page} is corrupt: {reason}; replace the member or restore it from a snapshot; keep its files \
         until the others have a quorum"
    )]
    Corrupt {
        /// The page id, or 0 for the page of an inline bucket.
        page: u64,
        reason: String,
    },
    /// An earlier sync or write of a meta page failed, so the state on disk is unknown. The database must be reopened.
    #[error("the database rejects writes after an earlier failure: {cause}; restart the process")]
    Poisoned {
        /// The earlier failure.
        cause: String,
    },
    #[error("the database was opened read-only")]
    ReadOnly,
    #[error("bucket {name:?} does not exist; create it first")]
    NoBucket {
        /// The lossily decoded name of the bucket.
        name: String,
    },
    /// Expected a plain value, but the key is a nested bucket.
    #[error("{key:?} is a nested bucket, not a value")]
    IsBucket {
        /// The lossily decoded key.
        key: String,
    },
    /// Expected a bucket, but the key has a plain value.
    #[error("{key:?} is a value, not a bucket")]
    NotBucket {
        /// The lossily decoded key.
        key: String,
    },
    /// Keys and bucket names must have 1 to 32768 bytes.
    #[error("invalid key length {len}: must be 1 to 32768 bytes")]
    KeyLength { len: usize },
    /// Values must not exceed 2^31 - 2 bytes.
    #[error("invalid value length {len}: must be at most 2147483646 bytes")]
    ValueLength { len: usize },
}

impl Error {
    pub(crate) fn corrupt(page: u64, reason: impl Into<String>) -> Error {
        Error::Corrupt {
            page,
            reason: reason.into(),
        }
    }
}

/// Converts a key to text for error messages.
pub(crate) fn lossy(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}
