//! A bounded cache of tree pages, shared by all transactions.
//!
//! Invariants:
//! - An entry matches the page as of the newest commit, or of an older snapshot that still uses it. Before a commit
//!   publishes its meta page, it updates or removes the entries of all pages that it has written. Pages that a reader
//!   can reach are not rewritten while it is open.
//! - The cached bytes never exceed the limit (each shard evicts before it inserts).
//!
//! Eviction uses the CLOCK algorithm: a page survives a round if it was used since the last one, so that a long scan
//! does not evict the branch pages.

use std::collections::HashMap;

use foldhash::fast::RandomState;
use parking_lot::{Mutex, MutexGuard};

use crate::page::Page;

const SHARDS: usize = 16;

#[derive(Debug)]
pub(crate) struct Cache {
    shards: Vec<Mutex<Shard>>,
}

#[derive(Debug)]
struct Shard {
    limit: usize,
    bytes: usize,
    slots: Vec<Slot>,
    index: HashMap<u64, usize, RandomState>,
    hand: usize,
}

#[derive(Debug)]
struct Slot {
    page: Page,
    used: bool,
}

impl Cache {
    pub fn new(limit: usize) -> Cache {
        let shard = || {
            Mutex::new(Shard {
                limit: limit / SHARDS,
                bytes: 0,
                slots: Vec::new(),
                index: HashMap::default(),
                hand: 0,
            })
        };
        Cache {
            shards: (0..SHARDS).map(|_| shard()).collect(),
        }
    }

    fn shard(&self, id: u64) -> MutexGuard<'_, Shard> {
        self.shards[(id % SHARDS as u64) as usize].lock()
    }

    pub fn get(&self, id: u64) -> Option<Page> {
        let mut shard = self.shard(id);
        let slot = *shard.index.get(&id)?;
        let slot = &mut shard.slots[slot];
        slot.used = true;
        Some(slot.page.clone())
    }

    /// Inserts a page, replacing any entry with the same id.
    pub fn insert(&self, page: Page) {
        let mut shard = self.shard(page.id);
        shard.remove(page.id);
        if page.len() > shard.limit {
            return;
        }
        while shard.bytes + page.len() > shard.limit {
            shard.evict();
        }
        shard.bytes += page.len();
        let index = shard.slots.len();
        shard.index.insert(page.id, index);
        shard.slots.push(Slot { page, used: false });
    }

    pub fn remove(&self, id: u64) {
        self.shard(id).remove(id);
    }

    pub fn clear(&self) {
        for number in 0..SHARDS as u64 {
            let mut shard = self.shard(number);
            shard.slots.clear();
            shard.index.clear();
            shard.bytes = 0;
        }
    }

    #[cfg(test)]
    fn bytes(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().bytes).sum()
    }
}

impl Shard {
    fn remove(&mut self, id: u64) {
        let Some(index) = self.index.remove(&id) else { return };
        let slot = self.slots.swap_remove(index);
        self.bytes -= slot.page.len();
        if let Some(moved) = self.slots.get(index) {
            self.index.insert(moved.page.id, index);
        }
    }

    /// Evicts one page that was not used recently. Terminates because each visited slot is marked unused.
    fn evict(&mut self) {
        while !self.slots.is_empty() {
            self.hand = if self.hand < self.slots.len() { self.hand } else { 0 };
            let slot = &mut self.slots[self.hand];
            if slot.used {
                slot.used = false;
                self.hand += 1;
            } else {
                let id = slot.page.id;
                self.remove(id);
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::Link;
    use crate::page::{Header, LEAF};
    use bytes::Bytes;

    fn page(id: u64) -> Page {
        let mut data = vec![0; 4096];
        Header {
            id,
            flags: LEAF,
            count: 0,
            overflow: 0,
        }
        .write(&mut data);
        Page::parse(Link::unverified(id), Bytes::from(data)).unwrap()
    }

    #[test]
    fn respects_limit_and_keeps_used_pages_during_scan() {
        let limit = SHARDS * 4 * 4096;
        let cache = Cache::new(limit);
        for id in 0..16 {
            cache.insert(page(id));
        }
        for id in 16..1000 {
            for used in 0..16 {
                assert!(cache.get(used).is_some(), "page {used} was evicted by {id}");
            }
            cache.insert(page(id));
            assert!(cache.bytes() <= limit);
        }
        let cached = (16..1000).filter(|id| cache.get(*id).is_some()).count();
        assert_eq!(cached, 3 * 16);
    }
}
