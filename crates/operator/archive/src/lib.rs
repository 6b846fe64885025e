//! The continuous backup of a cluster: a watch is recorded in segments, which are replayed into a snapshot without a
//! server.
//!
//! ```text
//! change     one write or deletion          segment    the stored format, and the names of segments
//! recorder   turns a watch into segments    timeline   what a set of segments can restore, merge and delete
//! replay     reads segments in order        database   reads and writes snapshot files
//! hash       etcd's HashKV in one pass      authentication   gives a restored database the users of the spec
//! ```
//! Only [`database`] and [`authentication`] use the disk. Times are milliseconds since the Unix epoch, and enter as values.
//!
//! Invariants:
//! - A segment holds every change of its revisions, and is never modified.
//! - A replay yields the records that the members stored, byte for byte, so the result has the live HashKV.
//! - Memory depends on the number of keys and the size of one segment, not on the number of revisions.

pub mod authentication;
mod change;
pub mod database;
mod hash;
pub mod recorder;
pub mod replay;
pub mod segment;
pub mod timeline;

pub use change::{Change, Sink};
pub use hash::Hasher;
pub use segment::{Segment, TimelineId};
pub use timeline::{Base, Timeline, Window};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Malformed(String),
    /// Two parts that should continue each other differ in the revision that both contain.
    #[error("revision {0} differs between the snapshot and the archive: they belong to different histories")]
    Diverged(i64),
    #[error(transparent)]
    Database(#[from] bolt::Error),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}
