//! Finds the snapshot and the segments that lead to a target.
//!
//! Invariant: a point has exactly the requested revision. Only [`Target::AtLeast`] accepts what is left of a damaged archive.

use super::Catalog;
use super::refusal::{Refusal, Shortfall};
use crate::planner::Timestamp;
use crate::planner::backup::Parent;
use crate::planner::continuous::{self, Target};
use archive::recorder::{HEARTBEAT, TOLERANCE};
use archive::segment::Kind;
use archive::timeline::Lookup;
use archive::{Base, Segment, Timeline};

/// A state that can be restored.
#[derive(Clone, Debug)]
pub struct Point {
    pub base: Base,
    /// Directory of the timeline; `None` if the snapshot has the revision.
    pub timeline: Option<String>,
    pub revision: i64,
    /// What the user should know about it.
    pub notes: Vec<String>,
}

impl Point {
    pub fn snapshot(base: &Base) -> Point {
        Point {
            base: base.clone(),
            timeline: None,
            revision: base.revision,
            notes: Vec::new(),
        }
    }

    /// Starts from the newest snapshot that leads to the revision.
    pub fn replayed(timeline: &Timeline, bases: &[Base], revision: i64) -> Option<Point> {
        let leads_there = |base: &&Base| base.revision <= revision && timeline.reach(base.revision) >= revision;
        let base = timeline.bases(bases).into_iter().rfind(leads_there)?;
        let changed = timeline
            .auth_changed(revision - 1)
            .filter(|changed| *changed > base.started);
        let note = changed.map(|changed| {
            let time = Timestamp(changed).exact();
            format!("users and roles are those of the snapshot; they changed at {time}")
        });
        Some(Point {
            base: base.clone(),
            timeline: (revision > base.revision).then(|| timeline.directory.clone()),
            revision,
            notes: Vec::from_iter(note),
        })
    }

    /// The same for the revision that the cluster had at a time. Users and leases change without a revision, so a later snapshot of
    /// that revision is used only if no earlier one exists, or if only the later one has the users of that time.
    pub fn replayed_at(timeline: &Timeline, bases: &[Base], revision: i64, time: u64) -> Option<Point> {
        let read_at = |base: &Base| if base.started > 0 { base.started } else { base.taken };
        let own = timeline.bases(bases).into_iter().cloned();
        let (earlier, later): (Vec<Base>, Vec<Base>) = own.partition(|base| read_at(base) <= time);
        let earlier = Point::replayed(timeline, &earlier, revision);
        let is_outdated = |point: &Point| timeline.auth_changed_between(read_at(&point.base), time);
        if earlier.as_ref().is_some_and(|point| !is_outdated(point)) {
            return earlier;
        }
        let first_later = later
            .chunks(1)
            .find_map(|base| Point::replayed(timeline, base, revision));
        let is_better = |point: &Point| earlier.is_none() || !timeline.auth_changed_between(time, read_at(&point.base));
        let (mut point, note) = match first_later.filter(is_better) {
            Some(point) => (
                point,
                "users, roles and leases are those of the snapshot, which was taken after the target",
            ),
            None => (
                earlier?,
                "users and roles are those of the snapshot; they changed before the target",
            ),
        };
        if point.notes.is_empty() {
            point.notes.push(note.to_owned());
        }
        Some(point)
    }
}

#[derive(Debug)]
pub enum Resolution<'a> {
    Point(Point),
    /// The revision is that of the last change up to the time in this segment, but at least `first`.
    Read {
        timeline: &'a Timeline,
        segment: &'a Segment,
        first: i64,
    },
    /// With `is_due`, a recorder is about to upload the target.
    Refused {
        why: Refusal,
        is_due: bool,
    },
}

/// The time in the name of a policy's backup: `POLICY-YYYYMMDDHHMM`.
fn scheduled_at(artifact: &str) -> Option<u64> {
    let name = artifact.rsplit('/').next()?;
    let is_tick = |word: &&str| [12, 14].contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_digit());
    let tick = name.split(['-', '.']).find(is_tick)?;
    let time = jiff::civil::DateTime::strptime("%Y%m%d%H%M", tick.get(..12)?).ok()?;
    Some(super::milliseconds(
        time.to_zoned(jiff::tz::TimeZone::UTC).ok()?.timestamp(),
    ))
}

impl Catalog<'_> {
    pub fn resolve(&self, target: Target, now: Timestamp) -> Resolution<'_> {
        let found = match target {
            Target::Latest | Target::AtLeast(_) => match self.latest(target) {
                Ok(point) => Some(Resolution::Point(point)),
                Err(why) => return Resolution::Refused { why, is_due: false },
            },
            Target::Revision(_) | Target::Time(_) => self.exact(target, now),
        };
        let is_due = |tip: &Segment| match target {
            Target::Time(time) => time.0 > tip.to && now.0 < time.0 + 60_000,
            _ => matches!(target, Target::Revision(revision) if revision > tip.last) && now.0 < tip.to + HEARTBEAT,
        };
        found.unwrap_or_else(|| Resolution::Refused {
            why: Refusal::OutsideWindows(continuous::refusal(&self.windows(), target)),
            is_due: self.timelines.last().and_then(Timeline::tip).is_some_and(is_due),
        })
    }

    fn latest(&self, target: Target) -> Result<Point, Refusal> {
        let newest = self.line.last().ok_or(Refusal::NoUsableBackup)?;
        let has_snapshot = |id| self.stored_bases.iter().any(|base| base.cluster_id == id);
        let mut point = match newest.unchanged_parent() {
            _ if self.is_pinned => self.end_of(None, target)?,
            _ if has_snapshot(newest.cluster_id) => self.end_of(Some(newest.cluster_id), target)?,
            Some(parent) => self
                .at_revision(parent.cluster_id, parent.revision)
                .ok_or(Refusal::ParentMissing {
                    revision: parent.revision,
                })?,
            None => {
                // A recovery from a surviving member keeps the parent of the branch before it, which has later states.
                let is_new = |parent: &&Parent| {
                    self.line
                        .iter()
                        .rev()
                        .skip(1)
                        .all(|before| before.parent.as_ref() != Some(*parent))
                };
                return Err(Refusal::BranchWithoutSnapshot {
                    cluster_id: newest.cluster_id,
                    since: Timestamp(newest.from),
                    last_revision: newest.last_revision,
                    restored_from: newest.parent.as_ref().filter(is_new).map(|parent| parent.revision),
                });
            }
        };
        let reached = self.time_of(&point).max(newest.to);
        let directory = point.base.name.rsplit_once('/').map_or("", |(directory, _)| directory);
        for (artifact, why) in self.contents.unreadable.iter().filter(|_| !self.is_pinned) {
            let is_beside = artifact.rsplit_once('/').map_or("", |(directory, _)| directory) == directory;
            match scheduled_at(artifact) {
                Some(time) if is_beside && time > reached && target == Target::Latest => {
                    return Err(Refusal::NewerUnreadable {
                        cause: why.clone(),
                        reached: point.revision,
                    });
                }
                // A name has only the minute.
                time if is_beside && time.is_none_or(|time| time + 60_000 > reached) => {
                    point.notes.push(format!("{artifact} may be newer, but cannot be read"));
                }
                _ => {}
            }
        }
        Ok(point)
    }

    /// The last time at which the cluster is known to have had the revision of a point.
    fn time_of(&self, point: &Point) -> u64 {
        let own = self
            .timelines
            .iter()
            .filter(|timeline| timeline.id.cluster_id == point.base.cluster_id);
        let segments = own.flat_map(Timeline::segments);
        let times = segments
            .filter(|segment| segment.last == point.revision)
            .map(|segment| segment.to);
        times.fold(point.base.taken, u64::max)
    }

    fn is_encrypted(&self, base: &Base) -> bool {
        let manifest = self.contents.manifests.get(&base.name);
        manifest.is_some_and(|manifest| manifest.encryption.is_some())
    }

    /// The cluster id of the newest encrypted snapshot, if the latest state must be found among encrypted data only. Anyone who can
    /// write to the store can forge the rest.
    pub fn encrypted_branch(&self) -> Option<u64> {
        let is_in_line = |base: &&Base| self.line.iter().any(|branch| branch.cluster_id == base.cluster_id);
        let encrypted = self
            .stored_bases
            .iter()
            .filter(is_in_line)
            .filter(|base| self.is_encrypted(base));
        let newest = encrypted.max_by_key(|base| base.taken)?;
        (!self.is_pinned && !self.contents.key_ids.is_empty()).then_some(newest.cluster_id)
    }

    /// The last state of a branch, or that to which the newest snapshot leads.
    fn end_of(&self, cluster_id: Option<u64>, target: Target) -> Result<Point, Refusal> {
        let is_own = |base: &&Base| cluster_id.is_none_or(|id| id == base.cluster_id);
        let bases: Vec<Base> = self.bases.iter().filter(is_own).cloned().collect();
        let newest = bases.last().ok_or(Refusal::NoUsableBackup)?;
        let owners = self
            .timelines
            .iter()
            .filter(|timeline| timeline.bases(&bases).contains(&newest));
        let owner = owners.max_by_key(|timeline| timeline.reach(newest.revision));
        let point = owner.and_then(|timeline| Point::replayed(timeline, &bases, timeline.reach(newest.revision)));
        let mut point = point.unwrap_or_else(|| Point::snapshot(newest));
        let (reached, time) = (point.revision, self.time_of(&point));

        // What is stored, whether it is usable or not.
        let later = self.stored_bases.iter().filter(is_own);
        let mut stored = later
            .filter(|base| base.taken > newest.taken)
            .map(|base| base.revision)
            .max();
        for timeline in self.contents.stored_timelines() {
            let is_own = timeline.id.cluster_id == newest.cluster_id && self.lineage.has_timeline(&timeline);
            let Some(tip) = timeline.tip().filter(|tip| is_own && tip.to > newest.taken) else {
                continue;
            };
            // A cluster that is restored by hand may keep its id.
            if timeline.id.start > time && tip.last < reached && target == Target::Latest {
                return Err(Refusal::WentBack {
                    revision: tip.last,
                    since: Timestamp(timeline.id.start),
                });
            }
            stored = stored.max(Some(tip.last));
        }
        let stored = stored.unwrap_or(reached);
        let shortfall = |needed| Shortfall { needed, reached };
        match target {
            Target::AtLeast(needed) if reached < needed => Err(Refusal::BelowMinimum(shortfall(needed))),
            Target::Latest if reached < stored => Err(Refusal::LatestIncomplete(shortfall(stored))),
            _ => {
                point
                    .notes
                    .extend((reached < stored).then(|| shortfall(stored).to_string()));
                Ok(point)
            }
        }
    }

    fn at_revision(&self, cluster_id: u64, revision: i64) -> Option<Point> {
        let mut own = self
            .timelines
            .iter()
            .rev()
            .filter(|timeline| timeline.id.cluster_id == cluster_id);
        let is_it = |base: &&Base| (base.cluster_id, base.revision) == (cluster_id, revision);
        let snapshot = || self.bases.iter().rfind(is_it).map(Point::snapshot);
        own.find_map(|timeline| Point::replayed(timeline, &self.bases, revision))
            .or_else(snapshot)
    }

    fn exact(&self, target: Target, now: Timestamp) -> Option<Resolution<'_>> {
        let is_in_line = |id: u64| self.line.iter().any(|branch| branch.cluster_id == id);
        let since = self.line.iter().map(|branch| branch.from).min().unwrap_or(0);
        // The other side of a fork has other data at the same time.
        let may_have = |id: u64| is_in_line(id) || !matches!(target, Target::Time(time) if time.0 >= since);
        let mut timelines: Vec<&Timeline> = self
            .timelines
            .iter()
            .filter(|timeline| may_have(timeline.id.cluster_id))
            .collect();
        timelines.sort_by_key(|timeline| is_in_line(timeline.id.cluster_id));
        for timeline in timelines.iter().rev().copied() {
            let windows = timeline.windows(&self.bases);
            let contains = |window: &&archive::Window| self.contents.window(timeline, window).contains(target);
            let Some(window) = windows.iter().rfind(contains) else {
                continue;
            };
            let point = match target {
                Target::Time(time) => match timeline.lookup(window, time.0) {
                    Lookup::Revision(revision) => Point::replayed_at(timeline, &self.bases, revision, time.0),
                    Lookup::Read(segment) => {
                        let first = window.first;
                        return Some(Resolution::Read {
                            timeline,
                            segment,
                            first,
                        });
                    }
                },
                Target::Revision(revision) => Point::replayed(timeline, &self.bases, revision),
                Target::Latest | Target::AtLeast(_) => None,
            };
            return point.map(Resolution::Point);
        }
        let is_target = |base: &&Base| {
            may_have(base.cluster_id)
                && [Target::Revision(base.revision), Target::Time(Timestamp(base.taken))].contains(&target)
        };
        let idle = || self.idle_point(timelines.last()?, target, now);
        self.bases
            .iter()
            .rfind(is_target)
            .map(Point::snapshot)
            .or_else(idle)
            .map(Resolution::Point)
    }

    /// An idle cluster gets few segments, so none may follow the target. Its recorder would have stored the next write at once.
    fn idle_point(&self, timeline: &Timeline, target: Target, now: Timestamp) -> Option<Point> {
        let Target::Time(Timestamp(time)) = target else {
            return None;
        };
        let tip = timeline.tip().filter(|tip| tip.kind == Kind::Idle)?;
        let is_covered = (tip.to..=tip.to + HEARTBEAT + TOLERANCE).contains(&time) && now.0 >= time + TOLERANCE;
        // A later snapshot or branch shows that the recorder has missed something.
        let newest = self.line.last()?;
        let is_complete = (newest.cluster_id, newest.last_revision) == (timeline.id.cluster_id, tip.last);
        let point = Point::replayed_at(timeline, &self.bases, tip.last, time);
        let mut point = point.filter(|point| is_covered && is_complete && point.base.started <= time)?;
        let since = Timestamp(tip.to).exact();
        point.notes.push(format!(
            "the cluster was idle at {since}, and the archive has no later write"
        ));
        Some(point)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_gets_the_snapshot_with_its_users() {
        // The revision stays 5, and the users change at the times 20 and 40.
        let key = |(from, auth)| {
            let segment = Segment {
                after: 5,
                last: 5,
                from,
                to: from + 20,
                auth,
                ..Segment::default()
            };
            format!("db/p.archive/1-0/{}", segment.name())
        };
        let keys = [(0, 1), (20, 2), (40, 3)].map(key);
        let timeline = Timeline::parse(keys.iter().map(String::as_str)).remove(0);
        let base = |started: &u64| Base {
            cluster_id: 1,
            revision: 5,
            started: *started,
            taken: started + 1,
            ..Base::default()
        };
        let chosen = |snapshots: &[u64], time| {
            let point = Point::replayed_at(&timeline, &Vec::from_iter(snapshots.iter().map(base)), 5, time).unwrap();
            (point.base.started, !point.notes.is_empty())
        };
        assert_eq!(chosen(&[5, 25, 45], 15), (5, false));
        assert_eq!(chosen(&[5, 25, 45], 22), (25, true));
        assert_eq!(chosen(&[5, 25, 45], 35), (25, false));
        assert_eq!(chosen(&[5, 45], 35), (5, true));
        assert_eq!(chosen(&[25, 45], 15), (25, true));
    }
}
