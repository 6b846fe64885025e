//! Groups deleted keys into runs, and knows which of them have been undone.
//!
//! A Kubernetes object counts as deleted from the write that sets its `deletionTimestamp`.
//!
//! Invariants:
//! - A key belongs to the run of its last deletion, with the value that it had then.
//! - Only the newest run is selected by itself, whether it is undone or not. So an undelete can be repeated.
//! - A key with a lease belongs to a run only if it was deleted together with a neighbor, as by a prefix. Otherwise its
//!   holder may have released it, so it is skipped. It is still listed in the run of single deletions around it.

mod search;

use crate::excerpt::Offset;
use crate::undelete::Skip;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

pub use search::find;

/// The first query of the backups covers this many milliseconds. A second one covers everything.
pub const LOOK_BACK: u64 = 3_600_000;

#[derive(Clone, Debug, Default)]
pub struct Criteria {
    /// Keys with any other lease are taken to have expired.
    pub live_leases: BTreeSet<i64>,
    /// A key that has been created again with another value still has to be restored.
    pub overwrite: bool,
    /// Selects the run with a deletion at this revision, instead of the newest.
    pub revision: Option<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// Single keys in quick succession, and the objects that they owned.
    Keys,
    /// Several keys at one revision.
    Transaction,
    /// A Kubernetes namespace, and everything that was deleted in it while it was terminating.
    Namespace,
    /// The keys that disappeared in a gap of the history. They may have changed before their deletion.
    Gap,
}

/// The start of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Start {
    /// Orders the runs. Revisions do not, because an excerpt can span several clusters.
    number: u64,
    /// The part of the excerpt.
    pub part: usize,
    pub revision: i64,
    /// 0 if it is unknown.
    pub time: u64,
    pub shape: Shape,
    /// The run may have started before the excerpt does.
    pub is_partial: bool,
}

/// What has happened to a key since its deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Missing,
    /// An undelete has written the object, but has not added its owner references yet.
    Detached,
    /// It was created again with another value.
    Replaced,
    Restored,
}

#[derive(Clone, Debug)]
pub struct DeletedKey {
    pub key: Bytes,
    /// Its value when it was deleted.
    pub offset: Offset,
    pub fate: Fate,
    pub skip: Option<Skip>,
    /// The run is not undone until this key is written.
    pub is_pending: bool,
}

#[derive(Clone, Debug)]
pub struct Run {
    pub start: Start,
    /// Sorted by key.
    pub keys: Vec<DeletedKey>,
}

impl Run {
    pub fn pending(&self) -> impl Iterator<Item = &DeletedKey> {
        self.keys.iter().filter(|key| key.is_pending)
    }

    pub fn is_undone(&self) -> bool {
        self.pending().next().is_none()
    }
}

#[derive(Clone, Debug)]
pub struct Deletions {
    /// Oldest first.
    pub runs: Vec<Run>,
    /// The index of the run that the criteria select.
    pub selected: Option<usize>,
    /// The leases of deleted keys.
    pub leases: BTreeSet<i64>,
    /// The missing keys that were deleted singly, although their leases are alive.
    pub released: BTreeMap<Bytes, Released>,
}

/// The deletion of a key that its holder may have released.
#[derive(Clone, Copy, Debug)]
pub struct Released {
    pub revision: i64,
    /// The value that the key had.
    pub offset: Offset,
}
