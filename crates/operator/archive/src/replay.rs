//! Reads the segments of a chain in order, and computes what a compaction keeps.

use crate::change::digest;
use crate::segment::{self, Writer};
use crate::{Change, Error, Segment, Sink, TimelineId};
use std::collections::HashMap;

/// The position of a replay.
#[derive(Clone, Copy, Debug)]
pub struct Cursor {
    pub revision: i64,
    /// Digest of the last change of `revision`; 0 if it is unknown.
    pub anchor: u64,
}

impl Cursor {
    /// Passes the changes after this position and up to `until` to the sink, and advances. The segment must contain the
    /// position.
    pub fn read(
        &mut self,
        file: &[u8],
        (timeline, segment): (TimelineId, &Segment),
        until: i64,
        sink: &mut dyn Sink,
    ) -> Result<(), Error> {
        let mut slice = Slice {
            start: *self,
            until,
            found: Some(segment::open(file, timeline, segment)?.0.anchor_after),
            sink,
        };
        let header = segment::read(file, timeline, segment, &mut slice)?;
        *self = if segment.last <= until {
            Cursor {
                revision: segment.last,
                anchor: header.anchor_last,
            }
        } else {
            Cursor {
                revision: until,
                anchor: 0,
            }
        };
        Ok(())
    }
}

struct Slice<'a> {
    start: Cursor,
    until: i64,
    /// The segment's anchor at the start, until it was compared.
    found: Option<u64>,
    sink: &'a mut dyn Sink,
}

impl Sink for Slice<'_> {
    fn add(&mut self, change: Change) -> Result<(), Error> {
        if change.revision == self.start.revision {
            self.found = Some(change.anchor());
        } else if change.revision > self.start.revision && change.revision <= self.until {
            let expected = self.start.anchor;
            if self
                .found
                .take()
                .is_some_and(|found| found != 0 && expected != 0 && found != expected)
            {
                return Err(Error::Diverged(self.start.revision));
            }
            self.sink.add(change)?;
        }
        Ok(())
    }
}

/// Joins adjacent segments and their files into the file of `merged`.
pub fn merge(timeline: TimelineId, merged: &Segment, parts: &[(Segment, Vec<u8>)]) -> Result<Vec<u8>, Error> {
    let (mut writer, mut anchors) = (Writer::default(), None);
    for (part, file) in parts {
        let header = segment::read(file, timeline, part, &mut writer)?;
        let (after, last) = anchors.unwrap_or((header.anchor_after, 0));
        if last != 0 && header.anchor_after != 0 && last != header.anchor_after {
            return Err(Error::Diverged(part.after));
        }
        anchors = Some((after, header.anchor_last));
    }
    writer.finish(timeline, merged, anchors.unwrap_or_default())
}

/// Finds the revision at a time.
#[derive(Debug)]
pub struct RevisionAt {
    pub time: u64,
    pub revision: i64,
}

impl Sink for RevisionAt {
    fn add(&mut self, change: Change) -> Result<(), Error> {
        if change.time <= self.time {
            self.revision = change.revision;
        }
        Ok(())
    }
}

/// The last change of every key that exists at a revision: what a compaction there keeps.
#[derive(Debug, Default)]
pub struct Survivors {
    revision: i64,
    /// By the digest of the key, so that long keys need no more memory than short ones.
    positions: HashMap<u128, (i64, i64)>,
}

impl Survivors {
    pub fn at(revision: i64) -> Survivors {
        Survivors {
            revision,
            positions: HashMap::new(),
        }
    }

    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) fn contains(&self, change: &Change) -> bool {
        self.positions.get(&digest(&change.key)) == Some(&(change.revision, change.sub))
    }
}

impl Sink for Survivors {
    fn add(&mut self, change: Change) -> Result<(), Error> {
        if change.revision <= self.revision {
            if change.deleted {
                self.positions.remove(&digest(&change.key))
            } else {
                self.positions
                    .insert(digest(&change.key), (change.revision, change.sub))
            };
        }
        Ok(())
    }
}
