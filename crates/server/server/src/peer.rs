//! etcd's peer protocol over HTTP/1.1 (etcd server/etcdserver/api/rafthttp), so that this server and etcd can form one
//! cluster.
//!
//! Invariants:
//! - The run loop never blocks on a peer: a message is queued or dropped, and drops are reported to raft.
//! - Messages to this member itself, to unknown members and to removed members are discarded.
//! - Links follow the membership that the run loop publishes. The one exception is an unknown sender: it gets a link
//!   without streams, so that a joining member can be answered.

mod client;
pub mod codec;
mod dial;
mod failures;
mod first_member;
mod handler;
mod incarnations;
mod link;
pub mod members;
mod pool;
mod progress;
mod protocol;
mod requests;
mod server;
mod snapshot;
pub mod statistics;
mod transport;

#[cfg(test)]
mod tests;

pub use self::client::PeerClient;
pub use self::first_member::{Error as FirstMemberError, FirstMember};
pub use self::handler::RequestHandler;
pub use self::incarnations::{Error as IncarnationError, Incarnations};
pub use self::protocol::{BatchedRenewal, MIN_CLUSTER_VERSION, RenewalBatch, Renewer};
pub use self::transport::Transport;
