//! The Raft algorithm as a pure state machine.
//!
//! The algorithm, the messages and the log lines are those of etcd raft 3.7 (`go.etcd.io/raft/v3`), whose interaction
//! scripts this crate replays unchanged. It uses no sockets, disks, clocks or threads: time is [`RawNode::tick`],
//! randomness is [`Config::seed`], and the stable log is a [`Storage`] that only the application writes.
//!
//! # Usage
//!
//! ```text
//! let mut node = RawNode::new(Config { id: 1, seed, ..Config::default() }, storage)?;
//! node.tick()?; node.step_peer(message)?; node.propose(data)?; node.read_index(unique_context)?; …
//! while node.has_ready() {
//!     let ready = node.ready()?;
//!     …
//! }
//! ```
//!
//! Without [`Config::async_storage_writes`], handle each [`Ready`] in this order and then call [`RawNode::advance`]:
//! 1. Write `entries`, `hard_state` and `snapshot` to the storage ([`RawNode::storage_mut`]) and sync them if
//!    `must_sync`.
//! 2. Send `messages`. A leader may do this in parallel with the write.
//! 3. Apply `snapshot` and `committed_entries`, calling [`RawNode::apply_conf_change`] for each configuration change.
//!
//! With async storage writes, the work is in `messages`, and the next [`Ready`] may be taken before the previous one is
//! done:
//! - `MsgStorageAppend` to [`LOCAL_APPEND_THREAD`]: write its entries, its hard state (`term`, `vote` and `commit`,
//!   unless all are zero) and its snapshot, sync, and only then deliver its `responses`: those to this node through
//!   [`RawNode::step`], once the storage shows the written state, the others to their peers. Strictly in order.
//! - `MsgStorageApply` to [`LOCAL_APPLY_THREAD`]: apply its entries, then step its `responses`. Strictly in order.
//! - Everything else may be sent immediately: a leader's appends leave before its own write is durable.
//!
//! # Errors
//!
//! Nothing here panics on input from a peer, the disk or the caller. [`Error::is_fatal`] returns whether the node must
//! stop; most errors only mean that a message or proposal had no effect.
//!
//! # Deliberate differences from etcd raft
//!
//! - Where etcd raft panics, this crate returns an [`Error`], and impossible messages are rejected before they change
//!   anything.
//! - A heartbeat response whose read position is malformed or was never sent does not acknowledge a read.
//! - A single voter also answers reads only after it has committed an entry of its term.
//! - A configuration change re-evaluates pending reads, not only the commit index; a change of role drops them.
//! - Before it campaigns, a node commits and applies every configuration change in its log that another one follows.
//! - A configuration change that is applied after a later snapshot has arrived has no effect.
//! - With [`Config::rank_pre_candidates`], simultaneous pre-candidates agree on one of them.
//! - There is no `Bootstrap`: a group starts from a storage that holds its first entries or a snapshot.
//!
//! # Invariants
//!
//! - Deterministic: the same inputs produce the same outputs. Members are visited in the order of their ids.
//! - Messages carry only fields 1 to 14 of `raftpb.Message`, and `vote` and `responses` never leave the node.
//! - The ids 0, `u64::MAX` and `u64::MAX - 1` are reserved.

pub mod confchange;
pub mod quorum;
pub mod tracker;

mod config;
mod describe;
mod entry;
mod error;
mod log;
mod logger;
mod message;
mod raft;
mod random;
mod raw_node;
mod read_only;
mod ready;
mod status;
mod storage;
mod unstable;

pub use confchange::AnyConfChange;
pub use config::{Config, ReadOnlyOption};
pub use describe::{describe_entries, describe_message, describe_ready};
pub use entry::limit_size;
pub use error::{Error, StorageError};
pub use logger::{DiscardLogger, Level, Logger};
pub use message::is_local;
pub use raft::{SoftState, StateType};
pub use raw_node::{RawNode, SnapshotStatus};
pub use read_only::ReadState;
pub use ready::Ready;
pub use status::{BasicStatus, Status};
pub use storage::{MemoryStorage, Storage};

/// No member: the id of an absent leader, vote or sender.
pub const NONE: u64 = 0;

/// The recipient of append work with async storage writes.
pub const LOCAL_APPEND_THREAD: u64 = u64::MAX;

/// The recipient of apply work with async storage writes.
pub const LOCAL_APPLY_THREAD: u64 = u64::MAX - 1;

pub const NO_LIMIT: u64 = u64::MAX;

/// Whether the id belongs to a storage thread instead of a member.
pub fn is_local_target(id: u64) -> bool {
    id == LOCAL_APPEND_THREAD || id == LOCAL_APPLY_THREAD
}
