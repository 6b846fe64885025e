//! A range response in chunks, all at the revision of the first chunk.
//!
//! Invariant: no view of the database is kept between chunks, so slow clients do not pin pages. A compaction between
//! chunks causes [`Error::Compacted`].

use bytes::{BufMut as _, Bytes, BytesMut};
use disk::Disk;
use proto::etcdserverpb::{RangeRequest, ResponseHeader};

use super::selection::is_in_key_order;
use super::{KeyRange, Listing, ReadView, Records};
use crate::error::Error;
use crate::txn;

/// Number of keys in the first chunk.
const FIRST_CHUNK_KEYS: i64 = 10;
/// Selecting a tiny key takes more memory than sending it.
const CHUNK_KEYS_MAX: i64 = 10_000;

/// The part of a range that has not been read.
#[derive(Debug, Clone)]
pub struct RangeStream {
    /// The request for the next chunk.
    request: RangeRequest,
    chunk_bytes: usize,
    /// The limit for all chunks.
    limit: i64,
    sent: i64,
    /// The header of the first chunk, once that has been read.
    header: Option<ResponseHeader>,
}

impl RangeStream {
    /// Chunks have about `chunk_bytes`.
    ///
    /// # Errors
    /// [`Error::RangeStreamSort`] or [`Error::RangeStreamFilter`] if the request cannot be streamed, and those of
    /// [`txn::check_range`].
    pub fn new(mut request: RangeRequest, chunk_bytes: usize) -> Result<RangeStream, Error> {
        txn::check_range_stream(&request)?;
        let limit = if request.limit == 0 { i64::MAX } else { request.limit };
        if is_in_key_order(&request) {
            request.limit = FIRST_CHUNK_KEYS.min(limit);
        }
        Ok(RangeStream {
            request,
            chunk_bytes,
            limit,
            sent: 0,
            header: None,
        })
    }

    pub fn next_request(&self) -> &RangeRequest {
        &self.request
    }

    /// Returns the next chunk, and the rest if there is one. Only the last chunk has a header, `more` and `count`.
    ///
    /// # Errors
    /// See [`super::KvReader::range`].
    pub fn read<D: Disk>(mut self, view: &ReadView<D>) -> Result<(Listing, Option<RangeStream>), Error> {
        // A chunk continues after the last key of the previous one, so any other order needs a single chunk.
        if self.request.count_only || !is_in_key_order(&self.request) {
            return Ok((view.list(&self.request)?.into(), None));
        }

        let (mut response, rows) = view.select(&self.request, false)?;
        let records = Records::new(view.records.clone(), rows)?;
        self.sent += records.keys() as i64;
        self.header = self.header.or(response.header);
        if self.request.revision <= 0 {
            self.request.revision = view.current;
        }

        let next = records.last_key()?.filter(|_| response.more).map(|key| after(&key));
        if let Some(next) = &next
            && self.sent < self.limit
        {
            let keys = adjust_chunk(self.request.limit, records.encoded_len(), self.chunk_bytes);
            (self.request.key, self.request.limit) = (next.clone(), keys.min(self.limit - self.sent));
            return Ok(((Default::default(), records).into(), Some(self)));
        }

        (response.header, response.count) = (self.header, self.sent);
        if let Some(next) = next {
            response.count += view.count(KeyRange::new(&next, &self.request.range_end), self.request.revision)? as i64;
        }
        Ok(((response, records).into(), None))
    }
}

/// The smallest key after this one.
fn after(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

fn adjust_chunk(keys: i64, bytes: usize, target_bytes: usize) -> i64 {
    let adjusted = match bytes {
        bytes if bytes < target_bytes / 2 => keys.saturating_mul(2),
        bytes if bytes > target_bytes.saturating_mul(2) => keys / 2,
        _ => keys,
    };
    adjusted.clamp(1, CHUNK_KEYS_MAX)
}
