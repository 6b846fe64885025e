//! A model of a limited page cache, with which tests count the reads that reach the device.
//!
//! It holds no data. The oldest page is evicted first.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use crate::Upcoming;

const PAGE_BYTES: u64 = 4096;
/// The number of upcoming ranges that a miss loads.
const DEPTH: usize = 8;

/// The reads that have missed the page cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeviceReads {
    pub bytes: u64,
    /// Each run of missing pages in a range is one request.
    pub requests: u64,
    /// How often a reader has waited for a batch of requests.
    pub waits: u64,
}

#[derive(Clone, Default)]
pub(super) struct PageCache {
    pages_max: usize,
    /// Inodes and page numbers.
    pages: BTreeSet<(u64, u64)>,
    oldest_first: VecDeque<(u64, u64)>,
    pub reads: DeviceReads,
}

fn pages(range: &Range<u64>) -> Range<u64> {
    range.start / PAGE_BYTES..range.end.div_ceil(PAGE_BYTES)
}

/// The ranges that are loaded after a miss.
pub(super) fn batch(upcoming: Upcoming<'_>) -> Vec<Range<u64>> {
    upcoming.take(DEPTH).collect()
}

impl PageCache {
    pub fn new(bytes: u64) -> PageCache {
        PageCache {
            pages_max: (bytes / PAGE_BYTES) as usize,
            ..PageCache::default()
        }
    }

    /// Returns whether the read has had to wait.
    pub fn read(&mut self, inode: u64, range: &Range<u64>) -> bool {
        let before = self.reads.requests;
        self.load(inode, range);
        let has_missed = self.reads.requests > before;
        self.reads.waits += u64::from(has_missed);
        has_missed
    }

    pub fn load(&mut self, inode: u64, range: &Range<u64>) {
        let mut follows_miss = false;
        for page in pages(range) {
            let is_miss = self.insert((inode, page));
            self.reads.bytes += u64::from(is_miss) * PAGE_BYTES;
            self.reads.requests += u64::from(is_miss && !follows_miss);
            follows_miss = is_miss;
        }
    }

    pub fn write(&mut self, inode: u64, range: &Range<u64>) {
        for page in pages(range) {
            self.insert((inode, page));
        }
    }

    /// Returns whether the page was missing.
    fn insert(&mut self, page: (u64, u64)) -> bool {
        if !self.pages.insert(page) {
            return false;
        }
        self.oldest_first.push_back(page);
        if self.pages.len() > self.pages_max
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.pages.remove(&oldest);
        }
        true
    }
}
