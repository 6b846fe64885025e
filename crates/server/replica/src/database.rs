//! Work on the database file: commits, snapshots, compactions, defragmentations, and room in the quota. Each module below
//! knows when its work is due, and [`jobs`] chooses among them.
//!
//! Invariants:
//! - A received database replaces the current one only after its snapshot is recorded in the log, by one rename.
//! - A commit waits until this member's log has its last entry.
//! - Results of jobs for a database that has been replaced since are ignored.

mod commits;
mod compaction;
mod defragmentation;
mod jobs;
mod quota;
mod snapshots;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use disk::Disk;
use mutant::Bug;
use mutant::failpoint::{self, Point};
use proto::raftpb::{Message, Snapshot};
use state_machine::machine::LoadedDatabase;
use state_machine::mvcc::KeyRange;
use state_machine::{Action, StateMachine, Uptime, v2};
use wal::Snapshotter;

use self::commits::Commits;
use self::compaction::Compaction;
use self::defragmentation::Defragmentation;
use self::jobs::Waiting;
pub(crate) use self::jobs::may_commit;
pub use self::quota::Pressure;
use self::quota::Quota;
use self::snapshots::Snapshots;
pub(crate) use self::snapshots::{Taken, snapshot_of};
use crate::config::Config;
use crate::error::Fatal;
use crate::io::{DatabaseReport, JobResult, Outbox, Output, SpaceEvent};
use crate::node::Node;
use crate::observer::{Work, observe};
use crate::pace::LogDisk;
use crate::space::{File, Source};
use crate::writer::index_of;

pub(crate) struct Database<D: Disk> {
    config: Arc<Config>,
    disk: D,
    snapshotter: Snapshotter<D>,
    /// Counts databases: a received one starts the next generation.
    generation: u64,
    /// The index of a received database that is being read.
    loading: Option<u64>,
    waiting: Waiting<D>,
    pub log_disk: LogDisk,
    pub commits: Commits,
    pub snapshots: Snapshots,
    compaction: Compaction,
    pub defragmentation: Defragmentation,
    pub quota: Quota,
}

impl<D: Disk> Database<D> {
    /// `snapshot_index` is that of the last `.snap` file.
    pub fn new(config: Arc<Config>, disk: D, snapshotter: Snapshotter<D>, snapshot_index: u64, now: Uptime) -> Self {
        Database {
            commits: Commits::new(config.clone(), now),
            config,
            disk,
            snapshotter,
            generation: 0,
            loading: None,
            waiting: Waiting {
                requested: VecDeque::new(),
                commit: None,
            },
            log_disk: LogDisk::default(),
            snapshots: Snapshots::after(snapshot_index),
            compaction: Compaction::default(),
            defragmentation: Defragmentation::default(),
            quota: Quota::default(),
        }
    }

    pub fn tick(&mut self, node: &Node<D>, state: &StateMachine<D>, out: &mut Outbox<D>, now: Uptime) {
        self.quota.space.start_interval();
        self.quota.is_measurement_due = true;
        self.manage_space(node, state, out, now);
        let is_short_of_room = self.quota.space.is_short(&File::of(state));
        self.compaction.refill(&self.config, is_short_of_room, state, now);
    }

    /// Follows up on an applied entry.
    pub fn applied(
        &mut self,
        action: &Action,
        node: &Node<D>,
        state: &StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) {
        match action {
            Action::BeyondQuota { cost_bytes } => {
                let facts = self.facts(node, state);
                let step = self.quota.space.judge_overdraft(&facts, Some(*cost_bytes), now);
                return self.take_steps(Vec::from_iter(step), node.id(), state, out, now);
            }
            Action::CompactionScheduled { is_physical, .. } => {
                self.compaction.is_physical |= is_physical;
                let records = state.reader().totals(KeyRange::From(b""));
                return self.quota.space.expect_change(records.history_bytes());
            }
            Action::ClusterVersionChanged { from, to } => {
                self.snapshots.is_forced |= from.as_ref().is_some_and(|from| to < from)
            }
            Action::AlarmsChanged => {
                let steps = self.alarm_steps(Source::Log, node.id(), state, now);
                self.take_steps(steps, node.id(), state, out, now);
            }
            Action::DowngradeChanged | Action::MembersChanged | Action::AuthChanged => {}
        }
        self.commits.has_cluster_change = true;
    }

    /// Returns the index of a received snapshot if it has replaced the state.
    pub fn finish(
        &mut self,
        report: DatabaseReport<D>,
        node: &mut Node<D>,
        state: &mut StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) -> Result<Option<u64>, Fatal> {
        let is_current = report.generation == self.generation || mutant::planted(Bug::AcceptCommitOfReplacedDatabase);
        match report.result {
            JobResult::Defragmented(result) => {
                state.backend_mut().refresh()?;
                let has_succeeded = result.is_ok();
                if let Some(report) = self.defragmentation.finish_step(result) {
                    self.quota.space.pages.ended(state.backend().size(), has_succeeded, now);
                    self.quota.space.expect_change(0);
                    out.push(report);
                }
            }
            JobResult::LogBlock(report) => {
                self.log_disk.finish_read(now);
                let failure = node.storage_mut().finish_reading(report).err();
                out.outputs.extend(failure.map(Output::EntriesUnavailable));
                node.send_entries()?;
            }
            JobResult::RefusalsStored(Err(error)) => {
                out.push(Output::Space(SpaceEvent::RefusalsFileFailed(error.to_string())))
            }
            _ if !is_current => {}
            JobResult::Committed(committed) => {
                state.finish(committed);
                self.commits.finish(now);
                self.quota.is_measurement_due = true;
            }
            JobResult::Measured(free) => {
                self.quota.space.measured(free);
                self.manage_space(node, state, out, now);
            }
            JobResult::Cut(cut) => {
                self.quota.space.cut_chosen(cut);
                self.manage_space(node, state, out, now);
            }
            JobResult::Loaded(loaded) => return self.restore(*loaded, state),
            JobResult::Compacted(Some(result)) => {
                self.commits.surviving_bytes += result.surviving_bytes as u64;
                let finished = self.compaction.finish_step(*result, &self.config, state);
                self.commits.finished_compactions.extend(finished);
            }
            JobResult::Compacted(None) | JobResult::RefusalsStored(Ok(())) => {}
        }
        Ok(None)
    }

    /// Reports what the last commit has made durable, unless it is still running. Returns its snapshot, if any.
    pub fn take_durable(&mut self, state: &StateMachine<D>, out: &mut Outbox<D>) -> Option<Taken> {
        if state.backend().is_committing() || self.is_loading() {
            return None;
        }
        while let Some(revision) = self.commits.compactions.pop_front() {
            out.push(Output::Compacted(revision));
        }
        let taken = self.snapshots.finish()?;
        if taken.is_for_client {
            out.push(Output::SnapshotTaken(state.snapshot()));
        }
        Some(taken)
    }

    /// Gives a received database its final name, unless this member has committed its entries already.
    pub fn receive(&self, message: &Message, path: &Path, committed: u64) -> Result<(), Fatal> {
        let Some(snapshot) = message
            .snapshot
            .as_ref()
            .filter(|snapshot| index_of(snapshot) > committed)
        else {
            return self.disk.remove(path).map_err(Fatal::io("removing", path));
        };
        // As a leader, this member would later replace the v2 store of its followers with one that lacks these keys.
        // Only a new member refuses them: one that has data already may be needed for the quorum.
        if committed == 0
            && !self.config.state.drops_v2_keys
            && let Some(keys) = v2::V2Store::from_snapshot(&snapshot.data).keys()
        {
            self.disk.remove(path).map_err(Fatal::io("removing", path))?;
            return Err(Fatal::V2Keys(keys));
        }
        // The log writer syncs this directory when it saves the `.snap` file, before it records the snapshot.
        let name = self.snapshotter.database_path(index_of(snapshot));
        self.disk.rename(path, &name).map_err(Fatal::io("renaming", path))
    }

    /// Starts loading the database of a received snapshot, which is recorded in the log by now.
    pub fn load(&mut self, snapshot: &Snapshot, state: &StateMachine<D>) -> Result<(), Fatal> {
        let (received, path) = (
            self.snapshotter.database_path(index_of(snapshot)),
            self.config.database(),
        );
        failpoint::reach(Point::BeforeOpenSnapshot);
        self.disk
            .rename(&received, &path)
            .map_err(Fatal::io("renaming", &received))?;
        self.generation += 1;
        self.waiting.commit = None;
        self.loading = Some(index_of(snapshot));

        let (job, observer) = (state.load(self.disk.clone(), &path), self.config.observer.clone());
        let (disk, directory) = (self.disk.clone(), self.snapshotter.dir().to_owned());
        self.waiting.requested.push_back(Box::new(move || {
            // This makes the rename durable.
            disk.sync_dir(&directory).map_err(Fatal::io("syncing", &directory))?;
            let loaded = observe(observer.as_deref(), Work::Restore, || job.run());
            let loaded = loaded.map_err(|error| Fatal::database(&path, error))?;
            Ok(JobResult::Loaded(Box::new(loaded)))
        }));
        Ok(())
    }

    /// Replaces the state by the database that was loaded.
    fn restore(&mut self, loaded: LoadedDatabase<D>, state: &mut StateMachine<D>) -> Result<Option<u64>, Fatal> {
        let Some(index) = self.loading.take() else {
            return Ok(None);
        };
        let (path, applied) = (self.config.database(), loaded.applied().index);
        if applied != index {
            return Err(Fatal::ReceivedDatabase { path, applied, index });
        }

        state.restore(loaded).map_err(|error| Fatal::database(&path, error))?;
        if mutant::planted(Bug::DeleteIncomingSnapshot) {
            self.snapshotter.remove_leftovers(index)?;
        }
        // Temporary files are kept, because another database may be arriving.
        self.snapshotter.remove_databases_before(index)?;

        self.commits.forget_file();
        self.quota.space.forget_file();
        self.snapshots.forget_file(index);
        Ok(Some(index))
    }

    /// Measures how long a commit has been running. Waiting for the log does not count.
    pub fn measure_commit(&mut self, state: &StateMachine<D>) {
        self.commits
            .tick(state.backend().is_committing() && self.waiting.commit.is_none(), state);
    }

    /// Commits all applied entries on this thread.
    pub fn close(&mut self, state: &mut StateMachine<D>) -> Result<(), Fatal> {
        if let Some((_, commit)) = self.waiting.commit.take()
            && let JobResult::Committed(committed) = commit()?
        {
            state.finish(committed);
        }
        if state.backend().is_committing() {
            return Err(Fatal::Uncommitted { is_disk_full: false });
        }
        Ok(state.commit()?)
    }

    /// Whether a defragmentation or an outgoing snapshot uses the disk.
    pub fn is_copying(&self, state: &StateMachine<D>) -> bool {
        self.defragmentation.is_under_way() || state.backend().db().has_open_stream()
    }

    /// Whether a received database has replaced the file, and is not in use yet.
    pub fn is_loading(&self) -> bool {
        self.loading.is_some()
    }
}
