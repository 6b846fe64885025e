//! Finds the snapshot and the segments that lead to a state of one branch.

use super::{Contents, base};
use crate::planner::continuous::{Target, Window};
use crate::planner::resolver::{Doubt, Note, Part, Route};
use crate::planner::{ClusterId, Timestamp};
use archive::recorder::{HEARTBEAT, TOLERANCE};
use archive::segment::Kind;
use archive::timeline::Lookup;
use archive::{Base, Segment, Timeline, TimelineId};
use std::collections::BTreeMap;

/// The revision of the last change up to the requested time, by the key of the segment in which it was found.
pub type Lookups = BTreeMap<String, i64>;

/// The snapshot from which a replay starts.
struct Start<'a> {
    base: &'a Base,
    note: Option<Note>,
}

fn read_at(base: &Base) -> u64 {
    if base.started > 0 { base.started } else { base.taken }
}

impl<'a> Start<'a> {
    /// The newest of a timeline's snapshots that leads to the revision.
    fn among(timeline: &Timeline, own: &[&'a Base], revision: i64) -> Option<Start<'a>> {
        let leads_there = |base: &&&Base| base.revision <= revision && timeline.reach(base.revision) >= revision;
        let base = *own.iter().rfind(leads_there)?;
        let changed = timeline
            .auth_changed_before(revision)
            .filter(|changed| *changed > base.started);
        Some(Start {
            base,
            note: changed.map(|changed| Note::UsersChangedAt(Timestamp(changed))),
        })
    }

    fn at_revision(timeline: &Timeline, bases: &'a [Base], revision: i64) -> Option<Start<'a>> {
        Start::among(timeline, &timeline.bases(bases), revision)
    }

    /// The same for the revision that the cluster had at a time. Users and leases change without a revision, so a later snapshot of
    /// that revision is used only if no earlier one exists, or if only the later one has the users of that time.
    fn at_time(timeline: &Timeline, bases: &'a [Base], revision: i64, time: u64) -> Option<Start<'a>> {
        let (earlier, later): (Vec<&Base>, Vec<&Base>) = timeline
            .bases(bases)
            .into_iter()
            .partition(|base| read_at(base) <= time);
        let earlier = Start::among(timeline, &earlier, revision);
        let is_outdated = |start: &Start<'_>| timeline.auth_changed_between(read_at(start.base), time);
        if earlier.as_ref().is_some_and(|start| !is_outdated(start)) {
            return earlier;
        }
        let first_later = later.chunks(1).find_map(|base| Start::among(timeline, base, revision));
        let is_better =
            |start: &Start<'_>| earlier.is_none() || !timeline.auth_changed_between(time, read_at(start.base));
        let (mut start, note) = match first_later.filter(is_better) {
            Some(start) => (start, Note::SnapshotAfterTarget),
            None => (earlier?, Note::UsersChangedBeforeTarget),
        };
        start.note.get_or_insert(note);
        Some(start)
    }
}

pub(super) enum Exact {
    Route(Box<Route>),
    /// The revision is in the segment with this key.
    Unread(String, TimelineId, Segment),
    Missing,
}

/// The objects of one cluster id.
pub(super) struct BranchObjects<'a> {
    contents: &'a Contents,
    /// The verified snapshots that can be used, oldest first.
    pub bases: Vec<Base>,
    /// Oldest first, without unusable segments.
    timelines: Vec<Timeline>,
    /// The same, including what is unusable.
    stored_bases: Vec<Base>,
    stored_timelines: Vec<Timeline>,
}

impl<'a> BranchObjects<'a> {
    pub fn of_each(contents: &'a Contents) -> BTreeMap<ClusterId, BranchObjects<'a>> {
        fn of<'m, 'a>(
            all: &'m mut BTreeMap<ClusterId, BranchObjects<'a>>,
            contents: &'a Contents,
            id: ClusterId,
        ) -> &'m mut BranchObjects<'a> {
            all.entry(id).or_insert_with(|| BranchObjects {
                contents,
                bases: Vec::new(),
                timelines: Vec::new(),
                stored_bases: Vec::new(),
                stored_timelines: Vec::new(),
            })
        }
        let mut all = BTreeMap::new();
        for manifest in contents.manifests.values() {
            let base = base(manifest);
            let objects = of(&mut all, contents, base.cluster_id);
            if manifest.verified.is_some() {
                objects.stored_bases.push(base);
            }
        }
        for base in contents.bases(|manifest| manifest.verified.is_some()) {
            of(&mut all, contents, base.cluster_id).bases.push(base);
        }
        for timeline in contents.timelines() {
            of(&mut all, contents, timeline.id.cluster_id).timelines.push(timeline);
        }
        for timeline in contents.stored_timelines() {
            of(&mut all, contents, timeline.id.cluster_id)
                .stored_timelines
                .push(timeline);
        }
        all
    }

    fn route(&self, timeline: &Timeline, start: Start<'_>, revision: i64) -> Route {
        Route {
            timeline: (revision > start.base.revision).then(|| timeline.directory.clone()),
            revision,
            notes: Vec::from_iter(start.note),
            ..self.snapshot_route(start.base)
        }
    }

    fn snapshot_route(&self, base: &Base) -> Route {
        Route::to_snapshot(self.contents.snapshot(base))
    }

    /// The last state that the newest of these snapshots leads to.
    pub fn end(&self, bases: &[Base]) -> Option<Route> {
        let newest = bases.last()?;
        let owners = self
            .timelines
            .iter()
            .filter(|timeline| timeline.bases(bases).contains(&newest));
        let replayed = owners
            .max_by_key(|timeline| timeline.reach(newest.revision))
            .and_then(|timeline| {
                let revision = timeline.reach(newest.revision);
                Some(self.route(timeline, Start::at_revision(timeline, bases, revision)?, revision))
            });
        Some(replayed.unwrap_or_else(|| self.snapshot_route(newest)))
    }

    /// The highest state up to a revision.
    pub fn closest(&self, limit: i64) -> Option<Route> {
        let replays = self.timelines.iter().filter_map(|timeline| {
            let own = timeline.bases(&self.bases);
            let revision = timeline
                .reach(own.iter().rfind(|base| base.revision <= limit)?.revision)
                .min(limit);
            Some(self.route(timeline, Start::among(timeline, &own, revision)?, revision))
        });
        let snapshot = self
            .bases
            .iter()
            .filter(|base| base.revision <= limit)
            .max_by_key(|base| base.revision);
        let routes = snapshot
            .map(|base| self.snapshot_route(base))
            .into_iter()
            .chain(replays);
        routes.max_by_key(|route| route.revision)
    }

    /// The tips of the timelines that were recorded after the newest usable snapshot. A cluster that is restored by hand may keep its id
    /// and reuse revisions, so earlier objects with higher revisions are not newer.
    fn later_tips(&self) -> impl Iterator<Item = (&Timeline, &Segment)> {
        let since = self.bases.last().map(|newest| newest.taken);
        let tips = self
            .stored_timelines
            .iter()
            .filter_map(|timeline| Some((timeline, timeline.tip()?)));
        tips.filter(move |(_, tip)| Some(tip.to) > since)
    }

    /// See [`crate::planner::resolver::Branch::verified_revision`].
    pub fn verified_revision(&self) -> i64 {
        let since = self.bases.last().map(|newest| newest.taken);
        let snapshots = self
            .stored_bases
            .iter()
            .filter(|base| Some(base.taken) >= since)
            .map(|base| base.revision);
        snapshots
            .chain(self.later_tips().map(|(_, tip)| tip.last))
            .max()
            .unwrap_or(0)
    }

    pub fn doubt(&self) -> Option<Doubt> {
        let end = self.end(&self.bases)?;
        let time = self.last_time_at(end.revision).max(end.snapshot.taken.0);
        let mut tips = self.later_tips();
        if let Some((timeline, tip)) = tips.find(|(timeline, tip)| timeline.id.start > time && tip.last < end.revision)
        {
            return Some(Doubt::WentBack {
                revision: tip.last,
                since: Timestamp(timeline.id.start),
            });
        }
        let is_confirmed_since = |revision: i64| {
            let mut later = self.stored_bases.iter().filter(|base| base.revision >= revision);
            later.any(|base| self.contents.snapshot(base).is_confirmed)
        };
        let proofs = self.timelines.iter().filter_map(Timeline::disproof);
        let proof = proofs
            .filter(|proof| !is_confirmed_since(proof.to))
            .min_by_key(|proof| proof.from)?;
        Some(Doubt::Disproved {
            from: proof.from,
            to: proof.to,
        })
    }

    /// The last time at which a segment shows the cluster at a revision.
    fn last_time_at(&self, revision: i64) -> u64 {
        let segments = self.timelines.iter().flat_map(Timeline::segments);
        segments
            .filter(|segment| segment.last == revision)
            .map(|segment| segment.to)
            .max()
            .unwrap_or(0)
    }

    /// The route to a time or a revision.
    pub fn exact(&self, bases: &[Base], target: Target, lookups: &Lookups, now: Timestamp) -> Exact {
        let found = |route: Option<Route>| route.map_or(Exact::Missing, |route| Exact::Route(Box::new(route)));
        for timeline in self.timelines.iter().rev() {
            let windows = timeline.windows(bases);
            let Some(window) = windows
                .iter()
                .rfind(|window| self.contents.window(timeline, window).contains(target))
            else {
                continue;
            };
            let (revision, start) = match target {
                Target::Time(Timestamp(time)) => {
                    let revision = match timeline.lookup(window, time) {
                        Lookup::Revision(revision) => revision,
                        Lookup::Read(segment) => match lookups.get(&timeline.key(segment)) {
                            // The snapshot at the start of the window may have a write that the recorder received later.
                            Some(revision) => window.first.max(*revision),
                            None => return Exact::Unread(timeline.key(segment), timeline.id, segment.clone()),
                        },
                    };
                    (revision, Start::at_time(timeline, bases, revision, time))
                }
                Target::Revision(revision) => (revision, Start::at_revision(timeline, bases, revision)),
                Target::Latest => continue,
            };
            return found(start.map(|start| self.route(timeline, start, revision)));
        }
        let is_target =
            |base: &&Base| [Target::Revision(base.revision), Target::Time(Timestamp(base.taken))].contains(&target);
        let snapshot = bases.iter().rfind(is_target).map(|base| self.snapshot_route(base));
        found(snapshot.or_else(|| self.idle(bases, target, now)))
    }

    /// An idle cluster gets few segments, so none may follow the target. Its recorder would have stored the next write at once.
    fn idle(&self, bases: &[Base], target: Target, now: Timestamp) -> Option<Route> {
        let Target::Time(Timestamp(time)) = target else {
            return None;
        };
        let timeline = self.timelines.last()?;
        let tip = timeline.tip().filter(|tip| tip.kind == Kind::Idle)?;
        let is_covered = (tip.to..=tip.to + HEARTBEAT + TOLERANCE).contains(&time) && now.0 >= time + TOLERANCE;
        let start = Start::at_time(timeline, bases, tip.last, time)?;
        if !is_covered || start.base.started > time {
            return None;
        }
        let mut route = self.route(timeline, start, tip.last);
        route.notes.push(Note::IdleSince(Timestamp(tip.to)));
        Some(route)
    }

    /// Whether a recorder that works would upload the target within seconds.
    pub fn is_upload_due(&self, target: Target, now: Timestamp) -> bool {
        let Some(tip) = self.timelines.last().and_then(Timeline::tip) else {
            return false;
        };
        let is_recording = now.0 < tip.to + HEARTBEAT + TOLERANCE;
        match target {
            Target::Time(time) => is_recording && time.0 > tip.to && now.0 < time.0 + 60_000,
            // Later branches start far above this one.
            Target::Revision(revision) => is_recording && (1..1_000_000).contains(&(revision - tip.last)),
            Target::Latest => false,
        }
    }

    /// The last window before a target, one that has only the revisions of its time, and the first one after it.
    pub fn nearest(&self, bases: &[Base], target: Target) -> Vec<Window> {
        let mut windows = self.contents.windows(&self.timelines, bases);
        windows.extend(
            bases
                .iter()
                .map(|base| Window::instant(base.cluster_id, base.revision, Timestamp(base.taken))),
        );
        let nearest = crate::planner::continuous::neighbours(&windows, target);
        let describe = |window: &Window| Window {
            timeline: String::new(),
            base: String::new(),
            ..window.clone()
        };
        nearest.into_iter().flatten().map(describe).collect()
    }

    /// The history that each usable snapshot starts.
    pub fn parts(&self) -> Vec<Part> {
        let mut parts: BTreeMap<&str, Part> = BTreeMap::new();
        for base in &self.bases {
            let compacted = self
                .contents
                .manifests
                .get(&base.name)
                .map(|manifest| manifest.compact_revision);
            let part = Part {
                route: self.snapshot_route(base),
                first_revision: compacted.unwrap_or(base.revision).max(1),
                to: Timestamp(base.taken),
            };
            parts.insert(&base.name, part);
        }
        for timeline in &self.timelines {
            // The end of the current chain, and its time.
            let mut end = (i64::MIN, 0);
            for base in timeline.bases(&self.bases) {
                if base.revision > end.0 {
                    let revision = timeline.reach(base.revision);
                    end = (revision, self.last_time_at(revision));
                }
                let (revision, time) = end;
                let Some(part) = parts
                    .get_mut(base.name.as_str())
                    .filter(|part| part.route.revision < revision)
                else {
                    continue;
                };
                let has_gap = timeline.tip().is_some_and(|tip| tip.last > revision);
                part.route.timeline = Some(timeline.directory.clone());
                part.route.revision = revision;
                part.route.notes = Vec::from_iter(has_gap.then_some(Note::GapAfter(revision)));
                part.to = part.to.max(Timestamp(time));
            }
        }
        parts.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_change_that_is_noticed_with_the_last_write_is_reported() {
        let has_note = |segments: &[(i64, i64, u64)]| {
            let key = |(&(after, last, auth), from): (&(i64, i64, u64), u64)| {
                let segment = Segment {
                    after,
                    last,
                    from,
                    to: from + 20,
                    auth,
                    ..Segment::default()
                };
                format!("db/p.archive/1-0/{}", segment.name())
            };
            let keys = Vec::from_iter(segments.iter().zip((0..).step_by(20)).map(key));
            let timeline = Timeline::parse(keys.iter().map(String::as_str)).remove(0);
            let bases = [Base {
                cluster_id: ClusterId(1),
                revision: 5,
                started: 5,
                taken: 6,
                ..Base::default()
            }];
            Start::at_revision(&timeline, &bases, 6).unwrap().note.is_some()
        };
        assert!(has_note(&[(5, 5, 1), (5, 6, 2)]));
        assert!(has_note(&[(5, 5, 1), (5, 6, 1), (6, 6, 2)]));
        assert!(!has_note(&[(5, 5, 1), (5, 6, 1), (6, 6, 1), (6, 6, 2)]));
    }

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
            cluster_id: ClusterId(1),
            revision: 5,
            started: *started,
            taken: started + 1,
            ..Base::default()
        };
        let chosen = |snapshots: &[u64], time| {
            let bases = Vec::from_iter(snapshots.iter().map(base));
            let start = Start::at_time(&timeline, &bases, 5, time).unwrap();
            (start.base.started, start.note.is_some())
        };
        assert_eq!(chosen(&[5, 25, 45], 15), (5, false));
        assert_eq!(chosen(&[5, 25, 45], 22), (25, true));
        assert_eq!(chosen(&[5, 25, 45], 35), (25, false));
        assert_eq!(chosen(&[5, 45], 35), (5, true));
        assert_eq!(chosen(&[25, 45], 15), (25, true));
    }
}
