//! Decisions about a continuous backup: what it can restore, which snapshots it needs, and when it needs a new one.
//!
//! Invariant: retention keeps a snapshot from which every time of the retention window can be reached.

use super::backup::{Policy, Request, Run, child_name};
use super::resolver::graph::Share;
use crate::prelude::*;
use crate::{ClusterId, Timestamp, backoff};
use core::fmt;
use core::time::Duration;

/// A recorder that works stores a segment at least this often, even if its cluster is idle.
pub const SEGMENT_PAUSE_MAX: Duration = Duration::from_secs(300);

/// One snapshot is kept in each of this many parts of the window, so that its start can advance.
const SLOTS: u64 = 4;
/// The pause before an unscheduled snapshot. It doubles with each snapshot of the last [`PAUSE_MAX`].
const PAUSE: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// How far the archive is replayed on top of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The last archived revision. A hole before it is an error.
    Latest,
    Revision(i64),
    Time(Timestamp),
}

impl Target {
    /// The form in journals, annotations and arguments.
    pub fn encode(self) -> String {
        match self {
            Target::Latest => "latest".to_owned(),
            Target::Revision(revision) => revision.to_string(),
            Target::Time(time) => time.exact(),
        }
    }

    pub fn decode(text: &str) -> Option<Target> {
        if text == "latest" {
            return Some(Target::Latest);
        }
        if let Ok(revision @ 0..) = text.parse() {
            return Some(Target::Revision(revision));
        }
        let time = text.parse::<jiff::Timestamp>().ok()?;
        Some(Target::Time(Timestamp(u64::try_from(time.as_millisecond()).ok()?)))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Latest => f.write_str("the last archived revision"),
            Target::Revision(revision) => write!(f, "revision {revision}"),
            Target::Time(time) => f.write_str(&time.exact()),
        }
    }
}

impl serde::Serialize for Target {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.encode())
    }
}

impl<'de> serde::Deserialize<'de> for Target {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Target, D::Error> {
        let text = String::deserialize(deserializer)?;
        Target::decode(&text).ok_or_else(|| serde::de::Error::custom(format!("{text:?} is not a revision or a time")))
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Continuous {
    /// How far back a restore must be possible.
    pub retention: Duration,
    /// Oldest first.
    pub windows: Vec<Window>,
    /// The last archived revision, and up to when the archive is complete.
    pub recorded: Option<(i64, Timestamp)>,
}

/// Revisions that can be restored.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Window {
    pub cluster_id: Option<ClusterId>,
    pub timeline: String,
    pub first: i64,
    pub last: i64,
    pub from: Timestamp,
    pub to: Timestamp,
    /// Whether the times in between can be restored too.
    pub is_timed: bool,
    /// Name of the oldest backup that leads to it.
    pub base: String,
}

impl Window {
    /// The window of a single snapshot.
    pub fn instant(cluster_id: ClusterId, revision: i64, time: Timestamp) -> Window {
        Window {
            cluster_id: Some(cluster_id),
            first: revision,
            last: revision,
            from: time,
            to: time,
            is_timed: true,
            ..Window::default()
        }
    }

    /// The part that belongs to a cluster.
    pub fn clipped(&self, share: &Share) -> Option<Window> {
        if self.cluster_id != Some(share.id) || self.first > share.last_revision || self.from > share.until {
            return None;
        }
        Some(Window {
            last: self.last.min(share.last_revision),
            to: self.to.min(share.until),
            // The time of the last revision is unknown.
            is_timed: self.is_timed && self.last <= share.last_revision,
            ..self.clone()
        })
    }

    pub fn contains(&self, target: Target) -> bool {
        match target {
            Target::Revision(revision) => (self.first..=self.last).contains(&revision),
            Target::Time(time) => self.is_timed && (self.from..=self.to).contains(&time),
            Target::Latest => false,
        }
    }
}

impl Continuous {
    /// The backups that retention must keep. `runs` are the completed ones, newest first.
    pub(crate) fn bases<'a>(&self, runs: &[&'a Run], now: Timestamp) -> Vec<&'a Run> {
        let length = u64::try_from(self.retention.as_millis()).unwrap_or(u64::MAX);
        let slot = |run: &Run| run.taken().0 / (length / SLOTS).max(1);
        let oldest_inside = runs.iter().rposition(|run| now.since(run.taken()) < self.retention);
        let inside = oldest_inside.map_or(0, |index| index + 1);
        let needed = |(index, run): &(usize, &&Run)| {
            let is_first_of_slot = runs.get(index + 1).is_none_or(|older| slot(older) != slot(run));
            *index == inside || is_first_of_slot || self.windows.iter().any(|window| window.base == run.name)
        };
        runs.iter()
            .enumerate()
            .take(inside + 1)
            .filter(needed)
            .map(|(_, run)| *run)
            .collect()
    }
}

/// A snapshot outside the schedule, unless one is in progress or too many were taken recently. Those from before the
/// restore that made the cluster id `restored` do not count.
pub fn extra_snapshot(policy: &Policy, runs: &[Run], restored: Option<ClusterId>, now: Timestamp) -> Option<Request> {
    let counts = |run: &&Run| {
        run.stored
            .cluster_id
            .zip(restored)
            .is_none_or(|(stored, current)| stored == current)
    };
    let recent = runs
        .iter()
        .filter(counts)
        .filter(|run| !run.is_from_the_future(now) && now.since(run.scheduled) < PAUSE_MAX);
    let pause = backoff::doubled(PAUSE, recent.clone().count().min(9) as u32);
    let must_wait = recent
        .into_iter()
        .any(|run| now.since(run.completed.filter(|at| *at <= now).unwrap_or(run.scheduled)) < pause)
        || runs.iter().any(|run| run.phase.open());
    (!must_wait).then(|| Request {
        policy: policy.name.clone(),
        name: format!("{}{:02}", child_name(&policy.name, now), now.0 / 1000 % 60),
        scheduled: now,
    })
}

/// The last window before a target, one that has only the revisions of its time, and the first one after it.
pub fn neighbours(windows: &[Window], target: Target) -> [Option<&Window>; 3] {
    let is_before = |window: &&Window| match target {
        Target::Time(time) => window.to <= time,
        Target::Revision(revision) => window.last <= revision,
        Target::Latest => true,
    };
    let is_time = matches!(target, Target::Time(_));
    let usable = || windows.iter().filter(|window| window.is_timed || !is_time);
    let before = usable().filter(is_before).max_by_key(|window| (window.to, window.last));
    let after = usable()
        .filter(|window| !is_before(window))
        .min_by_key(|window| window.from);
    let untimed = windows.iter().find(|window| {
        !window.is_timed && matches!(target, Target::Time(time) if (window.from..=window.to).contains(&time))
    });
    [before, untimed, after]
}

/// Why no window contains the target, with the nearest targets that work.
pub fn refusal(windows: &[Window], target: Target) -> String {
    let [before, untimed, after] = neighbours(windows, target);
    let point = |window: &Window, revision: i64, time: Timestamp| {
        if window.is_timed {
            format!("{} (revision {revision})", time.exact())
        } else {
            format!("revision {revision}")
        }
    };
    let mut nearest: Vec<String> = before
        .map(|window| point(window, window.last, window.to))
        .into_iter()
        .collect();
    nearest.extend(after.map(|window| point(window, window.first, window.from)));

    let why = match (untimed, before, after) {
        (Some(window), ..) => format!(
            "the cluster was stopped or the recorder was behind then, so the writes have no timestamps. Each revision \
             from {} to {} can be restored",
            window.first, window.last
        ),
        (None, None, None) => "there is no backup".to_owned(),
        (None, None, _) => "it is before the oldest backup".to_owned(),
        (None, _, None) => "it is later than the last restorable point".to_owned(),
        (None, ..) => "it is in a gap of the backups".to_owned(),
    };

    if nearest.is_empty() {
        format!("{target} cannot be restored: {why}")
    } else {
        format!(
            "{target} cannot be restored: {why}. Nearest targets: {}",
            nearest.join(" and ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::backups::backup::{self, Phase, Retention};

    const HOUR: u64 = 3_600_000;

    #[test]
    fn retention_always_covers_the_window_with_few_snapshots() {
        let policy = Policy {
            name: "p".into(),
            created: Timestamp(0),
            ticks: Vec::new(),
            next_tick: None,
            starting_deadline: None,
            immediate: false,
            suspended: false,
            verifies: true,
            retention: Retention {
                keep_last: 2,
                max_age: Some(Duration::from_millis(24 * HOUR)),
                min_keep: 1,
            },
            read_failure: None,
            continuous: Some(Continuous {
                retention: Duration::from_millis(24 * HOUR),
                ..Continuous::default()
            }),
        };
        let mut runs: Vec<Run> = Vec::new();
        for hour in 0..200 {
            let now = Timestamp(hour * HOUR);
            let (name, policy_name) = (format!("p-{hour}"), Some("p".to_owned()));
            runs.push(Run {
                name,
                policy: policy_name,
                scheduled: now,
                completed: Some(now),
                phase: Phase::Completed,
                verified: true,
                keys: 1,
                ..Run::default()
            });
            let pruned = backup::plan(&policy, &runs, None, now).prune;
            runs.retain(|run| !pruned.contains(&run.name));
            let oldest = hour - runs[0].scheduled.0 / HOUR;
            assert!(
                (hour.min(24)..=30).contains(&oldest) && runs.len() <= 7,
                "hour {hour}: {oldest} h, {} snapshots",
                runs.len()
            );
        }
    }

    #[test]
    fn refusal_names_the_nearest_targets() {
        let window = |first, last, from, to| Window {
            first,
            last,
            from: Timestamp(from),
            to: Timestamp(to),
            is_timed: true,
            ..Window::default()
        };
        let windows = [window(1, 5, 0, 1500), window(9, 12, 60_000, 70_000)];
        for target in [Target::Time(Timestamp(30_000)), Target::Revision(7)] {
            let expected = "in a gap of the backups. Nearest targets: 1970-01-01T00:00:01.5Z (revision 5) and \
                1970-01-01T00:01:00Z (revision 9)";
            assert!(
                refusal(&windows, target).ends_with(expected),
                "{}",
                refusal(&windows, target)
            );
            assert_eq!(Target::decode(&target.encode()), Some(target));
        }
    }
}
