//! The bbolt file format: a single-file B+tree with atomic commits, compatible with bbolt and etcd.
//!
//! ```text
//! db       Db and Options: one writer and many readers
//! read     ReadTx: a snapshot        write   WriteTx: changes in memory, then a commit
//! bucket   lookups                   update  applies a sorted batch of changes to a tree
//! cursor   ordered scans             commit  page allocation and the order of writes and syncs
//! page, meta, node, freelist         the file format
//! check    consistency check         stream  a snapshot as a database file
//! compact  online compaction         cache   tree pages in memory
//! link     checksums in references   verify  reads pages and remembers damage
//! adopt    adds missing checksums    scrub   verifies the disk in steps
//! salvage  reads a damaged file      reachable  the pages in use
//! siblings merges nodes after deletions  batch  looks up many sorted keys
//! sweep    scans in file order       read_ahead  joins and announces the reads of a scan
//! ```
//!
//! Invariants:
//! - Pages that a committed snapshot can reach are never modified. A commit becomes visible by writing one meta page.
//! - Nothing read from the file is trusted: checksums, offsets, counts, lengths, tree depth and key order are checked.
//! - The file is not memory-mapped, so a lost disk causes an error instead of a signal.
//!
//! Like etcd with `NoFreelistSync`, the freelist is derived from the tree instead of being stored. Like in bbolt, small
//! buckets are stored inline.

mod adopt;
mod batch;
mod bucket;
mod cache;
mod check;
mod commit;
mod compact;
mod cursor;
mod db;
mod error;
mod freelist;
mod link;
mod meta;
mod node;
mod page;
mod reachable;
mod read;
mod read_ahead;
pub mod salvage;
mod scrub;
mod siblings;
mod space;
mod stream;
mod sweep;
mod update;
mod verify;
mod write;

pub use bucket::Bucket;
pub use check::{Item, Problem, check, check_and_visit};
pub use compact::Progress;
pub use cursor::Cursor;
pub use db::{Db, Options};
pub use error::Error;
pub use read::ReadTx;
pub use scrub::{Scrub, ScrubProgress};
pub use space::FreeSpace;
pub use stream::Stream;
pub use sweep::{Summary, Sweep};
pub use verify::OnDamage;
pub use write::{MAX_KEY_SIZE, WriteTx};
