//! Online defragmentation of the database, for a client or by the member's own decision.
//!
//! Invariants:
//! - It starts behind a commit, so that it reclaims what was deleted before the request.
//! - It takes one step at a time, so commits that are waiting come before the next one.
//! - Unless writes depend on the member's own one, it leaves most of the disk's time to the log.

use std::time::Duration;

use disk::Disk;
use mutant::failpoint::{self, Point};
use state_machine::Uptime;

use super::Replica;
use crate::error::Fatal;
use crate::io::{JobKind, Output, SpaceEvent};
use crate::rest::Rest;
use crate::space::must_pause_defragmentation;

/// One that can wait takes steps that are so many times smaller, and works for one part in so many of the time.
const SMALL_STEPS_PER_STEP: u64 = 4;
const TIME_PER_WORK: u32 = 25;

#[derive(Debug, Default)]
pub(super) struct Defragmentation {
    stage: Stage,
    /// Otherwise the current one is the member's own.
    is_for_client: bool,
    /// A client has asked during the member's own one, which may have passed the pages that are free by now.
    has_waiting_client: bool,
    /// Writes depend on the member's own one.
    is_urgent: bool,
    rest: Rest,
    /// The sum of the pacer's pauses at the start of the step. Later ones are rest, not work.
    paused_before: Duration,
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

    fn can_wait(&self) -> bool {
        !self.is_urgent && !self.is_awaited()
    }

    fn rests(&self, now: Uptime) -> bool {
        self.can_wait() && self.rest.is_due(now)
    }

    pub fn is_under_way(&self) -> bool {
        self.stage != Stage::Idle
    }
}

impl<D: Disk> Replica<D> {
    /// A client requests one.
    pub(super) fn defragment(&mut self, now: Uptime) {
        let defragmentation = &mut self.defragmentation;
        match defragmentation.stage {
            Stage::Idle => self.request_defragmentation(true),
            _ if defragmentation.is_for_client => {}
            Stage::AwaitingCommit | Stage::Running => defragmentation.has_waiting_client = true,
            Stage::Paused => {
                defragmentation.has_waiting_client = true;
                self.start_defragment_step(now);
            }
        }
    }

    /// Whether a defragmentation that can wait is under way, and nothing else waits for the database. Commits may then
    /// be slow too: they fill the gaps of the file, and need as many operations as a step.
    pub fn leaves_disk_to_log(&self) -> bool {
        let is_database_awaited = || {
            self.has_unfinished_compaction()
                || self.snapshots.is_awaited()
                || self.catch_up.has_followers
                || self.is_short_of_room()
        };
        self.defragmentation.stage != Stage::Idle && self.defragmentation.can_wait() && !is_database_awaited()
    }

    /// Starts the member's own one, or continues one.
    pub(super) fn defragment_in_background(&mut self, is_urgent: bool, now: Uptime) {
        let defragmentation = &mut self.defragmentation;
        defragmentation.is_urgent = is_urgent || (defragmentation.is_urgent && defragmentation.is_under_way());

        match defragmentation.stage {
            Stage::Paused if !defragmentation.rests(now) => self.start_defragment_step(now),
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

    pub(super) fn start_defragment_step(&mut self, now: Uptime) {
        self.defragmentation.stage = Stage::Running;
        self.defragmentation.rest.start_job(now);
        self.defragmentation.paused_before = self.paused();
        let (db, mut pages) = (self.state.backend().db().clone(), self.config.defragment_pages);
        if self.defragmentation.can_wait() {
            pages = pages.div_ceil(SMALL_STEPS_PER_STEP);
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
        let worked_until = now.saturating_sub(self.paused() - self.defragmentation.paused_before);
        self.defragmentation.rest.finish_job(worked_until, TIME_PER_WORK);
        let pauses = must_pause_defragmentation(&self.space_facts()) || self.defragmentation.rests(now);
        match result {
            Ok(false) if pauses && !self.defragmentation.is_awaited() => self.defragmentation.stage = Stage::Paused,
            Ok(false) => self.start_defragment_step(now),
            result => self.end_defragmentation(result.map(drop), now),
        }
        Ok(())
    }

    fn paused(&self) -> Duration {
        let pacer = self.state.config().backend.file.pacer.as_ref();
        pacer.map_or(Duration::ZERO, |pacer| pacer.paused())
    }

    fn end_defragmentation(&mut self, result: Result<(), String>, now: Uptime) {
        // During a compaction, the index lacks records whose pages are still in use.
        let (facts, shows_density) = (self.space_facts(), result.is_ok() && !self.has_unfinished_compaction());
        self.space.pages.ended(&facts, shows_density, now);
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
