//! Errors of the write-ahead log, which always name the affected file.

use std::io;
use std::path::{Path, PathBuf};

pub(crate) use disk::is_full;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{operation} {}: {source}", path.display())]
    Io {
        /// What was attempted, for example `opening`.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        source: io::Error,
    },
    /// The disk is full. Nothing that was appended is lost: the same call succeeds once there is space.
    #[error("no space left for {operation} {}: {source}; free some space on this file system", path.display())]
    NoSpace {
        /// What was attempted, for example `writing`.
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// [`crate::Wal::create`] found an existing log.
    #[error("{}: a log already exists; open it instead", dir.display())]
    Exists { dir: PathBuf },
    #[error("{}: locked by another process; stop the member that uses this data directory", path.display())]
    Locked { path: PathBuf },
    /// No segment contains the entry after this index.
    #[error("{}: no log file starts at or before index {index}", dir.display())]
    NoSegment {
        dir: PathBuf,
        /// Index of the snapshot to start from.
        index: u64,
    },
    #[error("{}: a log file is missing before {name}", dir.display())]
    SequenceGap {
        dir: PathBuf,
        /// The first file after the gap.
        name: String,
    },
    /// The last record was cut short by a crash. [`crate::repair()`] removes it.
    #[error("{} at byte {offset}: the last record is incomplete", path.display())]
    Torn {
        /// The last segment.
        path: PathBuf,
        /// Start of the incomplete record.
        offset: u64,
    },
    /// Stored bytes have changed. Never repaired, because acknowledged entries may follow.
    #[error(
        "{} at byte {offset}: {reason}; replace this member, or restore it from a backup; keep its files until the \
         others have a quorum",
        path.display()
    )]
    Corrupt {
        path: PathBuf,
        /// Start of the corrupt record.
        offset: u64,
        reason: String,
    },
    /// The log has no record of the snapshot that it was opened at.
    #[error("{}: no record of a snapshot at index {index}, term {term}", dir.display())]
    SnapshotMissing { dir: PathBuf, index: u64, term: u64 },
    /// The commit index is beyond the last entry: the log lost acknowledged entries.
    #[error(
        "{}: committed up to {commit}, but the log ends at {last}; replace this member; keep its files until the \
         others have a quorum",
        dir.display()
    )]
    CommitBeyondLog {
        dir: PathBuf,
        /// The persisted commit index.
        commit: u64,
        /// The last index of the snapshot and entries.
        last: u64,
    },
    /// A snapshot record without a configuration, which etcd requires for every index above 0.
    #[error("snapshot record at index {index} lacks a conf_state")]
    SnapshotWithoutConfState { index: u64 },
    /// An earlier write or sync failed, so it is unknown what is durable.
    #[error("{}: an earlier write failed; restart the member", dir.display())]
    Poisoned { dir: PathBuf },
}

impl Error {
    pub(crate) fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
        let path = path.to_owned();
        move |source| Error::Io {
            operation,
            path,
            source,
        }
    }

    /// For calls that use space and can be repeated. A sync is none of them: after a failed one, data may be lost.
    pub(crate) fn allocating(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
        let path = path.to_owned();
        move |source| {
            if is_full(&source) {
                Error::NoSpace {
                    operation,
                    path,
                    source,
                }
            } else {
                Error::Io {
                    operation,
                    path,
                    source,
                }
            }
        }
    }

    /// Whether the call may be repeated once there is space.
    pub fn is_no_space(&self) -> bool {
        matches!(self, Error::NoSpace { .. })
    }
}
