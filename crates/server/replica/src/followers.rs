//! What a member keeps and sends for followers that are behind: entries from memory ([`retention`]), entries from the
//! write-ahead log ([`catch_up`]), and snapshots ([`transfers`]).

mod catch_up;
mod retention;
mod transfers;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use disk::Disk;
use proto::raftpb::{Message, MessageType, Snapshot};
use raft::tracker::ProgressState;
use raft::{SnapshotStatus, StorageError};
use state_machine::{StateMachine, Uptime};

use self::transfers::Transfers;
use crate::config::Config;
use crate::error::Fatal;
use crate::extensions::Announcement;
use crate::io::{Outbox, Output};
use crate::node::Node;
use crate::writer::index_of;

#[derive(Debug, Default)]
pub(crate) struct Followers {
    config: Arc<Config>,
    pub transfers: Transfers,
    /// What each follower has announced in its last response to a heartbeat.
    announcements: BTreeMap<u64, Announcement>,
    /// For each follower, the size of the entries that its next snapshot replaces.
    replaced_bytes: BTreeMap<u64, u64>,
    /// The applied index at the last compaction of the log in memory.
    pub memory_index: u64,
}

impl Followers {
    pub fn new(config: Arc<Config>, memory_index: u64) -> Followers {
        Followers {
            config,
            memory_index,
            ..Followers::default()
        }
    }

    pub fn observe<D: Disk>(&mut self, message: &Message, node: &mut Node<D>, now: Uptime) {
        let is_response = message.r#type() == MessageType::MsgHeartbeatResp && message.term == node.term();
        if is_response && node.match_index(message.from).is_some() {
            node.responded_at.insert(message.from, now);
            self.announcements.insert(message.from, Announcement::of(message));
        }
    }

    /// Makes raft request snapshots for these followers, although the log has their entries.
    pub fn request_snapshots<D: Disk>(
        &mut self,
        ids: Vec<u64>,
        node: &mut Node<D>,
        state: &StateMachine<D>,
    ) -> Result<(), Fatal> {
        for id in ids {
            self.offer_snapshot(node, state)?;
            node.send_snapshot(id)?;
        }
        Ok(())
    }

    /// Raft offers this snapshot to followers whose entries are discarded.
    fn offer_snapshot<D: Disk>(&mut self, node: &mut Node<D>, state: &StateMachine<D>) -> Result<(), raft::Error> {
        let (applied, conf_state) = (node.applied_and_stored(state), node.applied_conf_state(state));
        self.memory_index = applied;
        match node
            .storage_mut()
            .recent
            .create_snapshot(applied, Some(conf_state), Bytes::new())
        {
            // A received snapshot may be further already.
            Ok(_) | Err(StorageError::SnapshotOutOfDate | StorageError::Compacted) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends a snapshot that raft has requested, once the database has been committed up to it.
    pub fn send_snapshot<D: Disk>(
        &mut self,
        (mut message, snapshot): (Message, Snapshot),
        node: &mut Node<D>,
        state: &StateMachine<D>,
        out: &mut Outbox<D>,
    ) -> Result<(), Fatal> {
        let entry_bytes = self.replaced_bytes.remove(&message.to);
        // Peers ignore a message of an old term, and its database would be sent for nothing.
        if message.term != node.term() || !node.is_leader() {
            return Ok(node.report_snapshot(message.to, SnapshotStatus::Failure)?);
        }

        // Raft continues after the index that it has requested, which may be older than the database. The transfer
        // therefore keeps the log from that index.
        let requested_index = message.snapshot.replace(snapshot).as_ref().map_or(0, index_of);
        self.transfers.started(message.to, requested_index);
        let database = state.snapshot();
        out.push(Output::SendSnapshot {
            message,
            database,
            entry_bytes,
        });
        Ok(())
    }

    pub fn snapshot_sent<D: Disk>(&mut self, to: u64, ok: bool, node: &mut Node<D>, now: Uptime) -> Result<(), Fatal> {
        if ok {
            self.transfers.succeeded(to, now + self.config.release_delay);
            node.report_snapshot(to, SnapshotStatus::Finish)?;
        } else {
            self.transfers.failed(to, now);
        }
        Ok(())
    }

    /// Runs on every tick.
    pub fn retry_snapshots<D: Disk>(&mut self, node: &mut Node<D>, now: Uptime) -> Result<(), Fatal> {
        let is_behind = |to| {
            node.progress()
                .any(|(id, progress)| id == to && progress.state != ProgressState::Replicate)
        };
        for to in self.transfers.due_retries(now, is_behind) {
            node.report_snapshot(to, SnapshotStatus::Failure)?;
        }
        Ok(())
    }
}
