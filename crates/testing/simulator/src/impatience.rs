//! Clients that stop waiting for their writes, by a deadline or by cancelling them.
//!
//! Invariant that is checked: once a member knows that a client has given up, it neither forwards the write nor appends
//! it to its log. The write could otherwise replace a newer value.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use proto::etcdserverpb::InternalRaftRequest;
use proto::raftpb::{Message, MessageType};
use replica::Input;

use crate::world::{ProcessId, World};

/// How a member learns that a client has given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Withdrawal {
    Deadline,
    Cancellation,
}

/// The state of a member when it learned that.
#[derive(Debug)]
struct Withdrawn {
    member: u64,
    term: u64,
    last_index: u64,
}

#[derive(Debug, Default)]
pub struct WithdrawnWrites {
    /// By request id.
    writes: BTreeMap<u64, Withdrawn>,
    /// Writes that were forwarded in etcd's way in time. They may return to their member like the writes of any other.
    unbound: BTreeSet<u64>,
}

impl WithdrawnWrites {
    /// A member sends a message with proposals.
    pub fn check_forwarded(&mut self, message: &Message) -> Result<(), String> {
        for entry in message.entries.iter().filter(|entry| entry.r#type == 0) {
            let request = InternalRaftRequest::decode(entry.data.clone()).map_err(|error| error.to_string())?;
            let id = request.header.map_or(0, |header| header.id);
            if self.writes.get(&id).is_some_and(|write| write.member == message.from) {
                return Err(format!("request {id:x} is forwarded after its client has given up"));
            }
            if message.r#type == MessageType::MsgProp as i32 {
                self.unbound.insert(id);
            }
        }
        Ok(())
    }

    /// A request is applied that `leader` has appended at this term and index.
    pub fn check_applied(&self, id: u64, leader: u64, term: u64, index: u64) -> Result<(), String> {
        match self.writes.get(&id) {
            Some(write) if write.member == leader && (term > write.term || index > write.last_index) => Err(format!(
                "request {id:x} was appended at index {index} after its client had given up"
            )),
            _ => Ok(()),
        }
    }
}

impl World {
    pub(crate) fn withdraw(&mut self, pid: ProcessId, id: u64, withdrawal: Withdrawal) {
        let Some(process) = self.process(pid.member) else {
            return;
        };
        if process.proposals.remove(&id).is_none() {
            return;
        }
        let withdrawn = Withdrawn {
            member: pid.member,
            term: process.replica.term(),
            last_index: process.replica.node().last_index(),
        };
        let writes = &mut self.oracle.withdrawn;
        if !writes.unbound.contains(&id) {
            writes.writes.insert(id, withdrawn);
        }
        if withdrawal == Withdrawal::Cancellation {
            self.feed(pid, Input::Cancel(id));
        }
    }
}
