//! The format of pages (bbolt internal/common/page.go).
//!
//! A page has a 16-byte header (id u64, flags u16, count u16, overflow u32; all little-endian), followed by `count`
//! elements of 16 bytes and the keys and values that they refer to. It is followed by `overflow` pages without a
//! header. A branch ends with the digests of its children (see `link`).
//!
//! Invariants of a parsed [`Page`]: all elements are within `data`, and keys are non-empty and strictly ascending. The
//! accessors therefore cannot go out of bounds.

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;

use crate::error::{Error, lossy};
use crate::link::{DIGEST, Digest, Link};

/// Size of the page header.
pub(crate) const HEADER: usize = 16;
/// Size of a leaf or branch element.
pub(crate) const ELEMENT: usize = 16;
/// Leaf element flag: the value is a nested bucket.
pub(crate) const BUCKET_FLAG: u32 = 1;

pub(crate) const BRANCH: u16 = 0x01;
pub(crate) const LEAF: u16 = 0x02;
pub(crate) const META: u16 = 0x04;
pub(crate) const FREELIST: u16 = 0x10;

pub(crate) fn u16_at(data: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(data[at..at + 2].try_into().expect("two bytes"))
}

pub(crate) fn u32_at(data: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(data[at..at + 4].try_into().expect("four bytes"))
}

pub(crate) fn u64_at(data: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(data[at..at + 8].try_into().expect("eight bytes"))
}

/// The page header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    pub id: u64,
    pub flags: u16,
    pub count: u16,
    pub overflow: u32,
}

impl Header {
    /// Parses the header from `data`, which must have at least 16 bytes.
    pub fn read(data: &[u8]) -> Header {
        Header {
            id: u64_at(data, 0),
            flags: u16_at(data, 8),
            count: u16_at(data, 10),
            overflow: u32_at(data, 12),
        }
    }

    pub fn write(&self, data: &mut [u8]) {
        data[0..8].copy_from_slice(&self.id.to_le_bytes());
        data[8..10].copy_from_slice(&self.flags.to_le_bytes());
        data[10..12].copy_from_slice(&self.count.to_le_bytes());
        data[12..16].copy_from_slice(&self.overflow.to_le_bytes());
    }
}

/// The type of a tree page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Branch,
    Leaf,
}

/// A validated tree page. Cheap to clone, because the data is shared.
#[derive(Debug, Clone)]
pub(crate) struct Page {
    pub id: u64,
    pub kind: Kind,
    pub overflow: u32,
    /// The digest of the link through which the page was read.
    pub digest: Option<Digest>,
    count: u16,
    data: Bytes,
}

impl Page {
    /// Parses and validates `data`, including header and overflow, as a tree page. The caller verifies the checksum.
    pub fn parse(Link { id, digest }: Link, data: Bytes) -> Result<Page, Error> {
        if data.len() < HEADER {
            return Err(Error::corrupt(
                id,
                format!("{} bytes are too short for a page header", data.len()),
            ));
        }
        let header = Header::read(&data);
        if header.id != id {
            return Err(Error::corrupt(id, format!("the page header has id {}", header.id)));
        }
        let kind = match header.flags {
            BRANCH => Kind::Branch,
            LEAF => Kind::Leaf,
            other => {
                return Err(Error::corrupt(
                    id,
                    format!("flags {other:#x} do not indicate a branch or leaf"),
                ));
            }
        };
        let page = Page {
            id,
            kind,
            overflow: header.overflow,
            digest,
            count: header.count,
            data,
        };
        page.validate()?;
        Ok(page)
    }

    fn validate(&self) -> Result<(), Error> {
        let elements_end = HEADER + self.count() * ELEMENT;
        if elements_end > self.data.len() {
            let reason = format!("{} elements do not fit into {} bytes", self.count, self.data.len());
            return Err(Error::corrupt(self.id, reason));
        }

        let mut previous: &[u8] = &[];
        for index in 0..self.count() {
            let (start, key_len, value_len) = self.bounds(index);
            let end = start as u64 + key_len as u64 + value_len as u64;
            if end > self.data.len() as u64 {
                return Err(Error::corrupt(
                    self.id,
                    format!("element {index} ends beyond the page, at byte {end}"),
                ));
            }
            if key_len == 0 {
                return Err(Error::corrupt(self.id, format!("element {index} has an empty key")));
            }
            let key = &self.data[start..start + key_len];
            if compare(key, previous).is_le() {
                return Err(Error::corrupt(
                    self.id,
                    format!("the key of element {index} is out of order"),
                ));
            }
            previous = key;
        }

        if self.kind == Kind::Branch && self.count == 0 {
            return Err(Error::corrupt(self.id, "branch without children"));
        }
        Ok(())
    }

    /// Start of the key in `data`, length of the key, and length of the value.
    fn bounds(&self, index: usize) -> (usize, usize, usize) {
        let at = HEADER + index * ELEMENT;
        let element = &self.data[at..at + ELEMENT];
        let field = |offset| u32_at(element, offset) as usize;
        match self.kind {
            Kind::Leaf => (at + field(4), field(8), field(12)),
            Kind::Branch => (at + field(0), field(4), 0),
        }
    }

    /// Number of elements.
    pub fn count(&self) -> usize {
        usize::from(self.count)
    }

    /// Size including overflow pages.
    pub fn len(&self) -> usize {
        self.data.len()
    }

    /// Used size: header, elements, keys and values.
    pub fn used(&self) -> usize {
        let content = (0..self.count())
            .map(|index| self.bounds(index))
            .map(|(_, key, value)| key + value);
        HEADER + self.count() * ELEMENT + content.sum::<usize>()
    }

    /// Number of pages including overflow pages.
    pub fn span(&self) -> u64 {
        u64::from(self.overflow) + 1
    }

    pub fn key(&self, index: usize) -> &[u8] {
        let (start, key, _) = self.bounds(index);
        &self.data[start..start + key]
    }

    /// The key without copying. Keeps the page data alive.
    pub fn key_bytes(&self, index: usize) -> Bytes {
        let (start, key, _) = self.bounds(index);
        self.data.slice(start..start + key)
    }

    /// The value without copying. Keeps the page data alive. Leaf pages only.
    pub fn value_bytes(&self, index: usize) -> Bytes {
        let (start, key, value) = self.bounds(index);
        self.data.slice(start + key..start + key + value)
    }

    /// Where the key and the value are in [`Page::data`].
    pub fn pair_range(&self, index: usize) -> Range<usize> {
        let (start, key, value) = self.bounds(index);
        start..start + key + value
    }

    /// The value of a key in a leaf. Errors: [`Error::IsBucket`].
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        match self.search(key) {
            (_, false) => Ok(None),
            (index, true) if self.is_bucket(index) => Err(Error::IsBucket { key: lossy(key) }),
            (index, true) => Ok(Some(self.value_bytes(index))),
        }
    }

    /// For a page whose link says that it is a leaf.
    pub fn ensure_leaf(&self) -> Result<(), Error> {
        match self.kind {
            Kind::Leaf => Ok(()),
            Kind::Branch => Err(Error::corrupt(self.id, "its parent describes this branch as a leaf")),
        }
    }

    pub fn flags(&self, index: usize) -> u32 {
        u32_at(&self.data, HEADER + index * ELEMENT)
    }

    pub fn is_bucket(&self, index: usize) -> bool {
        self.kind == Kind::Leaf && self.flags(index) & BUCKET_FLAG != 0
    }

    pub fn child(&self, index: usize) -> Link {
        let digest_at = self.data.len() - (self.count() - index) * DIGEST;
        Link {
            id: u64_at(&self.data, HEADER + index * ELEMENT + 8),
            digest: self.digest.and_then(|_| Digest::read(&self.data[digest_at..])),
        }
    }

    /// The children of a branch, starting at `index`.
    pub fn children_from(&self, index: usize) -> impl Iterator<Item = Link> + Clone {
        (index..self.count()).map(|index| self.child(index))
    }

    /// Whether the page may refer to other pages.
    pub fn has_links(&self) -> bool {
        self.kind == Kind::Branch || (0..self.count()).any(|index| self.is_bucket(index))
    }

    pub fn data(&self) -> &[u8] {
        &self.data
    }

    /// Returns the index of the first key that is at least `key`, and whether it is equal.
    pub fn search(&self, key: &[u8]) -> (usize, bool) {
        let (mut low, mut high) = (0, self.count());
        while low < high {
            let middle = (low + high) / 2;
            match compare(self.key(middle), key) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return (middle, true),
                Ordering::Greater => high = middle,
            }
        }
        (low, false)
    }

    /// Index of the child that may contain `key`.
    pub fn search_child(&self, key: &[u8]) -> usize {
        match self.search(key) {
            (index, true) => index,
            (index, false) => index.saturating_sub(1),
        }
    }
}

/// Compares keys as bytes. Most keys are revisions, which are too short to be worth a call of `memcmp`.
#[inline]
pub(crate) fn compare(mut left: &[u8], mut right: &[u8]) -> Ordering {
    while let (Some((a, left_rest)), Some((b, right_rest))) = (left.split_first_chunk(), right.split_first_chunk()) {
        if a != b {
            return u64::from_be_bytes(*a).cmp(&u64::from_be_bytes(*b));
        }
        (left, right) = (left_rest, right_rest);
    }
    left.iter().cmp(right)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_compare_as_bytes() {
        let mut keys = vec![Vec::new()];
        for len in [1, 7, 8, 9, 17] {
            for (position, byte) in (0..len).flat_map(|position| [0, 2, 0xff].map(|byte| (position, byte))) {
                let mut key = vec![1; len];
                key[position] = byte;
                keys.push(key);
            }
        }
        for left in &keys {
            for right in &keys {
                assert_eq!(compare(left, right), left.cmp(right), "{left:?} and {right:?}");
            }
        }
    }
}
