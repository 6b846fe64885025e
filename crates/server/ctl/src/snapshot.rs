//! Snapshot files as written by `etcdctl snapshot save`: a database followed by its checksum.
//!
//! Invariant: truncated or modified files are rejected before anything is restored from them.

mod file;
mod identity;
pub mod new_cluster;
mod restore;
mod status;

pub(crate) use file::{layout, verify};
pub(crate) use new_cluster::Metadata;

pub use file::FileError;
pub use identity::{FlagError, Identity};
pub use restore::{RestoreConfig, RestoreError, RestoreSummary, replay_log, restore, restore_verified};
pub use status::{Status, status};
