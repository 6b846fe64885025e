//! Our extensions of etcd's peer protocol, apart from [origins](crate::origins). etcd ignores the fields that they use.
//!
//! A member sets `vote` to its own ID to announce a capability:
//!
//! | In | It means |
//! |---|---|
//! | a leader's appends and heartbeats | the leader accepts proposals that are bound to its term (docs/decisions/0024) |
//! | a response to a heartbeat | the follower waits for its compactions, and `log_term` tells whether it has watchers |
//!
//! Invariants:
//! - A bound proposal is appended by the leader of its term or not at all. It is never forwarded again.
//! - It has a message type of its own. A member that was restarted with a binary that does not enforce terms therefore
//!   ignores it.

use bytes::Bytes;
use proto::raftpb::{Entry, Message, MessageType};

/// The type of a message with bound proposals. etcd's types end at 23.
pub const MSG_BOUND_PROPOSAL: i32 = 100;

/// A member's figures. It takes the path of entries, so that its round trip is theirs, and is dropped without one.
pub const MSG_REPORT: i32 = 101;

/// The remaining times of the leases, from a leader that has handed over.
pub const MSG_DEADLINES: i32 = 102;

/// A message of our own. Without a term, it changes nothing in a member that does not know its type.
pub(crate) fn message(kind: i32, from: u64, to: u64, content: &impl prost::Message) -> Message {
    Message {
        r#type: kind,
        from,
        to,
        context: content.encode_to_vec().into(),
        ..Message::default()
    }
}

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

pub(crate) fn announce(message: &mut Message, has_watchers: bool) {
    match message.r#type() {
        MessageType::MsgApp | MessageType::MsgHeartbeat => message.vote = message.from,
        MessageType::MsgHeartbeatResp => (message.vote, message.log_term) = (message.from, has_watchers.into()),
        _ => {}
    }
}

pub(crate) fn accepts_bound_proposals(message: &Message) -> bool {
    matches!(message.r#type(), MessageType::MsgApp | MessageType::MsgHeartbeat) && message.vote == message.from
}

/// What a follower has announced in a response to a heartbeat.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Announcement {
    pub waits_for_compactions: bool,
    pub has_watchers: bool,
}

impl Announcement {
    pub fn of(response: &Message) -> Announcement {
        Announcement {
            waits_for_compactions: response.vote == response.from,
            has_watchers: response.log_term != 0,
        }
    }
}
