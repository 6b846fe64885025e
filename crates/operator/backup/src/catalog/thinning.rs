//! Collects the keys of a listing, without the segments that a merged one contains. A replica or a locked bucket keeps
//! thousands of those for every day.
//!
//! Invariant: a segment is left out only for one with the same encryption key that is not known to be unusable.

use super::{Contents, PROBE_SUFFIX};
use archive::Segment;
use archive::timeline::{Proof, contained};
use std::collections::{BTreeMap, BTreeSet};

/// A listing with fewer segments stays complete, unless some are hidden.
const BATCH: usize = 4096;
/// The most contained segments that a recorder gets for one round of deletions.
const GARBAGE_MAX: usize = 2000;
/// A listing resumes about this many segments before the end of what is known,
/// because those of two recorders may overlap.
const OVERLAP: i64 = 20;

/// The segments of one directory with one encryption key.
#[derive(Clone, Debug, Default)]
struct Group {
    segments: Vec<Segment>,
    hidden: BTreeSet<Segment>,
}

#[derive(Clone, Debug, Default)]
pub struct Thinning {
    keys: BTreeSet<String>,
    hidden: BTreeSet<String>,
    groups: BTreeMap<(String, Option<String>), Group>,
    defects: BTreeSet<String>,
    /// The start of the keys that the caller may delete.
    garbage_prefix: Option<String>,
    garbage: Vec<String>,
    /// The segments that the last round has kept, and those that were added since.
    kept: usize,
    added: usize,
}

fn split(key: &str) -> Option<(&str, Segment)> {
    let (directory, name) = key.rsplit_once('/')?;
    Some((directory, Segment::parse(name)?))
}

impl Thinning {
    pub fn new(contents: &Contents, garbage_prefix: Option<String>) -> Thinning {
        Thinning {
            defects: contents.defects.keys().cloned().collect(),
            garbage_prefix,
            ..Thinning::default()
        }
    }

    pub fn add(&mut self, key: String) {
        match split(&key) {
            Some((directory, segment)) => self.add_segment(directory, segment, false),
            None => drop(self.keys.insert(key)),
        }
    }

    /// Adds a deleted object. A user deletes a failed proof to overrule it, so proofs stay deleted.
    pub fn add_hidden(&mut self, key: String) {
        if let Some((directory, segment)) = split(&key) {
            self.add_segment(directory, segment, true);
        } else if !key.ends_with(PROBE_SUFFIX) && key.rsplit('/').next().and_then(Proof::parse).is_none() {
            self.hidden.insert(key);
        }
    }

    fn add_segment(&mut self, directory: &str, segment: Segment, is_hidden: bool) {
        let group = self
            .groups
            .entry((directory.to_owned(), segment.key_id.clone()))
            .or_default();
        if is_hidden {
            group.hidden.insert(segment.clone());
        }
        group.segments.push(segment);
        self.added += 1;
        if self.added >= BATCH.max(self.kept / 4) {
            self.thin();
        }
    }

    fn thin(&mut self) {
        (self.kept, self.added) = (0, 0);
        for ((directory, _), Group { segments, hidden }) in &mut self.groups {
            let key = |segment: &Segment| format!("{directory}/{}", segment.name());
            segments.sort();
            segments.dedup();
            let is_usable = |segment: &Segment| self.defects.is_empty() || !self.defects.contains(&key(segment));
            let mut parts = Vec::from_iter(contained(segments, is_usable).into_iter().map(|(part, _)| part.clone()));
            if self
                .garbage_prefix
                .as_ref()
                .is_some_and(|prefix| directory.starts_with(prefix))
            {
                let room = GARBAGE_MAX - self.garbage.len();
                self.garbage.extend(parts.iter().take(room).map(key));
            }
            parts.sort();
            segments.retain(|segment| parts.binary_search(segment).is_err());
            segments.shrink_to_fit();
            hidden.retain(|segment| parts.binary_search(segment).is_err());
            self.kept += segments.len();
        }
    }

    /// A later key at which a listing can resume, if the segments up to there have no new revisions.
    pub fn skip(&mut self, key: &str) -> Option<String> {
        let (directory, listed) = split(key)?;
        let group = self.groups.get_mut(&(directory.to_owned(), listed.key_id.clone()))?;
        group.segments.sort();
        let mut reach = listed.after;
        for segment in &group.segments {
            if (segment.after..segment.last).contains(&reach)
                && !self.defects.contains(&format!("{directory}/{}", segment.name()))
            {
                reach = segment.last;
            }
        }
        let resume = reach.saturating_sub(OVERLAP.saturating_mul((listed.last - listed.after).max(1)));
        Some(format!("{directory}/{:012}", resume.max(0))).filter(|later| later.as_str() > key)
    }

    /// The last revision to which the segments of a timeline may lead from `start`.
    pub fn reach(&self, directory: &str, start: i64) -> i64 {
        let groups = self
            .groups
            .iter()
            .filter(|((known, _), _)| known == directory.trim_end_matches('/'));
        let segments = groups.flat_map(|(_, group)| &group.segments);
        let mut spans = Vec::from_iter(segments.map(|segment| (segment.after, segment.last)));
        spans.sort_unstable();
        let extend = |reach: i64, (after, last)| if after <= reach { reach.max(last) } else { reach };
        spans.into_iter().fold(start, extend)
    }

    /// Where a usable segment with this encryption key starts that leads through a revision.
    pub fn start_of(&self, directory: &str, key_id: Option<String>, revision: i64) -> Option<i64> {
        let group = self.groups.get(&(directory.trim_end_matches('/').to_owned(), key_id))?;
        let has_revision = |segment: &&Segment| {
            (segment.after < revision && revision <= segment.last)
                && !self.defects.contains(&format!("{directory}{}", segment.name()))
        };
        group
            .segments
            .iter()
            .filter(has_revision)
            .map(|segment| segment.after)
            .min()
    }

    /// Replaces the keys of `contents`.
    pub fn finish(mut self, contents: &mut Contents) {
        if self.kept > 0 || self.groups.values().any(|group| !group.hidden.is_empty()) {
            self.thin();
        }
        for ((directory, _), group) in self.groups {
            let key = |segment: Segment| format!("{directory}/{}", segment.name());
            self.keys.extend(group.segments.into_iter().map(key));
            self.hidden.extend(group.hidden.into_iter().map(key));
        }
        self.keys
            .extend(self.garbage.into_iter().chain(self.hidden.iter().cloned()));
        (contents.keys, contents.hidden) = (self.keys, self.hidden);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(after: i64, length: i64) -> String {
        let (last, from, to) = (after + length, after.unsigned_abs(), (after + length).unsigned_abs());
        let segment = Segment {
            after,
            last,
            from,
            to,
            ..Segment::default()
        };
        format!("db/p.archive/1-0/{}", segment.name())
    }

    /// 10,000 segments, and their merges by 100 and by 1,000.
    fn listed(contents: &Contents, garbage_prefix: Option<&str>) -> Thinning {
        let mut thinning = Thinning::new(contents, garbage_prefix.map(str::to_owned));
        for after in 0..10_000 {
            for length in [1, 100, 1000].into_iter().filter(|length| after % length == 0) {
                thinning.add(key(after, length));
            }
            assert!(thinning.kept < 100);
        }
        thinning
    }

    #[test]
    fn parts_are_kept_only_for_a_damaged_merge_or_for_deletion() {
        let mut contents = Contents::default();
        listed(&contents, None).finish(&mut contents);
        assert_eq!(contents.keys.len(), 10);
        listed(&contents, Some("db/p.archive/")).finish(&mut contents);
        assert_eq!(contents.keys.len(), 10 + GARBAGE_MAX);
        assert!(contents.keys.contains(&key(0, 1)));
        contents.defects.insert(key(3000, 1000), "damaged".to_owned());
        listed(&contents, None).finish(&mut contents);
        assert_eq!((contents.keys.len(), contents.timelines()[0].reach(0)), (20, 10_000));
    }

    #[test]
    fn listing_skips_only_known_revisions() {
        let mut thinning = Thinning::default();
        for after in [0, 1000, 3000] {
            thinning.add(key(after, 1000));
        }
        assert_eq!(thinning.skip(&key(5, 1)).unwrap(), "db/p.archive/1-0/000000001980");
        assert_eq!(thinning.skip(&key(2500, 1)), None);
    }
}
