//! Fuzz targets for all decoders of external input, with one function per target.
//!
//! Invariants:
//! - A target must not panic, loop forever or allocate more than the limit set by `fuzz/run`, regardless of its input.
//! - Where a checksum would reject most inputs, the target writes a valid one. `data[0]` also selects inputs with
//!   invalid ones.
//! - Targets run in memory on [`disk::MemoryDisk`]. Only `config` writes files, because the program expects file names.

mod config;
mod database;
mod http2;
mod log;
mod peers;
mod requests;
mod segment;

pub use config::{config, token};
pub use database::{base, database, entries, fill, state};
pub use http2::http2;
pub use log::{framed, snap, wal};
pub use peers::{peer, peer_http};
pub use requests::{json, messages};
pub use segment::segment;
