//! Raft with its log, and the questions about it that several parts ask.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use disk::Disk;
use proto::raftpb::{ConfState, Message, MessageType};
use raft::tracker::{Progress, ProgressState};
use raft::{RawNode, StateType, Storage as _};
use state_machine::{StateMachine, Uptime};

use crate::error::Fatal;
use crate::log::Log;

/// No leader is elected in this term.
pub(crate) const FIRST_TERM: u64 = 1;

pub struct Node<D: Disk> {
    pub(crate) raft: RawNode<Log<D>>,
    pub(crate) election_timeout: Duration,
    /// When each follower last responded to a heartbeat of this leader.
    pub(crate) responded_at: BTreeMap<u64, Uptime>,
    /// The last committed entry that was known to be stored, for the time in which a received snapshot hides that.
    pub(crate) stable: u64,
}

impl<D: Disk> Deref for Node<D> {
    type Target = RawNode<Log<D>>;

    fn deref(&self) -> &Self::Target {
        &self.raft
    }
}

impl<D: Disk> DerefMut for Node<D> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.raft
    }
}

impl<D: Disk> Node<D> {
    pub fn is_leader(&self) -> bool {
        self.state() == StateType::Leader
    }

    /// Whether this member has seen an election since it was created or restored.
    pub fn has_run(&self) -> bool {
        self.term() > FIRST_TERM
    }

    /// The last entry that is durable here.
    pub fn durable_index(&self) -> u64 {
        self.storage().last_index()
    }

    /// Whether a committed entry is in this member's own log. [`Node::durable_index`] does not show that: a deposed leader
    /// has other entries at these indexes until they are overwritten.
    pub fn is_stored(&self, committed: u64) -> bool {
        committed <= self.stored_index()
    }

    pub(crate) fn stored_index(&self) -> u64 {
        self.stable_index().unwrap_or(self.stable)
    }

    /// The last applied entry that is in this member's own log.
    pub(crate) fn applied_and_stored(&self, state: &StateMachine<D>) -> u64 {
        state.applied().index.min(self.stored_index())
    }

    /// Bytes of the durable entries in memory, after one index and up to another.
    pub fn log_bytes(&self, after: u64, last: u64) -> u64 {
        self.storage().recent.payload_size(after, last)
    }

    /// The match index of a member and of this leader. `None` if this member does not lead or does not know the other.
    pub fn match_index(&self, id: u64) -> Option<(u64, u64)> {
        let of = |id| self.progress().find(|(other, _)| *other == id && self.is_leader());
        Some((of(id)?.1.matched, of(self.id())?.1.matched))
    }

    /// The last message of a leader that stops after a [`Fatal`] error. It makes the most recent follower campaign
    /// without waiting for its election timeout.
    pub fn resign(&self) -> Option<Message> {
        let recency = |(_, progress): &(u64, &Progress)| (progress.matched, progress.recent_active);
        let (to, _) = self.voting_followers().max_by_key(recency)?;
        Some(Message {
            r#type: MessageType::MsgTimeoutNow as i32,
            from: self.id(),
            to,
            term: self.term(),
            ..Message::default()
        })
    }

    /// Empty unless this member leads.
    pub(crate) fn followers(&self) -> impl Iterator<Item = (u64, &Progress)> {
        self.progress().filter(|(id, _)| self.is_leader() && *id != self.id())
    }

    pub(crate) fn voting_followers(&self) -> impl Iterator<Item = (u64, &Progress)> {
        self.followers().filter(|(_, progress)| !progress.is_learner)
    }

    /// The followers that respond and do not wait for a snapshot, each with the entry after which it needs the log.
    pub(crate) fn receiving_followers(&self, now: Uptime) -> impl Iterator<Item = (u64, u64, &Progress)> {
        self.followers().filter_map(move |(id, progress)| match progress.state {
            ProgressState::Replicate => Some((id, progress.matched, progress)),
            // A follower that has lost messages is probed for a moment, and still needs its entries.
            ProgressState::Probe if self.silence(id, now) < self.election_timeout => {
                Some((id, progress.next - 1, progress))
            }
            ProgressState::Probe | ProgressState::Snapshot => None,
        })
    }

    /// For how long a follower has not responded to heartbeats.
    pub(crate) fn silence(&self, id: u64, now: Uptime) -> Duration {
        let responded_at = self.responded_at.get(&id);
        responded_at.map_or(Duration::MAX, |at| now.saturating_sub(*at))
    }

    /// The configuration at the applied index. Raft's is ahead of it from the arrival of a snapshot until it is loaded.
    pub(crate) fn applied_conf_state(&self, state: &StateMachine<D>) -> ConfState {
        if self.awaits_snapshot() {
            state.membership().conf_state().unwrap_or_default()
        } else {
            self.conf_state()
        }
    }

    pub(crate) fn deliver(&mut self, message: Message) -> Result<(), Fatal> {
        self.stable = self.stored_index().min(self.committed());
        ignore_rejection(self.step(message))
    }
}

/// Raft may drop a message or a proposal; only its fatal errors count.
pub(crate) fn ignore_rejection(result: Result<(), raft::Error>) -> Result<(), Fatal> {
    match result {
        Err(error) if error.is_fatal() => Err(Fatal::Raft(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
impl Node<disk::MemoryDisk> {
    /// A follower with the ID 1 and so many empty entries, and its empty state.
    pub(crate) fn with_state(entries: u64) -> (Self, StateMachine<disk::MemoryDisk>) {
        let (disk, config) = (disk::MemoryDisk::new(1), state_machine::Config::default());
        let mut recent = raft::MemoryStorage::new();
        let entry = |index| proto::raftpb::Entry {
            term: 1,
            index,
            ..Default::default()
        };
        recent.append(&Vec::from_iter((1..=entries).map(entry))).unwrap();
        let log = Log::new(
            recent,
            Default::default(),
            disk.clone(),
            "/".into(),
            config.account.clone(),
        );
        let raft_config = raft::Config {
            id: 1,
            election_tick: 10,
            heartbeat_tick: 1,
            async_storage_writes: true,
            ..Default::default()
        };
        let node = Node {
            raft: RawNode::new(raft_config, log).unwrap(),
            election_timeout: Duration::from_secs(1),
            responded_at: BTreeMap::new(),
            stable: 0,
        };
        (node, StateMachine::open(disk, "/db".as_ref(), config).unwrap())
    }
}
