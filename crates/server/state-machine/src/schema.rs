//! The buckets of the database and the fixed keys in them.
//!
//! Invariant: names and encodings are etcd's (`etcd server/storage/schema`), because etcd and its tools open the same
//! file.

use bytes::Bytes;

/// A top-level bucket of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Bucket {
    /// Revision → `KeyValue`.
    Key,
    /// Consistent index, term, conf state, storage version, compaction revisions.
    Meta,
    /// Lease id (8 bytes, big endian) → `leasepb.Lease`.
    Lease,
    /// Encoded `AlarmMember` → empty.
    Alarm,
    /// Cluster version and downgrade.
    Cluster,
    /// Member id (hex) → JSON.
    Members,
    /// Member id (hex) → `removed`.
    MembersRemoved,
    /// Whether authentication is enabled, and the auth revision.
    Auth,
    /// User name → `authpb.User`.
    AuthUsers,
    /// Role name → `authpb.Role`.
    AuthRoles,
    /// Used by tests only; neither created in new databases nor hashed.
    Test,
}

impl Bucket {
    pub const COUNT: usize = 11;

    /// The buckets created in every new database.
    pub const REQUIRED: [Bucket; 10] = [
        Bucket::Key,
        Bucket::Meta,
        Bucket::Lease,
        Bucket::Alarm,
        Bucket::Cluster,
        Bucket::Members,
        Bucket::MembersRemoved,
        Bucket::Auth,
        Bucket::AuthUsers,
        Bucket::AuthRoles,
    ];

    pub const ALL: [Bucket; Bucket::COUNT] = [
        Bucket::Key,
        Bucket::Meta,
        Bucket::Lease,
        Bucket::Alarm,
        Bucket::Cluster,
        Bucket::Members,
        Bucket::MembersRemoved,
        Bucket::Auth,
        Bucket::AuthUsers,
        Bucket::AuthRoles,
        Bucket::Test,
    ];

    pub fn name(self) -> &'static [u8] {
        match self {
            Bucket::Key => b"key",
            Bucket::Meta => b"meta",
            Bucket::Lease => b"lease",
            Bucket::Alarm => b"alarm",
            Bucket::Cluster => b"cluster",
            Bucket::Members => b"members",
            Bucket::MembersRemoved => b"members_removed",
            Bucket::Auth => b"auth",
            Bucket::AuthUsers => b"authUsers",
            Bucket::AuthRoles => b"authRoles",
            Bucket::Test => b"test",
        }
    }
}

/// `meta`: revision of the last requested compaction (17 bytes).
pub const SCHEDULED_COMPACT: &[u8] = b"scheduledCompactRev";
/// `meta`: revision of the last finished compaction (17 bytes).
pub const FINISHED_COMPACT: &[u8] = b"finishedCompactRev";
/// `meta`: index of the last applied entry; 8 bytes, big endian, never written as 0.
pub const CONSISTENT_INDEX: &[u8] = b"consistent_index";
/// `meta`: term of that entry; 8 bytes, big endian, omitted while 0.
pub const TERM: &[u8] = b"term";
/// `meta`: raft's conf state as JSON.
pub const CONF_STATE: &[u8] = b"confState";
/// `meta`: the storage version, such as `3.7.0`; missing up to etcd 3.5.
pub const STORAGE_VERSION: &[u8] = b"storageVersion";
/// `cluster`: the cluster version, such as `3.7.0`.
pub const CLUSTER_VERSION: &[u8] = b"clusterVersion";
/// `cluster`: the current downgrade job, as JSON.
pub const DOWNGRADE: &[u8] = b"downgrade";
/// `auth`: one byte, 1 or 0; missing until authentication is first enabled.
pub const AUTH_ENABLED: &[u8] = b"authEnabled";
/// `auth`: 8 bytes, big endian.
pub const AUTH_REVISION: &[u8] = b"authRevision";

/// Encodes a number as the schema stores it: 8 bytes, big endian.
pub fn encode_u64(value: u64) -> Bytes {
    Bytes::copy_from_slice(&value.to_be_bytes())
}

/// Decodes a number written by [`encode_u64`]; `None` if it is not 8 bytes long.
pub fn decode_u64(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.try_into().ok()?))
}

/// Whether a record is excluded from the database hash (`Maintenance.Hash`), because it changes without client
/// requests.
pub fn excluded_from_hash(bucket: Bucket, key: &[u8]) -> bool {
    bucket == Bucket::Meta && (key == TERM || key == CONSISTENT_INDEX || key == STORAGE_VERSION)
}
