//! The application's interface to a node: ticks, messages and proposals in, [`Ready`] out.

use bytes::Bytes;
use proto::raftpb::{ConfState, Entry, HardState, Message, MessageType};

use crate::confchange::AnyConfChange;
use crate::entry::encoded_size_of;
use crate::message::{check, check_from_peer, is_response, kind_of, message_from};
use crate::raft::Raft;
use crate::ready::{Ready, storage_append, storage_append_response, storage_apply, storage_apply_response};
use crate::status::{BasicStatus, Status};
use crate::tracker::{Progress, ProgressMap};
use crate::{Config, Error, NONE, ReadOnlyOption, SoftState, StateType, Storage, is_local_target};

/// The outcome of sending a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotStatus {
    Finish,
    Failure,
}

pub struct RawNode<S> {
    raft: Raft<S>,
    async_storage_writes: bool,
    /// Committed entries may be applied before they are stored locally.
    applies_unstable: bool,
    previous_soft_state: SoftState,
    previous_hard_state: HardState,
    /// Messages to this node that [`RawNode::advance`] steps.
    steps_on_advance: Vec<Message>,
}

impl<S: Storage> RawNode<S> {
    /// Starts a node from its storage. Fails if the configuration is invalid or the storage is inconsistent.
    pub fn new(config: Config, storage: S) -> Result<RawNode<S>, Error> {
        let async_storage_writes = config.async_storage_writes;
        let applies_unstable = config.applies_unstable || !async_storage_writes;
        let raft = Raft::new(config, storage)?;
        Ok(RawNode {
            previous_soft_state: raft.soft_state(),
            previous_hard_state: raft.hard_state(),
            raft,
            async_storage_writes,
            applies_unstable,
            steps_on_advance: Vec::new(),
        })
    }

    /// Advances the clock by one tick. Returns fatal errors only.
    pub fn tick(&mut self) -> Result<(), Error> {
        fatal_only(self.raft.tick())
    }

    /// Starts an election now, if this node can become leader.
    pub fn campaign(&mut self) -> Result<(), Error> {
        self.raft.step(message_from(MessageType::MsgHup, NONE))
    }

    /// Proposes one log entry.
    pub fn propose(&mut self, data: Bytes) -> Result<(), Error> {
        self.propose_all([data])
    }

    /// Proposes several entries, which are appended consecutively and sent together, or not at all.
    pub fn propose_all(&mut self, data: impl IntoIterator<Item = Bytes>) -> Result<(), Error> {
        let mut proposal = message_from(MessageType::MsgProp, self.raft.id);
        proposal.entries = data
            .into_iter()
            .map(|data| Entry {
                data,
                ..Entry::default()
            })
            .collect();
        if proposal.entries.is_empty() {
            return Ok(());
        }
        self.raft.step(proposal)
    }

    /// Proposes a configuration change. If the change is not allowed at this point, the leader appends an empty entry
    /// instead.
    pub fn propose_conf_change(&mut self, change: impl Into<AnyConfChange>) -> Result<(), Error> {
        let mut proposal = message_from(MessageType::MsgProp, NONE);
        proposal.entries = vec![change.into().into_entry()];
        self.raft.step(proposal)
    }

    /// Applies a committed change and returns the new configuration. Call this when the entry is applied; if the
    /// application rejects the change, set its `node_id` to 0. An error changes nothing. Neither does a change
    /// that a snapshot has overtaken: see [`RawNode::awaits_snapshot`].
    pub fn apply_conf_change(&mut self, change: impl Into<AnyConfChange>) -> Result<ConfState, Error> {
        self.raft.apply_conf_change(&change.into().into_v2())
    }

    /// Handles a message from the network. Like [`RawNode::step`], but rejects messages in the name of this node or its
    /// storage threads.
    pub fn step_peer(&mut self, m: Message) -> Result<(), Error> {
        let kind = kind_of(&m)?;
        check_from_peer(kind, &m, self.raft.id)?;
        self.step(m)
    }

    /// Handles a message from a peer, or a response to work of a storage thread. Use [`RawNode::step_peer`] for
    /// messages from the network.
    ///
    /// Messages that no correct peer sends are rejected without any effect. The node must stop after an error that
    /// [`Error::is_fatal`].
    pub fn step(&mut self, m: Message) -> Result<(), Error> {
        let kind = kind_of(&m)?;
        check(kind, &m, self.raft.id)?;
        let from_thread = is_local_target(m.from);
        if is_response(kind) && !from_thread && !self.raft.tracker.progress.contains_key(&m.from) {
            return Err(Error::StepPeerNotFound);
        }
        self.raft.step(m)
    }

    /// Whether [`RawNode::ready`] has any work.
    pub fn has_ready(&self) -> bool {
        let raft = &self.raft;
        let hard_state = raft.hard_state();
        !raft.msgs.is_empty()
            || !raft.msgs_after_append.is_empty()
            || raft.log.unstable.has_next_entries()
            || raft.log.has_next_committed_entries(self.applies_unstable)
            || !raft.read_states.is_empty()
            || raft.soft_state() != self.previous_soft_state
            || (hard_state != self.previous_hard_state && hard_state != HardState::default())
            || raft.log.unstable.next_snapshot().is_some()
    }

    /// Takes the pending work. Without async storage writes, call [`RawNode::advance`] once it is done, before the next
    /// call.
    pub fn ready(&mut self) -> Result<Ready, Error> {
        if !self.steps_on_advance.is_empty() {
            return Err(Error::Misuse("ready was called again before advance"));
        }

        let applies_unstable = self.applies_unstable;
        let raft = &mut self.raft;
        let committed_entries = raft.log.next_committed_entries(applies_unstable)?;
        let last_unstable = if raft.log.has_unstable_entries() {
            Some(raft.log.last_entry_id()?)
        } else {
            None
        };

        let (soft_state, hard_state) = (raft.soft_state(), raft.hard_state());
        let previous = &self.previous_hard_state;
        let entries = raft.log.unstable.next_entries();
        let mut ready = Ready {
            // A new commit index alone needs no sync, because the leader sends it again after a crash.
            must_sync: !entries.is_empty() || hard_state.vote != previous.vote || hard_state.term != previous.term,
            soft_state: (soft_state != self.previous_soft_state).then_some(soft_state),
            hard_state: (hard_state != *previous && hard_state != HardState::default()).then_some(hard_state),
            read_states: std::mem::take(&mut raft.read_states),
            entries,
            snapshot: raft.log.unstable.next_snapshot().cloned(),
            committed_entries,
            messages: std::mem::take(&mut raft.msgs),
        };

        let after_append = std::mem::take(&mut raft.msgs_after_append);
        let append_response = (last_unstable.is_some() || ready.snapshot.is_some())
            .then(|| storage_append_response(raft.id, raft.term, last_unstable, ready.snapshot.clone()));

        if self.async_storage_writes {
            let needs_write = !ready.entries.is_empty() || ready.hard_state.is_some() || ready.snapshot.is_some();
            // Responses pass through the storage thread even with nothing to write, because they may acknowledge an
            // earlier write that is still in progress.
            if needs_write || !after_append.is_empty() {
                // `append_response` comes last, because it marks the entries as stable. The node must see its own
                // `MsgAppResp` before that, while their terms are still in memory.
                let responses = after_append.into_iter().chain(append_response).collect();
                ready.messages.push(storage_append(raft.id, &ready, responses));
            }
            if !ready.committed_entries.is_empty() {
                ready.messages.push(storage_apply(raft.id, &ready.committed_entries));
            }
        } else {
            // The application stores this `Ready` before it sends the messages. Responses to this node wait for
            // `advance`, which confirms that write.
            for m in after_append {
                let queue = if m.to == raft.id {
                    &mut self.steps_on_advance
                } else {
                    &mut ready.messages
                };
                queue.push(m);
            }
            self.steps_on_advance.extend(append_response);
            if !ready.committed_entries.is_empty() {
                self.steps_on_advance
                    .push(storage_apply_response(raft.id, &ready.committed_entries));
            }
        }

        self.previous_soft_state = soft_state;
        if let Some(hard_state) = &ready.hard_state {
            self.previous_hard_state = *hard_state;
        }
        raft.log.unstable.accept_in_progress();
        if let Some(last) = ready.committed_entries.last() {
            raft.log
                .accept_applying(last.index, encoded_size_of(&ready.committed_entries), applies_unstable);
        }
        Ok(ready)
    }

    /// Reports that the work of the last [`Ready`] is done: stored, sent and applied. Not allowed with async storage
    /// writes.
    pub fn advance(&mut self) -> Result<(), Error> {
        if self.async_storage_writes {
            return Err(Error::Misuse("advance must not be called with async storage writes"));
        }
        for m in std::mem::take(&mut self.steps_on_advance) {
            fatal_only(self.raft.step(m))?;
        }
        Ok(())
    }

    /// Requests a confirmed read index, which is returned as a [`crate::ReadState`] with the same context. Requests can
    /// get lost, so retry them. Use a new context each time, because leaders older than etcd raft 3.7 identify reads by
    /// it.
    pub fn read_index(&mut self, context: Bytes) -> Result<(), Error> {
        let mut request = message_from(MessageType::MsgReadIndex, NONE);
        request.entries = vec![Entry {
            data: context,
            ..Entry::default()
        }];
        fatal_only(self.raft.step(request))
    }

    /// Sends followers the entries that the storage has withheld until now. See [`Storage::entries`].
    pub fn send_entries(&mut self) -> Result<(), Error> {
        self.raft.send_entries()
    }

    /// Sends a follower the storage's snapshot, although the log has its entries. If the snapshot fails, replication
    /// continues where it was.
    pub fn send_snapshot(&mut self, to: u64) -> Result<(), Error> {
        self.raft.send_snapshot(to)
    }

    /// Reports that messages to `id` were probably lost.
    pub fn report_unreachable(&mut self, id: u64) -> Result<(), Error> {
        fatal_only(self.raft.step(message_from(MessageType::MsgUnreachable, id)))
    }

    /// Reports whether the snapshot to `id` was delivered. Every snapshot must be reported, or replication to the
    /// follower may stay paused.
    pub fn report_snapshot(&mut self, id: u64, status: SnapshotStatus) -> Result<(), Error> {
        let mut m = message_from(MessageType::MsgSnapStatus, id);
        m.reject = status == SnapshotStatus::Failure;
        fatal_only(self.raft.step(m))
    }

    /// Starts a leadership transfer to `transferee`. A follower forwards the request to the leader.
    pub fn transfer_leader(&mut self, transferee: u64) -> Result<(), Error> {
        fatal_only(self.raft.step(message_from(MessageType::MsgTransferLeader, transferee)))
    }

    /// Makes a leader send heartbeats now. Does nothing on other nodes.
    pub fn send_heartbeats(&mut self) -> Result<(), Error> {
        fatal_only(self.raft.step(message_from(MessageType::MsgBeat, NONE)))
    }

    /// Makes a leader step down, in the same term. The others elect another one after an election timeout.
    pub fn step_down(&mut self) {
        self.raft.step_down();
    }

    /// Makes a follower forget its leader without a new term, so that it can vote for another node immediately.
    pub fn forget_leader(&mut self) -> Result<(), Error> {
        self.raft.step(message_from(MessageType::MsgForgetLeader, NONE))
    }

    /// Whether this node is a candidate, and knows that nobody can win its term without the vote of `absent`.
    pub fn is_vote_split(&self, absent: u64) -> bool {
        self.raft.is_vote_split(absent)
    }

    /// Makes a candidate ask the voters again that have not responded. Does nothing on other nodes.
    pub fn repeat_vote_requests(&mut self) -> Result<(), Error> {
        self.raft.repeat_vote_requests()
    }

    /// The full status. Clones the configuration and progress.
    pub fn status(&self) -> Status {
        let progress = match self.raft.state {
            StateType::Leader => self.raft.tracker.progress.clone(),
            _ => ProgressMap::new(),
        };
        Status {
            basic: self.basic_status(),
            config: self.raft.tracker.config.clone(),
            progress,
        }
    }

    pub fn basic_status(&self) -> BasicStatus {
        BasicStatus {
            id: self.raft.id,
            hard_state: self.raft.hard_state(),
            soft_state: self.raft.soft_state(),
            applied: self.raft.log.applied,
            lead_transferee: self.raft.lead_transferee,
        }
    }

    /// The progress of all members, sorted by id. Only meaningful on a leader.
    pub fn progress(&self) -> impl Iterator<Item = (u64, &Progress)> {
        self.raft.tracker.progress.iter().map(|(&id, progress)| (id, progress))
    }

    pub fn id(&self) -> u64 {
        self.raft.id
    }

    pub fn term(&self) -> u64 {
        self.raft.term
    }

    /// The known leader, or 0.
    pub fn leader(&self) -> u64 {
        self.raft.lead
    }

    pub fn state(&self) -> StateType {
        self.raft.state
    }

    pub fn is_learner(&self) -> bool {
        self.raft.is_learner
    }

    /// Whether a snapshot from the leader is not stored yet. The configuration is already that of the snapshot.
    pub fn awaits_snapshot(&self) -> bool {
        self.raft.log.has_unstable_snapshot()
    }

    pub fn committed(&self) -> u64 {
        self.raft.log.committed
    }

    /// Whether an entry of the current term is committed. Until then, a later leader may commit entries that this log
    /// lacks.
    pub fn has_committed_in_term(&self) -> bool {
        self.raft.committed_in_current_term().unwrap_or(false)
    }

    /// The log is stored up to this index. The storage may have more entries, but a new leader has replaced those, or a
    /// write that is still in progress will.
    ///
    /// `None` while a received snapshot is not stored.
    pub fn stable_index(&self) -> Option<u64> {
        (!self.awaits_snapshot()).then_some(self.raft.log.unstable.offset - 1)
    }

    /// Whether this leader's log may have a configuration change that it has not applied.
    pub fn has_pending_conf_change(&self) -> bool {
        self.raft.pending_conf_index > self.raft.log.applied
    }

    /// The member to which this leader is transferring its leadership.
    pub fn transferee(&self) -> Option<u64> {
        Some(self.raft.lead_transferee).filter(|id| *id != NONE)
    }

    /// Whether this leader is transferring its leadership.
    pub fn is_transferring(&self) -> bool {
        self.raft.lead_transferee != NONE
    }

    /// The last index that the application has reported as applied.
    pub fn applied(&self) -> u64 {
        self.raft.log.applied
    }

    /// The last index of the log, stored or not.
    pub fn last_index(&self) -> u64 {
        self.raft.log.last_index()
    }

    /// The active configuration in the form stored in snapshots.
    pub fn conf_state(&self) -> ConfState {
        self.raft.tracker.config.conf_state()
    }

    pub fn read_only_option(&self) -> ReadOnlyOption {
        self.raft.read_only_option()
    }

    pub fn storage(&self) -> &S {
        &self.raft.log.storage
    }

    /// The storage, for writes by the application.
    pub fn storage_mut(&mut self) -> &mut S {
        &mut self.raft.log.storage
    }

    /// Overrides the random election timeout until it is next reset. For etcd's test scripts.
    pub fn set_randomized_election_timeout(&mut self, ticks: u64) {
        self.raft.set_randomized_election_timeout(ticks);
    }
}

/// Drops errors that do not require the node to stop.
fn fatal_only(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if !error.is_fatal() => Ok(()),
        other => other,
    }
}
