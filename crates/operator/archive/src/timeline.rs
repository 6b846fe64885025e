//! What the names in a store say about a timeline: what it can restore, and which segments can be merged or deleted.
//!
//! Segments may overlap, because two recorders may run at once, and a merge writes before it deletes.
//!
//! A segment has the revisions above `after` up to `last`, and covers the times `from` to `to`. A base is a snapshot
//! from which a replay may start.
//!
//! Invariant: revisions connect snapshots and segments. Times matter only where a cluster may have used a revision
//! twice.

mod cleanup;
mod windows;

pub use cleanup::{MERGE_PERIOD_MAX, contained};
pub use windows::{Lookup, Window};

use crate::segment::Kind;
use crate::{Segment, TimelineId};
use planner::ClusterId;
use std::collections::BTreeMap;

/// The end of the name of the directory with a policy's timelines.
pub const SUFFIX: &str = ".archive";
/// Allowance for the clocks of different nodes, and for a snapshot from a follower that lags.
const SKEW: u64 = 30_000;

/// A snapshot that a replay may start from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Base {
    pub name: String,
    pub cluster_id: ClusterId,
    pub revision: i64,
    /// The snapshot was read between these times.
    pub started: u64,
    pub taken: u64,
    /// The operator did not create its cluster. A restore by hand may then keep the cluster id.
    pub may_reuse_revisions: bool,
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

    pub fn parse(name: &str) -> Option<Proof> {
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
    /// The start of the last timeline of this cluster id that began inside the revisions of one that had ended.
    pub rewound_at: Option<u64>,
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
        let mut timelines: Vec<Timeline> = found.into_iter().map(complete).collect();
        Timeline::find_rewinds(&mut timelines);
        timelines
    }

    /// Sets [`Timeline::rewound_at`] from the usable segments. `timelines` are ordered by their starts.
    pub fn find_rewinds(timelines: &mut [Timeline]) {
        let (mut previous, mut rewinds) = (BTreeMap::new(), BTreeMap::new());
        for timeline in timelines.iter() {
            let Some((first, tip)) = timeline.segments.first().zip(timeline.tip()) else {
                continue;
            };
            let (id, archive) = (timeline.id, timeline.directory.rsplitn(3, '/').last());
            if let Some((revisions, end)) = previous.insert((archive, id.cluster_id), (first.after..tip.last, tip.to))
                && revisions.contains(&first.after)
                && end <= id.start
            {
                rewinds.insert(id.cluster_id, id.start);
            }
        }
        for timeline in timelines {
            timeline.rewound_at = rewinds.get(&timeline.id.cluster_id).copied();
        }
    }

    /// Whether a restore by hand has discarded its last revisions.
    pub fn is_abandoned(&self) -> bool {
        self.rewound_at
            .is_some_and(|at| self.id.start < at && self.tip().is_none_or(|tip| tip.to <= at))
    }

    /// The timeline that a cluster at `revision` continues, among those of its id.
    pub fn current<'a>(timelines: impl Iterator<Item = &'a Timeline> + Clone, revision: i64) -> Option<&'a Timeline> {
        let newest = timelines.clone().max_by_key(|timeline| timeline.id)?;
        let last = |timeline: &Timeline| timeline.tip().map_or(i64::MAX, |tip| tip.last);
        // A wrong clock may have given an earlier timeline the latest start.
        let is_further =
            |other: &&Timeline| last(newest) < last(other) && last(other) <= revision && other.tip().is_some();
        let further = timelines.filter(|other| !other.is_abandoned()).filter(is_further);
        Some(further.max_by_key(|timeline| last(timeline)).unwrap_or(newest))
    }

    pub fn key(&self, segment: &Segment) -> String {
        format!("{}{}", self.directory, segment.name())
    }

    pub fn segments(&self) -> &[Segment] {
        &self.segments
    }

    /// The segment after which a recorder continues.
    pub fn tip(&self) -> Option<&Segment> {
        self.segments.iter().max_by_key(|segment| segment.end())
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

    /// Returns the snapshots of this history, sorted by revision. Snapshots of one revision keep their order.
    pub fn bases<'a>(&self, all: &'a [Base]) -> Vec<&'a Base> {
        let coverage = Coverage::new(&self.segments);
        // If the timeline had passed a revision before a snapshot of it started, the snapshot may be from another
        // history that reused the revision.
        let is_contradicted = |base: &Base| {
            let passed_at = coverage.first_passed_at(base.revision);
            passed_at.is_some_and(|time| time.saturating_add(SKEW) < base.started)
        };
        // A snapshot is ambiguous if the cluster may have used its revision twice. Only then do times count.
        // `may_precede` includes that check: it holds for an ambiguous snapshot that is older than the timeline.
        let belongs = |base: &&Base| {
            base.cluster_id == self.id.cluster_id
                && coverage.contains(base.revision)
                && !self.may_precede(base)
                && !(self.is_ambiguous(base) && is_contradicted(base))
        };

        let mut bases: Vec<&Base> = all.iter().filter(belongs).collect();
        bases.sort_by_key(|base| base.revision);
        bases
    }

    /// Whether the revision of a snapshot may be that of another history.
    fn is_ambiguous(&self, base: &Base) -> bool {
        base.may_reuse_revisions || self.rewound_at.is_some()
    }

    /// Whether a snapshot may be from a history that was discarded before this timeline started.
    pub fn may_precede(&self, base: &Base) -> bool {
        self.is_ambiguous(base) && base.taken < self.id.start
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

    /// The revision and the time at which users or roles last changed, up to this revision.
    pub fn auth_changed(&self, revision: i64) -> Option<(i64, u64)> {
        let segments = || self.segments.iter().filter(|segment| segment.after <= revision);
        let current = segments().max_by_key(|segment| (segment.end(), segment.from))?.auth;
        let previous = segments().filter(|segment| segment.auth != current);
        previous
            .map(Segment::end)
            .max()
            .map(|(revision, _, time)| (revision, time))
    }

    /// Returns when users or roles last changed before this revision was written. A change that was noticed together
    /// with the revision counts, because their order is unknown.
    pub fn auth_changed_before(&self, revision: i64) -> Option<(i64, u64)> {
        let is_followed_by_change = |written: &&Segment| {
            let mut next = self.segments.iter().filter(|segment| segment.from == written.to);
            next.any(|segment| segment.auth != written.auth)
        };
        let written = self
            .segments
            .iter()
            .filter(|segment| segment.after < revision && segment.last == revision);
        let unordered = written
            .filter(is_followed_by_change)
            .map(|segment| (revision, segment.to))
            .max();
        self.auth_changed(revision - 1).max(unordered)
    }

    /// Whether the recorder noticed a change of users or roles after the time `from`, and up to `to`.
    pub fn auth_changed_between(&self, from: u64, to: u64) -> bool {
        let mut recorded = Vec::from_iter(&self.segments);
        recorded.sort_unstable_by_key(|segment| (segment.clock, segment.to, segment.from, segment.auth));
        // The recorder ends a segment when it notices a change.
        let mut neighbors = recorded.iter().zip(recorded.iter().skip(1));
        neighbors.any(|(segment, next)| segment.auth != next.auth && from < segment.to && segment.to <= to)
    }
}

/// Answers questions about the revisions of many segments by binary search.
struct Coverage {
    /// The start of each segment, lowest first, with the highest revision that it or an earlier segment reaches.
    reach: Vec<(i64, i64)>,
    /// The last revision of each segment, highest first, with the earliest time at which that revision or a higher one
    /// was recorded.
    reached_at: Vec<(i64, u64)>,
}

impl Coverage {
    /// The segments are sorted by their start.
    fn new(segments: &[Segment]) -> Coverage {
        let mut highest = i64::MIN;
        let reach = Vec::from_iter(segments.iter().map(|segment| {
            highest = highest.max(segment.last);
            (segment.after, highest)
        }));

        let mut reached_at = Vec::from_iter(segments.iter().map(|segment| (segment.last, segment.to)));
        reached_at.sort_by_key(|(last, _)| std::cmp::Reverse(*last));
        let mut earliest = u64::MAX;
        for (_, time) in &mut reached_at {
            earliest = earliest.min(*time);
            *time = earliest;
        }
        Coverage { reach, reached_at }
    }

    /// Whether a segment has this revision, or starts right after it.
    fn contains(&self, revision: i64) -> bool {
        let started = self.reach.partition_point(|(after, _)| *after <= revision);
        self.reach[..started]
            .last()
            .is_some_and(|(_, highest)| *highest >= revision)
    }

    /// The time of the first segment that ends above this revision.
    fn first_passed_at(&self, revision: i64) -> Option<u64> {
        let above = self.reached_at.partition_point(|(last, _)| *last > revision);
        self.reached_at[..above].last().map(|(_, time)| *time)
    }
}
