//! Membership changes.
//!
//! Invariants (etcd server/etcdserver/server.go, applyConfChange):
//! - A change is validated when it is applied, against the previous state. A rejected change is passed to raft with
//!   node id 0: it has no effect there, but raft then accepts the next proposal.
//! - An entry that was applied before a restart is neither validated nor passed to raft, which started with the
//!   resulting configuration.

use bytes::Bytes;
use disk::Disk;
use mutant::Bug;
use prost::Message;
use proto::raftpb::{ConfChange, Entry, EntryType};

use super::{ApplyError, EntryError};
use crate::error::Error;
use crate::machine::StateMachine;
use crate::membership::{Change, Member, REMOVED, member_key};
use crate::schema::Bucket;

/// The outcome of an entry that changes the membership.
#[derive(Debug, Clone, PartialEq)]
pub struct ConfChangeOutcome {
    pub index: u64,
    pub term: u64,
    /// The id of the proposal.
    pub id: u64,
    /// The change that raft must apply now. Pass raft's new configuration to [`StateMachine::set_conf_state`] unless
    /// the change was rejected. `None` for an entry that was applied before a restart.
    pub raft_change: Option<ConfChange>,
    /// `None` for an entry that was applied before a restart.
    pub result: Option<Result<Change, Error>>,
    /// Whether this member was removed. It must stop once the other members have had time to learn of it.
    pub removed_self: bool,
}

impl ConfChangeOutcome {
    /// The response to the proposal: the members after the change.
    pub fn response<D: Disk>(&self, machine: &StateMachine<D>) -> Option<Result<Vec<Member>, Error>> {
        let members = || machine.membership().members().cloned().collect();
        Some(self.result.as_ref()?.as_ref().map(|_| members()).map_err(Error::clone))
    }
}

impl<D: Disk> StateMachine<D> {
    /// Applies an entry that changes the membership.
    ///
    /// # Errors
    /// [`ApplyError`]: the member must stop.
    pub fn apply_conf_change(&mut self, entry: &Entry) -> Result<ConfChangeOutcome, ApplyError> {
        if entry.r#type != EntryType::EntryConfChange as i32 {
            return Err(self.entry_error(entry, EntryError::UnknownType(entry.r#type)));
        }
        let mut change = ConfChange::decode(entry.data.clone())
            .map_err(|error| self.entry_error(entry, EntryError::Undecodable(error)))?;

        let mut applied = ConfChangeOutcome {
            index: entry.index,
            term: entry.term,
            id: change.id,
            raft_change: None,
            result: None,
            removed_self: false,
        };
        // After a restart, raft starts with the configuration that results from the entries applied before it.
        if !self.should_apply(entry)? {
            return Ok(applied);
        }

        // Reset the hash of this entry's writes, to exclude what compactions wrote since the last entry.
        self.backend.take_writes_hash();
        match self
            .cluster
            .validate(&change)
            .map_err(|reason| self.entry_error(entry, reason.into()))?
        {
            Ok(valid) => {
                applied.removed_self = valid == Change::Remove(self.config.member_id);
                self.apply_change(valid.clone());
                applied.result = Some(Ok(valid));
            }
            Err(refusal) => {
                // A change with node id 0 has no effect in raft, but lets it accept the next proposal.
                change.node_id = 0;
                applied.result = Some(Err(refusal));
            }
        }

        applied.raft_change = Some(change);
        self.advance(entry);
        Ok(applied)
    }

    /// Applies a valid change to the member list and the database.
    fn apply_change(&mut self, change: Change) {
        let promotes = matches!(change, Change::Promote(_));
        let gone = match change {
            Change::Remove(id) => Some(id),
            Change::Add(_) | Change::Promote(_) | Change::Update(_) => None,
        };
        if let Some(member) = self.cluster.apply_change(change)
            && !(promotes && mutant::planted(Bug::SkipStoringPromotion))
        {
            self.backend
                .put(Bucket::Members, member_key(member.id), member.to_json().into());
        }
        if let Some(id) = gone {
            self.backend.delete(Bucket::Members, member_key(id));
            self.backend
                .put(Bucket::MembersRemoved, member_key(id), Bytes::from_static(REMOVED));
        }
    }
}
