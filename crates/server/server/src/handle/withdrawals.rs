//! Cancelled proposals that may still wait in the peer transport, behind a slow connection or for a new one.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use proto::raftpb::{Entry, Message, MessageType};

/// Request IDs ascend, so the oldest are forgotten. A send queue holds a sixteenth as many messages.
const IDS_MAX: usize = 65_536;

#[derive(Debug, Default)]
pub(crate) struct Withdrawals {
    ids: Mutex<BTreeSet<u64>>,
}

impl Withdrawals {
    pub fn insert(&self, id: u64) {
        let mut ids = self.ids.lock();
        ids.insert(id);
        if ids.len() > IDS_MAX {
            ids.pop_first();
        }
    }

    /// Returns the message without the withdrawn proposals, unless it had no others.
    pub fn filter(&self, mut message: Message) -> Option<Message> {
        if message.r#type != MessageType::MsgProp as i32 && message.r#type != replica::MSG_BOUND_PROPOSAL {
            return Some(message);
        }
        let ids = self.ids.lock();
        if !ids.is_empty() {
            let is_wanted = |entry: &Entry| replica::request_id(entry).is_none_or(|id| !ids.contains(&id));
            message.entries.retain(is_wanted);
        }
        (!message.entries.is_empty()).then_some(message)
    }
}
