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

use std::time::Duration;

use disk::Disk;
use state_machine::Uptime;

use super::Replica;

/// etcd's commit interval. It applies when there is a reason to commit, but nothing waits.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);
/// Changes that take this much memory are a reason to commit.
const PENDING_BYTES: usize = 1 << 20;
/// The quota is near if the file is within this size of it, which is well above what one commit of [`PENDING_BYTES`]
/// adds.
const QUOTA_MARGIN_BYTES: u64 = 16 << 20;
/// The copies of a compaction may grow the file by one byte in so many.
const FILE_BYTES_PER_GROWTH: u64 = 16;

#[derive(Debug)]
pub(super) struct CommitSchedule {
    started: Uptime,
    finished: Uptime,
    /// The members, versions, alarms or users have changed since the last commit.
    pub has_cluster_change: bool,
    /// The size of the records among those that a compaction has deleted since the last commit.
    pub surviving_bytes: u64,
}

impl CommitSchedule {
    pub fn new(now: Uptime) -> CommitSchedule {
        CommitSchedule {
            started: now,
            finished: now,
            has_cluster_change: false,
            surviving_bytes: 0,
        }
    }

    pub fn start(&mut self, now: Uptime) {
        (self.started, self.has_cluster_change, self.surviving_bytes) = (now, false, 0);
    }

    pub fn finish(&mut self, now: Uptime) {
        self.finished = now;
    }
}

impl<D: Disk> Replica<D> {
    /// Whether a commit should start although nothing waits for it.
    pub(super) fn is_commit_due(&self, now: Uptime) -> bool {
        if self.state.commit_due() || self.may_outgrow_free_pages() {
            return true;
        }
        let (schedule, interval) = (&self.commits, self.config.commit_interval);
        // A compaction shares the database thread. On a slow disk, it would get only one step between two commits.
        let since = if self.state.store().is_compacting() {
            schedule.finished
        } else {
            schedule.started
        };
        if now.saturating_sub(since) < interval.min(SHORT_INTERVAL) || !self.state.has_uncommitted() {
            return false;
        }
        let backend = self.state.backend();
        now.saturating_sub(schedule.started) >= interval
            || schedule.has_cluster_change
            || backend.pending_bytes() >= PENDING_BYTES
            || !self.state.config().quota.fits(backend.size(), QUOTA_MARGIN_BYTES)
    }

    /// A commit copies every leaf that has lost a record, and only the next commit can reuse the original. In one
    /// commit, a few deletions all over the history would therefore double the file.
    fn may_outgrow_free_pages(&self) -> bool {
        let (copies, backend) = (self.commits.surviving_bytes, self.state.backend());
        let room = || backend.size().saturating_sub(backend.size_in_use()) + backend.size() / FILE_BYTES_PER_GROWTH;
        copies >= PENDING_BYTES as u64 && copies >= room()
    }
}
