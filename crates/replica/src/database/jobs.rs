//! Starts the jobs for the database's thread.

use disk::Disk;
use mutant::Bug;
use mutant::failpoint::{self, Point};
use parking_lot::Mutex;
use state_machine::{StateMachine, Uptime};

use super::defragmentation::Stage;
use super::{Database, Taken, snapshot_of};
use crate::budget;
use crate::io::{DatabaseJob, JobKind, Outbox, Output, SpaceEvent};
use crate::node::Node;
use crate::space::{Basis, File, must_pause_defragmentation};

impl<D: Disk> Database<D> {
    pub fn start(&self, kind: JobKind<D>, out: &mut Outbox<D>) {
        let generation = self.generation;
        out.push(Output::Database(DatabaseJob { generation, kind }));
    }

    /// Starts a commit if something waits for one, or if one is due. Returns a snapshot that needed none.
    pub fn commit_if_due(
        &mut self,
        node: &Node<D>,
        state: &mut StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) -> Option<Taken> {
        // Commits run one at a time, and the database cannot commit a partly applied entry.
        if self.is_loading() || state.backend().is_committing() || state.is_applying() {
            return None;
        }
        let is_recorded = self.snapshots.is_record_due(&self.config, state.applied().index);
        let needs_snapshot = is_recorded || self.snapshots.is_awaited();
        // A defragmentation follows a commit, so that it reclaims what was deleted before the request.
        let defragments = self.defragmentation.stage == Stage::AwaitingCommit;
        if !needs_snapshot && !defragments && !self.commits.is_due(state, now) {
            return None;
        }

        let skips_commit = mutant::planted(Bug::RecordSnapshotBeforeDatabaseCommit) && !self.snapshots.is_awaited();
        if needs_snapshot {
            self.snapshots.take(snapshot_of(node, state), is_recorded);
        }
        if is_recorded && skips_commit {
            return self.snapshots.finish();
        }
        if defragments {
            self.defragmentation.stage = Stage::Due;
        }
        self.commits.start(now);
        match state.freeze() {
            Some(job) => self.start(JobKind::Commit(job), out),
            // Nothing has changed since the last commit.
            None => return self.commit_done(state, out),
        }
        None
    }

    pub fn follow_commit(&mut self, state: &StateMachine<D>, out: &mut Outbox<D>) {
        if self.defragmentation.stage == Stage::Due {
            self.start_defragment_step(state, out);
        }
    }

    /// Runs on every tick, and after every commit.
    pub fn measure_space(&mut self, state: &StateMachine<D>, out: &mut Outbox<D>) {
        // During a commit, this member's own view of the file pins the pages that the commit frees.
        let committed_bytes = state.backend().committed_bytes().filter(|_| !self.is_loading());
        let is_settled = !self.is_compacting(state);
        let basis = committed_bytes.map(|committed_bytes| Basis {
            committed_bytes,
            is_settled,
        });
        if self.space.starts_measuring(&File::of(state), basis) {
            self.start(JobKind::MeasureSpace(state.backend().db().clone()), out);
        }
    }

    /// The store also knows of compactions that a restart interrupted, or that came with a snapshot or a restore.
    pub(super) fn start_compaction_step(&mut self, state: &mut StateMachine<D>, out: &mut Outbox<D>) {
        let items = self.compaction.allowance(&self.config);
        // Each step adds changes that wait for the database.
        if items == 0 || state.backend().is_full() || self.is_loading() {
            return;
        }
        let has_snapshot = state.backend().db().has_open_stream();
        if !self.compaction.is_physical && self.space.postpones_compaction(&File::of(state), has_snapshot) {
            return;
        }
        if let Some(job) = state.compact_job(items) {
            let (job, observer) = (Mutex::new(Some(job)), self.config.observer.clone());
            self.start(JobKind::Compact { job, observer }, out);
        }
    }

    /// A client requests a defragmentation.
    pub fn defragment(&mut self, state: &StateMachine<D>, out: &mut Outbox<D>) {
        if !self.defragmentation.is_under_way() {
            self.request_defragmentation(true, state);
        } else if !self.defragmentation.is_for_client {
            self.defragmentation.has_waiting_client = true;
            if self.defragmentation.stage == Stage::Paused {
                self.start_defragment_step(state, out);
            }
        }
    }

    /// Whether the jobs of the database keep to the [`budget`]. That includes commits: they fill the gaps of the file,
    /// and need as many operations as a step.
    pub(super) fn leaves_disk_to_log(&self, state: &StateMachine<D>) -> bool {
        self.defragmentation.is_under_way() && self.can_defragmentation_wait(state) && !self.is_awaited(state)
    }

    fn can_defragmentation_wait(&self, state: &StateMachine<D>) -> bool {
        !self.defragmentation.is_urgent && !self.defragmentation.is_awaited() && !self.is_short_of_room(state)
    }

    fn is_awaited(&self, state: &StateMachine<D>) -> bool {
        self.is_compacting(state) || self.snapshots.is_awaited() || self.is_loading() || self.serves_followers
    }

    fn pauses_defragmentation(&self, node: &Node<D>, state: &StateMachine<D>) -> bool {
        let yields = self.can_defragmentation_wait(state) && self.is_awaited(state);
        !self.defragmentation.is_awaited() && (yields || must_pause_defragmentation(&self.facts(node, state)))
    }

    /// Starts the member's own one, or continues one.
    pub(super) fn defragment_in_background(
        &mut self,
        is_urgent: bool,
        node: &Node<D>,
        state: &StateMachine<D>,
        out: &mut Outbox<D>,
    ) {
        let defragmentation = &mut self.defragmentation;
        defragmentation.is_urgent = is_urgent || (defragmentation.is_urgent && defragmentation.is_under_way());
        match self.defragmentation.stage {
            Stage::Paused if !self.pauses_defragmentation(node, state) => self.start_defragment_step(state, out),
            Stage::Idle => {
                self.request_defragmentation(false, state);
                out.push(Output::Space(SpaceEvent::DefragmentationStarted));
            }
            _ => {}
        }
    }

    fn request_defragmentation(&mut self, is_for_client: bool, state: &StateMachine<D>) {
        (self.defragmentation.stage, self.defragmentation.is_for_client) = (Stage::AwaitingCommit, is_for_client);
        self.space
            .pages
            .started(state.store().compact_revision(), state.store().is_compacting());
        self.claim_pages_from_watchers(state);
    }

    fn start_defragment_step(&mut self, state: &StateMachine<D>, out: &mut Outbox<D>) {
        self.defragmentation.stage = Stage::Running;
        let (db, mut pages) = (state.backend().db().clone(), self.config.defragment_pages);
        if self.can_defragmentation_wait(state) {
            pages = pages.div_ceil(budget::SMALL_PIECES);
        }
        let step = move || {
            failpoint::reach(Point::BeforeDefragmentStep);
            let progress = db.compact_step(pages).map_err(|error| error.to_string())?;
            failpoint::reach(Point::AfterDefragmentStep);
            Ok(progress.done)
        };
        self.start(JobKind::Defragment(Box::new(step)), out);
    }

    pub(super) fn defragment_step_done(
        &mut self,
        result: Result<bool, String>,
        node: &Node<D>,
        state: &StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) {
        let result = match result {
            Ok(false) if self.pauses_defragmentation(node, state) => return self.defragmentation.stage = Stage::Paused,
            Ok(false) => return self.start_defragment_step(state, out),
            result => result.map(drop),
        };
        self.space.pages.ended(state.backend().size(), result.is_ok(), now);
        self.space.expect_change(0);

        self.defragmentation.stage = Stage::Idle;
        out.push(if self.defragmentation.is_for_client {
            Output::Defragmented(result)
        } else {
            Output::Space(SpaceEvent::DefragmentationEnded(result))
        });
        if std::mem::take(&mut self.defragmentation.has_waiting_client) {
            self.request_defragmentation(true, state);
        }
    }
}
