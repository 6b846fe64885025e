//! Brings a copy of a member's database up to date with its log. After a crash, the last seconds are only in the log.
//!
//! Invariants:
//! - The log is only read, and is replayed only on the database that it continues.
//! - Whatever may still be missing is reported.

use std::path::Path;

use serde::Serialize;

use super::log_tail::{LogTail, without_log};
use super::output::{close_machine, open_machine};
use super::replay::replay;
use super::{Error, Progress, Report, report};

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
            uncertain: without_log(cause),
        }
    }
}

/// Applies to `copy` the committed entries that it lacks, from the log beside `original`.
///
/// # Errors
/// The copy cannot be read or written. A log that cannot be read is no error.
pub fn catch_up(copy: &Path, original: Option<&Path>) -> Result<CatchUp, Error> {
    let progress = Progress::default();
    let (log, member_id, base) = match LogTail::find(copy, original, &progress)? {
        Ok(tail) => (tail.log, tail.member_id, tail.base),
        Err(cause) => return Ok(CatchUp::without_log(&cause.to_string())),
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
