//! Decides when applied entries are committed to the database.
//!
//! The log makes every entry durable, so a commit only frees memory and shortens the next start. It costs several disk
//! operations however little it writes, and is therefore rare.
//!
//! Invariants:
//! - Whatever waits for a commit starts one: a snapshot, a finished compaction or a defragmentation.
//! - Near the quota, commits are as frequent as etcd's, because the quota limits the size of the file.
//! - A compaction commits before the records that it copies can outgrow the free pages by much.
//! - Changes of members, versions, alarms and users are committed after [`SHORT_INTERVAL`], for tools that read only
//!   the file. Unlike in etcd, the response to a change of users does not wait for that commit.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use disk::Disk;
use state_machine::{StateMachine, Uptime};

use crate::backlogs::{TIMEOUTS_TO_FAIL, Wait};
use crate::config::Config;

/// etcd's commit interval. It applies when there is a reason to commit, but nothing waits.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);
/// Changes that take this much memory are a reason to commit.
const PENDING_BYTES: usize = 1 << 20;
/// The quota is near if the file is within this size of it.
const QUOTA_MARGIN_BYTES: u64 = 16 << 20;
const _: () = assert!(
    QUOTA_MARGIN_BYTES >= 8 * PENDING_BYTES as u64,
    "one commit must not cross the margin"
);
/// The copies of a compaction may grow the file by one byte in so many.
const FILE_BYTES_PER_GROWTH: u64 = 16;

#[derive(Debug, Default)]
pub(crate) struct Commits {
    config: Arc<Config>,
    started: Uptime,
    finished: Uptime,
    /// The members, versions, alarms or users have changed since the last commit.
    pub(super) has_cluster_change: bool,
    /// The size of the records among those that a compaction has deleted since the last commit.
    pub(super) surviving_bytes: u64,
    /// Compactions that are finished in memory, and those that the commit in progress makes durable.
    pub(super) finished_compactions: VecDeque<i64>,
    pub(super) compactions: VecDeque<i64>,
    /// The commit in progress waits for its next sync. The previous one waited so many ticks for its last.
    wait: Wait,
    previous_wait: u64,
}

impl Commits {
    pub(super) fn new(config: Arc<Config>, now: Uptime) -> Commits {
        Commits {
            config,
            started: now,
            finished: now,
            ..Commits::default()
        }
    }

    /// Whether a commit should start although no snapshot or defragmentation waits for it.
    pub(super) fn is_due<D: Disk>(&self, state: &StateMachine<D>, now: Uptime) -> bool {
        let (backend, interval) = (state.backend(), self.config.commit_interval);
        // A commit copies every leaf that has lost a record, and only the next commit can reuse the original. In one
        // commit, a few deletions all over the history would therefore double the file.
        let room = || backend.size().saturating_sub(backend.size_in_use()) + backend.size() / FILE_BYTES_PER_GROWTH;
        let may_outgrow_free_pages = self.surviving_bytes >= PENDING_BYTES as u64 && self.surviving_bytes >= room();
        // A finished compaction is reported only once a commit has made it durable.
        if state.commit_due() || may_outgrow_free_pages || !self.finished_compactions.is_empty() {
            return true;
        }

        // A compaction shares the database thread. On a slow disk, it would get only one step between two commits.
        let since = if state.store().is_compacting() {
            self.finished
        } else {
            self.started
        };
        if now.saturating_sub(since) < interval.min(SHORT_INTERVAL) || !state.has_uncommitted() {
            return false;
        }
        now.saturating_sub(self.started) >= interval
            || self.has_cluster_change
            || backend.pending_bytes() >= PENDING_BYTES
            || !state.config().quota.fits(backend.size(), QUOTA_MARGIN_BYTES)
    }

    pub(super) fn start(&mut self, now: Uptime) {
        (self.started, self.has_cluster_change, self.surviving_bytes) = (now, false, 0);
        self.compactions.append(&mut self.finished_compactions);
    }

    pub(super) fn finish(&mut self, now: Uptime) {
        (self.finished, self.previous_wait) = (now, std::mem::take(&mut self.wait.ticks));
    }

    /// A received database has replaced the one that was being committed.
    pub(super) fn forget_file(&mut self) {
        self.finish(self.finished);
        self.compactions.clear();
    }

    /// Whether the pages that compactions free are not all free yet.
    pub(super) fn is_compacting<D: Disk>(&self, state: &StateMachine<D>) -> bool {
        state.store().is_compacting() || !self.finished_compactions.is_empty() || !self.compactions.is_empty()
    }

    pub(super) fn tick<D: Disk>(&mut self, is_running: bool, state: &StateMachine<D>) {
        // A commit may wait for a step of a compaction, which runs on the same thread.
        let progress = state.backend().db().syncs() + state.store().records_scanned();
        self.wait.tick(is_running, progress);
    }

    /// Whether a commit has made no progress for much longer than is usual for this disk.
    pub fn is_overdue(&self) -> bool {
        self.wait.ticks >= TIMEOUTS_TO_FAIL * self.config.election_ticks + 2 * self.previous_wait
    }
}
