//! What the names in a store say about a timeline: what it can restore, and which segments can be merged or deleted.
//!
//! Segments may overlap, because two recorders may run at once, and a merge writes before it deletes.
//!
//! Invariants:
//! - A window is backed by a snapshot and by segments without a hole.
//! - A segment is deleted only if it is older than the retention window, or if a verified one contains it.

use crate::segment::Kind;
use crate::{Segment, TimelineId};
use planner::ClusterId;
use std::collections::BTreeMap;

/// The end of the name of the directory with a policy's timelines.
pub const SUFFIX: &str = ".archive";
/// Allowance for the clocks of different nodes, and for a snapshot from a follower that lags.
const SKEW: u64 = 30_000;
/// Segments are merged within periods of these lengths, once the period has ended.
const MERGE_PERIODS: [u64; 3] = [6 * 3_600_000, 900_000, 60_000];
const MERGED_BYTES_MAX: u64 = 16 << 20;

/// A snapshot that a replay may start from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Base {
    pub name: String,
    pub cluster_id: ClusterId,
    pub revision: i64,
    /// The snapshot was read between these times.
    pub started: u64,
    pub taken: u64,
}

/// Revisions that can be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Window {
    pub first: i64,
    pub last: i64,
    pub from: u64,
    pub to: u64,
    /// Whether the times in between can be restored too.
    pub is_timed: bool,
    /// The oldest snapshot that leads to it.
    pub base: String,
}

/// The result of comparing a snapshot with the replay from an earlier one. It is stored as the name of an empty object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proof {
    pub from: i64,
    pub to: i64,
    pub holds: bool,
}

impl Proof {
    pub fn name(self) -> String {
        let result = if self.holds { "proven" } else { "disproved" };
        format!("{:012}_{:012}.{result}", self.from, self.to)
    }

    fn parse(name: &str) -> Option<Proof> {
        let (revisions, result) = name.split_once('.')?;
        let (from, to) = revisions.split_once('_')?;
        let proof = Proof {
            from: from.parse().ok()?,
            to: to.parse().ok()?,
            holds: result == "proven",
        };
        (proof.name() == name).then_some(proof)
    }
}

/// Where the revision of a time is found.
#[derive(Debug, PartialEq, Eq)]
pub enum Lookup<'a> {
    Revision(i64),
    /// It is that of the last change up to the time in this segment.
    Read(&'a Segment),
}

#[derive(Clone, Debug, Default)]
pub struct Timeline {
    /// The start of its keys, with a trailing slash.
    pub directory: String,
    pub id: TimelineId,
    /// The usable segments, sorted.
    segments: Vec<Segment>,
    /// Segments that are damaged, disproved, or encrypted with an unknown key.
    unusable: Vec<Segment>,
    pub proofs: Vec<Proof>,
}

impl Timeline {
    /// The timelines among the keys of a store, oldest first.
    pub fn parse<'a>(keys: impl IntoIterator<Item = &'a str>) -> Vec<Timeline> {
        let mut found: BTreeMap<(TimelineId, &str), Timeline> = BTreeMap::new();
        for key in keys {
            let Some((directory, name)) = key.rsplit_once('/') else {
                continue;
            };
            let parts = directory
                .rsplit_once('/')
                .filter(|(parent, _)| parent.ends_with(SUFFIX));
            if let Some(id) = parts.and_then(|(_, id)| TimelineId::parse(id)) {
                let timeline = found.entry((id, directory)).or_default();
                timeline.segments.extend(Segment::parse(name));
                timeline.proofs.extend(Proof::parse(name));
            }
        }
        let complete = |((id, directory), mut timeline): ((TimelineId, &str), Timeline)| {
            (timeline.id, timeline.directory) = (id, format!("{directory}/"));
            timeline.segments.sort();
            if let Some(proof) = timeline.disproof() {
                timeline.exclude(|segment| segment.last > proof.from);
            }
            timeline
        };
        found.into_iter().map(complete).collect()
    }

    pub fn key(&self, segment: &Segment) -> String {
        format!("{}{}", self.directory, segment.name())
    }

    pub fn segments(&self) -> &[Segment] {
        &self.segments
    }

    /// The segment after which a recorder continues.
    pub fn tip(&self) -> Option<&Segment> {
        self.segments.iter().max_by_key(|segment| (segment.last, segment.to))
    }

    /// The earliest proof that failed. Nothing after its start is used.
    pub fn disproof(&self) -> Option<Proof> {
        let failed = self.proofs.iter().filter(|proof| !proof.holds);
        failed.min_by_key(|proof| proof.from).copied()
    }

    /// Stops using segments.
    pub fn exclude(&mut self, is_unusable: impl Fn(&Segment) -> bool) {
        let unusable = self.segments.extract_if(.., |segment| is_unusable(segment));
        self.unusable.extend(unusable);
    }

    /// The snapshots that were taken from this history, oldest first. A cluster that was restored by hand may have the same id and
    /// reuse revisions, so the times must agree too.
    pub fn bases<'a>(&self, all: &'a [Base]) -> Vec<&'a Base> {
        let is_candidate = |base: &&Base| base.cluster_id == self.id.cluster_id && base.taken >= self.id.start;
        // The highest revision among each segment and those before it.
        let mut highest = i64::MIN;
        let reached: Vec<i64> = Vec::from_iter(self.segments.iter().map(|segment| {
            highest = highest.max(segment.last);
            highest
        }));
        // Last revisions in descending order, each with the earliest time at which it or a higher one was recorded.
        let mut ends: Vec<(i64, u64)> = self.segments.iter().map(|segment| (segment.last, segment.to)).collect();
        ends.sort_by_key(|(last, _)| std::cmp::Reverse(*last));
        let mut earliest = u64::MAX;
        for (_, time) in &mut ends {
            earliest = earliest.min(*time);
            *time = earliest;
        }
        let belongs = |base: &&Base| {
            let starting_before = self.segments.partition_point(|segment| segment.after <= base.revision);
            let ending_after = ends.partition_point(|(last, _)| *last > base.revision);
            let is_contained = reached[..starting_before]
                .last()
                .is_some_and(|last| *last >= base.revision);
            let is_contradicted = ends[..ending_after]
                .last()
                .is_some_and(|(_, to)| to.saturating_add(SKEW) < base.started);
            is_contained && !is_contradicted
        };
        let mut bases: Vec<&Base> = all.iter().filter(is_candidate).filter(belongs).collect();
        bases.sort_by_key(|base| (base.revision, base.taken));
        bases
    }

    /// The fewest segments that lead from a revision as far as possible.
    pub fn chain(&self, mut revision: i64) -> Vec<&Segment> {
        let (mut chain, mut rest) = (Vec::new(), self.segments.as_slice());
        loop {
            let (candidates, later) = rest.split_at(rest.partition_point(|segment| segment.after <= revision));
            let best = candidates
                .iter()
                .max_by_key(|segment| (segment.last, segment.kind != Kind::Late));
            let Some(best) = best.filter(|best| best.last > revision) else {
                return chain;
            };
            chain.push(best);
            (revision, rest) = (best.last, later);
        }
    }

    /// The last revision that a replay from this one reaches.
    pub fn reach(&self, revision: i64) -> i64 {
        self.chain(revision).last().map_or(revision, |segment| segment.last)
    }

    /// The latest compaction of the cluster that a restore of this revision can repeat.
    pub fn compacted(&self, revision: i64) -> i64 {
        let all = self.segments.iter().map(|segment| segment.compacted);
        all.filter(|compacted| *compacted <= revision).max().unwrap_or(0)
    }

    /// When users or roles last changed, up to this revision.
    pub fn auth_changed(&self, revision: i64) -> Option<u64> {
        let segments = || self.segments.iter().filter(|segment| segment.after <= revision);
        let current = segments().max_by_key(|segment| (segment.to, segment.from))?.auth;
        let previous = segments().filter(|segment| segment.auth != current);
        previous.map(|segment| segment.to).max()
    }

    /// When users or roles last changed before this revision was written. A change that was noticed together with the revision counts,
    /// because their order is unknown.
    pub fn auth_changed_before(&self, revision: i64) -> Option<u64> {
        let is_followed_by_change = |written: &&Segment| {
            let mut next = self.segments.iter().filter(|segment| segment.from == written.to);
            next.any(|segment| segment.auth != written.auth)
        };
        let written = self
            .segments
            .iter()
            .filter(|segment| segment.after < revision && segment.last == revision);
        let unordered = written.filter(is_followed_by_change).map(|segment| segment.to).max();
        self.auth_changed(revision - 1).max(unordered)
    }

    /// Whether the recorder noticed a change of users or roles after the time `from`, and up to `to`.
    pub fn auth_changed_between(&self, from: u64, to: u64) -> bool {
        let mut ends = Vec::from_iter(
            self.segments
                .iter()
                .map(|segment| (segment.to, segment.from, segment.auth)),
        );
        ends.sort_unstable();
        let mut pairs = ends.iter().zip(ends.iter().skip(1));
        pairs.any(|((end, _, before), (.., after))| before != after && from < *end && *end <= to)
    }

    /// What can be restored, oldest first. Two windows with a revision in common have no hole between them.
    pub fn windows(&self, all: &[Base]) -> Vec<Window> {
        let mut windows: Vec<Window> = Vec::new();
        for base in self.bases(all) {
            if windows.last().is_none_or(|window| window.last < base.revision) {
                windows.extend(self.windows_from(base));
            }
        }
        windows
    }

    fn windows_from(&self, base: &Base) -> Vec<Window> {
        let revisions = base.revision..=self.reach(base.revision);
        let segments = || self.segments.iter().filter(|segment| revisions.contains(&segment.last));
        let window = |first, last, from, to: u64, is_timed| Window {
            first,
            last,
            from,
            to: to.max(from),
            is_timed,
            base: base.name.clone(),
        };
        let mut windows: Vec<Window> = Vec::new();
        let mut end = (base.revision, base.taken);
        for segment in segments().filter(|segment| segment.kind != Kind::Late) {
            let (first, from) = if segment.after < base.revision {
                (base.revision, base.taken.clamp(segment.from, segment.to))
            } else {
                (segment.after, segment.from)
            };
            match windows.last_mut().filter(|last| first <= last.last) {
                Some(last) => (last.last, last.to) = (last.last.max(segment.last), last.to.max(segment.to)),
                None => {
                    windows.extend((end.0 < first).then(|| window(end.0, first, end.1.min(from), from, false)));
                    windows.push(window(first, segment.last, from, segment.to, true));
                }
            }
            end = windows.last().map_or(end, |last| (last.last, last.to));
        }
        if end.0 < *revisions.end() || windows.is_empty() {
            let to = segments().map(|segment| segment.to).max().unwrap_or(end.1);
            windows.push(window(end.0, *revisions.end(), end.1, to, false));
        }
        windows
    }

    /// Finds the revision at a time of a timed window.
    pub fn lookup(&self, window: &Window, time: u64) -> Lookup<'_> {
        let is_inside =
            |segment: &&Segment| segment.kind != Kind::Late && (window.first..=window.last).contains(&segment.last);
        let segments = || self.segments.iter().filter(is_inside);
        let containing =
            segments().filter(|segment| segment.after < segment.last && (segment.from..segment.to).contains(&time));
        if let Some(segment) = containing.min_by_key(|segment| segment.bytes) {
            return Lookup::Read(segment);
        }
        let earlier = segments().filter(|segment| segment.to <= time);
        Lookup::Revision(earlier.map(|segment| segment.last).max().unwrap_or(window.first))
    }

    /// Runs of adjacent segments that should become one, each with the result.
    pub fn merges(&self, now: u64) -> Vec<(Segment, Vec<Segment>)> {
        let period = |segment: &Segment| {
            let periods = MERGE_PERIODS.iter().map(|length| (*length, segment.to / length));
            periods.into_iter().find(|(length, number)| *number < now / length)
        };
        // By the position at their end.
        let mut open: BTreeMap<(i64, u64), (Segment, Vec<Segment>)> = BTreeMap::new();
        let mut runs = Vec::new();
        for segment in self.segments.iter().filter(|segment| period(segment).is_some()) {
            let fits = |merged: &Segment| {
                (period(merged), merged.auth, merged.kind == Kind::Late)
                    == (period(segment), segment.auth, segment.kind == Kind::Late)
                    // Recent restores repeat the exact compaction that the cluster had.
                    && (merged.compacted == segment.compacted || period(segment).is_some_and(|(length, _)| length == MERGE_PERIODS[0]))
                    && merged.bytes.saturating_add(segment.bytes) <= MERGED_BYTES_MAX
            };
            let run = match open.remove(&(segment.after, segment.from)) {
                Some((merged, mut parts)) if fits(&merged) => {
                    parts.push(segment.clone());
                    let (after, from, bytes) = (merged.after, merged.from, merged.bytes + segment.bytes);
                    (
                        Segment {
                            after,
                            from,
                            bytes,
                            ..segment.clone()
                        },
                        parts,
                    )
                }
                ended => {
                    runs.extend(ended);
                    (segment.clone(), vec![segment.clone()])
                }
            };
            runs.extend(open.insert((segment.last, segment.to), run));
        }
        runs.extend(open.into_values());
        // A store that forbids deletions keeps the parts beside the result.
        let exists = |merged: &Segment| self.segments.iter().any(|other| contains(other, merged));
        runs.retain(|(merged, parts)| parts.len() > 1 && !exists(merged));
        runs
    }

    /// Keys of the segments that another, verified one contains.
    pub fn redundant(&self, is_verified: impl Fn(&Segment) -> bool) -> Vec<String> {
        let mut sorted: Vec<&Segment> = self.segments.iter().collect();
        // A segment comes before those that it contains. Of two equal ones, every recorder keeps the same.
        sorted.sort_by_key(|segment| {
            (
                segment.after,
                segment.from,
                std::cmp::Reverse((segment.last, segment.to)),
                *segment,
            )
        });
        let (mut kept, mut keys): (Vec<&Segment>, _) = (Vec::new(), Vec::new());
        for segment in sorted {
            kept.retain(|outer| outer.last >= segment.after && outer.to >= segment.from);
            if kept.iter().any(|outer| contains(outer, segment)) {
                keys.push(self.key(segment));
            } else if is_verified(segment) {
                kept.push(segment);
            }
        }
        keys
    }

    /// Keys that no restore of a time after `horizon` needs.
    pub fn expired(&self, all: &[Base], horizon: u64) -> Vec<String> {
        let stored = || self.segments.iter().chain(&self.unusable);
        let has_ended = stored().all(|segment| segment.to < horizon);
        let base = self.bases(all).into_iter().rfind(|base| base.taken <= horizon);
        let precedes = |last: i64| has_ended || base.is_some_and(|base| last < base.revision);
        let segments = stored().filter(|segment| segment.to < horizon && precedes(segment.last));
        let proofs = self.proofs.iter().filter(|proof| precedes(proof.to));
        // Proofs go last: without a disproof, its segments would be used again.
        let names = segments.map(Segment::name).chain(proofs.map(|proof| proof.name()));
        names.map(|name| format!("{}{name}", self.directory)).collect()
    }
}

/// Whether `outer` has everything that `inner` has.
fn contains(outer: &Segment, inner: &Segment) -> bool {
    (outer.after <= inner.after && inner.last <= outer.last)
        && (outer.from <= inner.from && inner.to <= outer.to)
        && outer.auth == inner.auth
        && (outer.kind != Kind::Late || inner.kind == Kind::Late)
}
