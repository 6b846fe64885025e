//! Work on the database file: commits, snapshots, compactions, defragmentations, and room in the quota. Each module below
//! knows when its work is due, and [`jobs`] starts it.
//!
//! Invariants:
//! - A received database replaces the current one only after its snapshot is recorded in the log, by one rename.
//! - Results of jobs for a database that has been replaced since are ignored.

mod commits;
mod compaction;
mod defragmentation;
mod jobs;
mod quota;
mod snapshots;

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
pub use self::quota::Pressure;
use self::quota::Quota;
use self::snapshots::Snapshots;
pub(crate) use self::snapshots::{Taken, snapshot_of};
use crate::config::Config;
use crate::error::Fatal;
use crate::io::{DatabaseReport, JobKind, JobResult, Outbox, Output, SpaceEvent};
use crate::log::BlockReport;
use crate::node::Node;
use crate::space::{Source, Space};
use crate::writer::index_of;

pub(crate) struct Database<D: Disk> {
    config: Arc<Config>,
    disk: D,
    snapshotter: Snapshotter<D>,
    /// Counts databases: a received one starts the next generation.
    generation: u64,
    /// The index of a received database that is being read.
    loading: Option<u64>,
    /// Some followers need entries from the disk.
    pub serves_followers: bool,
    pub commits: Commits,
    pub snapshots: Snapshots,
    compaction: Compaction,
    defragmentation: Defragmentation,
    pub space: Space,
    pub quota: Quota,
}

/// What a finished job means for other parts.
pub(crate) enum Finished {
    Commit(Option<Taken>),
    /// The state was replaced by the snapshot with this index.
    Load(u64),
    LogBlock(BlockReport),
    Nothing,
}

impl<D: Disk> Database<D> {
    /// `snapshot_index` is that of the last `.snap` file.
    pub fn new(
        config: Arc<Config>,
        disk: D,
        snapshotter: Snapshotter<D>,
        snapshot_index: u64,
        committed: u64,
        now: Uptime,
    ) -> Database<D> {
        Database {
            commits: Commits::new(config.clone(), now),
            config,
            disk,
            snapshotter,
            generation: 0,
            loading: None,
            serves_followers: false,
            snapshots: Snapshots::after(snapshot_index),
            compaction: Compaction::default(),
            defragmentation: Defragmentation::default(),
            space: Space::default(),
            quota: Quota::new(committed),
        }
    }

    pub fn tick(&mut self, node: &Node<D>, state: &mut StateMachine<D>, out: &mut Outbox<D>, now: Uptime) {
        self.space.start_interval();
        self.measure_space(state, out);
        self.manage_space(node, state, out, now);
        if self
            .compaction
            .refill(&self.config, self.is_short_of_room(state), state, now)
        {
            self.start_compaction_step(state, out);
        }
    }

    /// Follows up on an applied entry.
    pub fn applied(
        &mut self,
        action: &Action,
        node: &Node<D>,
        state: &mut StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) {
        match action {
            Action::BeyondQuota { cost_bytes } => {
                let step = self
                    .space
                    .judge_overdraft(&self.facts(node, state), Some(*cost_bytes), now);
                return self.take_steps(step, node, state, out, now);
            }
            Action::CompactionScheduled { is_physical, .. } => {
                self.compaction.is_physical |= is_physical;
                self.space
                    .expect_change(state.reader().totals(KeyRange::From(b"")).history_bytes());
                return self.start_compaction_step(state, out);
            }
            Action::ClusterVersionChanged { from, to } => {
                self.snapshots.is_forced |= from.as_ref().is_some_and(|from| to < from)
            }
            Action::AlarmsChanged => self.observe_alarms(Source::Log, node, state, out, now),
            Action::DowngradeChanged | Action::MembersChanged | Action::AuthChanged => {}
        }
        self.commits.has_cluster_change = true;
    }

    pub fn finish(
        &mut self,
        report: DatabaseReport<D>,
        node: &Node<D>,
        state: &mut StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) -> Result<Finished, Fatal> {
        let is_current = report.generation == self.generation || mutant::planted(Bug::AcceptCommitOfReplacedDatabase);
        match report.result {
            JobResult::Defragmented(result) => {
                state.backend_mut().refresh()?;
                self.defragment_step_done(result, node, state, out, now);
            }
            JobResult::LogBlock(report) => return Ok(Finished::LogBlock(report)),
            JobResult::RefusalsStored(Err(error)) => {
                out.push(Output::Space(SpaceEvent::RefusalsFileFailed(error.to_string())))
            }
            _ if !is_current => {}
            JobResult::Committed(committed) => {
                state.finish(committed);
                self.commits.finish(now);
                return Ok(Finished::Commit(self.commit_done(state, out)));
            }
            JobResult::Measured(free) => {
                self.space.measured(free);
                self.manage_space(node, state, out, now);
            }
            JobResult::Cut(cut) => {
                self.space.cut_chosen(cut);
                self.manage_space(node, state, out, now);
            }
            JobResult::Loaded(loaded) => return self.restore(*loaded, state),
            JobResult::Compacted(Some(result)) => {
                self.commits.surviving_bytes += result.surviving_bytes as u64;
                let finished = self.compaction.finish_step(*result, &self.config, state);
                self.commits.finished_compactions.extend(finished);
                self.start_compaction_step(state, out);
            }
            JobResult::Compacted(None) | JobResult::RefusalsStored(Ok(())) => {}
        }
        Ok(Finished::Nothing)
    }

    /// The database is durable as of the last commit.
    fn commit_done(&mut self, state: &StateMachine<D>, out: &mut Outbox<D>) -> Option<Taken> {
        out.outputs
            .extend(self.commits.compactions.drain(..).map(Output::Compacted));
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
    pub fn load(&mut self, snapshot: &Snapshot, state: &StateMachine<D>, out: &mut Outbox<D>) -> Result<(), Fatal> {
        let (received, path) = (
            self.snapshotter.database_path(index_of(snapshot)),
            self.config.database(),
        );
        failpoint::reach(Point::BeforeOpenSnapshot);
        self.disk
            .rename(&received, &path)
            .map_err(Fatal::io("renaming", &received))?;
        self.generation += 1;
        self.loading = Some(index_of(snapshot));
        let job = JobKind::Load {
            job: Box::new(state.load(self.disk.clone(), &path)),
            disk: self.disk.clone(),
            directory: self.snapshotter.dir().to_owned(),
            path,
            observer: self.config.observer.clone(),
        };
        self.start(job, out);
        Ok(())
    }

    /// Replaces the state by the database that was loaded.
    fn restore(&mut self, loaded: LoadedDatabase<D>, state: &mut StateMachine<D>) -> Result<Finished, Fatal> {
        let Some(index) = self.loading.take() else {
            return Ok(Finished::Nothing);
        };
        let (path, applied) = (self.config.database(), loaded.applied().index);
        if applied != index {
            return Err(Fatal::ReceivedDatabase { path, applied, index });
        }

        state.restore(loaded).map_err(|source| Fatal::Database {
            path,
            source: source.into(),
        })?;
        if mutant::planted(Bug::DeleteIncomingSnapshot) {
            self.snapshotter.remove_leftovers(index)?;
        }
        // Temporary files are kept, because another database may be arriving.
        self.snapshotter.remove_databases_before(index)?;

        self.commits.forget_file();
        self.space.forget_file();
        self.snapshots.forget_file(index);
        Ok(Finished::Load(index))
    }

    /// Whether a received database has replaced the file, and is not in use yet.
    pub fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    /// Whether the pages that compactions free are not all free yet.
    fn is_compacting(&self, state: &StateMachine<D>) -> bool {
        state.store().is_compacting()
            || !self.commits.finished_compactions.is_empty()
            || !self.commits.compactions.is_empty()
    }
}
