//! Checks that a member's memory does not grow while it waits for a disk or a peer.
//!
//! Invariant: a transfer without progress ends, and is retried with backoff. `checks.rs` and the server's
//! `peer/tests.rs` check that.

use super::World;

/// Jobs that a follower may still queue once its log has stalled.
const LATE_JOBS_MAX: usize = 400;

/// What earlier ticks have observed in a process.
#[derive(Default)]
pub(super) struct MemoryHistory {
    log_reports: u64,
    /// Ticks for which the process has been a follower with a hanging log.
    log_hangs: u64,
    jobs_before_stall: usize,
    largest_database: u64,
    /// The applied index at the first tick.
    first_applied: Option<u64>,
}

impl World {
    /// Runs after each tick.
    pub(super) fn check_memory(&mut self, id: u64) {
        let Some(process) = self.process(id) else { return };
        let (replica, history) = (&process.replica, &mut process.memory);
        let (config, applied, jobs) = (replica.config(), replica.applied(), process.log_jobs.len());

        let hangs = process.log_busy && process.log_reports == history.log_reports && !replica.is_leader();
        history.log_reports = process.log_reports;
        history.log_hangs = if hangs { history.log_hangs + 1 } else { 0 };
        if history.log_hangs <= 4 * config.election_ticks {
            history.jobs_before_stall = jobs;
        }
        if jobs > history.jobs_before_stall + LATE_JOBS_MAX {
            return self.fail(format!("{} has queued {jobs} jobs for its hanging log", self.name(id)));
        }

        // A new process has its whole log in memory until it compacts it for the first time.
        if applied < *history.first_applied.get_or_insert(applied) + config.memory_interval {
            return;
        }
        history.largest_database = history.largest_database.max(replica.state().backend().size());
        let limit = 2 * history.largest_database + config.backlog_bytes;
        let bytes = replica.node().log_bytes(
            0,
            applied.saturating_sub(config.catch_up_entries + 2 * config.memory_interval),
        );
        if bytes > limit {
            let name = self.name(id);
            self.fail(format!(
                "{name} keeps {bytes} bytes of old entries in memory, expected at most {limit}"
            ));
        }
    }
}
