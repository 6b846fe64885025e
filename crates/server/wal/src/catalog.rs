//! Where the entries of a log are in its segments, so that another thread can read them for a follower.
//!
//! Invariants:
//! - The entries follow each other without gaps, and are those that a start would find: an entry replaces the one with
//!   its index and all later ones, and a snapshot from a leader replaces all of them.
//! - The entries of the first term are left out. They only add the first members, and after a restore the data that
//!   they lead to is only in the database.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::Path;

use disk::{Disk, File as _, Open};
use mutant::Bug;
use prost::Message as _;
use proto::raftpb::Entry;
use proto::walpb;

use crate::Error;
use crate::names::pair_name;
use crate::read::is_valid;
use crate::record::{Decoder, Kind, Segment};

/// A span grows up to this size. To read one entry, the records from the start of its span are read.
const SPAN_BYTES: u64 = 512 << 10;
/// No leader is elected in this term.
const FIRST_TERM: u64 = 1;

/// Consecutive entries of one term, in one segment.
#[derive(Debug, Clone, Copy)]
pub struct Span {
    first: u64,
    last: u64,
    term: u64,
    /// The two numbers in the segment's name.
    segment: (u64, u64),
    /// The start of the first record, and the running checksum there.
    offset: u64,
    crc: u32,
    /// The end of the last record.
    end: u64,
    /// Entries that were replaced follow it in the segment.
    is_closed: bool,
}

impl Span {
    /// One entry, whose record follows the running checksum `crc`.
    pub(crate) fn of(entry: &Entry, segment: (u64, u64), record: Range<u64>, crc: u32) -> Span {
        Span {
            first: entry.index,
            last: entry.index,
            term: entry.term,
            segment,
            offset: record.start,
            crc,
            end: record.end,
            is_closed: false,
        }
    }

    pub fn last(&self) -> u64 {
        self.last
    }

    /// The sequence number of its segment.
    pub fn segment(&self) -> u64 {
        self.segment.0
    }

    pub fn bytes(&self) -> u64 {
        self.end - self.offset
    }

    /// Adds the entries that were written next, unless they need a span of their own.
    pub(crate) fn extend(&mut self, next: &Span) -> bool {
        let continues = (next.first, next.term, next.segment) == (self.last + 1, self.term, self.segment);
        let fits = continues && !self.is_closed && next.end - self.offset <= SPAN_BYTES;
        if fits {
            (self.last, self.end) = (next.last, next.end);
        }
        fits
    }

    /// Reads the entries from the start of the span up to `last`, and verifies their checksums.
    ///
    /// # Errors
    /// The segment was removed, or is damaged.
    pub fn read<D: Disk>(&self, disk: &D, dir: &Path, last: u64) -> Result<Vec<Entry>, Error> {
        let path = dir.join(pair_name(self.segment.0, self.segment.1, ".wal"));
        let mut file = disk.open(&path, Open::Read).map_err(Error::io("opening", &path))?;
        // The log's writes would wait behind all requests that the system adds.
        file.limit_read_ahead();
        let segments = [Segment { path, file }];
        let mut decoder = Decoder::within(&segments, self.offset..self.end, self.crc);

        let mut entries = Vec::new();
        let mut index = self.first;
        while index <= last {
            let Some(record) = decoder.decode()? else {
                return Err(decoder.corrupt(decoder.offset(), format!("entry {index} is missing")));
            };
            if record.kind != Kind::Entry {
                continue;
            }
            // The checksum does not cover the type of a record.
            let is_next = |entry: &Entry| is_valid(entry) && (entry.index, entry.term) == (index, self.term);
            let entry = Entry::decode(record.data).ok().filter(is_next);
            entries.push(entry.ok_or_else(|| decoder.corrupt(record.offset, format!("expected entry {index}")))?);
            index += 1;
        }

        // These pages would displace those of the database.
        segments[0].file.evict(self.offset, self.bytes());
        Ok(entries)
    }
}

/// What has happened to a log.
#[derive(Debug, Clone, Copy)]
pub enum Change {
    Entries(Span),
    /// A record of the member's own snapshot, or of one from a leader.
    Snapshot {
        index: u64,
        term: u64,
    },
    /// The segments up to this sequence number were removed.
    Purged(u64),
}

impl Change {
    pub(crate) fn snapshot(record: &walpb::Snapshot) -> Change {
        Change::Snapshot {
            index: record.index(),
            term: record.term(),
        }
    }
}

/// The entries after a base, whose term is known too.
#[derive(Debug, Clone, Default)]
pub struct Catalog {
    base: u64,
    base_term: u64,
    /// The first one may start at or before the base.
    spans: VecDeque<Span>,
    bytes: u64,
}

impl Catalog {
    /// The entry before the first one that can be read.
    pub fn base(&self) -> u64 {
        self.base
    }

    fn last(&self) -> u64 {
        self.spans.back().map_or(self.base, |span| span.last)
    }

    /// The span with this entry.
    pub fn span(&self, index: u64) -> Option<&Span> {
        let at = self.spans.partition_point(|span| span.last < index);
        self.spans.get(at).filter(|_| index > self.base)
    }

    pub fn term(&self, index: u64) -> Option<u64> {
        if index == self.base {
            return Some(self.base_term);
        }
        self.span(index).map(|span| span.term)
    }

    /// The lowest index after which the entries take at most this size.
    pub fn base_within(&self, bytes_max: u64) -> u64 {
        let (mut base, mut bytes) = (self.base, self.bytes);
        for span in &self.spans {
            if bytes <= bytes_max {
                break;
            }
            (base, bytes) = (span.last, bytes - span.bytes());
        }
        base
    }

    /// The size of the spans with entries after this one.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let later = self.spans.iter().rev().take_while(|span| span.last > index);
        later.map(Span::bytes).sum()
    }

    /// Forgets the entries up to this one.
    pub fn discard(&mut self, last: u64) {
        let last = last.min(self.last());
        let Some(span) = self.span(last) else { return };
        (self.base, self.base_term) = (last, span.term);
        while let Some(span) = self.spans.pop_front_if(|span| span.last <= last) {
            self.bytes -= span.bytes();
        }
    }

    /// Changes must be applied in their order.
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Entries(span) => self.append(span),
            Change::Snapshot { index, term } => {
                // A member's own snapshot is of an entry that it has, or has had.
                let replaces_log = index >= self.base && self.term(index) != Some(term);
                let is_planted = mutant::planted(Bug::ServeEntriesReplacedBySnapshot) && index <= self.last();
                if replaces_log && !is_planted {
                    self.restart_at(index, term);
                }
            }
            Change::Purged(sequence) => {
                let purged = self.spans.iter().take_while(|span| span.segment() <= sequence);
                self.discard(purged.last().map_or(0, |span| span.last));
            }
        }
    }

    fn append(&mut self, mut span: Span) {
        if span.first <= self.base || span.first > self.last() + 1 {
            // The term of the entry before is unknown, so no follower can continue there.
            self.restart_at(span.first, span.term);
        } else if span.first <= self.last() && mutant::planted(Bug::ServeOverwrittenEntries) {
            span.first = self.last() + 1;
        } else if span.first <= self.last() {
            self.truncate(span.first);
        }

        if span.last > self.last() {
            self.push(span);
        }
        if span.term == FIRST_TERM && !mutant::planted(Bug::ServeEntriesOfRestore) {
            self.discard(span.last);
        }
    }

    fn push(&mut self, span: Span) {
        if let Some(newest) = self.spans.back_mut() {
            let bytes_before = newest.bytes();
            if newest.extend(&span) {
                self.bytes += newest.bytes() - bytes_before;
                return;
            }
        }
        self.bytes += span.bytes();
        self.spans.push_back(span);
    }

    /// Removes this entry and all later ones.
    fn truncate(&mut self, index: u64) {
        let is_empty = index == self.base + 1;
        while let Some(span) = self.spans.pop_back_if(|span| is_empty || span.first >= index) {
            self.bytes -= span.bytes();
        }
        if let Some(newest) = self.spans.back_mut() {
            (newest.last, newest.is_closed) = (index - 1, true);
        }
    }

    fn restart_at(&mut self, base: u64, base_term: u64) {
        *self = Catalog {
            base,
            base_term,
            ..Catalog::default()
        };
    }
}
