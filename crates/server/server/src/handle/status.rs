//! Member state that the run loop publishes and the API layers read.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use proto::etcdserverpb::{AlarmMember, Member};
use replica::{Pressure, Sickness, Stall};

/// A snapshot of the member's counters. They are read one by one, so they may be from slightly different instants.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    pub member_id: u64,
    pub cluster_id: u64,
    /// 0: no leader.
    pub leader: u64,
    pub term: u64,
    /// The commit index.
    pub commit: u64,
    /// The applied index.
    pub applied: u64,
    pub revision: i64,
    pub is_learner: bool,
    /// Bytes allocated by the backend (highest page id × page size), as etcd's dbSize.
    pub db_size: i64,
    pub db_size_in_use: i64,
    /// The space quota in bytes.
    pub quota: i64,
    /// The member's attributes are published; clients are served from then on.
    pub published: bool,
    /// See [`replica::Output::UncheckedOrigin`].
    pub has_unchecked_origin: bool,
    /// See [`replica::Output::MixedOrigins`].
    pub has_mixed_origins: bool,
    pub leader_changes: u64,
    pub proposals_pending: u64,
    /// Proposals that timed out or were dropped.
    pub proposals_failed: u64,
    /// Writes wait because the disk is full.
    pub is_disk_full: bool,
    pub stall: Option<Stall>,
    pub sickness: Option<Sickness>,
}

impl Status {
    /// Why writes do not complete, for `Status.errors` and health checks. Tools may match the text before the colon.
    pub fn stall_error(&self) -> Option<&'static str> {
        self.stall.map(|stall| match stall {
            Stall::Disk => "the disk is stalled: writes to this member fail",
            Stall::Quorum => "the quorum is stalled: too few members store new entries",
        })
    }
}

/// The atomics behind [`Status`]: written by the run loop, read by handles.
#[derive(Debug, Default)]
pub(crate) struct SharedStatus {
    pub leader: AtomicU64,
    pub term: AtomicU64,
    pub commit: AtomicU64,
    pub applied: AtomicU64,
    pub revision: AtomicI64,
    pub is_learner: AtomicBool,
    pub db_size: AtomicI64,
    pub db_size_in_use: AtomicI64,
    pub quota: AtomicI64,
    /// The values of the replica's methods with these names.
    pub unchecked_bytes: AtomicU64,
    pub pressure: Mutex<Pressure>,
    /// The prefixes that flood the store, and whether there are any.
    pub floods: Mutex<Arc<[Bytes]>>,
    pub has_floods: AtomicBool,
    /// The last early compaction that this member has made.
    pub last_cut: Mutex<Option<(Instant, proto::quoratepb::HistoryCut)>>,
    pub published: AtomicBool,
    pub is_stopping: AtomicBool,
    pub has_unchecked_origin: AtomicBool,
    pub has_mixed_origins: AtomicBool,
    pub leader_changes: AtomicU64,
    pub proposals_pending: AtomicU64,
    pub proposals_failed: AtomicU64,
    /// How many worker threads wait for space on the disk.
    pub waiting_for_space: Arc<AtomicUsize>,
    pub stall: Mutex<Option<Stall>>,
    pub sickness: Mutex<Option<Sickness>>,
    pub detours: Arc<super::Detours>,
}

/// The current leader as this member knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    /// 0: no leader.
    pub leader: u64,
    pub term: u64,
    /// When this member learned of the leader.
    pub since: Instant,
}

/// Cluster membership, version and alarms as of the last applied entry that changed them.
#[derive(Debug, Default, Clone)]
pub struct Membership {
    /// Sorted by id.
    pub members: Vec<Member>,
    /// Ids of removed members, sorted; ids are never reused.
    pub removed: Vec<u64>,
    /// The cluster version, e.g. `3.7.0`; `None` until decided.
    pub cluster_version: Option<String>,
    /// The target version of a downgrade in progress.
    pub downgrade_target: Option<String>,
    pub alarms: Vec<AlarmMember>,
}
