//! Online defragmentation of the database, for a client or by the member's own decision.
//!
//! Invariants:
//! - It starts behind a commit, so that it reclaims what was deleted before the request.
//! - It takes one step at a time, so commits that are waiting come before the next one.
//! - The member's own one takes no step while a snapshot is being sent, whose pages it would only copy, or while the disk
//!   is full. Unless writes or an alarm depend on it, it leaves most of the disk's time to the log.

use std::time::Duration;

use disk::Disk;
use mutant::failpoint::{self, Point};
use proto::etcdserverpb::AlarmType;
use state_machine::Uptime;
use state_machine::mvcc::KeyRange;

use super::Replica;
use super::room::{SHORT_PERCENT, Usage, share};
use crate::config::AutoDefrag;
use crate::error::Fatal;
use crate::io::{JobKind, Output, SpaceEvent};
use crate::rest::Rest;

/// Above this share of the quota, the usual alerts fire.
const NEAR_QUOTA_PERCENT: u64 = 80;
/// How long a file near the quota may be more than half free.
const NEAR_QUOTA_DELAY: Duration = Duration::from_secs(60);
/// The same for other files. Kubernetes compacts every five minutes, and fills the free pages again in between.
const ROUTINE_DELAY: Duration = Duration::from_secs(3600);
const ROUTINE_FREE_BYTES_MIN: u64 = 64 << 20;
/// At least this share of a defragmented file is in use.
const DENSE_PERCENT: u64 = 90;
/// Compactions leave pages partly empty. Merging them must gain this share of the quota.
const SPARSE_PERCENT_MIN: u64 = 3;
/// The size of merged pages relative to their records, until a defragmentation has shown it.
const PAGES_PERCENT: u64 = 115;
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
    /// Writes or the end of an alarm depend on the member's own one.
    is_urgent: bool,
    rest: Rest,
    /// The sum of the pacer's pauses at the start of the step. Later ones are rest, not work.
    paused_before: Duration,
    half_free_since: Option<Uptime>,
    last: Option<Last>,
    /// Another one would have the same result as the last.
    is_last_current: bool,
    /// See [`PAGES_PERCENT`].
    pages_percent: Option<u64>,
}

/// The last defragmentation, unless it has started during a compaction and so has missed some of its pages.
#[derive(Debug, Clone, Copy)]
struct Last {
    /// The revision of the last compaction before it.
    compacted: i64,
    /// The size of the file after it, and the time. `None` while it runs.
    result: Option<(u64, Uptime)>,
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

    pub fn has_done_its_best(&self) -> bool {
        self.stage == Stage::Idle && self.is_last_current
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

    /// Whether a defragmentation may make room for a write that does not fit.
    pub(super) fn can_defragment_for(&self, usage: &Usage<'_>, cost_bytes: u64) -> bool {
        let is_possible = self.config.auto_defrag != AutoDefrag::Off && !self.space.is_disk_full;
        // Such a write lacks only adjacent pages.
        let helps = cost_bytes < usage.room() || self.has_sparse_pages(usage);
        is_possible && helps && !self.defragmentation.has_done_its_best()
    }

    pub(super) fn defragment_if_due(&mut self, now: Uptime) {
        self.observe_file(now);
        if self.config.auto_defrag == AutoDefrag::Off || self.must_pause_defragmentation() {
            return;
        }
        let is_needed = self.needs_defragmentation();
        let defragmentation = &mut self.defragmentation;
        defragmentation.is_urgent = is_needed || (defragmentation.is_urgent && defragmentation.stage != Stage::Idle);

        match self.defragmentation.stage {
            Stage::Paused if !self.defragmentation.rests(now) => self.start_defragment_step(now),
            Stage::Idle if is_needed || self.has_long_been_half_free(now) => {
                self.request_defragmentation(false);
                self.outputs
                    .push_back(Output::Space(SpaceEvent::DefragmentationStarted));
            }
            Stage::Idle | Stage::AwaitingCommit | Stage::Running | Stage::Paused => {}
        }
    }

    fn observe_file(&mut self, now: Uptime) {
        let backend = self.state.backend();
        let (size, in_use) = (backend.size(), backend.size_in_use());
        let compacted = self.state.store().compact_revision();
        let defragmentation = &mut self.defragmentation;
        let is_half_free = in_use < size / 2 && defragmentation.stage == Stage::Idle;
        defragmentation.half_free_since = is_half_free.then(|| defragmentation.half_free_since.unwrap_or(now));

        let last = defragmentation.last.filter(|last| last.compacted == compacted);
        defragmentation.is_last_current = last.and_then(|last| last.result).is_some_and(|(size_then, at)| {
            // A reader or a full disk may have kept it from shrinking the file.
            let may_retry = now >= at + NEAR_QUOTA_DELAY && in_use < share(size, DENSE_PERCENT);
            size <= size_then + size_then / 100 && !may_retry
        });
    }

    fn has_long_been_half_free(&self, now: Uptime) -> bool {
        let Some(since) = self.defragmentation.half_free_since else {
            return false;
        };
        let backend = self.state.backend();
        let is_near_quota = |quota_bytes| backend.size() > share(quota_bytes, NEAR_QUOTA_PERCENT);
        if self.quota_bytes().is_some_and(is_near_quota) {
            return now >= since + NEAR_QUOTA_DELAY;
        }
        let is_worthwhile = backend.size().saturating_sub(backend.size_in_use()) >= ROUTINE_FREE_BYTES_MIN;
        self.config.auto_defrag == AutoDefrag::On && is_worthwhile && now >= since + ROUTINE_DELAY
    }

    /// Whether writes or the end of an alarm depend on one.
    fn needs_defragmentation(&self) -> bool {
        let Some(usage) = self.usage().filter(|usage| usage.is_settled) else {
            return false;
        };
        let keeps_alarm = self.state.alarms().is_active(AlarmType::Nospace)
            && usage.file_bytes >= usage.percent(SHORT_PERCENT)
            && !usage.is_short();
        let unfit_bytes = self.space.unfit_bytes();
        let lacks_long_extents =
            unfit_bytes.is_some_and(|bytes| (usage.room_for(bytes)..usage.room()).contains(&bytes));
        let is_sparse = (usage.is_short() || unfit_bytes.is_some()) && self.has_sparse_pages(&usage);
        (keeps_alarm || lacks_long_extents || is_sparse) && !self.defragmentation.has_done_its_best()
    }

    fn has_sparse_pages(&self, usage: &Usage<'_>) -> bool {
        let pages_percent = self.defragmentation.pages_percent.unwrap_or(PAGES_PERCENT);
        let merged_bytes = share(self.record_bytes(), pages_percent);
        self.state.store().compact_revision() > 0
            && self.state.backend().size_in_use() >= merged_bytes + usage.percent(SPARSE_PERCENT_MIN)
    }

    fn record_bytes(&self) -> u64 {
        self.state.reader().totals(KeyRange::From(b"")).stored_bytes
    }

    pub(super) fn must_pause_defragmentation(&self) -> bool {
        self.space.is_disk_full || self.state.backend().db().has_open_stream()
    }

    fn request_defragmentation(&mut self, is_for_client: bool) {
        let (compacted, is_compacting) = (
            self.state.store().compact_revision(),
            self.state.store().is_compacting(),
        );
        let defragmentation = &mut self.defragmentation;
        (defragmentation.stage, defragmentation.is_for_client) = (Stage::AwaitingCommit, is_for_client);
        defragmentation.last = (!is_compacting).then_some(Last {
            compacted,
            result: None,
        });
        defragmentation.half_free_since = None;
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
        let pauses = self.must_pause_defragmentation() || self.defragmentation.rests(now);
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
        let (backend, record_bytes) = (self.state.backend(), self.record_bytes());
        // During a compaction, the index lacks records whose pages are still in use. And a small file says little about
        // a full one.
        let is_large = |quota_bytes| backend.size_in_use() >= quota_bytes / 4;
        let shows_density = !self.has_unfinished_compaction() && self.quota_bytes().is_some_and(is_large);

        let defragmentation = &mut self.defragmentation;
        defragmentation.stage = Stage::Idle;
        if let Some(last) = &mut defragmentation.last {
            last.result = Some((backend.size(), now));
        }
        if result.is_ok() && shows_density {
            defragmentation.pages_percent = Some((100 * backend.size_in_use()).div_ceil(record_bytes.max(1)));
        }
        self.space.expect_change();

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
