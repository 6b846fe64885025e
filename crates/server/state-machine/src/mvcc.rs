//! The multi-version key-value store.
//!
//! Invariants:
//! - Each write transaction gets one main revision, unless it changes nothing. The first write has revision 2.
//! - The revision never decreases, even if the server restarts after a compaction removed the latest deletion (etcd
//!   #17780).
//! - The records in the buckets `key` and `meta` equal etcd's: the corruption check hashes them on every member.
//! - A [`ReadView`] contains index and records of the same moment; a compaction does not remove values from an existing
//!   view.

pub mod compact;
pub mod cost;
pub mod counts;
mod cut;
pub mod hash;
pub mod index;
pub mod listing;
mod range_stream;
pub mod read;
mod records;
pub mod revision;
pub(crate) mod selection;
pub mod store;
pub mod watch;
pub mod write;

pub use compact::{CompactJob, CompactResult, CompactionStatus};
pub use cost::ReadCost;
pub use counts::Counts;
pub use cut::Cut;
pub use hash::HashKv;
pub use index::{KeyRange, Totals};
pub use listing::Listing;
pub use range_stream::RangeStream;
pub(crate) use read::Page;
pub use read::{KvReader, ReadView};
pub use records::Records;
pub use revision::Revision;
pub use selection::stops_at_limit;
pub use store::{LoadedStore, Store};
pub use watch::{Delivery, Event, Notify, StreamOptions, UnreadEvents, WatchHub, WatchStream};
pub use write::{Change, Changes, WriteTxn};

#[cfg(test)]
mod model;
