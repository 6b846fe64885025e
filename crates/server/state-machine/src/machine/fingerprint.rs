//! Identifies the data that a restore has put into a database.
//!
//! Invariant: the result is the same for all restores of one snapshot. It does not depend on the layout of the file, on
//! the members, or on the progress of a compaction. Members of different releases compare it, so it must not change.

use disk::{Disk, crc};

use super::StateMachine;
use crate::error::Error;
use crate::schema::Bucket;

impl<D: Disk> StateMachine<D> {
    /// A hash of the keys with their history, and of the leases, alarms, users and roles. `None` if there are none, as
    /// in a new cluster. This reads the whole database.
    ///
    /// # Errors
    /// [`Error::Storage`], [`Error::StorageCorrupt`].
    pub fn fingerprint(&self) -> Result<Option<u64>, Error> {
        let keys = self.reader().view().hash_kv(0)?;
        let mut is_empty = keys.revision <= 1;
        let mut rest = crc::of(&keys.revision.to_be_bytes());
        rest = crc::append(rest, &keys.compact_revision.to_be_bytes());
        rest = crc::append(rest, &[u8::from(self.auth.is_enabled())]);

        for bucket in [Bucket::Lease, Bucket::Alarm, Bucket::AuthUsers, Bucket::AuthRoles] {
            rest = crc::append(rest, bucket.name());
            for (key, value) in self.backend.scan(bucket, &[], None, 0)? {
                is_empty = false;
                rest = crc::append(rest, &key);
                // Whether a lease's remaining time is stored depends on the member's flags.
                if bucket != Bucket::Lease {
                    rest = crc::append(rest, &value);
                }
            }
        }
        Ok((!is_empty).then_some(u64::from(rest) << 32 | u64::from(keys.hash)))
    }
}
