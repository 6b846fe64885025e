//! Online defragmentation of the database, for a client or by the member's own decision.
//!
//! Invariants:
//! - It starts behind a commit, so that it reclaims what was deleted before the request.
//! - It takes one step at a time, so commits that are waiting come before the next one.
//! - Unless writes depend on the member's own one, it keeps to the [`budget`], and lets other work of the database go first.

use disk::Disk;
use mutant::failpoint::{self, Point};
use state_machine::Uptime;

use super::Replica;
use crate::budget;
use crate::error::Fatal;
use crate::io::{JobKind, Output, SpaceEvent};
use crate::space::must_pause_defragmentation;

#[derive(Debug, Default)]
pub(super) struct Defragmentation {
    stage: Stage,
    /// Otherwise the current one is the member's own.
    is_for_client: bool,
    /// A client has asked during the member's own one, which may have passed the pages that are free by now.
    has_waiting_client: bool,
    /// Writes depend on the member's own one.
    is_urgent: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    AwaitingCommit,
    Running,
    Paused,
}

impl Defragmentation {
    pub fn awaits_commit(&self) -> bool {
        self.stage == Stage::AwaitingCommit
    }

    pub fn runs_for_client(&self) -> bool {
        self.stage != Stage::Idle && self.is_awaited()
    }

    fn is_awaited(&self) -> bool {
        self.is_for_client || self.has_waiting_client
    }

    pub fn is_under_way(&self) -> bool {
        self.stage != Stage::Idle
    }
}

impl<D: Disk> Replica<D> {
    /// A client requests one.
    pub(super) fn defragment(&mut self) {
        let defragmentation = &mut self.defragmentation;
        match defragmentation.stage {
            Stage::Idle => self.request_defragmentation(true),
            _ if defragmentation.is_for_client => {}
            Stage::AwaitingCommit | Stage::Running => defragmentation.has_waiting_client = true,
            Stage::Paused => {
                defragmentation.has_waiting_client = true;
                self.start_defragment_step();
            }
        }
    }

    /// Whether the jobs of the database keep to the [`budget`]. That includes commits: they fill the gaps of the file,
    /// and need as many operations as a step.
    pub fn leaves_disk_to_log(&self) -> bool {
        self.defragmentation.is_under_way() && self.can_defragmentation_wait() && !self.is_database_awaited()
    }

    fn can_defragmentation_wait(&self) -> bool {
        !self.defragmentation.is_urgent && !self.defragmentation.is_awaited() && !self.is_short_of_room()
    }

    fn is_database_awaited(&self) -> bool {
        self.has_unfinished_compaction() || self.snapshots.is_awaited() || self.catch_up.has_followers
    }

    fn pauses_defragmentation(&self) -> bool {
        let yields = self.can_defragmentation_wait() && self.is_database_awaited();
        !self.defragmentation.is_awaited() && (yields || must_pause_defragmentation(&self.space_facts()))
    }

    /// Starts the member's own one, or continues one.
    pub(super) fn defragment_in_background(&mut self, is_urgent: bool) {
        let defragmentation = &mut self.defragmentation;
        defragmentation.is_urgent = is_urgent || (defragmentation.is_urgent && defragmentation.is_under_way());

        match self.defragmentation.stage {
            Stage::Paused if !self.pauses_defragmentation() => self.start_defragment_step(),
            Stage::Idle => {
                self.request_defragmentation(false);
                self.outputs
                    .push_back(Output::Space(SpaceEvent::DefragmentationStarted));
            }
            Stage::AwaitingCommit | Stage::Running | Stage::Paused => {}
        }
    }

    fn request_defragmentation(&mut self, is_for_client: bool) {
        (self.defragmentation.stage, self.defragmentation.is_for_client) = (Stage::AwaitingCommit, is_for_client);
        let store = self.state.store();
        self.space
            .pages
            .started(store.compact_revision(), store.is_compacting());
        self.claim_pages_from_watchers();
    }

    pub(super) fn start_defragment_step(&mut self) {
        self.defragmentation.stage = Stage::Running;
        let (db, mut pages) = (self.state.backend().db().clone(), self.config.defragment_pages);
        if self.can_defragmentation_wait() {
            pages = pages.div_ceil(budget::SMALL_PIECES);
        }
        self.start_database_job(JobKind::Defragment(Box::new(move || {
            failpoint::reach(Point::BeforeDefragmentStep);
            let progress = db.compact_step(pages).map_err(|error| error.to_string())?;
            failpoint::reach(Point::AfterDefragmentStep);
            Ok(progress.done)
        })));
    }

    pub(super) fn defragment_step_done(&mut self, result: Result<bool, String>, now: Uptime) -> Result<(), Fatal> {
        self.refresh_database()?;
        match result {
            Ok(false) if self.pauses_defragmentation() => self.defragmentation.stage = Stage::Paused,
            Ok(false) => self.start_defragment_step(),
            result => self.end_defragmentation(result.map(drop), now),
        }
        Ok(())
    }

    fn end_defragmentation(&mut self, result: Result<(), String>, now: Uptime) {
        self.space.pages.ended(self.state.backend().size(), result.is_ok(), now);
        self.space.expect_change(0);

        let defragmentation = &mut self.defragmentation;
        defragmentation.stage = Stage::Idle;
        self.outputs.push_back(if defragmentation.is_for_client {
            Output::Defragmented(result)
        } else {
            Output::Space(SpaceEvent::DefragmentationEnded(result))
        });
        if std::mem::take(&mut defragmentation.has_waiting_client) {
            self.request_defragmentation(true);
        }
    }
}
