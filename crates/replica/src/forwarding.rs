//! The extension of etcd's peer protocol for proposals that are bound to one term (docs/decisions/0024).
//!
//! Invariants:
//! - A bound proposal is appended by the leader of its term or not at all. It is never forwarded again.
//! - It has a message type of its own. A member that was restarted with a binary that does not enforce terms therefore
//!   ignores it.

use bytes::Bytes;
use proto::raftpb::{Entry, Message, MessageType};

/// The type of a message with bound proposals. etcd's types end at 23.
pub const MSG_BOUND_PROPOSAL: i32 = 100;

pub(crate) fn bound_proposal(from: u64, to: u64, term: u64, data: impl Iterator<Item = Bytes>) -> Message {
    let entry = |data| Entry {
        data,
        ..Entry::default()
    };
    Message {
        r#type: MSG_BOUND_PROPOSAL,
        from,
        to,
        term,
        entries: data.map(entry).collect(),
        ..Message::default()
    }
}

/// Marks a leader's message to announce that it accepts bound proposals. etcd uses `vote` only in local storage
/// messages.
pub(crate) fn announce_support(message: &mut Message) {
    if is_from_leader(message) {
        message.vote = message.from;
    }
}

pub(crate) fn announces_support(message: &Message) -> bool {
    is_from_leader(message) && message.vote == message.from
}

fn is_from_leader(message: &Message) -> bool {
    matches!(message.r#type(), MessageType::MsgApp | MessageType::MsgHeartbeat)
}
