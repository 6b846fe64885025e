//! The revisions and times that a timeline can restore.
//!
//! A segment has the revisions above `after` up to `last`, and covers the times `from` to `to`. Its `clock` counts the
//! jumps of the recorder's clock. A late segment was recorded with a delay, so the times of its changes are unknown.
//!
//! Invariant: a window is backed by a snapshot and by segments without a hole. Its times come from one clock.

use super::{Base, Timeline};
use crate::Segment;
use crate::segment::Kind;

/// Revisions that can be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Window {
    pub first: i64,
    pub last: i64,
    pub from: u64,
    pub to: u64,
    /// Whether the times in between can be restored too.
    pub is_timed: bool,
    /// See [`Segment::clock`].
    pub clock: u16,
    /// The oldest snapshot that leads to it.
    pub base: String,
}

/// Where the revision of a time is found.
#[derive(Debug, PartialEq, Eq)]
pub enum Lookup<'a> {
    Revision(i64),
    /// It is that of the last change up to the time in this segment.
    Read(&'a Segment),
}

impl Timeline {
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

    /// Returns the windows that can be restored from the snapshot `base`. A timed window can be restored by time or by
    /// revision, and any other only by revision.
    fn windows_from(&self, base: &Base) -> Vec<Window> {
        let revisions = base.revision..=self.reach(base.revision);
        let segments = || self.segments.iter().filter(|segment| revisions.contains(&segment.last));
        let window = |first, last, from, to: u64, clock: Option<u16>| Window {
            first,
            last,
            from,
            to: to.max(from),
            is_timed: clock.is_some(),
            clock: clock.unwrap_or(0),
            base: base.name.clone(),
        };

        // Segments with exact times form timed windows. `end` is the revision and time that the windows reach so far.
        let mut windows: Vec<Window> = Vec::new();
        let mut end = (base.revision, base.taken);
        for segment in segments().filter(|segment| segment.kind != Kind::Late) {
            // A window cannot start before the snapshot, even if the segment does.
            let (first, from) = if segment.after < base.revision {
                (base.revision, base.taken.clamp(segment.from, segment.to))
            } else {
                (segment.after, segment.from)
            };

            // Times of different clocks cannot be compared, so a segment extends only a window with its own clock.
            let previous = windows
                .iter_mut()
                .rfind(|window| window.is_timed && window.clock == segment.clock);
            match previous.filter(|last| first <= last.last) {
                Some(last) => (last.last, last.to) = (last.last.max(segment.last), last.to.max(segment.to)),
                None => {
                    // The revisions of late segments in between can be restored, but not by time.
                    windows.extend((end.0 < first).then(|| window(end.0, first, end.1.min(from), from, None)));
                    windows.push(window(first, segment.last, from, segment.to, Some(segment.clock)));
                }
            }

            // `end` must not move back. Segments of different clocks may overlap, so the last window may end before an
            // earlier one.
            end = windows
                .last()
                .filter(|last| last.last >= end.0)
                .map_or(end, |last| (last.last, last.to));
            // This segment may have extended such an earlier window.
            end.0 = end.0.max(segment.last);
        }

        // Late segments at the end, or a snapshot alone, form a window without times.
        if end.0 < *revisions.end() || windows.is_empty() {
            let to = segments().map(Segment::end).max().map_or(end.1, |(.., to)| to);
            windows.push(window(end.0, *revisions.end(), end.1, to, None));
        }
        windows
    }

    /// Finds the revision at a time of a timed window.
    pub fn lookup(&self, window: &Window, time: u64) -> Lookup<'_> {
        let is_inside = |segment: &&Segment| {
            segment.kind != Kind::Late
                && segment.clock == window.clock
                && (window.first..=window.last).contains(&segment.last)
        };
        let segments = || self.segments.iter().filter(is_inside);
        let containing =
            segments().filter(|segment| segment.after < segment.last && (segment.from..segment.to).contains(&time));
        if let Some(segment) = containing.min_by_key(|segment| segment.bytes) {
            return Lookup::Read(segment);
        }
        let earlier = segments().filter(|segment| segment.to <= time);
        Lookup::Revision(earlier.map(|segment| segment.last).max().unwrap_or(window.first))
    }
}
