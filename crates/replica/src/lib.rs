//! One etcd member without I/O: raft, the log and the state machine, driven by [`Input`]s and producing [`Output`]s. No
//! socket, thread, clock or randomness; the disk is a trait.
//!
//! ```text
//! bootstrap  opens a data directory            writer    LogWriter: writes the log on its own thread
//! config     Config, Start, Identity           reads     linearizable reads
//! io         Input, Output, DatabaseJob        compactor automatic compaction
//! observer   measures the replica's work       versions  cluster version
//! proposals  queued and uncommitted writes     forwarding proposals that are bound to a term
//! lease_entries  unapplied entries for which lease renewals wait
//! legacy     examines the data of etcd 3.5 or older before it is opened
//! log        the entries that raft reads: in memory, and older ones from the write-ahead log
//! budget     the disk's time for work that can wait
//! space      decides whether a write fits into the quota, and how to make room
//! transfers  snapshots that are being sent: their backoff, and the log that is kept for them
//!
//! replica    Replica::feed and Replica::poll
//!   round       the order of a round: decide, then apply     persist    entries on their way to the log
//!   apply       committed entries into the state             snapshots  commits, .snap files, transfers between peers
//!   background  what a member proposes by itself                 overload   limits what waits for a disk
//!   stalls      detects disks and quorums that hang          handover   a stalled leader yields
//!   propose     proposals on their way to the leader         failover   replaces a leader that is gone
//!   retention   which applied entries are kept for followers, and where
//!   catch_up    reads older entries for followers, or sends a snapshot if that is cheaper
//!   origin      keeps members apart that were restored from different data
//!   leadership  the evidence that a leader still leads  membership applies and confirms changes of the members
//! ```

mod acks;
mod bootstrap;
pub mod budget;
mod compactor;
mod config;
mod damage;
mod error;
mod forwarding;
mod ids;
mod io;
mod lease_entries;
mod legacy;
mod log;
mod observer;
mod proposals;
mod reads;
mod replica;
mod space;
mod transfers;
mod versions;
mod writer;

pub use bootstrap::{has_data, new_cluster, stored_incarnation};
pub use config::{AutoCompaction, AutoDefrag, Config, Identity, Incarnation, Start};
pub use damage::{Damage, Part};
pub use error::{Fatal, OpenError};
pub use forwarding::MSG_BOUND_PROPOSAL;
pub use ids::RequestIds;
pub use io::{DatabaseJob, DatabaseReport, Input, Output, Proposal, SpaceEvent};
pub use legacy::{LegacyData, check_legacy_data};
pub use observer::{Observer, Work};
pub use proposals::request_id;
pub use raft;
pub use replica::{Replica, Stall};
pub use space::Room;
pub use state_machine;
pub use writer::{LogWriter, PersistJob, PersistReport};
