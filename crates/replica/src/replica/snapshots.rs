//! Commits of the database, its snapshots, and the log that they make obsolete.
//!
//! Invariants:
//! - A `.snap` file is recorded only after the database is durable up to its index.
//! - A snapshot that is sent names exactly the last entry in its database.
//! - A received database replaces the current one only after its snapshot is recorded in the log, by one rename.
//! - Loading a received database may take seconds. Meanwhile this member continues to answer its peers and acknowledges
//!   what is durable. Raft itself learns only afterwards that the snapshot is stored, so it neither emits entries to
//!   apply nor campaigns.

use std::path::Path;

use bytes::Bytes;
use disk::Disk;
use mutant::Bug;
use mutant::failpoint::{self, Point};
use proto::raftpb::{Message, Snapshot, SnapshotMetadata};
use raft::SnapshotStatus;
use raft::tracker::ProgressState;
use state_machine::machine::LoadedDatabase;
use state_machine::{Uptime, v2};

use super::Replica;
use crate::error::Fatal;
use crate::io::{DatabaseJob, DatabaseReport, JobKind, JobResult, Output, SpaceEvent};
use crate::writer::{PersistJob, index_of};

/// Snapshots that may wait for a commit. Raft requests dropped ones again.
const TO_SEND_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct Snapshots {
    /// Counts databases: a received one starts the next generation.
    generation: u64,
    committing: bool,
    /// Index of the last `.snap` file, own or received.
    own_index: u64,
    /// The size of the entries that were applied since then.
    pub applied_bytes: u64,
    /// Write a `.snap` file before it is due.
    pub force: bool,
    /// The applied index at the last compaction of the log in memory.
    pub memory_index: u64,
    /// [`Output::SnapshotTaken`] is due.
    pub requested: bool,
    /// Raft's snapshot messages that still lack their database.
    pub to_send: Vec<Message>,
    /// What follows the commit in progress.
    pending: Option<PendingSnapshot>,
    /// Compactions that the commit in progress makes durable.
    compactions: Vec<i64>,
    pub loading: Option<Loading>,
}

impl Snapshots {
    /// Whether a snapshot waits for the database's thread.
    pub fn is_awaited(&self) -> bool {
        self.requested || !self.to_send.is_empty() || self.pending.is_some() || self.loading.is_some()
    }
}

/// A received database that is being read.
#[derive(Debug)]
pub(super) struct Loading {
    index: u64,
    /// Raft's messages to itself that wait for the end.
    pub responses: Vec<Message>,
    /// Another received snapshot that is durable already, and all jobs after it.
    pub delayed_jobs: Vec<PersistJob>,
}

/// The state at the time of a commit.
#[derive(Debug)]
struct PendingSnapshot {
    snapshot: Snapshot,
    record: bool,
    requested: bool,
    to_send: Vec<Message>,
}

impl Snapshots {
    pub fn new(snapshot_index: u64, applied: u64) -> Snapshots {
        Snapshots {
            generation: 0,
            committing: false,
            own_index: snapshot_index,
            applied_bytes: 0,
            force: false,
            requested: false,
            memory_index: applied,
            to_send: Vec::new(),
            pending: None,
            compactions: Vec::new(),
            loading: None,
        }
    }
}

impl<D: Disk> Replica<D> {
    /// Starts a commit if something waits for one, or if one is due.
    pub(super) fn commit_if_due(&mut self, now: Uptime) -> Result<(), Fatal> {
        // Raft requests the dropped snapshots again.
        self.snapshots.to_send.truncate(TO_SEND_MAX);
        // Commits run one at a time, and the database cannot commit a partly applied entry.
        if self.snapshots.committing || self.snapshots.pending.is_some() || self.state.is_applying() {
            return Ok(());
        }

        // To record a snapshot is to write a `.snap` file, which makes the log before it obsolete.
        let record = self.snapshots.force
            || self.applied() - self.snapshots.own_index > self.config.snapshot_count
            || self.snapshots.applied_bytes > self.config.snapshot_bytes;
        if record {
            self.snapshots.applied_bytes = 0;
        }
        if record && mutant::planted(Bug::RecordSnapshotBeforeDatabaseCommit) {
            self.snapshots.own_index = self.applied();
            self.snapshots.force = false;
            let snapshot = self.snapshot_of_state();
            self.persist_own_snapshot(snapshot);
            return Ok(());
        }

        let needs_snapshot = record || self.snapshots.requested || !self.snapshots.to_send.is_empty();
        // A defragmentation follows a commit, so that it reclaims what was deleted before the request. A finished
        // compaction is reported only once a commit has made it durable.
        let defragments = self.defragmentation.awaits_commit();
        let is_awaited = needs_snapshot || defragments || !self.background.finished_compactions.is_empty();
        if !is_awaited && !self.is_commit_due(now) {
            return Ok(());
        }

        // A snapshot must name exactly the last entry in its database, so it is taken now. It is recorded or sent only
        // once this commit is durable.
        if needs_snapshot {
            self.snapshots.pending = Some(PendingSnapshot {
                snapshot: self.snapshot_of_state(),
                record,
                requested: std::mem::take(&mut self.snapshots.requested),
                to_send: std::mem::take(&mut self.snapshots.to_send),
            });
            self.snapshots.force = false;
        }

        self.commits.start(now);
        self.snapshots.compactions = std::mem::take(&mut self.background.finished_compactions);
        match self.state.freeze() {
            Some(job) => {
                self.snapshots.committing = true;
                self.start_database_job(JobKind::Commit(job));
            }
            // Nothing has changed since the last commit.
            None => self.commit_done()?,
        }

        if defragments {
            self.start_defragment_step();
        }
        Ok(())
    }

    pub(super) fn start_database_job(&mut self, kind: JobKind<D>) {
        self.outputs.push_back(Output::Database(DatabaseJob {
            generation: self.snapshots.generation,
            kind,
        }));
    }

    pub(super) fn database_job_done(&mut self, report: DatabaseReport<D>, now: Uptime) -> Result<(), Fatal> {
        let is_current =
            report.generation == self.snapshots.generation || mutant::planted(Bug::AcceptCommitOfReplacedDatabase);
        match report.result {
            JobResult::Defragmented(result) => self.defragment_step_done(result, now),
            JobResult::LogBlock(report) => self.log_block_done(report, now),
            JobResult::RefusalsStored(result) => {
                let failure = result
                    .err()
                    .map(|error| SpaceEvent::RefusalsFileFailed(error.to_string()));
                self.outputs.extend(failure.map(Output::Space));
                Ok(())
            }
            JobResult::Committed(committed) if is_current => {
                self.state.finish(committed);
                self.stalls.database_committed();
                self.commits.finish(now);
                self.snapshots.committing = false;
                self.commit_done()?;
                self.measure_space();
                Ok(())
            }
            JobResult::Measured(free) if is_current => {
                self.space.measured(free);
                self.manage_space(now);
                Ok(())
            }
            JobResult::Cut(cut) if is_current => {
                self.space.cut_chosen(cut);
                self.manage_space(now);
                Ok(())
            }
            JobResult::Loaded(loaded) if is_current => self.restore(*loaded, now),
            JobResult::Compacted(Some(result)) if is_current => {
                self.compaction_step_done(*result);
                Ok(())
            }
            JobResult::Committed(_)
            | JobResult::Loaded(_)
            | JobResult::Compacted(_)
            | JobResult::Measured(_)
            | JobResult::Cut(_) => Ok(()),
        }
    }

    /// Whether the pages that compactions free are not all free yet.
    pub(super) fn has_unfinished_compaction(&self) -> bool {
        self.state.store().is_compacting()
            || !self.background.finished_compactions.is_empty()
            || !self.snapshots.compactions.is_empty()
    }

    /// The database is durable as of the last commit.
    fn commit_done(&mut self) -> Result<(), Fatal> {
        for revision in std::mem::take(&mut self.snapshots.compactions) {
            self.outputs.push_back(Output::Compacted(revision));
        }

        let Some(PendingSnapshot {
            snapshot,
            record,
            requested,
            to_send,
        }) = self.snapshots.pending.take()
        else {
            return Ok(());
        };
        if requested {
            self.outputs.push_back(Output::SnapshotTaken(self.state.snapshot()));
        }

        for mut message in to_send {
            let entry_bytes = self.catch_up.replaced_bytes.remove(&message.to);
            // Peers ignore a message of an old term, and its database would be sent for nothing.
            if message.term != self.raft.term() || !self.is_leader() {
                self.raft.report_snapshot(message.to, SnapshotStatus::Failure)?;
                continue;
            }

            // Raft continues after the index that it has requested, which may be older than the database. The transfer
            // therefore keeps the log from that index.
            let requested_index = message.snapshot.replace(snapshot.clone()).as_ref().map_or(0, index_of);
            self.transfers.started(message.to, requested_index);
            if mutant::planted(Bug::MislabelSnapshotIndex) {
                message.snapshot = Some(self.snapshot_of_state());
            }
            self.outputs.push_back(Output::SendSnapshot {
                message,
                database: self.state.snapshot(),
                entry_bytes,
            });
        }

        if record {
            self.snapshots.own_index = index_of(&snapshot);
            self.persist_own_snapshot(snapshot);
        }
        Ok(())
    }

    fn snapshot_of_state(&self) -> Snapshot {
        let position = self.state.applied();
        let metadata = SnapshotMetadata {
            conf_state: Some(self.applied_conf_state()).filter(|_| !mutant::planted(Bug::OmitConfStateFromSnapshot)),
            index: position.index,
            term: position.term,
        };
        let data = Bytes::from(v2::membership_json(self.state.membership()));
        Snapshot {
            data,
            metadata: Some(metadata),
        }
    }

    pub(super) fn snapshot_sent(&mut self, member_id: u64, ok: bool, now: Uptime) -> Result<(), Fatal> {
        if ok {
            self.transfers.succeeded(member_id, now + self.config.release_delay);
            self.raft.report_snapshot(member_id, SnapshotStatus::Finish)?;
        } else {
            self.transfers.failed(member_id, now);
        }
        Ok(())
    }

    /// Runs on every tick.
    pub(super) fn retry_snapshots(&mut self, now: Uptime) -> Result<(), Fatal> {
        let is_behind = |to| {
            self.raft
                .progress()
                .any(|(id, progress)| id == to && progress.state != ProgressState::Replicate)
        };
        for to in self.transfers.due_retries(now, is_behind) {
            self.raft.report_snapshot(to, SnapshotStatus::Failure)?;
        }
        Ok(())
    }

    /// Gives a received database its final name and passes its message to raft, which decides whether to use it.
    pub(super) fn snapshot_received(&mut self, message: Message, path: &Path) -> Result<(), Fatal> {
        let index = message.snapshot.as_ref().map_or(0, index_of);
        if index <= self.raft.committed() {
            self.disk.remove(path).map_err(Fatal::io("removing", path))?;
        } else if let Some(keys) = self.refused_v2_keys(&message) {
            self.disk.remove(path).map_err(Fatal::io("removing", path))?;
            return Err(Fatal::V2Keys(keys));
        } else {
            let name = self.snapshotter.database_path(index);
            // The log writer syncs this directory when it saves the `.snap` file, before it records the snapshot.
            self.disk.rename(path, &name).map_err(Fatal::io("renaming", path))?;
        }
        self.step_raft(message)
    }

    /// As a leader, this member would later replace the v2 store of its followers with one that lacks these keys.
    /// Only a new member refuses them: one that has data already may be needed for the quorum.
    fn refused_v2_keys(&self, message: &Message) -> Option<v2::V2Keys> {
        let refuses = self.raft.committed() == 0 && !self.config.state.drops_v2_keys;
        let snapshot = message.snapshot.as_ref().filter(|_| refuses)?;
        v2::V2Store::from_snapshot(&snapshot.data).keys()
    }

    /// Starts loading the database of a received snapshot, which is recorded in the log by now.
    pub(super) fn load(&mut self, snapshot: &Snapshot) -> Result<(), Fatal> {
        let index = index_of(snapshot);
        let received = self.snapshotter.database_path(index);
        let path = self.config.database();
        failpoint::reach(Point::BeforeOpenSnapshot);
        self.disk
            .rename(&received, &path)
            .map_err(Fatal::io("renaming", &received))?;
        self.snapshots.generation += 1;
        // The old database needs no further commits.
        self.snapshots.committing = true;
        self.snapshots.loading = Some(Loading {
            index,
            responses: Vec::new(),
            delayed_jobs: Vec::new(),
        });
        self.start_database_job(JobKind::Load {
            job: Box::new(self.state.load(self.disk.clone(), &path)),
            disk: self.disk.clone(),
            directory: self.snapshotter.dir().to_owned(),
            path,
            observer: self.config.observer.clone(),
        });
        Ok(())
    }

    /// Replaces the state by the database that was loaded.
    fn restore(&mut self, loaded: LoadedDatabase<D>, now: Uptime) -> Result<(), Fatal> {
        let Some(Loading {
            index,
            responses,
            delayed_jobs,
        }) = self.snapshots.loading.take()
        else {
            return Ok(());
        };

        let path = self.config.database();
        let applied = loaded.applied().index;
        if applied != index {
            return Err(Fatal::ReceivedDatabase { path, applied, index });
        }

        self.state.restore(loaded).map_err(|source| Fatal::Database {
            path,
            source: source.into(),
        })?;
        if mutant::planted(Bug::DeleteIncomingSnapshot) {
            self.snapshotter.remove_leftovers(index)?;
        }
        // Temporary files are kept, because another database may be arriving.
        self.snapshotter.remove_databases_before(index)?;

        self.stalls.database_committed();
        self.space.forget_file();
        let snapshots = &mut self.snapshots;
        snapshots.committing = false;
        // Whoever requested a snapshot of the old database gets one of the new.
        snapshots.requested |= snapshots.pending.take().is_some_and(|pending| pending.requested);
        snapshots.to_send.clear();
        snapshots.compactions.clear();
        (snapshots.own_index, snapshots.memory_index) = (index, index);
        snapshots.applied_bytes = 0;

        self.origins.inherit();
        self.publish_again(now);
        self.outputs.push_back(Output::Restored);
        self.outputs.push_back(Output::ClusterChanged);
        self.respond(responses)?;
        for job in delayed_jobs {
            self.finish_job(job, now)?;
        }
        Ok(())
    }
}
