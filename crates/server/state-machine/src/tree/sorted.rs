//! The content of a node: items sorted by key.
//!
//! Invariants:
//! - No two items have the same key.
//! - All keys begin with the same `prefix_len` bytes, and `heads` has the next eight of each: a search compares numbers
//!   that lie side by side, and follows the pointer to a key only where these are equal.

use std::ops::Range;

use bytes::Bytes;

use super::NODE_MAX;

/// Slots that a node gains when a key is inserted between others.
const GROWTH: usize = 11;

pub(super) trait Keyed {
    fn key(&self) -> &Bytes;
}

#[derive(Debug, Clone)]
pub(super) struct Sorted<T> {
    prefix_len: usize,
    heads: Vec<u64>,
    items: Vec<T>,
}

/// Orders like the bytes, if they differ within the first eight.
fn head(bytes: &[u8]) -> u64 {
    match bytes.first_chunk() {
        Some(chunk) => u64::from_be_bytes(*chunk),
        // Most keys end within these bytes. A copy into a buffer would call `memcpy`.
        None => {
            let shifted = |(at, byte): (usize, &u8)| u64::from(*byte) << (56 - 8 * at);
            bytes.iter().enumerate().map(shifted).sum()
        }
    }
}

impl<T> Default for Sorted<T> {
    fn default() -> Sorted<T> {
        Sorted {
            prefix_len: 0,
            heads: Vec::new(),
            items: Vec::new(),
        }
    }
}

impl<T> Sorted<T> {
    pub fn items(&self) -> &[T] {
        &self.items
    }

    /// Do not change a key; see [`Sorted::change_key`].
    pub fn get_mut(&mut self, at: usize) -> &mut T {
        &mut self.items[at]
    }

    pub fn len(&self) -> usize {
        self.items.len()
    }
}

impl<T: Keyed> Sorted<T> {
    pub fn new(items: Vec<T>) -> Sorted<T> {
        let mut sorted = Sorted {
            items,
            ..Sorted::default()
        };
        sorted.index();
        sorted
    }

    /// The position of an existing key.
    pub fn find(&self, key: &[u8]) -> Option<usize> {
        // A key with another prefix equals none of those that are compared.
        let rest = key.get(self.prefix_len..)?;
        self.search(self.equal_heads(rest), key).ok()
    }

    /// The position of a key, or the one where it belongs.
    pub fn position(&self, key: &[u8]) -> Result<usize, usize> {
        let Some(first) = self.items.first() else {
            return Err(0);
        };
        let prefix = &first.key()[..self.prefix_len];
        let (start, rest) = key.split_at(self.prefix_len.min(key.len()));
        match start.cmp(prefix) {
            std::cmp::Ordering::Less => Err(0),
            std::cmp::Ordering::Greater => Err(self.len()),
            std::cmp::Ordering::Equal => self.search(self.equal_heads(rest), key),
        }
    }

    fn equal_heads(&self, rest: &[u8]) -> Range<usize> {
        let head = head(rest);
        let start = self.heads.partition_point(|other| *other < head);
        let equal = self.heads[start..].iter().take_while(|other| **other == head);
        start..start + equal.count()
    }

    fn search(&self, range: Range<usize>, key: &[u8]) -> Result<usize, usize> {
        let start = range.start;
        let found = self.items[range].binary_search_by(|item| item.key().as_ref().cmp(key));
        found.map(|at| start + at).map_err(|at| start + at)
    }

    /// Inserts an item at its [`Sorted::position`].
    pub fn insert(&mut self, at: usize, item: T) {
        let key = item.key();
        let shares_prefix = |first: &T| key.get(..self.prefix_len) == Some(&first.key()[..self.prefix_len]);
        let head = match self.items.first() {
            Some(first) if shares_prefix(first) => Some(head(&key[self.prefix_len..])),
            _ => None,
        };
        if self.len() == self.items.capacity() {
            // Keys that are appended, such as revisions, fill the node up to its split. Others may stop coming.
            let until_split = (NODE_MAX + 1).saturating_sub(self.len());
            let room = if at == self.len() {
                until_split
            } else {
                until_split.min(GROWTH)
            };
            self.items.reserve_exact(room);
            self.heads.reserve_exact(room);
        }
        self.items.insert(at, item);
        match head {
            Some(head) => self.heads.insert(at, head),
            None => self.index(),
        }
    }

    pub fn remove(&mut self, at: usize) -> T {
        self.heads.remove(at);
        self.items.remove(at)
    }

    /// Moves the items from `at` on to a new node.
    pub fn split_off(&mut self, at: usize) -> Sorted<T> {
        let right = Sorted::new(self.items.split_off(at));
        self.heads.truncate(at);
        // Many nodes never grow again.
        self.items.shrink_to_fit();
        self.heads.shrink_to_fit();
        if self.common_prefix() > self.prefix_len {
            self.index();
        }
        right
    }

    /// Adds items with greater keys.
    pub fn append(&mut self, greater: Sorted<T>) {
        self.items.extend(greater.items);
        self.index();
    }

    /// Changes the key of an item, which keeps its position.
    pub fn change_key(&mut self, at: usize, change: impl FnOnce(&mut T)) {
        change(&mut self.items[at]);
        self.index();
    }

    fn common_prefix(&self) -> usize {
        match (self.items.first(), self.items.last()) {
            (Some(first), Some(last)) => {
                let pairs = first.key().iter().zip(last.key());
                pairs.take_while(|(a, b)| a == b).count()
            }
            _ => 0,
        }
    }

    fn index(&mut self) {
        self.prefix_len = self.common_prefix();
        self.heads.clear();
        let heads = self.items.iter().map(|item| head(&item.key()[self.prefix_len..]));
        self.heads.extend(heads);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Keyed for Bytes {
        fn key(&self) -> &Bytes {
            self
        }
    }

    #[test]
    fn orders_keys_like_bytes() {
        let keys: [&[u8]; 12] = [
            b"",
            b"/registry/pods/a",
            b"/registry/pods/default/web-0",
            b"/registry/pods/default/web-0\0",
            b"/registry/pods/default/web-0\0\0",
            b"/registry/pods/default/web-1",
            b"/registry/pods/default/web-10",
            b"/registry/pods/default/web-10-and-more",
            b"/registry/pods/z",
            b"/registry/services/a",
            b"\xff",
            b"\xff\xff",
        ];
        // Every order of insertion changes the prefix at other times.
        for start in 0..keys.len() {
            for step in [1, 5, 7, 11] {
                let mut sorted = Sorted::<Bytes>::default();
                for n in 0..keys.len() {
                    let key = keys[(start + n * step) % keys.len()];
                    let at = sorted.position(key).expect_err("not inserted yet");
                    assert_eq!(sorted.find(key), None);
                    sorted.insert(at, Bytes::copy_from_slice(key));
                    assert_eq!((sorted.position(key), sorted.find(key)), (Ok(at), Some(at)));
                }
                assert_eq!(sorted.items(), keys);
                let right = sorted.split_off(2);
                assert_eq!(right.position(b"/registry/pods/b"), Err(0));
                assert_eq!(sorted.position(b"/registry/pods/b"), Err(2));
                sorted.append(right);
                assert_eq!(sorted.items(), keys);
                assert!(keys.iter().enumerate().all(|(at, key)| sorted.find(key) == Some(at)));
            }
        }
    }
}
