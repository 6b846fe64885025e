//! Finds the entries that a member's log has beyond its database file.
//!
//! Invariant: neither file is changed.

use std::path::{Path, PathBuf};

use disk::RealDisk;
use prost::Message;
use state_machine::membership::Member;
use state_machine::schema::Bucket;

use super::roots::Source;
use super::{Error, Log, Progress, report};
use crate::snapshot::Metadata;

/// A log that continues a database.
pub(super) struct LogTail {
    pub log: Log,
    pub member_id: u64,
    /// The last entry in the database.
    pub base: u64,
    is_only_voter: bool,
}

/// What a database file lacks if it is used without a log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lag {
    /// The committed entries that a replay would apply, without empty ones.
    pub entries: usize,
    /// Sentences on what else may be missing.
    pub uncertain: Vec<String>,
}

/// The directory `member`, if a database is in its place there.
fn member_dir(database: &Path) -> Option<PathBuf> {
    let database = database.canonicalize().ok().filter(|path| path.ends_with("snap/db"))?;
    Some(database.parent()?.parent()?.to_owned())
}

/// The command that makes a snapshot from a database and its log, with placeholders for unknown directories.
pub fn command_for(database: &Path) -> String {
    let member_dir = member_dir(database).filter(|dir| dir.ends_with("member"));
    let flags = match member_dir.as_deref().and_then(Path::parent) {
        Some(dir) if dir.join("member/wal").exists() => format!("--data-dir {}", dir.display()),
        Some(dir) => format!("--data-dir {} --wal-dir WAL-DIR", dir.display()),
        None => "--data-dir DATA-DIR [--wal-dir WAL-DIR]".into(),
    };
    format!("etcdutl salvage {flags} snapshot.db")
}

pub(super) fn without_log(cause: &str) -> Vec<String> {
    vec![format!(
        "{cause}. Unless its member was stopped without an error, the writes of the last seconds may be missing, or \
         all writes since its disk became full."
    )]
}

/// Why no log continues a database.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoLog {
    #[error("The database file has no log beside it")]
    Missing,
    #[error("The log cannot be read ({0})")]
    Unreadable(wal::Error),
    #[error("The log does not continue this database")]
    Unrelated,
}

impl LogTail {
    /// Reads the log beside `original`.
    pub fn find(copy: &Path, original: Option<&Path>, progress: &Progress) -> Result<Result<LogTail, NoLog>, Error> {
        let wal_dir = original.and_then(member_dir).map(|dir| dir.join("wal"));
        let Some(wal_dir) = wal_dir.filter(|dir| dir.exists()) else {
            return Ok(Err(NoLog::Missing));
        };
        let show = |path: &Path| progress.show(format_args!("reading {}", path.display()));
        let log = match Log::read(&RealDisk, &wal_dir, show) {
            Ok(log) => log,
            Err(error) => return Ok(Err(NoLog::Unreadable(error))),
        };

        let identity = log.metadata.clone().and_then(|data| Metadata::decode(data).ok());
        let member_id = identity.unwrap_or_default().node_id;
        let source = Source::open_unscanned(copy)?;
        let Some(root) = source.last_commit().filter(|root| root.matches_log(&log, member_id)) else {
            return Ok(Err(NoLog::Unrelated));
        };

        let members = root.table(Bucket::Members).pairs.into_iter();
        let mut members = members.filter_map(|(_, json)| serde_json::from_slice::<Member>(&json).ok());
        Ok(Ok(LogTail {
            log,
            member_id,
            base: root.index,
            is_only_voter: members.all(|member| member.is_learner || member.id == member_id),
        }))
    }
}

/// Compares `copy` with the log beside `original`. Both may be the same file.
///
/// # Errors
/// The copy cannot be read. A log that cannot be read is no error.
pub fn lag(copy: &Path, original: &Path) -> Result<Lag, Error> {
    let tail = match LogTail::find(copy, Some(original), &Progress::default())? {
        Ok(tail) => tail,
        Err(cause) => {
            let uncertain = without_log(&cause.to_string());
            return Ok(Lag { entries: 0, uncertain });
        }
    };

    // The stored commit index can be behind, but the whole log of the only voter is committed.
    let indexes = tail.base + 1..=tail.log.last_index();
    let committed = indexes.take_while(|index| tail.is_only_voter || tail.log.is_committed(*index));
    let (mut reader, mut entries, mut last) = (tail.log.reader(), 0, tail.base);
    for entry in committed.map_while(|index| reader.get(index)) {
        entries += usize::from(!entry.data.is_empty());
        last = entry.index;
    }
    let uncertain = report::missing_entries(&tail.log, last, tail.base);
    Ok(Lag { entries, uncertain })
}
