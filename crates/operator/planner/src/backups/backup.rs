//! Backup scheduling and retention. Cron expressions are evaluated outside and passed in as ticks.
//!
//! A policy is a backup schedule, a tick is one of its times, and a run is one backup. A run is inherited if it was
//! taken from an earlier cluster, and disputed if the members could not decide whether its data is right.
//!
//! Invariants:
//! - A tick creates at most one backup: the name is derived from policy and tick, and creating an existing name fails.
//!   Only the replacement of a backup that has not started has another name.
//! - A policy has at most one backup in progress.
//! - Retention never deletes the last verified backup, the last one with keys, or a backup of an earlier cluster.
//!   Revisions decide which one is the last.
//! - A suspended policy prunes nothing.

use core::cmp::Reverse;
use core::time::Duration;

use super::continuous::Continuous;
use crate::prelude::*;
use crate::{ClusterId, LineageLabel, Timestamp};

/// The failed backups that a policy keeps for their messages.
const FAILED_MAX: usize = 10;

#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    pub name: String,
    /// Earlier ticks are ignored.
    pub created: Timestamp,
    /// The last two past ticks, oldest first. Only the newest is ever caught up.
    pub ticks: Vec<Timestamp>,
    pub next_tick: Option<Timestamp>,
    /// Skip ticks older than this. `None`: always catch up.
    pub starting_deadline: Option<Duration>,
    /// Take a backup at creation, before the first tick.
    pub immediate: bool,
    pub suspended: bool,
    /// Backups are verified.
    pub verifies: bool,
    pub retention: Retention,
    pub continuous: Option<Continuous>,
    /// Why the last test of its store could not read the backups.
    pub read_failure: Option<String>,
}

impl Policy {
    /// The newest backup was completed before the last tick but one, so a newer one is missing.
    pub fn overdue_after(&self, completed: Timestamp) -> bool {
        let [.., before, _] = self.ticks.as_slice() else {
            return false;
        };
        !self.suspended && self.verifies && completed < *before
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Retention {
    /// Completed backups kept at most.
    pub keep_last: u32,
    /// Maximum age; `None` is unlimited.
    pub max_age: Option<Duration>,
    /// Minimum number of completed backups, regardless of age.
    pub min_keep: u32,
}

/// A one-shot `EtcdBackup`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Run {
    pub name: String,
    pub policy: Option<String>,
    /// Its tick or, without a policy, its creation.
    pub scheduled: Timestamp,
    pub phase: Phase,
    pub completed: Option<Timestamp>,
    /// Set while it is pending.
    pub wait: Option<Wait>,
    /// Its failed attempts.
    pub failures: u32,
    /// Its last attempt could not connect to any member.
    pub reached_no_member: bool,
    /// It is to be verified.
    pub verifies: bool,
    /// The stored content was read back and its hash compared.
    pub verified: bool,
    /// A member had another hash than the snapshot, even if it was outvoted.
    pub members_differed: bool,
    /// Empty until it is completed.
    pub stored: Fingerprint,
    pub keys: u64,
    /// When the stored backup was last checked.
    pub checked: Option<Timestamp>,
    /// Why its last attempt failed or is blocked, or why it is unusable or disputed.
    pub problem: Option<String>,
    /// Describes the backups of an earlier cluster that were found beside it.
    pub predecessor: Option<String>,
}

/// The time before a backup's next attempt runs.
#[derive(Clone, Debug, PartialEq)]
pub struct Wait {
    pub since: Timestamp,
    pub cause: String,
}

impl Run {
    /// The time from which its age counts. A job with a slow clock cannot make it expire early.
    pub(crate) fn taken(&self) -> Timestamp {
        self.completed.unwrap_or_default().max(self.scheduled)
    }

    /// Whether a clock that was ahead has scheduled it. A request may be for the next minute, to get an unused name.
    pub(crate) fn is_from_the_future(&self, now: Timestamp) -> bool {
        self.scheduled.since(now) > Duration::from_secs(60)
    }

    /// It is stored, but the members could not decide whether its data is right.
    fn is_disputed(&self) -> bool {
        self.phase == Phase::Completed && !self.verified && self.problem.is_some()
    }
}

/// Identifies the content of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Fingerprint {
    pub cluster_id: Option<ClusterId>,
    pub revision: i64,
    /// SHA-256 of the stored bytes.
    pub checksum: String,
}

impl Fingerprint {
    /// The form in journals and arguments.
    pub fn encode(&self) -> String {
        let id = self.cluster_id.map(|id| id.to_string()).unwrap_or_default();
        format!("{id}/{}/{}", self.revision, self.checksum)
    }

    pub fn decode(text: &str) -> Option<Fingerprint> {
        let mut parts = text.splitn(3, '/');
        Some(Fingerprint {
            cluster_id: ClusterId::parse(parts.next()?),
            revision: parts.next()?.parse().ok()?,
            checksum: parts.next()?.to_owned(),
        })
    }
}

impl core::fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let id = self
            .cluster_id
            .map_or_else(|| "unknown".to_owned(), |id| id.to_string());
        write!(
            f,
            "revision {} of cluster {id} (checksum {:.16})",
            self.revision, self.checksum
        )
    }
}

/// What the data of a cluster was last restored from.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Provenance {
    /// The snapshot and the part of the archive, or the surviving member.
    pub source: String,
    /// Identifies the data through all its restores. Unset if no backup says where it came from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lineage: Option<String>,
    /// The id that the cluster had in the backup, in hexadecimal.
    #[serde(rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// The revision that was restored.
    pub revision: i64,
    /// The cluster continued at or above this revision. A new cluster adds a margin for the age of its backup.
    pub start_revision: i64,
    /// Set if a store had newer data than was restored, or could not be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The directory in a store that the cluster was first restored from. Later restores do not change it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
}

impl Provenance {
    pub fn parent(&self) -> Option<Parent> {
        Some(Parent {
            lineage: LineageLabel::stored(self.lineage.as_deref()?),
            cluster_id: self
                .cluster_id
                .as_deref()
                .and_then(ClusterId::parse)
                .filter(|id| *id != ClusterId::UNKNOWN),
            revision: self.revision,
            start: self.start_revision,
        })
    }

    /// This after an `earlier` restore of the same cluster. Salvaged data, for example, stays in its lineage.
    pub fn after(&self, earlier: Option<&Provenance>) -> Provenance {
        Provenance {
            lineage: self.lineage.clone().or_else(|| earlier?.lineage.clone()),
            origin: earlier
                .and_then(|earlier| earlier.origin.clone())
                .or_else(|| self.origin.clone()),
            ..self.clone()
        }
    }
}

/// The branch point of restored data, as snapshots and timelines record it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Parent {
    pub lineage: LineageLabel,
    pub cluster_id: Option<ClusterId>,
    pub revision: i64,
    /// See [`Provenance::start_revision`].
    pub start: i64,
}

impl Parent {
    /// The highest revision that the stores had of the lineage at the restore. The branch started a margin above it.
    /// The link does not name the margin, so it is the largest one that fits.
    pub fn known_revision(&self) -> i64 {
        use super::resolver::{REBUILD_MARGIN, REVISION_MARGIN};
        let candidates = [REBUILD_MARGIN, REVISION_MARGIN].map(|margin| self.start.saturating_sub(margin));
        let known = candidates.into_iter().find(|known| *known >= self.revision);
        known.unwrap_or(self.revision)
    }

    /// The form in manifests, object names and arguments.
    pub fn encode(&self) -> String {
        let cluster_id = self.cluster_id.unwrap_or(ClusterId::UNKNOWN);
        format!("{}_{cluster_id}_{}_{}", self.lineage, self.revision, self.start)
    }

    pub fn decode(text: &str) -> Option<Parent> {
        let [lineage, cluster_id, revision, start] = text.split('_').collect::<Vec<_>>()[..] else {
            return None;
        };
        if !lineage.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
            return None;
        }
        Some(Parent {
            lineage: LineageLabel::stored(lineage),
            cluster_id: Some(ClusterId::parse(cluster_id)?).filter(|id| *id != ClusterId::UNKNOWN),
            revision: revision.parse().ok()?,
            start: start.parse().ok()?,
        })
    }
}

/// Tells the `EtcdBackup`s of a cluster from those of an earlier one with the same name, for retention and for the
/// backups before a disruptive change. It does not decide what is restored.
#[derive(Clone, Copy, Debug)]
pub struct Lineage {
    pub cluster_id: Option<ClusterId>,
    /// See [`crate::ClusterSpec::created`]. Later backups are its own, although every recovery changes the id.
    pub since: Option<Timestamp>,
}

impl Lineage {
    pub fn owns(self, run: &Run) -> bool {
        run.stored.cluster_id.is_none_or(|id| Some(id) == self.cluster_id)
            || self.since.is_some_and(|since| run.completed >= Some(since))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
    Pending,
    Running,
    /// Stored; being read back.
    Verifying,
    /// Stored, and verified if required.
    Completed,
    /// Completed, but a check found that it cannot be restored.
    Unusable,
    Failed,
}

impl Phase {
    pub fn open(self) -> bool {
        match self {
            Phase::Pending | Phase::Running | Phase::Verifying => true,
            Phase::Completed | Phase::Unusable | Phase::Failed => false,
        }
    }
}

/// Asks for a one-shot `EtcdBackup`. Fulfilled if the name exists.
#[derive(Clone, Debug, PartialEq)]
pub struct Request {
    /// The policy, or the backup, whose settings it gets.
    pub policy: String,
    pub name: String,
    /// The tick.
    pub scheduled: Timestamp,
}

/// Backups that have the same settings, and are named after their times.
pub(crate) struct Series {
    /// See [`Request::policy`].
    pub settings: String,
    pub prefix: String,
}

impl From<&Policy> for Series {
    fn from(policy: &Policy) -> Series {
        Series {
            settings: policy.name.clone(),
            prefix: policy.name.clone(),
        }
    }
}

impl Series {
    fn request(&self, scheduled: Timestamp) -> Request {
        Request {
            policy: self.settings.clone(),
            name: child_name(&self.prefix, scheduled),
            scheduled,
        }
    }
}

/// What is due for a policy.
#[derive(Clone, Debug, PartialEq)]
pub struct Due {
    pub state: ScheduleState,
    pub create: Option<Request>,
    /// Names of the backups that retention no longer keeps, oldest first.
    pub prune: Vec<String>,
    /// The number of backups of earlier clusters, which retention leaves alone.
    pub inherited: usize,
}

/// Whether a policy starts a backup now, or why not.
#[derive(Clone, Debug, PartialEq)]
pub enum ScheduleState {
    /// This tick is due.
    Due(Timestamp),
    /// Waiting for the next tick.
    Waiting(Option<Timestamp>),
    /// `suspend: true`.
    Suspended,
    /// The previous backup is still in progress.
    Overlapping(String),
    /// The newest tick is older than `startingDeadlineSeconds`.
    Missed(Timestamp),
}

/// A backup that is newer than `since`, unless there is one or one is in progress. Retried a minute after a failure.
pub(crate) fn one_since(series: &Series, runs: &[Run], since: Timestamp, now: Timestamp) -> Option<Request> {
    let newest = runs
        .iter()
        .filter(|run| run.scheduled >= since && (run.verified || run.is_disputed() || run.phase != Phase::Completed))
        .max_by_key(|run| run.scheduled);
    match newest {
        None => Some(request_since(series, runs, since)),
        Some(run) if run.is_disputed() || matches!(run.phase, Phase::Failed | Phase::Unusable) => {
            let retry = run.scheduled.plus(Duration::from_secs(60));
            (now >= retry).then(|| series.request(retry))
        }
        Some(_) => None,
    }
}

/// Requests a backup that is not older than `since`. Names have minute resolution, so minutes in use are skipped.
pub(crate) fn request_since(series: &Series, runs: &[Run], since: Timestamp) -> Request {
    let mut request = series.request(since);
    while runs.iter().any(|run| run.name == request.name) {
        request = series.request(request.scheduled.plus(Duration::from_secs(60)));
    }
    request
}

/// What is due for one policy, given all backups of the cluster and when it was created.
pub fn plan(policy: &Policy, runs: &[Run], cluster_created: Option<Timestamp>, now: Timestamp) -> Due {
    let state = schedule_state(policy, runs, now);
    let create = match state {
        ScheduleState::Due(tick) => Some(Series::from(policy).request(tick)),
        _ => None,
    };

    let mut mine: Vec<&Run> = runs
        .iter()
        .filter(|run| run.policy.as_deref() == Some(&policy.name))
        .collect();
    mine.sort_by_key(|run| (run.is_from_the_future(now), Reverse((run.scheduled, &run.name))));
    let is_stored = |run: &&&Run| matches!(run.phase, Phase::Completed | Phase::Unusable);
    let newest = mine
        .iter()
        .find(is_stored)
        .map(|run| run.stored.clone())
        .unwrap_or_default();
    let lineage = Lineage {
        cluster_id: newest.cluster_id,
        since: cluster_created,
    };

    // A cluster that is created again with the same flags has the same id, but its revisions start again.
    let (own, inherited): (Vec<&Run>, Vec<&Run>) = mine
        .into_iter()
        .partition(|run| lineage.owns(run) && run.stored.revision <= newest.revision);

    Due {
        state,
        create,
        prune: if policy.suspended {
            Vec::new()
        } else {
            prune(policy, &own, now)
        },
        inherited: inherited.len(),
    }
}

/// Determines whether a backup is due. Only the latest tick since the last run counts, so earlier ones are not caught
/// up. With `immediate`, the creation of the policy counts as a tick.
fn schedule_state(policy: &Policy, runs: &[Run], now: Timestamp) -> ScheduleState {
    if policy.suspended {
        return ScheduleState::Suspended;
    }

    let mine = || runs.iter().filter(|run| run.policy.as_deref() == Some(&policy.name));
    // A run that was scheduled while the clock was ahead would suppress all ticks until its time.
    let last_tick = mine()
        .filter(|run| !run.is_from_the_future(now))
        .map(|run| run.scheduled)
        .max();
    let immediate = policy.immediate.then_some(policy.created);
    let tick = policy
        .ticks
        .iter()
        .copied()
        .chain(immediate)
        .filter(|tick| *tick >= policy.created && *tick <= now && last_tick.is_none_or(|last| *tick > last))
        .max();
    let Some(tick) = tick else {
        return ScheduleState::Waiting(policy.next_tick);
    };

    if policy
        .starting_deadline
        .is_some_and(|deadline| now.since(tick) > deadline)
    {
        return ScheduleState::Missed(tick);
    }
    match mine().find(|run| run.phase.open()) {
        Some(open) => ScheduleState::Overlapping(open.name.clone()),
        None => ScheduleState::Due(tick),
    }
}

/// Names of the backups that retention no longer keeps, oldest first; `runs` has the newest first. An unusable or
/// disputed backup may turn out to be good, so as many of them are kept, and they displace no good one. Failed backups
/// are deleted once they are older than every kept one.
fn prune(policy: &Policy, runs: &[&Run], now: Timestamp) -> Vec<String> {
    let mut stored = runs.to_vec();
    stored.retain(|run| matches!(run.phase, Phase::Completed | Phase::Unusable));
    // Revisions decide which backup is the last one, because a clock may have been wrong.
    stored.sort_by_key(|run| Reverse(run.stored.revision));

    let verified = || {
        stored
            .iter()
            .filter(|run| run.phase == Phase::Completed && run.verified)
    };
    // The newest run records that its tick was handled.
    let protected = [runs.first(), verified().next(), verified().find(|run| run.keys > 0)];
    let mut protected: Vec<&Run> = protected.into_iter().flatten().copied().collect();
    if let Some(continuous) = &policy.continuous {
        protected.extend(continuous.bases(&verified().copied().collect::<Vec<_>>(), now));
    }

    let (retention, mut oldest_kept, mut gone) = (&policy.retention, None, Vec::new());
    let (mut good, mut doubtful) = (0, 0);
    for run in &stored {
        let is_good = run.phase == Phase::Completed && !run.is_disputed();
        // Only newer good backups displace a good one. A doubtful one is displaced by enough newer ones of either kind.
        let newer = if is_good { good } else { good.max(doubtful) };
        let young = retention.max_age.is_none_or(|age| now.since(run.taken()) <= age);
        let is_retained = newer < retention.min_keep || (newer < retention.keep_last && young);
        if protected.contains(run) || is_retained {
            oldest_kept = Some(run.scheduled)
        } else {
            gone.push(run)
        }
        good += u32::from(is_good);
        doubtful += u32::from(!is_good);
    }

    for (newer, run) in runs.iter().filter(|run| run.phase == Phase::Failed).enumerate() {
        if !protected.contains(run) && (newer >= FAILED_MAX || Some(run.scheduled) < oldest_kept) {
            gone.push(run);
        }
    }

    gone.sort_by_key(|run| (run.scheduled, &run.name));
    gone.into_iter().map(|run| run.name.clone()).collect()
}

/// The most recently completed verified backup of a cluster, by revision if two completed at the same time.
pub(crate) fn newest_verified(runs: &[Run], lineage: Lineage) -> Option<&Run> {
    let usable = runs
        .iter()
        .filter(|run| run.phase == Phase::Completed && run.verified && lineage.owns(run));
    usable.max_by_key(|run| (run.completed, run.stored.revision, &run.name))
}

/// `<policy>-<YYYYMMDDHHMM in UTC>`.
pub fn child_name(policy: &str, tick: Timestamp) -> String {
    format!("{policy}-{}", tick.calendar().strftime("%Y%m%d%H%M"))
}

/// Whether a backup has the name of a policy's backup, see [`child_name`]. Anything may follow the time.
pub fn is_created_by(backup: &str, policy: &str) -> bool {
    let rest = backup.strip_prefix(policy).and_then(|rest| rest.strip_prefix('-'));
    let tick = rest.and_then(|rest| rest.get(..12));
    tick.is_some_and(|tick| tick.bytes().all(|byte| byte.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60;
    const HOUR: u64 = 3600;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_seconds(seconds)
    }

    fn policy(ticks: &[u64]) -> Policy {
        Policy {
            name: "nightly".into(),
            created: at(1000),
            ticks: ticks.iter().map(|t| at(*t)).collect(),
            next_tick: Some(at(1_000_000)),
            starting_deadline: None,
            immediate: false,
            suspended: false,
            verifies: true,
            continuous: None,
            read_failure: None,
            retention: Retention {
                keep_last: 2,
                max_age: None,
                min_keep: 1,
            },
        }
    }

    fn run(scheduled: u64, phase: Phase, verified: bool) -> Run {
        Run {
            name: child_name("nightly", at(scheduled)),
            policy: Some("nightly".into()),
            scheduled: at(scheduled),
            phase,
            completed: (phase == Phase::Completed).then(|| at(scheduled + 30)),
            verified,
            stored: Fingerprint {
                revision: scheduled as i64 * i64::from(phase == Phase::Completed),
                ..Fingerprint::default()
            },
            ..Run::default()
        }
    }

    #[test]
    fn names_contain_the_utc_minute() {
        assert_eq!(child_name("nightly", at(0)), "nightly-197001010000");
        assert_eq!(child_name("p", at(951_782_399)), "p-200002282359");
        assert_eq!(child_name("p", at(951_782_400)), "p-200002290000");
        assert_eq!(child_name("p", at(1_790_000_000)), "p-202609211413");
    }

    #[test]
    fn catches_up_only_the_newest_missed_tick() {
        let policy = policy(&[HOUR, 2 * HOUR, 3 * HOUR]);
        assert_eq!(
            schedule_state(&policy, &[], at(3 * HOUR + 5)),
            ScheduleState::Due(at(3 * HOUR))
        );
    }

    #[test]
    fn never_repeats_a_tick_after_a_failure() {
        let policy = policy(&[HOUR]);
        let runs = [run(HOUR, Phase::Failed, false)];
        assert_eq!(plan(&policy, &runs, None, at(HOUR + 5)).create, None);
    }

    #[test]
    fn skips_overlapping_and_late_ticks() {
        let mut policy = policy(&[HOUR, 2 * HOUR]);
        let runs = [run(HOUR, Phase::Running, false)];
        let overlap = ScheduleState::Overlapping("nightly-197001010100".into());
        assert_eq!(schedule_state(&policy, &runs, at(2 * HOUR)), overlap);
        policy.starting_deadline = Some(Duration::from_secs(MINUTE));
        assert_eq!(
            schedule_state(&policy, &[], at(2 * HOUR + 2 * MINUTE)),
            ScheduleState::Missed(at(2 * HOUR))
        );
        policy.suspended = true;
        assert_eq!(schedule_state(&policy, &[], at(2 * HOUR)), ScheduleState::Suspended);
    }

    #[test]
    fn immediate_backup_is_taken_once() {
        let mut policy = policy(&[]);
        policy.immediate = true;
        assert_eq!(schedule_state(&policy, &[], at(1001)), ScheduleState::Due(at(1000)));
        assert_eq!(
            schedule_state(&policy, &[run(1000, Phase::Completed, true)], at(1100)),
            ScheduleState::Waiting(policy.next_tick)
        );
    }

    #[test]
    fn link_shows_the_known_revision_with_either_margin() {
        use crate::backups::resolver::{REBUILD_MARGIN, REVISION_MARGIN};
        let known = |start: i64| Parent::decode(&format!("x_a_5_{start}")).unwrap().known_revision();
        for margin in [REVISION_MARGIN, REBUILD_MARGIN] {
            for revision in [5, 9, 3 * REVISION_MARGIN] {
                assert_eq!(known(revision + margin), revision);
            }
        }
        assert_eq!(known(6), 5);
    }

    #[test]
    fn retention_keeps_newest_and_last_verified() {
        let policy = policy(&[]);
        let runs = [
            run(2 * HOUR, Phase::Completed, true),
            run(3 * HOUR, Phase::Completed, true),
            run(4 * HOUR, Phase::Completed, false),
            run(5 * HOUR, Phase::Completed, false),
            run(6 * HOUR, Phase::Failed, false),
        ];
        assert_eq!(plan(&policy, &runs, None, at(7 * HOUR)).prune, ["nightly-197001010200"]);
    }

    #[test]
    fn disputed_backups_displace_none_and_are_taken_again() {
        let disputed = |hour| Run {
            problem: Some("the members disagree".into()),
            ..run(hour * HOUR, Phase::Completed, false)
        };
        let mut runs = Vec::from([2, 3].map(|hour| run(hour * HOUR, Phase::Completed, true)));
        runs.extend([4, 5].map(disputed));
        assert!(plan(&policy(&[]), &runs, None, at(7 * HOUR)).prune.is_empty());
        let next = one_since(&Series::from(&policy(&[])), &runs, at(4 * HOUR), at(7 * HOUR));
        assert_eq!(next.map(|request| request.scheduled), Some(at(5 * HOUR + MINUTE)));
    }

    #[test]
    fn unusable_and_failed_backups_do_not_pile_up() {
        for (phase, kept) in [(Phase::Unusable, 2), (Phase::Failed, FAILED_MAX)] {
            let runs = Vec::from_iter((1..=100).map(|hour| run(hour * HOUR, phase, true)));
            assert_eq!(plan(&policy(&[]), &runs, None, at(100 * HOUR)).prune.len(), 100 - kept);
        }
    }

    #[test]
    fn backup_from_a_fast_clock_stops_neither_the_schedule_nor_retention() {
        let runs = [stored(900, 1, 5, 9), stored(2, 1, 6, 9), stored(3, 1, 7, 9)];
        let due = plan(&policy(&[4 * HOUR]), &runs, None, at(4 * HOUR));
        assert_eq!(
            (due.state, due.prune),
            (ScheduleState::Due(at(4 * HOUR)), vec![runs[0].name.clone()])
        );
    }

    #[test]
    fn max_age_respects_min_keep() {
        let mut policy = policy(&[]);
        policy.retention = Retention {
            keep_last: 10,
            max_age: Some(Duration::from_secs(HOUR)),
            min_keep: 2,
        };
        let runs: Vec<Run> = (1..=4).map(|n| run(n * HOUR, Phase::Completed, true)).collect();
        let late = at(100 * HOUR);
        assert_eq!(
            plan(&policy, &runs, None, late).prune,
            ["nightly-197001010100", "nightly-197001010200"]
        );
    }

    #[test]
    fn requests_one_backup_and_retries_failures() {
        let series = Series::from(&policy(&[HOUR]));
        let request = |runs: &[Run], now| one_since(&series, runs, at(2 * HOUR), at(now));
        let create = |scheduled| Request {
            policy: "nightly".into(),
            name: child_name("nightly", at(scheduled)),
            scheduled: at(scheduled),
        };
        assert_eq!(request(&[], 2 * HOUR), Some(create(2 * HOUR)));

        // A backup from earlier in the same minute has the name.
        let earlier = Run {
            scheduled: at(2 * HOUR - 1),
            ..run(2 * HOUR, Phase::Completed, true)
        };
        assert_eq!(request(&[earlier], 2 * HOUR), Some(create(2 * HOUR + MINUTE)));

        assert_eq!(request(&[run(2 * HOUR, Phase::Running, false)], 2 * HOUR + 9), None);
        let (failed, retry) = ([run(2 * HOUR, Phase::Failed, false)], 2 * HOUR + MINUTE);
        assert_eq!(request(&failed, 2 * HOUR + 9), None);
        assert_eq!(request(&failed, retry), Some(create(retry)));
    }

    #[test]
    fn policy_is_overdue_after_two_ticks_without_backup() {
        let policy = policy(&[HOUR, 2 * HOUR]);
        assert!(!policy.overdue_after(at(HOUR + 30)));
        assert!(policy.overdue_after(at(HOUR - 30)));
    }

    #[test]
    fn newest_verified_ignores_unverified_and_failed() {
        let runs = [
            run(HOUR, Phase::Completed, true),
            run(2 * HOUR, Phase::Completed, false),
            run(3 * HOUR, Phase::Failed, false),
        ];
        assert_eq!(
            newest_verified(
                &runs,
                Lineage {
                    cluster_id: None,
                    since: None
                }
            )
            .map(|r| r.scheduled),
            Some(at(HOUR))
        );
    }

    fn stored(hour: u64, cluster: u64, revision: i64, keys: u64) -> Run {
        let stored = Fingerprint {
            cluster_id: Some(ClusterId(cluster)),
            revision,
            checksum: String::new(),
        };
        Run {
            stored,
            keys,
            ..run(hour * HOUR, Phase::Completed, true)
        }
    }

    #[test]
    fn a_new_cluster_does_not_prune_the_backups_of_its_predecessor() {
        // With another id, and with the same one.
        for id in [2, 1] {
            let mut runs = vec![stored(1, 1, 500, 9), stored(2, 1, 600, 9)];
            runs.extend((3..=5).map(|hour| stored(hour, id, 1, 0)));
            let due = plan(&policy(&[]), &runs, Some(at(3 * HOUR)), at(6 * HOUR));
            assert_eq!((due.prune, due.inherited), (vec!["nightly-197001010300".to_owned()], 2));
        }
    }

    #[test]
    fn retention_continues_after_a_recovery() {
        let runs = [stored(1, 1, 5, 9), stored(2, 2, 1000, 9), stored(3, 2, 1001, 9)];
        assert_eq!(
            plan(&policy(&[]), &runs, Some(at(0)), at(4 * HOUR)).prune,
            ["nightly-197001010100"]
        );
    }

    #[test]
    fn empty_and_unusable_backups_do_not_push_out_the_last_good_one() {
        let emptied = [stored(1, 1, 5, 9), stored(2, 1, 6, 0), stored(3, 1, 7, 0)];
        let mut sealed = [stored(1, 1, 5, 9), stored(2, 1, 6, 9), stored(3, 1, 7, 9)];
        (sealed[0].phase, sealed[1].phase) = (Phase::Unusable, Phase::Unusable);
        for runs in [emptied, sealed] {
            assert_eq!(plan(&policy(&[]), &runs, None, at(4 * HOUR)).prune, [""; 0]);
        }
    }

    #[test]
    fn suspended_policy_prunes_nothing() {
        let mut policy = policy(&[]);
        let runs = [1, 2, 3].map(|hour| run(hour * HOUR, Phase::Completed, true));
        assert_eq!(plan(&policy, &runs, None, at(4 * HOUR)).prune, [runs[0].name.clone()]);
        policy.suspended = true;
        assert!(plan(&policy, &runs, None, at(4 * HOUR)).prune.is_empty());
    }

    #[test]
    fn origin_outlasts_later_restores() {
        let from = |origin: Option<&str>| Provenance {
            origin: origin.map(str::to_owned),
            ..Provenance::default()
        };
        let created = from(Some("first"));
        assert_eq!(created.after(None), created);
        for later in [None, Some("second")] {
            assert_eq!(from(later).after(Some(&created)), created);
        }
    }
}
