//! Decides when a snapshot of the state is taken: for a `.snap` file, a follower or a client.
//!
//! Invariants:
//! - A snapshot names exactly the last entry in its database, so it is taken when a commit starts.
//! - It is recorded or sent only once that commit is durable.

use disk::Disk;
use mutant::Bug;
use proto::raftpb::{Message, Snapshot, SnapshotMetadata};
use state_machine::{StateMachine, v2};

use crate::config::Config;
use crate::node::Node;
use crate::writer::index_of;

/// Snapshots that may wait for a commit. Raft requests dropped ones again.
const TO_SEND_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    /// Index of the last `.snap` file, own or received.
    recorded: u64,
    /// The size of the entries that were applied since then.
    pub applied_bytes: u64,
    /// Write a `.snap` file before it is due.
    pub is_forced: bool,
    /// [`crate::Output::SnapshotTaken`] is due.
    pub is_requested: bool,
    /// Raft's snapshot messages that still lack their database.
    to_send: Vec<Message>,
    /// It waits for the commit in progress.
    taken: Option<Taken>,
}

/// The state at the time of a commit.
#[derive(Debug)]
pub(crate) struct Taken {
    pub snapshot: Snapshot,
    /// To record a snapshot is to write a `.snap` file, which makes the log before it obsolete.
    pub is_recorded: bool,
    pub is_for_client: bool,
    pub to_send: Vec<Message>,
}

impl Snapshots {
    pub(super) fn after(recorded: u64) -> Snapshots {
        let empty = Snapshots::default();
        Snapshots { recorded, ..empty }
    }

    pub fn request_for_follower(&mut self, message: Message) {
        if self.to_send.len() < TO_SEND_MAX {
            self.to_send.push(message);
        }
    }

    /// Whether a follower or a client waits for a snapshot, or any snapshot for its commit.
    pub(super) fn is_awaited(&self) -> bool {
        self.is_requested || !self.to_send.is_empty() || self.taken.is_some()
    }

    pub(super) fn is_taken(&self) -> bool {
        self.taken.is_some()
    }

    pub(super) fn is_record_due(&self, config: &Config, applied: u64) -> bool {
        self.is_forced || applied - self.recorded > config.snapshot_count || self.applied_bytes > config.snapshot_bytes
    }

    /// A commit starts.
    pub(super) fn take(&mut self, snapshot: Snapshot, is_recorded: bool) {
        if is_recorded {
            (self.applied_bytes, self.is_forced) = (0, false);
        }
        self.taken = Some(Taken {
            snapshot,
            is_recorded,
            is_for_client: std::mem::take(&mut self.is_requested),
            to_send: std::mem::take(&mut self.to_send),
        });
    }

    /// The commit is durable.
    pub(super) fn finish(&mut self) -> Option<Taken> {
        let taken = self.taken.take()?;
        if taken.is_recorded {
            self.recorded = index_of(&taken.snapshot);
        }
        Some(taken)
    }

    /// A received database has replaced the old one. Whoever requested a snapshot of that gets one of the new.
    pub(super) fn forget_file(&mut self, index: u64) {
        self.is_requested |= self.taken.take().is_some_and(|taken| taken.is_for_client);
        self.to_send.clear();
        (self.recorded, self.applied_bytes) = (index, 0);
    }
}

pub(crate) fn snapshot_of<D: Disk>(node: &Node<D>, state: &StateMachine<D>) -> Snapshot {
    let metadata = SnapshotMetadata {
        conf_state: Some(node.applied_conf_state(state)).filter(|_| !mutant::planted(Bug::OmitConfStateFromSnapshot)),
        index: state.applied().index,
        term: state.applied().term,
    };
    Snapshot {
        data: v2::membership_json(state.membership()).into(),
        metadata: Some(metadata),
    }
}
