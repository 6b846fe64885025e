//! References to tree pages, with the checksum of the referenced page (decision 0023).
//!
//! A [`Digest`] is stored with the reference, in bytes that bbolt does not read: after the fields of a meta page, after
//! a bucket header, and at the end of a branch. A stale or misplaced page therefore does not match either.
//!
//! Invariants:
//! - bbolt and earlier releases drop the digest whenever they write a meta page or a bucket header, and they cannot
//!   change a tree without writing its header. A digest in these two places is therefore never outdated.
//! - The end of a branch contains digests if and only if the link to the branch has one.
//! - A page without a digest is unverified, not damaged.

use crate::page::u32_at;

/// Encoded size of a digest: the checksum, and the span with [`HAS_LINKS`]. Both are little-endian u32.
pub(crate) const DIGEST: usize = 8;
const HAS_LINKS: u32 = 1 << 31;

/// Describes a page and its overflow pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Digest {
    /// CRC-32C of all bytes, including the padding.
    pub checksum: u32,
    /// Number of pages, at least 1.
    pub span: u32,
    /// Whether the page is a branch, or a leaf with buckets.
    pub has_links: bool,
}

impl Digest {
    pub fn of(data: &[u8], page_size: usize, has_links: bool) -> Digest {
        Digest {
            checksum: disk::crc::of(data),
            span: (data.len() / page_size) as u32,
            has_links,
        }
    }

    pub fn matches(&self, data: &[u8]) -> bool {
        disk::crc::of(data) == self.checksum
    }

    /// Parses the start of `data`. Missing bytes and zeros mean that there is no digest.
    pub fn read(data: &[u8]) -> Option<Digest> {
        let data = data.get(..DIGEST)?;
        let span = u32_at(data, 4) & !HAS_LINKS;
        (span > 0).then(|| Digest {
            checksum: u32_at(data, 0),
            span,
            has_links: u32_at(data, 4) & HAS_LINKS != 0,
        })
    }

    pub fn encode(digest: Option<Digest>) -> [u8; DIGEST] {
        let mut data = [0; DIGEST];
        if let Some(digest) = digest {
            let flag = if digest.has_links { HAS_LINKS } else { 0 };
            data[..4].copy_from_slice(&digest.checksum.to_le_bytes());
            data[4..].copy_from_slice(&(digest.span | flag).to_le_bytes());
        }
        data
    }
}

/// A reference to a tree page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    pub id: u64,
    /// `None` if another program wrote the reference, or if the current commit has not written the page yet.
    pub(crate) digest: Option<Digest>,
}

impl Link {
    /// Whether the page is known to be a leaf without buckets.
    pub(crate) fn is_plain_leaf(&self) -> bool {
        self.digest.is_some_and(|digest| !digest.has_links)
    }

    /// A reference without a checksum.
    pub fn unverified(id: u64) -> Link {
        Link { id, digest: None }
    }
}
