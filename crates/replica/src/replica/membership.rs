//! Applies membership changes, and makes their commit durable before anybody relies on it.
//!
//! A member that restarts applies its log only up to the commit index on its disk. If it has forgotten that a removal
//! was committed, it waits for the vote of a member that is gone.
//!
//! Invariants:
//! - A member confirms a change to its client only once its own log has a durable commit index that covers the change.
//! - Until then, a leader does not announce the commit either, because a follower could confirm it. It also delays
//!   applying the change, after which it would no longer send anything to a removed member.

use std::collections::VecDeque;

use disk::Disk;
use mutant::Bug;
use prost::Message as _;
use proto::raftpb::{ConfChange, ConfState, Entry, EntryType, Message, MessageType};
use raft::Storage as _;
use state_machine::Error;
use state_machine::membership::Member;

use super::Replica;
use crate::error::Fatal;
use crate::io::Output;
use crate::writer::PersistJob;

#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Committed changes that wait for a sync of the log, oldest first.
    unsynced: VecDeque<UnsyncedChange>,
    /// Results for this member's clients, by the id of the change.
    results: Vec<(u64, Result<Vec<Member>, Error>)>,
}

#[derive(Debug)]
struct UnsyncedChange {
    index: u64,
    /// The number of the job that syncs the log.
    job: u64,
}

impl<D: Disk> Replica<D> {
    /// Whether the database, or an entry that it lacks, names another member. Meant for the start, when those entries
    /// are in memory.
    pub fn has_had_peers(&self) -> bool {
        let (cluster, own_id) = (self.state.membership(), self.identity.member_id);
        let names_peer = |entry: &Entry| {
            entry.r#type() != EntryType::EntryNormal
                && !ConfChange::decode(entry.data.clone()).is_ok_and(|change| change.node_id == own_id)
        };
        let log = &self.raft.storage().recent;
        let entries = log.entries(log.first_index(), log.last_index() + 1, u64::MAX);
        cluster.members().any(|member| member.id != own_id)
            || cluster.removed().next().is_some()
            || entries.map_or(true, |entries| entries.iter().any(names_peer))
    }

    /// Syncs the commit index if newly committed entries contain a change. Call it after raft's storage message for
    /// them.
    pub(super) fn sync_committed_change(&mut self, committed: &[Entry]) {
        let change = committed.iter().find(|entry| entry.r#type != 0);
        let Some(&Entry { index, .. }) = change else { return };
        if mutant::planted(Bug::ConfirmChangeBeforeSync) {
            return;
        }
        self.create_job(PersistJob {
            must_sync: true,
            ..PersistJob::default()
        });
        let job = self.jobs_created;
        self.changes.unsynced.push_back(UnsyncedChange { index, job });
    }

    /// The index of the first change whose commit this leader must neither announce nor apply yet.
    pub(super) fn withheld_change(&self) -> Option<u64> {
        let change = self.changes.unsynced.front()?;
        self.is_leader().then_some(change.index)
    }

    /// Lowers the commit index in a leader's messages to the entry before a withheld change.
    pub(super) fn withhold_commit(&self, messages: &mut [Message]) {
        let Some(index) = self.withheld_change() else { return };
        for message in messages {
            if matches!(message.r#type(), MessageType::MsgApp | MessageType::MsgHeartbeat) {
                message.commit = message.commit.min(index - 1);
            }
        }
    }

    /// Runs after jobs of the log have finished.
    pub(super) fn release_synced_changes(&mut self) -> Result<(), Fatal> {
        let persisted = self.jobs_persisted;
        while self
            .changes
            .unsynced
            .pop_front_if(|change| change.job <= persisted)
            .is_some()
        {
            // The heartbeats announce the commit before the change is applied.
            self.raft.send_heartbeats()?;
        }
        self.confirm_changes();
        Ok(())
    }

    fn confirm_changes(&mut self) {
        if self.changes.unsynced.is_empty() {
            let results = self.changes.results.drain(..);
            self.outputs
                .extend(results.map(|(id, result)| Output::Configured { id, result }));
        }
    }

    /// The configuration at the applied index. Raft's is ahead of it from the arrival of a snapshot until it is loaded.
    pub(super) fn applied_conf_state(&self) -> ConfState {
        if self.raft.awaits_snapshot() {
            self.state.membership().conf_state().unwrap_or_default()
        } else {
            self.raft.conf_state()
        }
    }

    pub(super) fn apply_conf_change(&mut self, entry: &Entry) -> Result<(), Fatal> {
        let applied = self.state.apply_conf_change(entry)?;
        let Some(change) = &applied.raft_change else {
            return Ok(());
        };
        self.raft.apply_conf_change(change.clone())?;
        if matches!(applied.result, Some(Ok(_))) {
            self.state.set_conf_state(self.applied_conf_state());
            self.cluster_changed();
        }
        if let Some(result) = applied.response(&self.state)
            && self.ids.is_own(applied.id)
        {
            self.changes.results.push((applied.id, result));
            self.confirm_changes();
        }
        if applied.removed_self {
            self.outputs.push_back(Output::Removed);
        }
        Ok(())
    }
}
