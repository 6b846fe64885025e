//! What a recorder knows, and what it reports to the operator.
//!
//! In windows and segments, `first` and `last` are revisions, while `from` and `to` are times. A window `is_timed` if
//! the times in it can be restored, and not only its revisions. A proof compares a timeline's replay with a later
//! snapshot.
//!
//! Invariant: windows come from the names in the store, never from what the recorder has only received.

use super::backlog::Backlog;
use super::now;
use super::recorder::Recording;
use crate::Error;
use crate::catalog::{Contents, RecordedCluster};
use crate::objects::listing::{Listing, Omission};
use api::continuous::{ArchiveActivity, ArchiveDeletion, ArchiveGap, ArchiveStatus};
use api::status::ConditionReason;
use archive::recorder::{CLOCK_STEP, TOLERANCE};
use archive::{Base, Segment, Timeline, TimelineId};
use history::activity::{self, Activity};
use planner::Timestamp;
use planner::cause::abridge;
use planner::continuous::Window;
use planner::resolver::Identity;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The port on which a recorder reports to the operator.
pub const REPORT_PORT: u16 = 8080;

/// Limits that keep the status small.
const WINDOWS_MAX: usize = 64;
const DELETIONS_MAX: usize = 5;
const STEPS_MAX: u64 = 96;
const TEXT_BYTES_MAX: usize = 600;
/// A recorder that is behind by more than its interval and this many milliseconds is reported.
const LAG_MAX: u64 = 60_000;

/// What the operator knows about the snapshots of the policy. When it changes, the recorder lists the store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Known {
    /// Changes with the set of completed backups.
    pub version: String,
    /// Names of the backups that a check has found unusable.
    pub unusable: Vec<String>,
    /// Set if the operator runs the cluster. The windows of other clusters in the same directory are then left out.
    #[serde(default)]
    pub identity: Option<Identity>,
    /// How often each segment is read again, if the policy sets that.
    #[serde(default)]
    pub verify_interval: Option<std::time::Duration>,
    /// The operator's clock.
    #[serde(default)]
    pub time: Option<Timestamp>,
    /// The names of the members, once they are closed to clients and the recorder's endpoints lead nowhere.
    #[serde(default)]
    pub fenced: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    /// `None` until the store was listed.
    pub archive: Option<ArchiveStatus>,
    /// Reason and message of the condition, unless all is well.
    pub problem: Option<(String, String)>,
    /// What needs attention, although every write is archived.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caveat: Option<String>,
    /// The recorder has seen all backups that the operator knows, and none of them will do.
    pub needs_snapshot: bool,
    /// The number of segments that wait for the store, or 0 if the uploads keep up.
    pub backlog: usize,
    /// The recorder's clock.
    pub time: Option<Timestamp>,
}

/// Why the operator has no [`Report`] from a recorder.
#[derive(Debug, thiserror::Error)]
pub enum NoReport {
    #[error("the recorder is not running")]
    NotRunning,
    #[error("the recorder has no pod")]
    NoPod,
    #[error("the recorder is starting")]
    Starting,
    #[error(transparent)]
    Lookup(anyhow::Error),
    #[error(
        "pod {pod} does not respond ({error}): read its log, and allow the operator to reach its port {REPORT_PORT}: \
         see docs/network.md"
    )]
    NoResponse { pod: String, error: anyhow::Error },
}

/// A timeline, a revision in it, and the last time at which the cluster had that revision.
type Position = (TimelineId, (i64, u64));

#[derive(Debug, Default)]
pub(super) struct State {
    pub listing: Option<Listing>,
    pub listings: u64,
    /// Keys that were added or removed while the store is being listed.
    changed: Vec<(String, bool)>,
    /// The latest from the operator, and what it was before the last listing.
    pub known: Known,
    listed_for: Option<Known>,
    pub cluster: Option<RecordedCluster>,
    /// What the recorder has received, and what it has stored.
    pub position: Option<Position>,
    pub stored: Option<Position>,
    pub backlog: Backlog,
    pub has_work: bool,
    /// The operator's clock at its last query, or 0.
    pub operator_time: u64,
    /// By the key of the segment.
    pub verified: BTreeMap<String, u64>,
    pub activity: BTreeMap<String, Activity>,
    /// Why timelines have ended.
    pub breaks: BTreeMap<TimelineId, String>,
    pub disproved: BTreeSet<TimelineId>,
    /// The keys in which the timelines that this process has disproved differ from their snapshots.
    pub differences: BTreeMap<TimelineId, String>,
    pub watch_problem: Option<String>,
    upload_problem: Option<String>,
    listing_problem: Option<String>,
    pub maintenance_problem: Option<String>,
    pub refused_deletion: Option<String>,
    /// An object that the last listing has lacked.
    pub omission: Option<Omission>,
}

/// Logs a problem unless it is the same as before.
fn note(problem: &mut Option<String>, text: String) {
    if problem.as_ref() != Some(&text) {
        tracing::warn!("{text}");
    }
    *problem = Some(text);
}

impl State {
    pub fn note_watch_failure(&mut self, text: String) {
        if self.listing.is_some() {
            note(&mut self.watch_problem, text);
        }
    }

    pub fn note_upload_failure(&mut self, error: &Error) {
        note(&mut self.upload_problem, error.to_string());
    }

    pub fn note_listing_result(&mut self, result: Result<(), Error>) {
        match result {
            Ok(()) => self.listing_problem = None,
            Err(error) => note(&mut self.listing_problem, error.to_string()),
        }
    }

    pub fn note_upload(&mut self, timeline: TimelineId, segment: &Segment, key: String, activity: Activity) {
        (self.stored, self.upload_problem) = (Some((timeline, (segment.last, segment.to))), None);
        self.has_work |= segment.after < segment.last;
        self.activity.insert(key.clone(), activity);
        self.add_key(key);
    }

    pub fn note_defect(&mut self, key: &str, error: Error) -> Result<(), Error> {
        tracing::warn!("{error}");
        match &mut self.listing {
            Some(listing) => listing.note_defect(key, error),
            None => Err(error),
        }
    }

    pub fn add_key(&mut self, key: String) {
        if let Some(listing) = &mut self.listing {
            listing.contents.keys.insert(key.clone());
        }
        self.changed.push((key, true));
    }

    pub fn remove_key(&mut self, key: &str) {
        if let Some(listing) = &mut self.listing {
            listing.contents.keys.remove(key);
        }
        self.changed.push((key.to_owned(), false));
    }

    /// Returns the previous contents, whose manifests need not be read again.
    pub fn start_listing(&mut self) -> (Contents, Known) {
        self.changed.clear();
        self.has_work = false;
        let contents = self.listing.as_ref().map(|listing| listing.contents.clone());
        (contents.unwrap_or_default(), self.known.clone())
    }

    pub fn finish_listing(&mut self, mut listing: Listing, known: Known, omission: Option<Omission>) {
        self.omission = omission;
        for (key, exists) in self.changed.drain(..) {
            if exists {
                listing.contents.keys.insert(key)
            } else {
                listing.contents.keys.remove(&key)
            };
        }
        listing.contents.defects = self
            .listing
            .take()
            .map(|before| before.contents.defects)
            .unwrap_or_default();
        listing
            .contents
            .defects
            .retain(|key, _| listing.contents.keys.contains(key));
        self.verified.retain(|key, _| listing.contents.keys.contains(key));
        self.activity.retain(|key, _| listing.contents.keys.contains(key));
        let timelines = listing.contents.timelines().into_iter();
        self.disproved = timelines
            .filter(|timeline| timeline.disproof().is_some())
            .map(|timeline| timeline.id)
            .collect();
        (self.listing, self.listed_for, self.listings) = (Some(listing), Some(known), self.listings + 1);
    }

    /// The snapshots that the policy can rely on.
    pub fn bases(&self, policy: &str) -> Vec<Base> {
        let bases = |listing: &Listing| listing.contents.bases_of(policy, &self.known.unusable);
        self.listing.as_ref().map(bases).unwrap_or_default()
    }

    /// The last stored revision, with the last time at which it is known to have been the latest.
    fn recorded(&self) -> Option<Position> {
        let (timeline, (revision, time)) = self.stored?;
        let current = self
            .position
            .filter(|(id, (received, _))| (*id, *received) == (timeline, revision));
        Some((
            timeline,
            (
                revision,
                current.map_or(time, |(_, (_, confirmed))| confirmed.max(time)),
            ),
        ))
    }

    /// Why the newest state cannot be restored from any snapshot.
    fn missing_base(&self, timelines: &[Timeline], bases: &[Base]) -> Option<&'static str> {
        let (id, (revision, _)) = self.stored?;
        let timeline = timelines.iter().find(|timeline| timeline.id == id)?;
        self.listing.as_ref()?.contents.missing_base(timeline, bases, revision)
    }

    /// Returns the periods in which a restore to a time may be impossible, each with its cause: a jump of the clock, a
    /// hole between two windows, or a window that was recorded too late to have reliable times.
    /// A window without times is no gap, because each of its revisions can be restored.
    fn gaps(&self, timelines: &[Timeline], windows: &[Window]) -> Vec<ArchiveGap> {
        let (mut gaps, mut before): (_, Option<&Window>) = (Vec::new(), None);
        for window in windows {
            // Only a jump of the clock separates the times of two windows that share a revision.
            let is_jump = |before: &&Window| {
                (&before.timeline, before.last) == (&window.timeline, window.first)
                    && before.to.0.abs_diff(window.from.0) > CLOCK_STEP
            };
            if let Some(previous) = before.filter(is_jump) {
                let (from, to) = (previous.to.exact(), window.from.exact());
                gaps.push(ArchiveGap {
                    from: previous.to.min(window.from).exact(),
                    to: previous.to.max(window.from).exact(),
                    reason: format!(
                        "the recorder's clock jumped from {from} to {to} at revision {}; \
                         a time works only if one window has it",
                        window.first
                    ),
                });
                // The jump must not be reported again as a hole.
                before = None;
            }

            let hole = before.filter(|before| before.to < window.from).map(|before| {
                let timeline = timelines
                    .iter()
                    .find(|timeline| timeline.id.to_string() == before.timeline);
                let reason = match (
                    timeline.and_then(Timeline::disproof),
                    timeline.and_then(|known| self.breaks.get(&known.id)),
                ) {
                    (Some(proof), _) => timeline
                        .and_then(|known| self.differences.get(&known.id))
                        .cloned()
                        .unwrap_or_else(|| format!("the replay up to revision {} differs from the snapshot", proof.to)),
                    _ if before.timeline == window.timeline => "a segment is damaged or missing".to_owned(),
                    _ if before.cluster_id != window.cluster_id => "the cluster was restored or replaced".to_owned(),
                    (None, Some(why)) => why.clone(),
                    (None, None) => "the recorder could not continue its timeline".to_owned(),
                };
                (before.to, window.from, reason)
            });

            gaps.extend(hole.map(|(from, to, reason)| ArchiveGap {
                from: from.exact(),
                to: to.exact(),
                reason,
            }));
            // Windows may overlap, so the next gap starts at the latest end so far.
            before = before.filter(|before| before.to > window.to).or(Some(window));
        }
        gaps
    }

    /// The activity in each segment that adds revisions, oldest first.
    fn activities(&self, timelines: &[Timeline]) -> Vec<&Activity> {
        let (mut found, mut seen) = (Vec::new(), BTreeMap::new());
        for timeline in timelines {
            let seen = seen.entry(timeline.id.cluster_id).or_insert(0);
            for segment in timeline.segments() {
                if let Some(activity) = self.activity.get(&timeline.key(segment))
                    && segment.after >= *seen
                {
                    found.push(activity);
                    *seen = segment.last;
                }
            }
        }
        found
    }

    /// One segment in the backlog is normal while it is uploaded.
    fn queued_revision(&self) -> Option<i64> {
        let usual = usize::from(self.upload_problem.is_none());
        let cluster = self.cluster.as_ref()?;
        if self.backlog.count() <= usual {
            // The windows lack what a listing omits, and a recovery must not discard that without approval.
            let (timeline, (revision, _)) = self.stored?;
            return (self.omission.is_some() && timeline.cluster_id == cluster.id).then_some(revision);
        }
        Some(self.backlog.newest_of(cluster.id)?.segment.last)
    }

    /// Summarizes this cluster's part of the archive, with only the newest windows and mass deletions. `bases` are the
    /// snapshots from which a window can start.
    fn status(&self, listing: &Listing, timelines: &[Timeline], bases: &[Base]) -> ArchiveStatus {
        let (timelines, mut windows) = listing
            .contents
            .own_windows(timelines, bases, self.known.identity.as_ref());
        let timelines = timelines.as_slice();
        // The current timeline, its last stored revision, and the last time at which no later revision existed.
        let recorded = self.recorded();
        // The window extends beyond its last segment for as long as the recorder has confirmed that no write followed.
        if let Some((id, (revision, time))) = recorded
            && let Some(open) = windows
                .iter_mut()
                .rfind(|window| window.timeline == id.to_string() && window.last == revision)
            && open.is_timed
        {
            open.to = open.to.max(Timestamp(time));
        }

        let windows = &windows[windows.len().saturating_sub(WINDOWS_MAX)..];
        let tip = || timelines.last()?.tip().map(|tip| (tip.last, tip.to));
        let end = recorded.map(|(_, end)| end).or_else(tip);

        let activities = self.activities(timelines);
        let deletions = activity::mass_deletions(activities.iter().copied());
        let cluster_id = timelines.last().map(|timeline| timeline.id.cluster_id);
        let current = timelines
            .iter()
            .filter(|timeline| Some(timeline.id.cluster_id) == cluster_id);
        let proofs = current.flat_map(|timeline| &timeline.proofs);
        let segments = timelines.iter().flat_map(Timeline::segments);

        ArchiveStatus {
            revision: end.map(|(revision, _)| revision),
            queued_revision: self.queued_revision(),
            time: end.map(|(_, time)| Timestamp(time).exact()),
            proven_revision: proofs.filter(|proof| proof.holds).map(|proof| proof.to).next_back(),
            size_bytes: Some(signed(segments.map(|segment| segment.bytes).sum())),
            windows: windows.iter().map(Into::into).collect(),
            gaps: self.gaps(timelines, windows),
            activity: windows.first().map(|first| histogram(&activities, first.from.0)),
            deletions: deletions[deletions.len().saturating_sub(DELETIONS_MAX)..]
                .iter()
                .map(deletion)
                .collect(),
            ..ArchiveStatus::default()
        }
    }
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn histogram(activities: &[&Activity], start: u64) -> ArchiveActivity {
    let length = now().saturating_sub(start);
    let step = activity::STEP * (length / activity::STEP / (STEPS_MAX - 2) + 1).next_power_of_two();
    let from = start - start % step;
    let steps = vec![0; (now().saturating_sub(from) / step + 1) as usize];
    let (mut writes, mut deletions) = (steps.clone(), steps);
    for (time, counts) in activities.iter().flat_map(|activity| activity.counts.range(from..)) {
        let index = ((time - from) / step) as usize;
        if let Some((writes, deletions)) = writes.get_mut(index).zip(deletions.get_mut(index)) {
            (*writes, *deletions) = (*writes + signed(counts.0), *deletions + signed(counts.1));
        }
    }
    ArchiveActivity {
        from: Timestamp(from).exact(),
        step_seconds: signed(step / 1000),
        writes,
        deletions,
    }
}

fn deletion(found: &activity::MassDeletion) -> ArchiveDeletion {
    // A shorter prefix still contains the keys.
    let prefix = found.prefix.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    ArchiveDeletion {
        time: Timestamp(found.time).exact(),
        keys: signed(found.keys),
        prefix: prefix
            .chars()
            .take_while(|character| !character.is_control())
            .take(200)
            .collect(),
        namespace: found.namespace.as_ref().map(|name| name.chars().take(63).collect()),
        revision_before: (!found.is_namespace).then_some(found.before),
    }
}

impl Recording {
    /// Stores what the operator knows, and returns the archive's status with its most important problem.
    pub fn report(&self, mut known: Known) -> Report {
        let mut state = self.state();
        // The time is taken out before the comparison. Otherwise, every query would trigger a listing of the store.
        state.operator_time = known.time.take().map_or_else(now, |time| time.0);
        if state.known != known {
            state.known = known;
            self.wake.notify_one();
        }

        let problem = |reason: ConditionReason, message: &str| (reason.to_string(), abridge(message, TEXT_BYTES_MAX));
        let store = state.upload_problem.as_ref().or(state.listing_problem.as_ref());
        let store = store.map(|why| problem(ConditionReason::StoreUnreachable, why));
        // A single queued segment is no backlog while the store works.
        let backlog = Some(state.backlog.count())
            .filter(|count| store.is_some() || *count > 1)
            .unwrap_or(0);

        let starting = || problem(ConditionReason::Starting, "the recorder has not stored a segment yet");
        let Some(listing) = &state.listing else {
            return Report {
                problem: store.or_else(|| Some(starting())),
                backlog,
                ..Report::default()
            };
        };

        let (directory, mut timelines, bases) = (
            self.directory(listing),
            listing.contents.timelines(),
            state.bases(self.policy()),
        );
        timelines.retain(|timeline| timeline.directory.starts_with(&directory));
        let missing_base = state.missing_base(&timelines, &bases);

        let lag_max = LAG_MAX + TOLERANCE + self.interval().as_secs() * 1000;
        let lag = match state.recorded() {
            None => Some(starting()),
            Some((_, (_, time))) => (now().saturating_sub(time) > lag_max).then(|| {
                problem(
                    ConditionReason::Lagging,
                    "the recorder is slower than the cluster: raise spec.resources, or check the speed of the store",
                )
            }),
        };

        let watch = state.watch_problem.as_ref();
        let watch = watch.map(|why| problem(ConditionReason::NotRecording, why));
        let maintenance = state.maintenance_problem.as_ref();
        let maintenance = maintenance.map(|why| problem(ConditionReason::MaintenanceFailed, why));
        let snapshot = missing_base.map(|why| {
            problem(
                ConditionReason::SnapshotNeeded,
                &format!("a snapshot will be taken, because {why}"),
            )
        });
        let omission = state.omission.as_ref().map(|omission| {
            problem(
                ConditionReason::ListingFailed,
                &format!("a restore may not find every write, because {omission}"),
            )
        });

        let refusal = state.refused_deletion.as_ref().map(|why| abridge(why, TEXT_BYTES_MAX));
        // A snapshot needs both the store and a member, so none is requested while either fails.
        let is_reachable = store.is_none() && state.watch_problem.is_none();
        // An older listing may lack a backup that the operator already knows, so it cannot justify another snapshot.
        let is_listing_current = state.listed_for.as_ref() == Some(&state.known);
        Report {
            archive: Some(state.status(listing, &timelines, &bases)),
            backlog,
            time: Some(Timestamp(now())),
            needs_snapshot: is_reachable && snapshot.is_some() && is_listing_current,
            caveat: refusal.map(|why| format!("the store refuses deletions, which are retried every hour ({why})")),
            problem: store.or(watch).or(omission).or(snapshot).or(lag).or(maintenance),
        }
    }
}
