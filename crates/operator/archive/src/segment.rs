//! The format of a segment, version 1, and its name in a store.
//!
//! ```text
//! POLICY.archive/CLUSTERID-START/AFTER_LAST_FROM_TO_KIND_AUTH_COMPACTED_BYTES_KEY_CHECKSUM.seg
//!
//! "QRSEG1\n"  frame(header)  frame(block)...     frame: length (4 bytes, big endian), content
//!                                                block: zstd of length-delimited `Change` messages
//! ```
//! The name describes the segment, so that one listing shows what can be restored. The header repeats it, so that a
//! renamed segment is detected. Encryption is applied to the whole file by the caller. The top 16 bits of AUTH are the
//! segment's clock. To earlier releases, a new clock looks like a change of users.
//!
//! Invariant: [`read`] succeeds only if it has yielded every revision of the name.

use crate::change::digest;
use crate::{Change, Error, Sink};
use bytes::{Buf, Bytes};
use planner::ClusterId;
use prost::Message;
use std::fmt;

const MAGIC: &[u8] = b"QRSEG1\n";
/// A block is compressed once it has this size.
const BLOCK_BYTES: usize = 1 << 20;
/// Larger blocks are rejected. This limits the size of one value.
const BLOCK_BYTES_MAX: u64 = 200 << 20;
const AUTH_BITS: u32 = 48;
const NOT_ENCRYPTED: &str = "plain";

/// One history of a cluster, recorded without a break.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimelineId {
    pub start: u64,
    pub cluster_id: ClusterId,
}

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.cluster_id, self.start)
    }
}

impl TimelineId {
    pub fn parse(text: &str) -> Option<TimelineId> {
        let (cluster_id, start) = text.split_once('-')?;
        Some(TimelineId {
            start: start.parse().ok()?,
            cluster_id: ClusterId::parse(cluster_id)?,
        })
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Every change was received within seconds of its commit.
    #[default]
    Exact,
    /// Exact, and the cluster was idle at the end. The next write is stored at once.
    Idle,
    /// Changes were received after a delay, so the times of their commits are unknown.
    Late,
}

/// The revisions `(after, last]`. The cluster had revision `after` at the time `from`, and `last` at `to`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment {
    pub after: i64,
    /// Counts the jumps of the recorder's clock. Times can be compared only between segments with the same number.
    pub clock: u16,
    pub from: u64,
    pub last: i64,
    pub to: u64,
    pub kind: Kind,
    /// Changes whenever users or roles do.
    pub auth: u64,
    /// The cluster's compaction revision at the end.
    pub compacted: i64,
    /// Stored size.
    pub bytes: u64,
    /// Identifies the encryption key.
    pub key_id: Option<String>,
    /// The first 8 bytes of the SHA-256 of the stored bytes.
    pub checksum: u64,
}

impl Segment {
    pub fn name(&self) -> String {
        let key = self.key_id.as_deref().unwrap_or(NOT_ENCRYPTED);
        format!("{}_{}_{key}_{:016x}.seg", self.content(), self.bytes, self.checksum)
    }

    /// Orders the segments of a timeline by their ends.
    pub fn end(&self) -> (i64, u16, u64) {
        (self.last, self.clock, self.to)
    }

    /// Whether this segment has everything that `inner` has.
    pub fn contains(&self, inner: &Segment) -> bool {
        (self.after <= inner.after && inner.last <= self.last)
            && (self.from <= inner.from && inner.to <= self.to)
            && (self.auth, self.clock) == (inner.auth, inner.clock)
            && (self.kind != Kind::Late || inner.kind == Kind::Late)
    }

    /// The part of the name that does not depend on how the segment is stored.
    fn content(&self) -> String {
        let kind = match self.kind {
            Kind::Exact => "exact",
            Kind::Idle => "idle",
            Kind::Late => "late",
        };
        format!(
            "{:012}_{:012}_{}_{}_{kind}_{}_{}",
            self.after,
            self.last,
            self.from,
            self.to,
            u64::from(self.clock) << AUTH_BITS | self.auth,
            self.compacted
        )
    }

    /// The segment that an object holds, by the last part of its key.
    pub fn from_key(key: &str) -> Option<Segment> {
        Segment::parse(key.rsplit('/').next()?)
    }

    pub fn parse(name: &str) -> Option<Segment> {
        let fields: Vec<&str> = name.strip_suffix(".seg")?.split('_').collect();
        let [after, last, from, to, kind, auth, compacted, bytes, key, checksum] = fields[..] else {
            return None;
        };
        let auth: u64 = auth.parse().ok()?;
        let segment = Segment {
            clock: (auth >> AUTH_BITS) as u16,
            after: after.parse().ok()?,
            from: from.parse().ok()?,
            last: last.parse().ok()?,
            to: to.parse().ok()?,
            kind: match kind {
                "exact" => Kind::Exact,
                "idle" => Kind::Idle,
                "late" => Kind::Late,
                _ => return None,
            },
            auth: auth % (1 << AUTH_BITS),
            compacted: compacted.parse().ok()?,
            bytes: bytes.parse().ok()?,
            key_id: (key != NOT_ENCRYPTED).then(|| key.to_owned()),
            checksum: u64::from_str_radix(checksum, 16).ok()?,
        };
        let is_ordered = (0..=segment.last).contains(&segment.after) && segment.from <= segment.to;
        (is_ordered && segment.name() == name).then_some(segment)
    }

    /// Completes the name for the bytes that are stored.
    pub fn stored_as(self, stored: &[u8], key_id: Option<String>) -> Segment {
        Segment {
            bytes: stored.len() as u64,
            key_id,
            checksum: (digest(stored) >> 64) as u64,
            ..self
        }
    }

    pub fn matches(&self, stored: &[u8]) -> bool {
        self.clone().stored_as(stored, self.key_id.clone()) == *self
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct Header {
    /// The timeline and the start of the name.
    #[prost(string, tag = "1")]
    identity: String,
    /// Digests of the last changes of the revisions `after` and `last`; 0 if unknown.
    #[prost(fixed64, tag = "2")]
    pub anchor_after: u64,
    #[prost(fixed64, tag = "3")]
    pub anchor_last: u64,
}

fn identity(timeline: TimelineId, segment: &Segment) -> String {
    format!("{timeline}/{}", segment.content())
}

/// Collects changes in compressed form.
#[derive(Debug, Default)]
pub struct Writer {
    blocks: Vec<u8>,
    open: Vec<u8>,
}

impl Sink for Writer {
    fn add(&mut self, change: Change) -> Result<(), Error> {
        self.push(&change)
    }
}

impl Writer {
    pub(crate) fn push(&mut self, change: &Change) -> Result<(), Error> {
        // A vector grows as needed, so this cannot fail.
        let _ = change.encode_length_delimited(&mut self.open);
        self.compress(BLOCK_BYTES)
    }

    /// Moves the changes of `other` behind those of this writer.
    pub(crate) fn append(&mut self, other: &mut Writer) -> Result<(), Error> {
        if !other.blocks.is_empty() {
            self.compress(1)?;
            self.blocks.extend(std::mem::take(&mut other.blocks));
        }
        self.open.append(&mut other.open);
        self.compress(BLOCK_BYTES)
    }

    pub(crate) fn compressed_bytes(&self) -> usize {
        self.blocks.len()
    }

    fn compress(&mut self, at_least: usize) -> Result<(), Error> {
        if self.open.len() >= at_least {
            put_frame(&mut self.blocks, &zstd::bulk::compress(&self.open, 3)?);
            self.open.clear();
        }
        Ok(())
    }

    /// The file, before encryption.
    pub fn finish(
        mut self,
        timeline: TimelineId,
        segment: &Segment,
        (anchor_after, anchor_last): (u64, u64),
    ) -> Result<Vec<u8>, Error> {
        self.compress(1)?;
        let header = Header {
            identity: identity(timeline, segment),
            anchor_after,
            anchor_last,
        };
        let mut file = MAGIC.to_vec();
        put_frame(&mut file, &header.encode_to_vec());
        file.extend(self.blocks);
        Ok(file)
    }
}

fn put_frame(into: &mut Vec<u8>, content: &[u8]) {
    into.extend((content.len() as u32).to_be_bytes());
    into.extend(content);
}

fn take_frame<'a>(from: &mut &'a [u8]) -> Result<&'a [u8], Error> {
    let split = from.split_first_chunk::<4>();
    let split = split.and_then(|(length, rest)| rest.split_at_checked(u32::from_be_bytes(*length) as usize));
    let (frame, rest) = split.ok_or_else(|| malformed("it is truncated"))?;
    *from = rest;
    Ok(frame)
}

fn malformed(what: impl ToString) -> Error {
    Error::Malformed(what.to_string())
}

/// Returns the header, which must match the name, and the blocks.
pub fn open<'a>(file: &'a [u8], timeline: TimelineId, segment: &Segment) -> Result<(Header, &'a [u8]), Error> {
    let mut rest = file.strip_prefix(MAGIC).ok_or_else(|| {
        if file.starts_with(b"QRSEG") {
            malformed("it has a newer format than this version reads: upgrade quorate")
        } else {
            malformed("it is not a segment")
        }
    })?;
    let header = Header::decode(take_frame(&mut rest)?).map_err(malformed)?;
    if header.identity == identity(timeline, segment) {
        Ok((header, rest))
    } else {
        Err(malformed(format!("it was written as {:?}", header.identity)))
    }
}

/// Passes all changes to `sink`. Those of a late segment have no time.
pub fn read(file: &[u8], timeline: TimelineId, segment: &Segment, sink: &mut dyn Sink) -> Result<Header, Error> {
    let (header, mut rest) = open(file, timeline, segment)?;
    let (mut revision, mut sub) = (segment.after, None);
    while !rest.is_empty() {
        let frame = take_frame(&mut rest)?;
        let size = zstd::zstd_safe::get_frame_content_size(frame).ok().flatten();
        let size = size.filter(|size| *size <= BLOCK_BYTES_MAX);
        let size = size.ok_or_else(|| malformed("a block has an invalid size"))?;
        let mut block = Bytes::from(zstd::bulk::decompress(frame, size as usize).map_err(malformed)?);
        while block.has_remaining() {
            let mut change = Change::decode_length_delimited(&mut block).map_err(malformed)?;
            let continues = change.revision == revision && sub == Some(change.sub);
            let follows = revision < segment.last && change.revision == revision + 1 && change.sub == 0;
            if !continues && !follows {
                return Err(malformed(format!("revision {} follows {revision}", change.revision)));
            }
            (revision, sub) = (change.revision, Some(change.sub + 1));
            if segment.kind == Kind::Late {
                change.time = 0;
            }
            sink.add(change)?;
        }
    }
    if revision == segment.last {
        Ok(header)
    } else {
        Err(malformed(format!("it ends at revision {revision}")))
    }
}
