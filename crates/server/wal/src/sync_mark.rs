//! Marks that tell a hole in the log from a torn tail (docs/decisions/0032).
//!
//! The sectors of an unsynced write reach the disk in any order, so intact records behind missing ones prove nothing by
//! themselves. The first record after each sync therefore starts with a protobuf field that etcd does not know.
//!
//! Invariants:
//! - A record is marked only if all bytes before it were durable before it was written.
//! - A mark names its own offset and segment, so a copy of a log inside a client's value contains no valid one.

use bytes::Buf;
use disk::File;
use prost::encoding::decode_varint;

use crate::Error;
use crate::record::{FRAME_HEADER, Segment, padding_byte, split_length};

/// The protobuf key of a mark: field 15 of `walpb.Record`, a varint.
pub(crate) const KEY: u8 = 15 << 3;
/// The length field of a record, and the longest mark.
const PREFIX_BYTES: usize = FRAME_HEADER as usize + 11;
const STEP_BYTES: usize = 64 << 10;
/// The search ends after this many zeros in a row, so that a start does not read the whole reserve of a segment. A
/// member usually finds a longer hole too, because its database has some of the entries.
const HOLE_BYTES_MAX: usize = 8 << 20;

/// The mark for a record at `offset` of the segment that starts with the running checksum `first_crc`.
pub(crate) fn value(first_crc: u32, offset: u64) -> u64 {
    offset ^ u64::from(first_crc)
}

/// The offset of the first marked record after `end`, where the readable records of a segment end.
pub(crate) fn find_after<F: File>(segment: &Segment<F>, first_crc: u32, end: u64) -> Result<Option<u64>, Error> {
    static ZEROS: [u8; STEP_BYTES] = [0; STEP_BYTES];
    let Segment { path, file } = segment;
    let len = file.len().map_err(Error::io("reading the length of", path))?;
    let mut buffer = vec![0; STEP_BYTES + PREFIX_BYTES];
    let mut zeros = 0;
    for start in (end + FRAME_HEADER..len).step_by(STEP_BYTES) {
        // A running member may shorten the file meanwhile.
        let read = file.read_at(&mut buffer, start).map_err(Error::io("reading", path))?;
        let (bytes, step) = (&buffer[..read], read.min(STEP_BYTES));
        if bytes[..step] == ZEROS[..step] {
            zeros += STEP_BYTES;
            if zeros > HOLE_BYTES_MAX {
                break;
            }
            continue;
        }
        zeros = 0;
        let mut frames = (0..step).step_by(FRAME_HEADER as usize);
        if let Some(at) = frames.find(|&at| mark_of(&bytes[at..]) == Some(value(first_crc, start + at as u64))) {
            return Ok(Some(start + at as u64));
        }
    }
    Ok(None)
}

/// The mark of the record that starts with these bytes.
fn mark_of(mut frame: &[u8]) -> Option<u64> {
    let (body, padding) = split_length(frame.try_get_u64_le().ok()?);
    let is_length = (1..1 << 32).contains(&body) && padding == padding_byte(body);
    let mut mark = frame.strip_prefix(&[KEY]).filter(|_| is_length)?;
    decode_varint(&mut mark).ok()
}
