//! Reads the end of a stopped member's log, to compare the survivors of a lost quorum, and the identity of the member.
//!
//! etcdutl does not have these commands. Invariant: they only read; a torn tail is treated as the end of the log.

use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message;
use serde::Serialize;

use crate::snapshot;

/// The end of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct LogEnd {
    pub term: u64,
    pub index: u64,
    pub commit: u64,
    /// The latest revision in the database.
    pub revision: i64,
}

/// The member and the cluster that a data directory belongs to, from the metadata of its log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Identity {
    /// In hexadecimal.
    pub member_id: String,
    /// In hexadecimal.
    pub cluster_id: String,
}

/// Why a data directory cannot be inspected.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}: {source}", path.display())]
    Log { path: PathBuf, source: wal::Error },
    #[error("{}: invalid metadata: {source}", path.display())]
    Identity { path: PathBuf, source: prost::DecodeError },
    #[error(transparent)]
    Database(#[from] crate::database::Error),
}

/// Reads the identity of the member that a data directory belongs to, without opening the database.
///
/// # Errors
/// If the log is missing or corrupt; the message contains the file name.
pub fn identity(data_dir: &Path) -> Result<Identity, Error> {
    let path = data_dir.join("member").join("wal");
    let log = |source| Error::Log {
        path: path.clone(),
        source,
    };
    let disk = disk::RealDisk;
    let start = wal::valid_snapshots(&disk, &path)
        .map_err(log)?
        .pop()
        .unwrap_or_default();
    let contents = wal::read(&disk, &path, &start).map_err(log)?;
    let metadata = snapshot::Metadata::decode(contents.metadata).map_err(|source| Error::Identity {
        path: path.clone(),
        source,
    })?;
    Ok(Identity {
        member_id: format!("{:x}", metadata.node_id),
        cluster_id: format!("{:x}", metadata.cluster_id),
    })
}

/// Reads the end of the log in the data directory of a stopped member.
///
/// # Errors
/// If the log or the database is missing or corrupt; the message contains the file name.
pub fn inspect(data_dir: &Path, timeout: Option<Duration>) -> Result<LogEnd, Error> {
    let member = data_dir.join("member");
    let path = member.join("wal");
    let log = |source| Error::Log {
        path: path.clone(),
        source,
    };
    let disk = disk::RealDisk;
    let start = wal::valid_snapshots(&disk, &path)
        .map_err(log)?
        .pop()
        .unwrap_or_default();
    let contents = wal::read(&disk, &path, &start).map_err(log)?;
    let last = contents.entries.last();
    let status = snapshot::status(&member.join("snap").join("db"), timeout)?;
    Ok(LogEnd {
        term: last.map_or(start.term(), |entry| entry.term),
        index: last.map_or(start.index(), |entry| entry.index),
        commit: contents.hard_state.commit,
        revision: status.revision,
    })
}
