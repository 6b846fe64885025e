//! Revisions and their encoding in the `key` bucket (`etcd server/storage/mvcc/revision.go`).
//!
//! Invariants: encoded revisions sort like revisions, with a deletion after a write of the same revision. Data read
//! from a file is always validated.

use bytes::Bytes;

use crate::error::Error;

/// Length of an encoded revision: main, `_`, sub.
const LEN: usize = 17;
/// The 18th byte of a deletion.
const TOMBSTONE: u8 = b't';

/// The revision of a change: `main` is the transaction and `sub` the change within it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Revision {
    /// The number of the transaction, starting at 2. Clients see only this part.
    pub main: i64,
    /// The number of the change within the transaction, starting at 0.
    pub sub: i64,
}

impl Revision {
    /// The first revision of transaction `main`.
    pub fn start_of(main: i64) -> Revision {
        Revision { main, sub: 0 }
    }

    /// The key of a write in the `key` bucket. Compaction revisions in `meta` have the same format.
    pub fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&self.to_bytes())
    }

    /// The key of a deletion in the `key` bucket.
    pub fn encode_tombstone(self) -> Bytes {
        [self.to_bytes().as_slice(), &[TOMBSTONE]].concat().into()
    }

    /// Like [`Revision::encode`], without an allocation.
    pub fn to_bytes(self) -> [u8; LEN] {
        let mut bytes = [b'_'; LEN];
        bytes[..8].copy_from_slice(&self.main.to_be_bytes());
        bytes[9..].copy_from_slice(&self.sub.to_be_bytes());
        bytes
    }

    /// Decodes a key of the `key` bucket. The flag is true for a deletion.
    ///
    /// # Errors
    /// [`Error::StorageCorrupt`] if the bytes are not a revision because the file is corrupt.
    pub fn decode(bytes: &[u8]) -> Result<(Revision, bool), Error> {
        let wrong = || {
            Error::StorageCorrupt(format!(
                "{bytes:02x?} is not a revision: restore the member from a snapshot"
            ))
        };
        let (revision, mark) = bytes.split_at_checked(LEN).ok_or_else(wrong)?;
        let tombstone = match mark {
            [] => false,
            [TOMBSTONE] => true,
            _ => return Err(wrong()),
        };
        let number = |at: usize| revision[at..at + 8].try_into().map(i64::from_be_bytes).unwrap_or(-1);
        let (main, sub) = (number(0), number(9));
        if revision[8] != b'_' || main < 0 || sub < 0 {
            return Err(wrong());
        }
        Ok((Revision { main, sub }, tombstone))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_matches_etcd_and_preserves_order() {
        let revision = Revision { main: 5, sub: 258 };
        assert_eq!(revision.encode().as_ref(), b"\0\0\0\0\0\0\0\x05_\0\0\0\0\0\0\x01\x02");
        assert_eq!(
            revision.encode_tombstone().as_ref(),
            b"\0\0\0\0\0\0\0\x05_\0\0\0\0\0\0\x01\x02t"
        );
        assert_eq!(Revision::decode(&revision.encode()), Ok((revision, false)));
        assert_eq!(Revision::decode(&revision.encode_tombstone()), Ok((revision, true)));
        assert!(revision.encode() < revision.encode_tombstone());
        assert!(revision.encode_tombstone() < Revision { main: 5, sub: 259 }.encode());
    }

    #[test]
    fn rejects_malformed_revisions() {
        let good = Revision { main: 1, sub: 1 }.encode_tombstone().to_vec();
        for len in (0..good.len()).filter(|len| *len != LEN) {
            assert!(Revision::decode(&good[..len]).is_err(), "{len} bytes");
        }
        for at in [0, 8, 9, 17] {
            let mut bad = good.clone();
            bad[at] = 0xFF;
            assert!(Revision::decode(&bad).is_err(), "byte {at}");
        }
    }
}
