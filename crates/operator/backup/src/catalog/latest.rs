//! Finds the end of a branch, and the reasons to doubt it.
//!
//! Invariant: the end is the highest revision,
//! unless the revisions of two timelines show that a restore by hand has discarded it.

use super::routes::BranchObjects;
use archive::{Base, Segment, Timeline};
use planner::Timestamp;
use planner::resolver::{Doubt, Route};

/// Times may contradict revisions by this many milliseconds, because a snapshot may come from a follower that lags.
const LAG_MAX: u64 = 30_000;

impl BranchObjects<'_> {
    fn rewound_at(&self) -> Option<u64> {
        self.timelines.first()?.rewound_at
    }

    fn is_current(&self, base: &Base) -> bool {
        Some(base.taken) >= self.rewound_at()
    }

    /// The last state that these snapshots lead to.
    pub fn end(&self, bases: &[Base]) -> Option<Route> {
        let current: Vec<Base> = bases.iter().filter(|base| self.is_current(base)).cloned().collect();
        self.closest(if current.is_empty() { bases } else { &current }, i64::MAX)
    }

    fn tips(&self) -> impl Iterator<Item = (&Timeline, &Segment)> {
        let is_discarded = |timeline: &Timeline| self.rewound_at().is_some() && timeline.is_abandoned();
        let current = self
            .stored_timelines
            .iter()
            .filter(move |timeline| !is_discarded(timeline));
        current.filter_map(|timeline| Some((timeline, timeline.tip()?)))
    }

    /// See [`planner::resolver::Branch::verified_revision`].
    pub fn verified_revision(&self) -> i64 {
        let snapshots = self.stored_bases.iter().filter(|base| self.is_current(base));
        let revisions = snapshots.map(|base| base.revision);
        revisions.chain(self.tips().map(|(_, tip)| tip.last)).max().unwrap_or(0)
    }

    pub fn doubt(&self) -> Option<Doubt> {
        let end = self.end(&self.bases)?;
        self.went_back(&end)
            .or_else(|| self.disproof())
            .or_else(|| self.wrong_clock(&end))
    }

    /// The revision and the time of the last object that has a lower revision than `end`, but a later time.
    fn later_than(&self, end: &Route) -> Option<(i64, Timestamp)> {
        let time = self.last_time_at(end.revision).max(end.snapshot.taken.0);
        let snapshots = self.stored_bases.iter().map(|base| (base.revision, base.started));
        let timelines = self.tips().map(|(timeline, tip)| (tip.last, timeline.id.start));
        let later = snapshots
            .chain(timelines)
            .filter(|(revision, at)| *revision < end.revision && *at > time);
        later
            .max_by_key(|(_, at)| *at)
            .map(|(revision, at)| (revision, Timestamp(at)))
    }

    fn went_back(&self, end: &Route) -> Option<Doubt> {
        let has_no_new_snapshot = Some(end.snapshot.taken.0) < self.rewound_at();
        if !has_no_new_snapshot && !self.stored_bases.iter().any(|base| base.may_reuse_revisions) {
            return None;
        }
        let (revision, since) = self.later_than(end)?;
        Some(Doubt::WentBack { revision, since })
    }

    fn wrong_clock(&self, end: &Route) -> Option<Doubt> {
        let (revision, time) = self.later_than(end)?;
        let end_time = self.last_time_at(end.revision).max(end.snapshot.taken.0);
        (time.0 > end_time + LAG_MAX).then_some(Doubt::WrongClock { revision, time })
    }

    fn disproof(&self) -> Option<Doubt> {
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
}
