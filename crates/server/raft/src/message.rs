//! Message types and validation of incoming messages.
//!
//! Invariants:
//! - A peer's message passes [`check`] before it changes anything, including the term.

use proto::raftpb::{Message, MessageType};

use crate::confchange::AnyConfChange;
use crate::entry::{EntryId, check_log_slice};
use crate::unstable::snapshot_id;
use crate::{Error, NONE, is_local_target};

/// Highest accepted term or index. At a million a second, a group needs a hundred thousand years to get here. Rejecting
/// higher numbers ensures that counting on from lower ones never overflows.
const MAX_POSITION: u64 = 1 << 62;

/// Whether only the node itself or its storage threads may produce messages of this type.
pub fn is_local(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgUnreachable
            | MessageType::MsgSnapStatus
            | MessageType::MsgCheckQuorum
            | MessageType::MsgStorageAppend
            | MessageType::MsgStorageAppendResp
            | MessageType::MsgStorageApply
            | MessageType::MsgStorageApplyResp
    )
}

/// Whether messages of this type are responses, which are only accepted from members.
pub fn is_response(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgAppResp
            | MessageType::MsgVoteResp
            | MessageType::MsgHeartbeatResp
            | MessageType::MsgUnreachable
            | MessageType::MsgReadIndexResp
            | MessageType::MsgPreVoteResp
            | MessageType::MsgStorageAppendResp
            | MessageType::MsgStorageApplyResp
    )
}

pub(crate) fn kind_of(message: &Message) -> Result<MessageType, Error> {
    MessageType::try_from(message.r#type).map_err(|_| Error::InvalidMessage {
        kind: format!("type {}", message.r#type),
        from: message.from,
        reason: "unknown message type".to_owned(),
    })
}

/// Rejects messages that no correct peer sends to the member `id`. Messages of the storage threads are not checked.
pub(crate) fn check(kind: MessageType, message: &Message, id: u64) -> Result<(), Error> {
    let from = message.from;
    if is_local_target(from) {
        return match kind {
            MessageType::MsgStorageAppendResp | MessageType::MsgStorageApplyResp => Ok(()),
            _ => Err(Error::invalid(kind, from, "the sender id is reserved")),
        };
    }
    if is_local(kind) {
        return Err(Error::StepLocalMsg);
    }

    check_addresses(kind, message, id)?;

    // Messages without a term are treated as local, so only types that are sent without one may lack it.
    let needs_term = !matches!(
        kind,
        MessageType::MsgProp
            | MessageType::MsgReadIndex
            | MessageType::MsgTransferLeader
            | MessageType::MsgForgetLeader
    );
    if needs_term && message.term == 0 {
        return Err(Error::invalid(kind, from, "it has no term"));
    }

    // Terms and indexes are incremented later, which must not overflow.
    let snapshot = message.snapshot.as_ref().map(snapshot_id).unwrap_or_default();
    let highest = message.term.max(message.index).max(snapshot.term).max(snapshot.index);
    if highest > MAX_POSITION {
        return Err(Error::invalid(
            kind,
            from,
            format!("term or index {highest} is out of range"),
        ));
    }

    match kind {
        MessageType::MsgApp => {
            let previous = EntryId {
                term: message.log_term,
                index: message.index,
            };
            check_log_slice(message.term, previous, &message.entries)
                .map_err(|reason| Error::invalid(kind, from, reason))
        }
        MessageType::MsgProp => check_proposal(kind, message),
        MessageType::MsgReadIndex if message.entries.is_empty() => {
            Err(Error::invalid(kind, from, "it carries no request"))
        }
        _ => Ok(()),
    }
}

fn check_addresses(kind: MessageType, message: &Message, id: u64) -> Result<(), Error> {
    let from = message.from;
    if from == NONE {
        return Err(Error::invalid(kind, from, "the sender id is 0"));
    }
    if message.to != NONE && message.to != id {
        return Err(Error::invalid(
            kind,
            from,
            format!("it is addressed to {:x}", message.to),
        ));
    }

    // A node responds to itself, but it does not lead or challenge itself.
    let may_be_sent_to_self = matches!(
        kind,
        MessageType::MsgAppResp
            | MessageType::MsgVoteResp
            | MessageType::MsgPreVoteResp
            | MessageType::MsgProp
            | MessageType::MsgReadIndex
            | MessageType::MsgTransferLeader
            | MessageType::MsgForgetLeader
    );
    if from == id && !may_be_sent_to_self {
        return Err(Error::invalid(kind, from, "the sender is this member"));
    }
    Ok(())
}

/// Rejects messages that a peer can only have forged: responses in the name of this node `id` or of its storage
/// threads.
pub(crate) fn check_from_peer(kind: MessageType, message: &Message, id: u64) -> Result<(), Error> {
    let from = message.from;
    if is_local_target(from) {
        return Err(Error::invalid(kind, from, "the sender id is reserved"));
    }
    let response = matches!(
        kind,
        MessageType::MsgAppResp | MessageType::MsgVoteResp | MessageType::MsgPreVoteResp
    );
    if response && from == id {
        return Err(Error::invalid(kind, from, "the sender is this member"));
    }
    Ok(())
}

/// Rejects proposals without entries or with an undecodable configuration change.
pub(crate) fn check_proposal(kind: MessageType, message: &Message) -> Result<(), Error> {
    if message.entries.is_empty() {
        return Err(Error::invalid(kind, message.from, "it carries no entries"));
    }
    for entry in &message.entries {
        AnyConfChange::decode(entry).map_err(|reason| Error::invalid(kind, message.from, reason))?;
    }
    Ok(())
}

/// A message of type `kind` to `to`. Sender and term are set when it is sent.
pub(crate) fn message(kind: MessageType, to: u64) -> Message {
    Message {
        r#type: kind as i32,
        to,
        ..Message::default()
    }
}

/// A message of type `kind` from `from`, to be stepped by this node.
pub(crate) fn message_from(kind: MessageType, from: u64) -> Message {
    Message {
        r#type: kind as i32,
        from,
        ..Message::default()
    }
}
