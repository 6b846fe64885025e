//! The segments of a timeline that can be merged or deleted.
//!
//! A segment has the revisions above `after` up to `last`, and covers the times `from` to `to`. Its `clock` counts the
//! jumps of the recorder's clock. A late segment was recorded with a delay, so the times of its changes are unknown.
//!
//! Invariant: a segment is deleted only if a verified one contains it, or if it is older than the retention window and
//! a snapshot has a higher revision.

use super::{Base, Timeline};
use crate::Segment;
use crate::segment::Kind;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Segments are merged within periods of these lengths, once the period has ended.
const MERGE_PERIODS: [u64; 3] = [MERGE_PERIOD_MAX, 900_000, 60_000];
/// Readers rely on this limit when they search the deleted segments of any release.
pub const MERGE_PERIOD_MAX: u64 = 6 * 3_600_000;
/// A merge over the longest period keeps only its last compaction. It waits this long after the end of the period, so
/// that a restore of the last minutes always has the hash that the cluster had.
const LONGEST_MERGE_DELAY: u64 = 900_000;
const MERGED_BYTES_MAX: u64 = 16 << 20;

impl Timeline {
    /// Returns the runs of adjacent segments that should be merged, each with the resulting segment.
    pub fn merges(&self, now: u64) -> Vec<(Segment, Vec<Segment>)> {
        // A segment belongs to the longest period around its end that is over. Without one, it is not merged yet.
        let period = |segment: &Segment| {
            let mut periods = MERGE_PERIODS.iter().map(|length| (*length, segment.to / length));
            periods.find(|&(length, number)| {
                let delay = if length == MERGE_PERIOD_MAX {
                    LONGEST_MERGE_DELAY
                } else {
                    0
                };
                number < now.saturating_sub(delay) / length
            })
        };

        // Runs that may still grow are indexed by the revision and time at their end.
        let mut open: BTreeMap<(i64, u64), (Segment, Vec<Segment>)> = BTreeMap::new();
        let mut runs = Vec::new();
        for segment in self.segments.iter().filter(|segment| period(segment).is_some()) {
            let fits = |merged: &Segment| {
                // The result has only one value for each of these, which must be true of all its parts.
                let attributes = |part: &Segment| (period(part), part.auth, part.clock, part.kind == Kind::Late);
                // A merge keeps only the last compaction revision. Only old segments may lose theirs, so that a restore
                // of the last minutes has the hash that the cluster had. `LONGEST_MERGE_DELAY` ensures that age.
                let is_old = period(segment).is_some_and(|(length, _)| length == MERGE_PERIOD_MAX);
                attributes(merged) == attributes(segment)
                    && (merged.compacted == segment.compacted || is_old)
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
            // Segments may overlap, so another run may end at the same point. That run stops growing.
            runs.extend(open.insert((segment.last, segment.to), run));
        }
        runs.extend(open.into_values());

        // A store that forbids deletions keeps the parts beside the result.
        let exists = |merged: &Segment| self.segments.iter().any(|other| other.contains(merged));
        runs.retain(|(merged, parts)| parts.len() > 1 && !exists(merged));
        runs
    }

    /// Keys of the segments that another, verified one contains.
    pub fn redundant(&self, is_verified: impl Fn(&Segment) -> bool) -> Vec<String> {
        let parts = contained(&self.segments, is_verified).into_iter();
        parts.map(|(part, _)| self.key(part)).collect()
    }

    /// Keys that no restore of a time after `horizon` needs.
    pub fn expired(&self, all: &[Base], horizon: u64) -> Vec<String> {
        let stored = || self.segments.iter().chain(&self.unusable);
        let first_recent = stored()
            .filter(|segment| segment.to >= horizon)
            .map(|segment| segment.last)
            .min();
        // Whatever the clock shows, the latest state needs a timeline until a snapshot has followed it.
        let is_followed = self
            .tip()
            .is_none_or(|tip| all.iter().any(|base| base.revision >= tip.last));
        let has_ended = first_recent.is_none() && (is_followed || self.is_abandoned());
        let is_old = |base: &&Base| base.taken <= horizon && first_recent.is_none_or(|recent| base.revision <= recent);
        let base = self.bases(all).into_iter().rfind(is_old);
        let precedes = |last: i64| has_ended || base.is_some_and(|base| last < base.revision);
        let segments = stored().filter(|segment| segment.to < horizon && precedes(segment.last));
        let proofs = self.proofs.iter().filter(|proof| precedes(proof.to));
        // Proofs go last: without a disproof, its segments would be used again.
        let names = segments.map(Segment::name).chain(proofs.map(|proof| proof.name()));
        names.map(|name| format!("{}{name}", self.directory)).collect()
    }
}

/// The segments that a usable one contains, each with that one. The oldest come first.
pub fn contained(segments: &[Segment], is_usable: impl Fn(&Segment) -> bool) -> Vec<(&Segment, &Segment)> {
    let mut sorted: Vec<&Segment> = segments.iter().collect();
    // A segment comes before those that it contains. Of two equal ones, every recorder keeps the same.
    sorted.sort_by_key(|segment| {
        (
            segment.clock,
            segment.after,
            segment.from,
            Reverse((segment.last, segment.to)),
            *segment,
        )
    });
    let (mut kept, mut pairs): (Vec<&Segment>, _) = (Vec::new(), Vec::new());
    for segment in sorted {
        kept.retain(|outer| outer.last >= segment.after && outer.to >= segment.from);
        if let Some(outer) = kept.iter().find(|outer| outer.contains(segment)) {
            pairs.push((segment, *outer));
        } else if is_usable(segment) {
            kept.push(segment);
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_compactions_outlast_the_end_of_the_longest_period() {
        let segment = |number: u16| Segment {
            after: number.into(),
            last: i64::from(number) + 1,
            from: MERGE_PERIOD_MAX - 10 + u64::from(number),
            to: MERGE_PERIOD_MAX - 9 + u64::from(number),
            compacted: number.into(),
            ..Segment::default()
        };
        let timeline = Timeline {
            segments: vec![segment(1), segment(2)],
            ..Timeline::default()
        };

        assert_eq!(timeline.merges(MERGE_PERIOD_MAX + LONGEST_MERGE_DELAY - 1), []);
        assert_eq!(timeline.merges(MERGE_PERIOD_MAX + LONGEST_MERGE_DELAY).len(), 1);
    }
}
