//! The interface between the run loop and the peer transport.

use std::time::Instant;

use bytes::Bytes;
use proto::etcdserverpb::Member;
use proto::raftpb::Message;

/// Sends raft messages to the other members. The peer transport implements it; the run loop calls it.
///
/// No method may block: the caller is the thread that ticks. A message that cannot be queued is dropped and reported
/// as [`replica::Input::Unreachable`].
pub trait PeerSender: Send + Sync + 'static {
    /// Sends messages to the peers named in them, in order per peer. Messages to unknown or removed peers are dropped.
    fn send(&self, messages: Vec<Message>);
    /// Streams a snapshot. Always reports the result as [`replica::Input::SnapshotSent`].
    fn send_snapshot(&self, snapshot: OutgoingSnapshot);
    /// Replaces the current members (this one included, which is skipped) and the removed ids, whose requests are
    /// rejected.
    fn set_peers(&self, members: &[Member], removed: &[u64]);
    /// Since when a peer has been reachable without interruption; `None` if it is not.
    fn active_since(&self, member_id: u64) -> Option<Instant>;
}

/// A snapshot for a peer that is too far behind for the log.
pub struct OutgoingSnapshot {
    /// The `MsgSnap` that precedes the database; its data is the membership in etcd's v2 format.
    pub message: Message,
    /// The size of `database` in bytes.
    pub size: u64,
    /// The size of the entries that would do instead, if there are any.
    pub entry_bytes: Option<u64>,
    /// A consistent image of the backend file. Dropping it releases the read transaction.
    pub database: Box<dyn Iterator<Item = std::io::Result<Bytes>> + Send>,
}

impl std::fmt::Debug for OutgoingSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OutgoingSnapshot")
            .field("to", &self.message.to)
            .field("size", &self.size)
            .finish()
    }
}
