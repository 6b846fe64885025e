//! etcd's write-ahead log and `.snap` files (etcd server/storage/wal, etcdserver/api/snap).
//!
//! Invariants:
//! - Synced bytes are never truncated: a tail is removed only if it looks like an incomplete write, and no record
//!   behind it was written after a later sync.
//! - A length read from disk is checked against the file size before memory is allocated for it.
//! - After a failed write or sync the log rejects all operations: only a restart shows what is durable.
//! - A snapshot is valid only if it has a record in the log *and* the persisted commit index has reached it.

mod catalog;
mod error;
mod locked;
mod log;
mod names;
mod read;
mod record;
mod repair;
pub mod salvage;
mod snapshotter;
mod sync_mark;

pub use catalog::{Catalog, Change, Span};
pub use error::Error;
pub use locked::LockedLog;
pub use log::{SEGMENT_BYTES, Wal, exists};
pub use read::{Contents, SnapshotRecords, read, snapshot_records, valid_snapshots};
pub use repair::repair;
pub use snapshotter::Snapshotter;
