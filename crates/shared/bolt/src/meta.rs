//! The two meta pages (bbolt internal/common/meta.go). Commits alternate between page 0 and page 1, and the valid one
//! with the higher transaction id is current.

use mutant::Bug;

use crate::link::{DIGEST, Digest, Link};
use crate::page::{self, HEADER, Header, u32_at, u64_at};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// Length of a meta after the page header.
const LEN: usize = 64;
/// Identifies version 1 of the extension that follows bbolt's fields in the same sector. The tag is followed by the
/// digest of the root page, and by a CRC-32C of the fields and the extension.
const EXTENSION_TAG: &[u8; 4] = b"QCK1";
const DIGEST_AT: usize = HEADER + LEN + EXTENSION_TAG.len();
const EXTENSION_CRC_AT: usize = DIGEST_AT + DIGEST;
/// Value of the freelist field if no freelist is stored.
pub(crate) const NO_FREELIST: u64 = u64::MAX;

/// The contents of a meta page. After parsing, the root page is within the database, and so is the freelist if there is
/// one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Meta {
    pub page_size: u32,
    pub flags: u32,
    /// Root page of the root bucket.
    pub root: Link,
    pub sequence: u64,
    /// First page of the stored freelist, or [`NO_FREELIST`].
    pub freelist: u64,
    /// The high-water mark: the first page id beyond the database.
    pub high_water: u64,
    pub txid: u64,
}

impl Meta {
    /// Parses a meta from the start of a page, including the page header. The error describes the problem.
    pub fn read(data: &[u8]) -> Result<Meta, String> {
        if data.len() < HEADER + LEN {
            return Err(format!("{} bytes are too short for a meta page", data.len()));
        }
        let body = &data[HEADER..HEADER + LEN];
        if u32_at(body, 0) != MAGIC {
            return Err(format!(
                "invalid magic number {:#x}, expected {MAGIC:#x}",
                u32_at(body, 0)
            ));
        }
        if u32_at(body, 4) != VERSION {
            return Err(format!("unsupported version {}, expected {VERSION}", u32_at(body, 4)));
        }
        let sum = fnv1a(&body[..LEN - 8]);
        if u64_at(body, LEN - 8) != sum && !mutant::planted(Bug::IgnoreMetaChecksum) {
            return Err("checksum mismatch".into());
        }

        let meta = Meta {
            page_size: u32_at(body, 8),
            flags: u32_at(body, 12),
            root: Link {
                id: u64_at(body, 16),
                digest: root_digest(data),
            },
            sequence: u64_at(body, 24),
            freelist: u64_at(body, 32),
            high_water: u64_at(body, 40),
            txid: u64_at(body, 48),
        };

        if !meta.page_size.is_power_of_two() || !(512..=1 << 16).contains(&meta.page_size) {
            return Err(format!("invalid page size {}", meta.page_size));
        }
        // Prevents overflows of page offsets.
        if meta.high_water > u64::MAX / 2 / u64::from(meta.page_size) {
            return Err(format!("invalid high-water mark {}", meta.high_water));
        }
        // Every commit increments the id, which must not overflow.
        if meta.txid > u64::MAX / 2 {
            return Err(format!("invalid transaction id {}", meta.txid));
        }

        let in_file = |id: u64| (2..meta.high_water).contains(&id);
        if !in_file(meta.root.id) {
            return Err(format!(
                "root page {} is outside the {} pages",
                meta.root.id, meta.high_water
            ));
        }
        if meta.freelist != NO_FREELIST && !in_file(meta.freelist) {
            return Err(format!(
                "freelist page {} is outside the {} pages",
                meta.freelist, meta.high_water
            ));
        }
        Ok(meta)
    }

    /// Encodes the page for slot `id` (0 or 1).
    pub fn encode(&self, id: u64, page_size: usize) -> Vec<u8> {
        let mut data = vec![0; page_size];
        Header {
            id,
            flags: page::META,
            count: 0,
            overflow: 0,
        }
        .write(&mut data);
        let body = &mut data[HEADER..HEADER + LEN];
        body[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        body[4..8].copy_from_slice(&VERSION.to_le_bytes());
        body[8..12].copy_from_slice(&self.page_size.to_le_bytes());
        body[12..16].copy_from_slice(&self.flags.to_le_bytes());
        body[16..24].copy_from_slice(&self.root.id.to_le_bytes());
        body[24..32].copy_from_slice(&self.sequence.to_le_bytes());
        body[32..40].copy_from_slice(&self.freelist.to_le_bytes());
        body[40..48].copy_from_slice(&self.high_water.to_le_bytes());
        body[48..56].copy_from_slice(&self.txid.to_le_bytes());
        let sum = fnv1a(&body[..LEN - 8]);
        body[LEN - 8..].copy_from_slice(&sum.to_le_bytes());
        if self.root.digest.is_some() {
            data[HEADER + LEN..DIGEST_AT].copy_from_slice(EXTENSION_TAG);
            data[DIGEST_AT..EXTENSION_CRC_AT].copy_from_slice(&Digest::encode(self.root.digest));
            let crc = disk::crc::of(&data[HEADER..EXTENSION_CRC_AT]);
            data[EXTENSION_CRC_AT..][..4].copy_from_slice(&crc.to_le_bytes());
        }
        data
    }

    /// The slot for this meta, which is also its page id.
    pub fn slot(&self) -> u64 {
        self.txid % 2
    }
}

/// An extension that is damaged, or that belongs to other fields, counts as missing.
fn root_digest(page: &[u8]) -> Option<Digest> {
    let page = page.get(..EXTENSION_CRC_AT + 4)?;
    let is_valid = page[HEADER + LEN..].starts_with(EXTENSION_TAG)
        && u32_at(page, EXTENSION_CRC_AT) == disk::crc::of(&page[HEADER..EXTENSION_CRC_AT]);
    Digest::read(&page[DIGEST_AT..]).filter(|_| is_valid)
}

/// FNV-1a, 64 bits.
fn fnv1a(data: &[u8]) -> u64 {
    data.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fnv1a_matches_published_test_vectors() {
        assert_eq!(fnv1a(b""), 0xcbf29ce484222325);
        assert_eq!(fnv1a(b"a"), 0xaf63dc4c8601ec8c);
        assert_eq!(fnv1a(b"foobar"), 0x85944171f73967e8);
    }

    #[test]
    fn round_trips_and_detects_flipped_bits() {
        let meta = Meta {
            page_size: 4096,
            flags: 0,
            root: Link {
                id: 3,
                digest: Some(Digest::of(&[7; 4096], 4096, true)),
            },
            sequence: 7,
            freelist: NO_FREELIST,
            high_water: 9,
            txid: 12,
        };
        let page = meta.encode(0, 4096);
        assert_eq!(Meta::read(&page), Ok(meta));
        for bit in 0..LEN * 8 {
            let mut corrupt = page.clone();
            corrupt[HEADER + bit / 8] ^= 1 << (bit % 8);
            assert!(Meta::read(&corrupt).is_err(), "bit {bit}");
        }
        for at in HEADER + LEN..EXTENSION_CRC_AT + 4 {
            let mut corrupt = page.clone();
            corrupt[at] ^= 4;
            assert_eq!(Meta::read(&corrupt).unwrap().root, Link::unverified(3), "byte {at}");
        }
    }
}
