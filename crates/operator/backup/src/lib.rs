//! Backups: take a snapshot, check and store it, verify it, and fetch it for a restore.
//!
//! [`planner::backup`] decides when backups are due; this crate takes them. [`planner::resolver`] decides what is
//! restored: [`recovery`] tells it what each store holds, and executes its plan.
//!
//! Invariants:
//! - A backup exists once its manifest is written, which happens last and only after the content was checked.
//! - Verification reads the artifact back from the store, and proves that it unpacks to the snapshot that was checked.
//! - Memory usage depends on the number of keys, and not on their values.
//!   Spool files need as much disk space as the database.
//! - A backup is never overwritten, and is deleted only by the object that describes it.
//! - A restore never uses an artifact that differs from its manifest, or from what was planned.

// It panics when the reader has closed the pipe: use `quorate_adapters::system::stdout`.
#![deny(clippy::print_stdout)]

pub mod artifact;
pub mod catalog;
pub mod continuous;
pub mod jobs;
pub mod objects;
pub mod recovery;
pub mod snapshot;
pub mod storage;

use api::status::ConditionReason;
use jiff::Timestamp;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use artifact::manifest::{Compression, Manifest, Verification};
pub use snapshot::tool::Etcdutl;
pub use storage::store::{Destination, Store};

/// The messages name the field, file or object and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("taking the snapshot: {0}")]
    Member(#[from] quorate_adapters::etcd_client::Error),
    /// The stream was interrupted or its checksum differs.
    #[error("the snapshot of {endpoint} was not stored, because it is {what}")]
    Stream { endpoint: String, what: String },
    #[error(transparent)]
    Store(#[from] storage::store::Error),
    #[error("{what} {path}, which needs as much free space as the database: {source}")]
    Spool {
        what: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// A local check of a snapshot has failed, or could not be run.
    #[error("{0}")]
    Tool(String),
    #[error("{uri} is damaged: {what}")]
    Damaged { uri: String, what: String },
    #[error("{uri} does not exist")]
    Missing { uri: String },
    #[error("{uri} is not a usable manifest: {reason}")]
    Manifest { uri: String, reason: String },
    #[error("{remedy}: {uri} is encrypted with that key, {found}")]
    Sealed { uri: String, remedy: String, found: String },
    #[error("{uri} is not the expected backup: it holds {found} instead of {expected}")]
    Replaced {
        uri: String,
        found: String,
        expected: String,
    },
    /// The resolver has refused a request.
    #[error("{0}")]
    Search(String),
    /// It took longer than `spec.timeout`.
    #[error("timeout: the backup did not complete within {0:?}; raise spec.timeout or check the speed of the store")]
    Timeout(std::time::Duration),
}

/// The lock of an object whose end is unknown is checked again after this time.
const LOCK_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);

impl Error {
    fn unwritable(path: &Path) -> impl Fn(std::io::Error) -> Error + use<> {
        let path = path.to_owned();
        move |source| Error::Spool {
            what: "writing",
            path: path.clone(),
            source,
        }
    }

    /// Why the store has failed, if it has.
    pub fn cause(&self) -> Option<storage::store::ErrorCause> {
        match self {
            Error::Store(error) => error.cause(),
            _ => None,
        }
    }

    /// When to try again to delete an object that is locked now.
    pub fn locked_until(&self) -> Option<Timestamp> {
        match self {
            Error::Store(storage::store::Error::Locked { until, .. }) => {
                Some(until.unwrap_or_else(|| Timestamp::now() + LOCK_CHECK_INTERVAL))
            }
            Error::Store(storage::store::Error::Retained { .. }) => Some(Timestamp::now() + LOCK_CHECK_INTERVAL),
            _ => None,
        }
    }

    /// Why a stored backup cannot be restored, as a condition reason.
    /// `None` if the error proves nothing about the backup.
    pub fn defect(&self) -> Option<&'static str> {
        match self {
            Error::Damaged { .. } | Error::Manifest { .. } => Some(ConditionReason::Damaged.name()),
            Error::Missing { .. } | Error::Search(_) => Some(ConditionReason::Missing.name()),
            Error::Store(storage::store::Error::Inaccessible { .. }) => Some(ConditionReason::Inaccessible.name()),
            Error::Replaced { .. } => Some(ConditionReason::Replaced.name()),
            Error::Sealed { .. }
            | Error::Store(storage::store::Error::Secret {
                field: storage::location::KEY_FIELD,
                ..
            }) => Some(ConditionReason::KeyMissing.name()),
            Error::Member(_)
            | Error::Stream { .. }
            | Error::Store(_)
            | Error::Spool { .. }
            | Error::Tool(_)
            | Error::Timeout(_) => None,
        }
    }

    /// Whether it shows a wrong setting, a missing permission or damage, and not an outage.
    pub fn is_lasting(&self) -> bool {
        let is_refusal = matches!(
            self.cause(),
            Some(storage::store::ErrorCause::Forbidden | storage::store::ErrorCause::Untrusted)
        );
        is_refusal || !self.retryable() || self.defect().is_some()
    }

    /// Whether a retry may succeed without manual action.
    pub fn retryable(&self) -> bool {
        match self {
            Error::Member(_) | Error::Stream { .. } | Error::Spool { .. } | Error::Tool(_) | Error::Timeout(_) => true,
            // The next attempt stores the artifact again.
            Error::Damaged { .. } | Error::Missing { .. } => true,
            Error::Store(error) => error.retryable(),
            Error::Manifest { .. } | Error::Replaced { .. } | Error::Sealed { .. } | Error::Search(_) => false,
        }
    }
}
