//! Chooses the jobs for the database's thread.
//!
//! Invariants:
//! - At most one job of each kind waits for the thread, which takes them in order. So no kind starves another.
//! - No pacing holds back a received database, a commit, or work that a write or a client waits for.

use std::cell::Cell;
use std::collections::VecDeque;

use disk::Disk;
use mutant::Bug;
use mutant::failpoint::{self, Point};
use state_machine::mvcc::CompactJob;
use state_machine::{StateMachine, Uptime};

use super::defragmentation::{Beside, Step};
use super::{Database, snapshot_of};
use crate::io::{DatabaseJob, Job, JobResult};
use crate::log::Demand;
use crate::node::Node;
use crate::observer::{Work, observe};
use crate::pace;
use crate::space::{Basis, File};

pub(super) struct Waiting<D: Disk> {
    /// Nothing holds these back.
    pub requested: VecDeque<Job<D>>,
    /// It waits until the log has the entry with this index.
    pub commit: Option<(u64, Job<D>)>,
}

impl<D: Disk> Database<D> {
    /// The next job that is due. Runs at the end of every round, until it returns `None`.
    pub fn next_job(
        &mut self,
        followers: &mut Demand,
        node: &mut Node<D>,
        state: &mut StateMachine<D>,
        now: Uptime,
    ) -> Option<DatabaseJob<D>> {
        self.log_disk.is_needed = followers.needs_disk;
        let generation = self.generation;
        let job = |is_commit, work| DatabaseJob {
            generation,
            is_commit,
            work,
        };

        // A measurement takes no time, and is possible only between two commits.
        if let Some(work) = self.waiting.requested.pop_front().or_else(|| self.measurement(state)) {
            return Some(job(false, work));
        }
        if let Some(work) = self.commit(node, state, now) {
            self.waiting.commit = Some((state.applied().index, work));
        }
        if let Some((_, work)) = self.waiting.commit.take_if(|(last, _)| may_commit(*last, node)) {
            return Some(job(true, work));
        }
        let work = self
            .log_block(followers, node, state, now)
            .or_else(|| self.compaction_step(state))
            .or_else(|| self.defragmentation_step(state))?;
        Some(job(false, work))
    }

    fn measurement(&mut self, state: &StateMachine<D>) -> Option<Job<D>> {
        if !std::mem::take(&mut self.quota.is_measurement_due) {
            return None;
        }
        // During a commit, this member's own view of the file pins the pages that the commit frees.
        let committed_bytes = state.backend().committed_bytes().filter(|_| !self.is_loading());
        let is_settled = !self.commits.is_compacting(state);
        let basis = committed_bytes.map(|committed_bytes| Basis {
            committed_bytes,
            is_settled,
        });
        let starts = self.quota.space.starts_measuring(&File::of(state), basis);
        let file = state.backend().db().clone();
        starts.then(|| Box::new(move || Ok(JobResult::Measured(file.free_space()))) as _)
    }

    fn commit(&mut self, node: &Node<D>, state: &mut StateMachine<D>, now: Uptime) -> Option<Job<D>> {
        // Commits run one at a time, and the database cannot commit a partly applied entry.
        let is_replaced = self.is_loading() && !mutant::planted(Bug::AcceptCommitOfReplacedDatabase);
        if is_replaced || state.backend().is_committing() || state.is_applying() || self.snapshots.is_taken() {
            return None;
        }
        let is_recorded = self.snapshots.is_record_due(&self.config, state.applied().index);
        let is_awaited = self.snapshots.is_awaited();
        let defragments = self.defragmentation.follows_commit();
        if !is_recorded && !is_awaited && !defragments && !self.commits.is_due(state, now) {
            return None;
        }

        if is_recorded || is_awaited {
            self.snapshots.take(snapshot_of(node, state), is_recorded);
        }
        if is_recorded && !is_awaited && mutant::planted(Bug::RecordSnapshotBeforeDatabaseCommit) {
            return None;
        }
        if defragments {
            let store = state.store();
            self.quota
                .space
                .pages
                .started(store.compact_revision(), store.is_compacting());
            self.claim_pages_from_watchers(state);
        }
        self.commits.start(now);
        // There is no job if nothing has changed since the last commit.
        let job = state.freeze()?;
        Some(Box::new(move || Ok(JobResult::Committed(job.run()?))))
    }

    fn log_block(
        &mut self,
        followers: &mut Demand,
        node: &mut Node<D>,
        state: &StateMachine<D>,
        now: Uptime,
    ) -> Option<Job<D>> {
        let (block, written_bytes) = (followers.block.take()?, state.backend().written_bytes());
        let starts = self
            .log_disk
            .starts_read(block.bytes(), written_bytes, node.election_timeout, now);
        let read = starts.then(|| node.storage_mut().start_reading(block))?;
        Some(Box::new(move || Ok(JobResult::LogBlock(read()))))
    }

    /// The store also knows of compactions that a restart interrupted, or that came with a snapshot or a restore.
    fn compaction_step(&mut self, state: &mut StateMachine<D>) -> Option<Job<D>> {
        let items = self.compaction.allowance(&self.config);
        // Each step adds changes that wait for the database.
        if !state.store().is_compacting() || items == 0 || state.backend().is_full() || self.is_loading() {
            return None;
        }
        let has_snapshot = state.backend().db().has_open_stream();
        let is_postponed = self.quota.space.postpones_compaction(&File::of(state), has_snapshot);
        if is_postponed && !self.compaction.is_physical {
            return None;
        }
        let job = Cell::new(Some(state.compact_job(items)?));
        let observer = self.config.observer.clone();
        Some(Box::new(move || {
            // Running consumes the job, so a second call has no result.
            let result = observe(observer.as_deref(), Work::Compact, || job.take().map(CompactJob::run));
            Ok(JobResult::Compacted(result.transpose()?.map(Box::new)))
        }))
    }

    fn defragmentation_step(&mut self, state: &StateMachine<D>) -> Option<Job<D>> {
        let is_due = self.defragmentation.is_due() && self.waiting.commit.is_none();
        let beside = is_due.then(|| self.beside_defragmentation(state))?;
        let pages = match self.defragmentation.start_step(beside)? {
            Step::Full => self.config.defragment_pages,
            Step::Small => self.config.defragment_pages.div_ceil(pace::SHARE.into()),
        };
        let file = state.backend().db().clone();
        // A failed step is not fatal, because it leaves the file unchanged. If the file is damaged, the next tick stops
        // the member.
        Some(Box::new(move || {
            failpoint::reach(Point::BeforeDefragmentStep);
            let step = file.compact_step(pages).map_err(|error| error.to_string());
            failpoint::reach(Point::AfterDefragmentStep);
            Ok(JobResult::Defragmented(step.map(|step| step.done)))
        }))
    }

    pub(super) fn beside_defragmentation(&self, state: &StateMachine<D>) -> Beside {
        let has_snapshot_work = self.snapshots.is_awaited() || self.is_loading();
        Beside {
            is_short_of_room: self.quota.space.is_short(&File::of(state)),
            has_other_work: self.commits.is_compacting(state) || has_snapshot_work || self.log_disk.is_needed,
            must_pause: self.quota.is_disk_full || state.backend().db().has_open_stream(),
        }
    }
}

/// Whether the database may get the entries up to this one. Otherwise a crash would leave it ahead of the log.
pub(crate) fn may_commit<D: Disk>(last: u64, node: &Node<D>) -> bool {
    node.is_stored(last)
        || mutant::planted(Bug::CommitDatabaseBeforeLog)
        || (mutant::planted(Bug::CommitDatabaseByIndex) && last <= node.durable_index())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_start_in_their_order() {
        // One entry has been applied since the last commit.
        for (demands, millis, expected) in [
            ("", 4999, ""),
            ("", 5000, "commit"),
            ("members", 99, ""),
            ("members", 100, "commit"),
            ("snapshot", 0, "commit"),
            ("snapshot loading", 5000, ""),
            ("snapshot defragmentation slow-log", 5000, ""),
            ("defragmentation", 0, "commit defragment"),
            ("cut snapshot defragmentation", 0, "cut commit defragment"),
            ("own-defragmentation", 0, "commit defragment"),
            ("own-defragmentation snapshot", 0, "commit"),
            ("own-defragmentation follower", 0, "commit"),
        ] {
            let (disk, (mut node, mut state)) = (
                disk::MemoryDisk::new(1),
                Node::with_state((!demands.contains("slow-log")).into()),
            );
            let snapshotter = wal::Snapshotter::new(disk.clone(), "/".as_ref());
            let mut database = Database::new(Default::default(), disk, snapshotter, 0, Uptime::ZERO);
            let entry = proto::raftpb::Entry {
                term: 1,
                index: 1,
                ..Default::default()
            };
            state.apply(&entry, Uptime::ZERO).unwrap();
            let mut followers = Demand {
                needs_disk: false,
                block: None,
            };
            for demand in demands.split_whitespace() {
                match demand {
                    "members" => database.commits.has_cluster_change = true,
                    "snapshot" => database.snapshots.is_requested = true,
                    "loading" => database.loading = Some(9),
                    "cut" => database
                        .waiting
                        .requested
                        .push_back(Box::new(|| Ok(JobResult::Cut(None)))),
                    "defragmentation" => database.defragmentation.request_for_client(),
                    "own-defragmentation" => _ = database.defragmentation.request_own(false),
                    "follower" => followers.needs_disk = true,
                    "slow-log" => {}
                    other => panic!("{other}"),
                }
            }

            let now = Uptime::from_millis(millis);
            let jobs = std::iter::from_fn(|| database.next_job(&mut followers, &mut node, &mut state, now));
            let names = jobs.map(|job| match (job.is_commit(), job.run().unwrap().result) {
                (true, JobResult::Committed(_)) => "commit",
                (false, JobResult::Defragmented(_)) => "defragment",
                (false, JobResult::Cut(_)) => "cut",
                _ => "other",
            });
            assert_eq!(
                names.collect::<Vec<_>>().join(" "),
                expected,
                "{demands}, after {millis} ms"
            );
        }
    }
}
