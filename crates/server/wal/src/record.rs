//! Encoding of records: length, record, padding and a running checksum (etcd storage/wal/{encoder,decoder}.go).
//!
//! Invariants:
//! - A frame starts at a multiple of 8, so its length field is within one disk sector and is written completely or not
//!   at all.
//! - The checksum of a record covers the data of all preceding records, across segments.

use std::ops::Range;
use std::path::PathBuf;

use bytes::{Buf, Bytes};
use disk::File;
use mutant::Bug;
use prost::Message;
use prost::encoding::encode_varint;

use crate::names::parse_pair;
use crate::{Error, sync_mark};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Metadata = 1,
    Entry = 2,
    State = 3,
    Crc = 4,
    Snapshot = 5,
}

impl Kind {
    pub fn from_number(number: i64) -> Option<Kind> {
        [Kind::Metadata, Kind::Entry, Kind::State, Kind::Crc, Kind::Snapshot]
            .into_iter()
            .find(|kind| *kind as i64 == number)
    }
}

/// Disks write a sector completely or not at all.
pub(crate) const SECTOR: u64 = 512;
pub(crate) const FRAME_HEADER: u64 = 8;
/// etcd considers a record incomplete if one of its sectors is all zeros. This many zeros at the end of a sector are
/// also enough: the sector was partially written.
const MIN_ZERO_TAIL: usize = 64;
/// A record was cut short if at least this many of its last bytes, and all bytes after it, are zero. Complete records
/// end in at most one encoded zero.
const MIN_MISSING: u64 = 3;

/// Appends records to a buffer and maintains the running checksum.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    crc: u32,
    /// The start of the last record, up to its data.
    head: Vec<u8>,
    /// The sync mark for the next record.
    mark: Option<u64>,
}

impl Encoder {
    /// Continues after records with the running checksum `crc`.
    pub fn after(crc: u32) -> Encoder {
        Encoder {
            crc,
            ..Encoder::default()
        }
    }

    /// The running checksum, for [`Encoder::after`].
    pub fn checksum(&self) -> u32 {
        self.crc
    }

    /// Gives the next record a sync mark, unless a new segment starts first.
    pub fn mark_next(&mut self, mark: u64) {
        self.mark = Some(mark);
    }

    /// Appends a record that contains `message`.
    pub fn message(&mut self, out: &mut Vec<u8>, kind: Kind, message: &impl Message) {
        self.record(out, kind, Some(message.encoded_len()), |out| message.encode_raw(out));
    }

    pub fn data(&mut self, out: &mut Vec<u8>, kind: Kind, data: &[u8]) {
        self.record(out, kind, Some(data.len()), |out| out.extend_from_slice(data));
    }

    /// Appends the checksum record that starts a segment.
    pub fn crc(&mut self, out: &mut Vec<u8>) {
        self.mark = None;
        self.record(out, Kind::Crc, None, |_| {});
    }

    /// The checksum precedes the data, and its length varies. The data is written behind room for the longest one, so
    /// that it is moved for only one record in 16.
    fn record(&mut self, out: &mut Vec<u8>, kind: Kind, len: Option<usize>, write: impl FnOnce(&mut Vec<u8>)) {
        self.encode_head(kind, u32::MAX, len);
        let room = out.len()..out.len() + self.head.len();
        out.extend_from_slice(&self.head);
        write(out);

        self.crc = disk::crc::append(self.crc, &out[room.end..]);
        self.encode_head(kind, self.crc, len);
        self.mark = None;
        out.splice(room, self.head.iter().copied());
        let size = self.head.len() + len.unwrap_or(0);
        out.resize(out.len() + size.next_multiple_of(8) - size, 0);
    }

    /// Encodes everything that precedes the data of a record.
    fn encode_head(&mut self, kind: Kind, crc: u32, len: Option<usize>) {
        let head = &mut self.head;
        head.resize(8, 0);
        // The mark comes first, because a salvage expects the data at the end of the record.
        if let Some(mark) = self.mark {
            head.push(sync_mark::KEY);
            encode_varint(mark, head);
        }
        // In proto2, type and crc are encoded even if they are zero.
        head.push(0x08);
        encode_varint(kind as u64, head);
        head.push(0x10);
        encode_varint(crc.into(), head);
        if let Some(len) = len {
            head.push(0x1a);
            encode_varint(len as u64, head);
        }

        let body = (head.len() - 8 + len.unwrap_or(0)) as u64;
        head[..8].copy_from_slice(&(body | padding_byte(body) << 56).to_le_bytes());
    }
}

/// An open segment and its path.
#[derive(Debug)]
pub(crate) struct Segment<F> {
    pub path: PathBuf,
    pub file: F,
}

impl<F> Segment<F> {
    /// The sequence number and the index in its name; zeros for a temporary name.
    pub fn numbers(&self) -> (u64, u64) {
        let name = self.path.file_name().and_then(|name| name.to_str());
        name.and_then(|name| parse_pair(name, ".wal")).unwrap_or_default()
    }
}

/// A record with a valid checksum.
#[derive(Debug)]
pub(crate) struct Record {
    pub kind: Kind,
    pub data: Bytes,
    /// Start of the record in its segment.
    pub offset: u64,
    /// The running checksum before it.
    pub previous_crc: u32,
    /// Whether this is the first record of its segment after the checksum record.
    pub first: bool,
}

#[derive(Debug)]
pub(crate) struct Decoder<'a, F> {
    segments: &'a [Segment<F>],
    current: usize,
    len: u64,
    /// End of the last valid record in the current segment.
    offset: u64,
    crc: u32,
    /// The running checksum at the start of the current segment.
    first_crc: u32,
    /// Whether only the checksum record of the current segment has been read.
    at_start: bool,
    window: Vec<u8>,
    window_offset: u64,
}

const WINDOW: usize = 256 * 1024;

impl<'a, F: File> Decoder<'a, F> {
    pub fn new(segments: &'a [Segment<F>]) -> Result<Self, Error> {
        let mut decoder = Decoder::within(segments, 0..0, 0);
        decoder.start_segment(0)?;
        Ok(decoder)
    }

    /// For [`Decoder::decode`]: reads only a part of the first segment, whose records continue the checksum `crc`.
    pub fn within(segments: &'a [Segment<F>], part: Range<u64>, crc: u32) -> Self {
        Decoder {
            segments,
            current: 0,
            len: part.end,
            offset: part.start,
            crc,
            first_crc: 0,
            at_start: false,
            window: Vec::new(),
            window_offset: 0,
        }
    }

    /// The position of the current segment among all.
    pub fn current(&self) -> usize {
        self.current
    }

    /// End of the last valid record in the current segment.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// The running checksum after the last valid record.
    pub fn crc(&self) -> u32 {
        self.crc
    }

    /// The running checksum at the start of the current segment.
    pub fn first_crc(&self) -> u32 {
        self.first_crc
    }

    /// The path of the current segment.
    pub fn path(&self) -> &PathBuf {
        &self.segments[self.current].path
    }

    /// An error for the record at `offset` of the current segment.
    pub fn corrupt(&self, offset: u64, reason: impl Into<String>) -> Error {
        Error::Corrupt {
            path: self.path().clone(),
            offset,
            reason: reason.into(),
        }
    }

    fn start_segment(&mut self, index: usize) -> Result<(), Error> {
        (self.current, self.offset, self.window_offset, self.at_start) = (index, 0, 0, true);
        self.first_crc = self.crc;
        self.refresh()
    }

    /// Forgets the length and the bytes that were read from the current segment.
    fn refresh(&mut self) -> Result<(), Error> {
        let segment = &self.segments[self.current];
        self.len = segment
            .file
            .len()
            .map_err(Error::io("reading the length of", &segment.path))?;
        self.window.clear();
        Ok(())
    }

    fn is_last(&self) -> bool {
        self.current + 1 == self.segments.len()
    }

    /// Returns the next record, or `None` at the end of the last segment. Checksum records are only verified.
    pub fn next(&mut self) -> Result<Option<Record>, Error> {
        let is_end = |result: &Result<Option<Record>, Error>| matches!(result, Ok(None) | Err(Error::Torn { .. }));
        let result = self.decode();
        if !is_end(&result) || mutant::planted(Bug::TakeHoleForTornTail) {
            return result;
        }
        let Some(synced) = sync_mark::find_after(&self.segments[self.current], self.first_crc, self.offset)? else {
            return result;
        };
        // A reader without the lock may have seen the end before a running member wrote the marked record.
        self.refresh()?;
        let result = self.decode();
        if is_end(&result) {
            let reason = format!("records are missing, although the log was synced up to byte {synced}");
            return Err(self.corrupt(self.offset, reason));
        }
        result
    }

    /// Like [`Decoder::next`], but takes a hole for the end of the log.
    pub fn decode(&mut self) -> Result<Option<Record>, Error> {
        loop {
            let start = self.offset;
            let Some((body, padding)) = self.frame_header()? else {
                if self.is_last() {
                    return Ok(None);
                }
                self.start_segment(self.current + 1)?;
                continue;
            };

            if padding != padding_byte(body) {
                // The field's last byte encodes the padding, and does not match the length. If only zeros follow in the
                // last segment, the write was cut short. Otherwise the field is corrupt.
                return Err(if self.is_last() && self.is_zero_from(start + FRAME_HEADER)? {
                    Error::Torn {
                        path: self.path().clone(),
                        offset: start,
                    }
                } else {
                    self.corrupt(start, "invalid length field")
                });
            }

            let size = body.next_multiple_of(8);
            if size > self.len - start - FRAME_HEADER {
                // Either the file was truncated or the length is corrupt. Only a truncated last segment can be
                // repaired.
                if self.is_last() && !self.is_length_corrupt(start, body)? {
                    return Err(Error::Torn {
                        path: self.path().clone(),
                        offset: start,
                    });
                }
                return Err(self.corrupt(start, format!("a record of {body} bytes exceeds the file")));
            }

            let frame = Bytes::copy_from_slice(self.bytes(start + FRAME_HEADER, size as usize)?);
            let parsed = proto::walpb::Record::decode(frame.slice(..body as usize));
            let problem = match parsed {
                Ok(record) => match Kind::from_number(record.r#type) {
                    // Every segment has exactly one checksum record, at its start.
                    Some(kind) if (kind == Kind::Crc) != (start == 0) => "misplaced checksum record".to_owned(),
                    // The first segment that is read has no earlier checksum to continue.
                    Some(Kind::Crc) if self.crc != 0 && record.crc != self.crc => {
                        "the checksum does not continue that of the previous file".to_owned()
                    }
                    Some(Kind::Crc) => {
                        (self.crc, self.first_crc) = (record.crc, record.crc);
                        self.offset = start + FRAME_HEADER + size;
                        continue;
                    }
                    Some(kind) => {
                        let data = record.data.unwrap_or_default();
                        let crc = disk::crc::append(self.crc, &data);
                        if crc == record.crc || mutant::planted(Bug::IgnoreWalChecksum) {
                            let previous_crc = std::mem::replace(&mut self.crc, crc);
                            self.offset = start + FRAME_HEADER + size;
                            return Ok(Some(Record {
                                kind,
                                data,
                                offset: start,
                                previous_crc,
                                first: std::mem::take(&mut self.at_start),
                            }));
                        }
                        format!("checksum {:08x} of a record does not match its contents", record.crc)
                    }
                    None => format!("unknown record type {}", record.r#type),
                },
                Err(error) => format!("invalid record: {error}"),
            };

            // The record is torn only if zeros show that a sector or its last bytes were never written. A corrupt
            // length can make an intact record look like that. A repair truncates the log at a torn record, so
            // mistaking corruption for one would drop the acknowledged entries after it.
            let end = start + FRAME_HEADER + body;
            let torn = self.is_last()
                && (has_unwritten_sector(&frame, start + FRAME_HEADER)
                    || self.is_zero_from(end - MIN_MISSING.min(body))?)
                && !self.is_length_corrupt(start, body)?;
            return Err(if torn {
                Error::Torn {
                    path: self.path().clone(),
                    offset: start,
                }
            } else {
                self.corrupt(start, problem)
            });
        }
    }

    /// Returns the body length and the top byte of the length field at the current offset, or `None` at the end of the
    /// records.
    fn frame_header(&mut self) -> Result<Option<(u64, u64)>, Error> {
        let start = self.offset;
        if start == self.len {
            return Ok(None);
        }
        if self.len - start < FRAME_HEADER {
            return Err(if self.is_last() {
                Error::Torn {
                    path: self.path().clone(),
                    offset: start,
                }
            } else {
                self.corrupt(start, "incomplete length field")
            });
        }
        let head = self.bytes(start, FRAME_HEADER as usize)?.get_u64_le();
        if head == 0 {
            // Either the records end here, or the sector with the length was never written, in which case the rest of
            // it is zero too. Other bytes in the same sector mean that the length was corrupted.
            let rest = (SECTOR - start % SECTOR).min(self.len - start);
            if self.bytes(start, rest as usize)?.iter().any(|&byte| byte != 0) {
                return Err(self.corrupt(start, "corrupted length field"));
            }
            return Ok(None);
        }
        Ok(Some(split_length(head)))
    }

    /// Whether all bytes from `offset` to the end of the file are zero.
    fn is_zero_from(&mut self, offset: u64) -> Result<bool, Error> {
        let mut at = offset.min(self.len);
        while at < self.len {
            let step = (self.len - at).min(WINDOW as u64);
            if self.bytes(at, step as usize)?.iter().any(|&byte| byte != 0) {
                return Ok(false);
            }
            at += step;
        }
        Ok(true)
    }

    /// Returns `len` bytes at `offset`, which must be within the file.
    fn bytes(&mut self, offset: u64, len: usize) -> Result<&[u8], Error> {
        let end = self.window_offset + self.window.len() as u64;
        if offset < self.window_offset || offset + len as u64 > end {
            let size = len.max(WINDOW.min((self.len - offset) as usize));
            self.window.resize(size, 0);
            let segment = &self.segments[self.current];
            segment
                .file
                .read_exact_at(&mut self.window, offset)
                .map_err(Error::io("reading", &segment.path))?;
            self.window_offset = offset;
        }
        let from = (offset - self.window_offset) as usize;
        Ok(&self.window[from..from + len])
    }

    /// Whether the length field at `start` is corrupt: it is followed by a complete record that continues the checksum,
    /// but whose length is not `body`. Since records contain their own length, this distinguishes a corrupt length from
    /// an incomplete record.
    fn is_length_corrupt(&mut self, start: u64, body: u64) -> Result<bool, Error> {
        let from = start + FRAME_HEADER;
        let rest = self.len - from;
        let previous_crc = self.crc;
        // Three tags with numbers of up to ten bytes each, and the tag and length of the data.
        let head_len = rest.min(44) as usize;
        let mut head = self.bytes(from, head_len)?;
        let before = head.len();
        let is_marked = head.first() == Some(&sync_mark::KEY);
        let mut number = |tag: u8| {
            let found = head.first() == Some(&tag);
            head = if found { &head[1..] } else { &[] };
            prost::encoding::decode_varint(&mut head).ok().filter(|_| found)
        };
        if is_marked {
            number(sync_mark::KEY);
        }
        let (Some(kind), Some(crc)) = (number(0x08), number(0x10)) else {
            return Ok(false);
        };
        if kind == Kind::Crc as u64 {
            let whole = previous_crc == 0 || crc == previous_crc.into();
            return Ok(whole && (before - head.len()) as u64 != body);
        }
        let Some(len) = number(0x1a) else { return Ok(false) };
        let used = (before - head.len()) as u64;
        if len > rest - used {
            return Ok(false);
        }
        let data = self.bytes(from + used, len as usize)?;
        Ok(used + len != body && crc == disk::crc::append(previous_crc, data).into())
    }
}

/// Splits a length field into the record length (low 56 bits) and the top byte.
pub(crate) fn split_length(head: u64) -> (u64, u64) {
    (head & ((1 << 56) - 1), head >> 56)
}

/// The top byte of the length field: 0, or the top bit and the number of padding bytes.
pub(crate) fn padding_byte(body: u64) -> u64 {
    match (8 - body % 8) % 8 {
        0 => 0,
        padding => 0x80 | padding,
    }
}

/// Whether any sector of the frame was not fully written: it is all zeros or ends in many zeros.
fn has_unwritten_sector(frame: &[u8], mut offset: u64) -> bool {
    let mut rest = frame;
    while !rest.is_empty() {
        let (chunk, tail) = rest.split_at(rest.len().min((SECTOR - offset % SECTOR) as usize));
        let blank = chunk.iter().rev().take_while(|&&byte| byte == 0).count();
        if blank == chunk.len() || blank >= MIN_ZERO_TAIL {
            return true;
        }
        offset += chunk.len() as u64;
        rest = tail;
    }
    false
}
