//! Reads a key space page by page, with bounded memory on both sides.
//!
//! Invariants:
//! 1. All pages have the same revision: concurrent writes are in none of them.
//! 2. The page size follows the size of the previous entries. A page that exceeds a message is requested again in
//!    smaller ones.

use super::{Error, Member, ServerError};
use planner::access::prefix_range;
use std::time::Duration;

const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Target size of a page. Messages are limited to 4 MiB.
const PAGE_BYTES: u64 = 512 * 1024;
const PAGE_KEYS_MAX: i64 = 4096;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Entry {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub version: i64,
    /// The revisions of the first and of the latest version.
    pub created: i64,
    pub modified: i64,
    pub lease: i64,
}

impl Entry {
    pub fn size(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    pub entries: Vec<Entry>,
    pub more: bool,
    /// The latest revision when the page was read.
    pub revision: i64,
}

/// Reads the keys of `[from, end)` page by page.
#[derive(Debug, Clone)]
pub struct RangeReader {
    from: Vec<u8>,
    end: Vec<u8>,
    revision: i64,
    limit: i64,
    done: bool,
}

impl RangeReader {
    /// All keys with `prefix`, at the revision of the first page.
    pub fn with_prefix(prefix: &[u8]) -> RangeReader {
        let (from, end) = prefix_range(prefix);
        RangeReader::new(from, end, 0)
    }

    pub fn new(from: Vec<u8>, end: Vec<u8>, revision: i64) -> RangeReader {
        RangeReader {
            from,
            end,
            revision,
            limit: 32,
            done: false,
        }
    }

    /// The revision of all pages; 0 before the first page.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    pub fn done(&self) -> bool {
        self.done
    }
}

impl Member {
    /// Reads the next page from this member's own store. Returns no entries at the end.
    pub async fn page(&self, reader: &mut RangeReader) -> Result<Vec<Entry>, Error> {
        loop {
            if reader.done {
                return Ok(Vec::new());
            }

            let (from, end) = (reader.from.clone(), reader.end.clone());
            let call = self.calls.range(from, end, reader.limit, reader.revision);
            let page = match self.call("range", PAGE_TIMEOUT, call).await {
                Ok(page) => page,
                // The page exceeds the size of a message.
                Err(error) if reader.limit > 1 && too_large(&error) => {
                    reader.limit = (reader.limit / 4).max(1);
                    continue;
                }
                Err(error) => return Err(error),
            };

            // Later pages use the first page's revision, so that concurrent writes appear in none of them.
            if reader.revision == 0 {
                reader.revision = page.revision;
            }
            reader.done = !page.more;

            let entries = page.entries;
            let bytes: u64 = entries.iter().map(Entry::size).sum();
            // A damaged member may return a key from before the range, which must not restart the reader.
            if let Some(last) = entries.iter().rfind(|entry| entry.key >= reader.from) {
                reader.from = last.key.clone();
                reader.from.push(0);
                let each = (bytes / entries.len() as u64).max(1);
                let fitting = i64::try_from(PAGE_BYTES / each).unwrap_or(PAGE_KEYS_MAX);
                // The limit grows by a factor of four at most, because the next values may be larger.
                reader.limit = fitting.clamp(1, (reader.limit * 4).min(PAGE_KEYS_MAX));
            } else {
                reader.done = true;
            }
            return Ok(entries);
        }
    }
}

fn too_large(error: &Error) -> bool {
    error.is(ServerError::ResponseTooLarge) || error.is(ServerError::MessageTooLarge)
}
