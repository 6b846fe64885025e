//! Finds the snapshot and the segments that lead to a state of one branch.
//!
//! A base is a snapshot that a replay may start from, and a tip is a timeline's last segment. In segments and windows,
//! `first` and `last` are revisions, while `from` and `to` are times.

use super::{Contents, base};
use archive::recorder::{HEARTBEAT, TOLERANCE};
use archive::segment::Kind;
use archive::timeline::Lookup;
use archive::{Base, Segment, Timeline, TimelineId};
use planner::continuous::{Target, Window};
use planner::resolver::{Note, Part, Route};
use planner::{ClusterId, Timestamp};
use std::collections::BTreeMap;

/// The revision of the last change up to a time, by the key of the segment in which it was found and that time.
pub type Lookups = BTreeMap<(String, Timestamp), i64>;

/// A segment that must be read to find the revision of a time.
#[derive(Debug)]
pub struct Unread {
    pub key: String,
    pub timeline: TimelineId,
    pub segment: Segment,
    pub time: Timestamp,
}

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
            .filter(|changed| *changed > (base.revision, base.started));
        Some(Start {
            base,
            note: changed.map(|(_, time)| Note::UsersChangedAt(Timestamp(time))),
        })
    }

    fn at_revision(timeline: &Timeline, bases: &'a [Base], revision: i64) -> Option<Start<'a>> {
        Start::among(timeline, &timeline.bases(bases), revision)
    }

    /// The same for the revision that the cluster had at a time. Users and leases change without a revision, so a later
    /// snapshot of that revision is used only if no earlier one exists, or if only the later one has the users of that
    /// time.
    fn at_time(timeline: &Timeline, bases: &'a [Base], revision: i64, time: u64) -> Option<Start<'a>> {
        let (earlier, later): (Vec<&Base>, Vec<&Base>) = timeline
            .bases(bases)
            .into_iter()
            .partition(|base| base.revision < revision || read_at(base) <= time);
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

/// The objects of one cluster id.
pub(super) struct BranchObjects<'a> {
    pub contents: &'a Contents,
    /// The verified snapshots that can be used, by revision.
    pub bases: Vec<Base>,
    /// Oldest first, without unusable segments.
    pub timelines: Vec<Timeline>,
    /// The same, including what is unusable.
    pub stored_bases: Vec<Base>,
    pub stored_timelines: Vec<Timeline>,
}

impl<'a> BranchObjects<'a> {
    /// Groups the verified snapshots and the timelines by branch. The `stored_` fields include what is unusable.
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
        let mut notes = Vec::from_iter(start.note);
        let hidden = &self.contents.hidden;
        let is_hidden = |segment: &&Segment| segment.after < revision && hidden.contains(&timeline.key(segment));
        if !hidden.is_empty()
            && (self.contents.is_deleted(&start.base.name) || timeline.chain(start.base.revision).iter().any(is_hidden))
        {
            notes.push(Note::Hidden);
        }
        Route {
            timeline: (revision > start.base.revision).then(|| timeline.directory.clone()),
            revision,
            notes,
            ..self.snapshot_route(start.base)
        }
    }

    fn snapshot_route(&self, base: &Base) -> Route {
        Route {
            notes: Vec::from_iter(self.contents.is_deleted(&base.name).then_some(Note::Hidden)),
            ..Route::to_snapshot(self.contents.snapshot(base))
        }
    }

    /// In a store with a key, notes the unencrypted segments that a route needs. If it needs none, it must not use any
    /// that appear later.
    pub fn note_encryption(&self, route: &mut Route) {
        if self.contents.key_ids.is_empty() {
            return;
        }
        let mut timelines = self.timelines.iter();
        let timeline = timelines.find(|timeline| Some(&timeline.directory) == route.timeline.as_ref());
        let chain = timeline.map(|timeline| timeline.chain(route.snapshot.revision));

        let is_needed = |segment: &&&Segment| segment.after < route.revision.min(segment.last);
        let mut needed = chain.iter().flatten().filter(is_needed);
        let last_unencrypted = needed.rfind(|segment| segment.key_id.is_none());
        route.unencrypted_until = last_unencrypted.map(|segment| segment.last.min(route.revision));
        route.is_encrypted_only = route.unencrypted_until.is_none();
    }

    /// The highest state up to a revision that these snapshots lead to.
    pub fn closest(&self, bases: &[Base], limit: i64) -> Option<Route> {
        let replays = self.timelines.iter().filter_map(|timeline| {
            let mut own = timeline.bases(bases);
            own.retain(|base| !timeline.is_abandoned() || Some(base.taken) < timeline.rewound_at);
            let revision = timeline
                .reach(own.iter().rfind(|base| base.revision <= limit)?.revision)
                .min(limit);
            Some(self.route(timeline, Start::among(timeline, &own, revision)?, revision))
        });
        let snapshot = bases
            .iter()
            .filter(|base| base.revision <= limit)
            .max_by_key(|base| base.revision);
        let routes = snapshot
            .map(|base| self.snapshot_route(base))
            .into_iter()
            .chain(replays);
        routes.max_by_key(|route| (route.revision, route.snapshot.revision, route.snapshot.raft_index))
    }

    /// The last time at which a segment shows the cluster at a revision.
    pub fn last_time_at(&self, revision: i64) -> u64 {
        let segments = self.timelines.iter().flat_map(Timeline::segments);
        segments
            .filter(|segment| segment.last == revision)
            .map(|segment| segment.to)
            .max()
            .unwrap_or(0)
    }

    /// Returns the routes to a time or a revision. A revision has at most one. A time can have several if the
    /// recorder's clock was set back. An error names a segment that must first be read for `lookups`.
    pub fn exact(
        &self,
        bases: &[Base],
        target: Target,
        lookups: &Lookups,
        now: Timestamp,
    ) -> Result<Vec<Route>, Box<Unread>> {
        let mut routes = Vec::new();
        for timeline in self.timelines.iter().rev() {
            let mut windows = timeline.windows(bases);
            windows.retain(|window| self.contents.window(timeline, window).contains(target));
            for window in &windows {
                match target {
                    Target::Time(time) => routes.extend(self.at_time(bases, (timeline, window), time.0, lookups)?),
                    Target::Revision(revision) => {
                        let start = Start::at_revision(timeline, bases, revision);
                        return Ok(Vec::from_iter(start.map(|start| self.route(timeline, start, revision))));
                    }
                    Target::Latest => {}
                }
            }
        }

        // A target outside the windows can still be restored if a snapshot matches it exactly, or if it is a time
        // shortly after the last segment of an idle cluster.
        if routes.is_empty() {
            let is_target =
                |base: &&Base| [Target::Revision(base.revision), Target::Time(Timestamp(base.taken))].contains(&target);
            let snapshot = bases.iter().rfind(is_target).map(|base| self.snapshot_route(base));
            routes.extend(snapshot.or_else(|| self.idle(bases, target, now)));
        }
        Ok(routes)
    }

    /// Returns the route to a time in one window. An error names a segment that must first be read for `lookups`.
    fn at_time(
        &self,
        bases: &[Base],
        (timeline, window): (&Timeline, &archive::Window),
        time: u64,
        lookups: &Lookups,
    ) -> Result<Option<Route>, Box<Unread>> {
        let revision_at = |time: u64| match timeline.lookup(window, time) {
            Lookup::Revision(revision) => Ok(revision),
            Lookup::Read(segment) => {
                let (key, time) = (timeline.key(segment), Timestamp(time));
                let known = lookups.get(&(key.clone(), time)).copied();
                known.ok_or_else(|| {
                    Box::new(Unread {
                        key,
                        timeline: timeline.id,
                        segment: segment.clone(),
                        time,
                    })
                })
            }
        };

        // Segments have the time at which a write arrived, not that of its commit. The route therefore also reports the
        // revisions around the target.
        let (earliest, latest) = (
            revision_at(time.saturating_sub(TOLERANCE))?,
            revision_at(time + TOLERANCE)?,
        );
        // The window's start time comes from its snapshot, and thus from another clock than the recorder's. By the
        // recorder's clock, the target may precede the snapshot's revision, and a replay cannot go backwards.
        if latest < window.first {
            return Ok(None);
        }

        // Within the tolerance, the snapshot's revision is used: it may include a write that the recorder received a
        // moment later.
        let revision = revision_at(time)?.max(window.first);
        let Some(start) = Start::at_time(timeline, bases, revision, time) else {
            return Ok(None);
        };

        let mut route = self.route(timeline, start, revision);
        route.around = Some((earliest.min(revision), latest.max(revision)));
        // `clock` counts the jumps of the recorder's clock.
        if timeline.tip().is_some_and(|tip| tip.clock > window.clock) {
            route.notes.push(Note::ClockChanged(Timestamp(window.to)));
        }
        Ok(Some(route))
    }

    fn current_timeline(&self) -> Option<&Timeline> {
        Timeline::current(self.timelines.iter(), i64::MAX)
    }

    /// An idle cluster gets few segments, so none may follow the target.
    /// Its recorder would have stored the next write at once.
    fn idle(&self, bases: &[Base], target: Target, now: Timestamp) -> Option<Route> {
        let Target::Time(Timestamp(time)) = target else {
            return None;
        };
        let timeline = self.current_timeline()?;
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
        let Some(tip) = self.current_timeline().and_then(Timeline::tip) else {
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
        let nearest = planner::continuous::neighbours(&windows, target);
        let describe = |window: &Window| Window {
            timeline: String::new(),
            base: String::new(),
            ..window.clone()
        };
        nearest.into_iter().flatten().map(describe).collect()
    }

    /// Returns, for each usable snapshot, the revisions that can be read with it: from its last compaction to the end
    /// of the longest chain of segments that continues it.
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
            // The last revision of the current chain, and its time. Snapshots come in order of revision, and those
            // within one chain share its end.
            let mut end = (i64::MIN, 0);
            for base in timeline.bases(&self.bases) {
                if base.revision > end.0 {
                    let revision = timeline.reach(base.revision);
                    end = (revision, self.last_time_at(revision));
                }

                let (revision, time) = end;
                // A snapshot keeps the route that reaches furthest, which may be that of another timeline.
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
