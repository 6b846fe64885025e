//! Computes the revision that a stopped member's log leads to. A server would add revisions of its own, because leases
//! expire while it runs.
//!
//! Invariant: the entries are applied only in memory, and are never committed to the database.

use std::path::Path;

use state_machine::{ApplyError, OpenError, Uptime};

use super::log_tail::LogTail;
use super::output::open_machine;
use super::{Error, Progress};

/// The revision of `database` after the committed entries of the log beside it, or after all of them. `None` if one of
/// them cannot be read or applied.
///
/// # Errors
/// The database cannot be read.
pub fn revision_after_log(database: &Path, includes_uncommitted: bool) -> Result<Option<i64>, Error> {
    let Ok(LogTail { log, .. }) = LogTail::find(database, Some(database), &Progress::default())? else {
        return Ok(None);
    };
    let mut machine = match open_machine(database) {
        Err(Error::Open(error)) if !matches!(*error, OpenError::Storage(_)) => return Ok(None),
        machine => machine?,
    };

    let last = if includes_uncommitted {
        log.last_index()
    } else {
        log.commit
    };
    let mut reader = log.reader();
    for index in machine.applied().index + 1..=last {
        let Some(entry) = reader.get(index) else {
            return Ok(None);
        };
        let applied = match entry.r#type {
            0 => machine.apply(&entry, Uptime::ZERO).map(drop),
            _ => machine.apply_conf_change(&entry).map(drop),
        };
        match applied {
            Ok(()) => {}
            Err(ApplyError::Storage { error, .. }) => return Err(error.into()),
            Err(ApplyError::Entry { .. }) => return Ok(None),
        }
    }
    Ok(Some(machine.store().current_revision()))
}
