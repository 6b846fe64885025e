//! Detects that the log, the database or the quorum makes no progress.
//!
//! Invariants:
//! - Only pending work can stall. A hung disk is noticed with the first write, and reported until that write finishes.
//! - Time is counted in ticks. A pause of the process also stops its disk threads, and does not count as a stall.

use disk::Disk;

use super::Replica;

/// Election timeouts after which requests to a member with a hanging disk fail immediately.
const TIMEOUTS_TO_FAIL: u64 = 3;

/// Why writes to a member do not complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stall {
    /// Its own disk hangs or is full.
    Disk,
    /// It has a leader, but no quorum stores new entries.
    Quorum,
}

/// Measures how long pending work has made no progress.
#[derive(Debug, Default)]
pub(super) struct Wait {
    position: u64,
    pub ticks: u64,
}

impl Wait {
    fn tick(&mut self, is_pending: bool, position: u64) {
        self.ticks = if is_pending && position == self.position {
            self.ticks + 1
        } else {
            0
        };
        self.position = position;
    }
}

#[derive(Debug, Default)]
pub(super) struct Stalls {
    pub log: Wait,
    /// Committed entries wait for the database.
    pub apply: Wait,
    /// Entries wait for a quorum.
    pub quorum: Wait,
    /// The running database commit waits for its next sync. The previous one waited so many ticks for its last.
    database_commit: Wait,
    previous_database_commit: u64,
}

impl Stalls {
    pub fn database_committed(&mut self) {
        self.previous_database_commit = std::mem::take(&mut self.database_commit.ticks);
    }
}

impl<D: Disk> Replica<D> {
    /// Whether the log or the database has been hanging for so long that writes to this member, and reads that depend
    /// on them, should fail instead of waiting.
    pub fn is_stalled(&self) -> bool {
        self.is_log_stalled() || self.stalls.apply.ticks >= self.ticks_to_fail()
    }

    /// The stall that health checks report. A large database commit or two consecutive syncs of a follower can be slow
    /// without hanging, so they get the request timeout.
    pub fn stall(&self) -> Option<Stall> {
        let limit = self.request_timeout_ticks();
        if self.is_log_stalled() || self.stalls.apply.ticks >= limit {
            Some(Stall::Disk)
        } else {
            (self.stalls.quorum.ticks >= limit).then_some(Stall::Quorum)
        }
    }

    pub(super) fn is_log_stalled(&self) -> bool {
        self.stalls.log.ticks >= self.ticks_to_fail()
    }

    /// Whether a database commit has made no progress for much longer than is usual for this disk.
    pub(super) fn is_database_commit_overdue(&self) -> bool {
        self.stalls.database_commit.ticks >= self.ticks_to_fail() + 2 * self.stalls.previous_database_commit
    }

    fn ticks_to_fail(&self) -> u64 {
        TIMEOUTS_TO_FAIL * self.config.election_ticks
    }

    pub(super) fn request_timeout_ticks(&self) -> u64 {
        self.config.request_timeout().div_duration_f64(self.config.tick) as u64
    }

    /// Runs on every tick.
    pub(super) fn measure_stalls(&mut self) {
        let (applied, committed, is_long_entry) = (self.applied(), self.committed(), self.state.is_applying());
        let awaits_database = self.is_prefetching || (self.state.backend().is_half_full() && !is_long_entry);
        // Members that apply a long entry may have no memory for new entries until it ends.
        let awaits_quorum = self.leader() != raft::NONE && self.last_index() > committed && !is_long_entry;
        let stalls = &mut self.stalls;
        stalls
            .log
            .tick(self.jobs_persisted < self.jobs_created, self.jobs_persisted);
        stalls.apply.tick(awaits_database, applied);
        stalls.quorum.tick(awaits_quorum, committed);
        let backend = self.state.backend();
        // A commit may wait for a step of a compaction, which runs on the same thread.
        let progress = backend.db().syncs() + self.state.store().records_scanned();
        stalls.database_commit.tick(backend.is_committing(), progress);
    }

    pub(super) fn prefetched(&mut self) {
        self.is_prefetching = false;
        self.stalls.apply.ticks = 0;
    }

    /// A member does not campaign while its log hangs, because its own vote would have to be durable first.
    /// Neither does a leader that has just stepped down: it has the longest log, and would win again.
    pub(super) fn delays_election(&self) -> bool {
        !self.is_leader() && (self.stalls.log.ticks >= self.config.election_ticks || self.handover.abstention > 0)
    }
}
