//! Chooses the revision of a compaction by size, for a member that needs room.
//!
//! Invariant: a cut frees at least half of the history, because a compaction reads every record however little it frees.

use disk::Disk;

use super::read::KvReader;

/// The revisions since the last compaction are grouped into at most this many spans.
const SPANS_MAX: i64 = 1 << 16;
/// Unless that is less than the caller's minimum, one byte in so many of the history is kept.
const HISTORY_PER_KEPT_BYTE: u64 = 4;

/// A possible compaction. Sizes are those of the records, without the unused parts of their pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cut {
    pub revision: i64,
    /// What a compaction at the current revision would free.
    pub history_bytes: u64,
    /// The changes after `revision`, which watchers can still read.
    pub kept_bytes: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct Span {
    written_bytes: u64,
    /// The records that the changes in this span have replaced or deleted.
    obsolete_bytes: u64,
}

impl<D: Disk> KvReader<D> {
    /// The cut that keeps the newest `kept_bytes_min` of changes, or fewer if it would otherwise free too little.
    /// `None` without history. Visits every change in the index, and reads no record.
    pub fn cut(&self, kept_bytes_min: u64) -> Option<Cut> {
        let (index, compacted, current) = self
            .shared
            .with(|state| (state.index.clone(), state.compacted.max(0), state.current));
        let width = (current - compacted) / SPANS_MAX + 1;
        let span_of = |revision: i64| ((revision - compacted - 1) / width) as usize;
        let revisions = compacted + 1..=current;
        if revisions.is_empty() {
            return None;
        }

        let mut spans = vec![Span::default(); span_of(current) + 1];
        index.for_each_change(compacted, |change, obsolete_at| {
            if revisions.contains(&change.revision.main) {
                spans[span_of(change.revision.main)].written_bytes += change.size.bytes();
            }
            if let Some(revision) = obsolete_at.filter(|revision| revisions.contains(revision)) {
                spans[span_of(revision)].obsolete_bytes += change.size.bytes();
            }
        });
        let history_bytes: u64 = spans.iter().map(|span| span.obsolete_bytes).sum();
        if history_bytes == 0 {
            return None;
        }

        // From the newest span backwards, until enough is kept or too little would be freed.
        let desired_bytes = kept_bytes_min.max(history_bytes / HISTORY_PER_KEPT_BYTE);
        let (mut kept_bytes, mut unfreed_bytes) = (0, 0);
        while kept_bytes < desired_bytes
            && let Some(span) = spans.pop_if(|span| unfreed_bytes + span.obsolete_bytes <= history_bytes / 2)
        {
            kept_bytes += span.written_bytes;
            unfreed_bytes += span.obsolete_bytes;
        }
        Some(Cut {
            revision: current.min(compacted + spans.len() as i64 * width),
            history_bytes,
            kept_bytes,
        })
    }
}
