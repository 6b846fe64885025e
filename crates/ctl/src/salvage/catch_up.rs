//! Brings a copy of a member's database up to date with its log. After a crash, the last seconds are only in the log.
//!
//! Invariants:
//! - The log is only read, and is replayed only on the database that it continues.
//! - Whatever may still be missing is reported.

use std::path::{Path, PathBuf};

use disk::RealDisk;
use prost::Message;
use serde::Serialize;

use super::output::{close_machine, open_machine};
use super::replay::replay;
use super::roots::Source;
use super::{Error, Log, Progress, Report, report};
use crate::snapshot::Metadata;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct CatchUp {
    /// The number of log entries that were applied.
    pub replayed: u64,
    /// Sentences; empty if the database has everything that its member had committed.
    pub uncertain: Vec<String>,
}

impl CatchUp {
    fn without_log(cause: &str) -> CatchUp {
        CatchUp {
            replayed: 0,
            uncertain: vec![format!(
                "{cause}. Unless its member was stopped gracefully, the writes of the last seconds may be missing."
            )],
        }
    }
}

/// The log beside a database, if the database is in its place in a data directory.
fn log_beside(database: &Path) -> Option<PathBuf> {
    let database = database.canonicalize().ok().filter(|path| path.ends_with("snap/db"))?;
    Some(database.parent()?.with_file_name("wal"))
}

/// Applies to `copy` the committed entries that it lacks, from the log beside `original`.
///
/// # Errors
/// The copy cannot be read or written. A log that cannot be read is no error.
pub fn catch_up(copy: &Path, original: Option<&Path>) -> Result<CatchUp, Error> {
    let Some(wal_dir) = original.and_then(log_beside).filter(|dir| dir.exists()) else {
        return Ok(CatchUp::without_log("The database file has no log beside it"));
    };
    let progress = Progress::default();
    let show = |path: &Path| progress.show(format_args!("reading {}", path.display()));
    let log = match Log::read(&RealDisk, &wal_dir, show) {
        Ok(log) => log,
        Err(error) => return Ok(CatchUp::without_log(&format!("The log cannot be read ({error})"))),
    };
    let identity = log.metadata.clone().and_then(|data| Metadata::decode(data).ok());
    let member_id = identity.unwrap_or_default().node_id;
    let base = Source::open_unscanned(copy)?
        .last_commit()
        .filter(|root| root.matches_log(&log, member_id))
        .map(|root| root.index);
    let Some(base) = base else {
        return Ok(CatchUp::without_log("The log does not continue this database"));
    };
    let (mut report, mut applied) = (Report::default(), base);
    if log.last_index() > base {
        let mut machine = match open_machine(copy) {
            Err(Error::Open(error)) if !matches!(*error, state_machine::OpenError::Storage(_)) => {
                return Ok(CatchUp::without_log(&format!("The log cannot be replayed ({error})")));
            }
            machine => machine?,
        };
        replay(&log, member_id, &progress, &mut machine, u64::MAX, &mut report)?;
        applied = machine.applied().index;
        close_machine(machine, &mut report)?;
    }
    report.uncertain.extend(report::missing_entries(&log, applied, base));
    Ok(CatchUp {
        replayed: applied - base,
        uncertain: report.uncertain,
    })
}
