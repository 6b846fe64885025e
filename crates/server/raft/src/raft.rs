//! The Raft state machine: how a node handles messages and ticks, depending on its role.
//!
//! Invariants:
//! - The term never decreases, and a node votes at most once in a term.
//! - Append and vote responses go to `msgs_after_append`: they may leave only once the state they acknowledge is
//!   durable. All other messages go to `msgs` and may leave immediately.
//! - A leader commits only entries of its own term by counting acknowledgements; older entries are committed along with
//!   them.

mod candidate;
mod election;
mod follower;
mod leader;
mod membership;
mod reads;
mod replication;
mod rivals;

use std::fmt;
use std::sync::Arc;

use mutant::Bug;
use proto::raftpb::{HardState, Message, MessageType, Snapshot};

use self::rivals::Rivals;
use crate::confchange;
use crate::config::{Config, ReadOnlyOption};
use crate::entry::{EntryId, encoded_size_of, payload_size_of};
use crate::log::RaftLog;
use crate::logger::{Logger, debug, error, info};
use crate::message::{kind_of, message};
use crate::random::Random;
use crate::read_only::{ReadOnly, ReadState};
use crate::tracker::{Inflights, Progress, ProgressTracker};
use crate::unstable::snapshot_id;
use crate::{Error, NONE, Storage};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum StateType {
    /// Follows a leader or waits for one.
    #[default]
    Follower,
    /// Requests votes.
    Candidate,
    Leader,
    /// Requests pre-votes.
    PreCandidate,
}

impl fmt::Display for StateType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            StateType::Follower => "StateFollower",
            StateType::Candidate => "StateCandidate",
            StateType::Leader => "StateLeader",
            StateType::PreCandidate => "StatePreCandidate",
        })
    }
}

/// Volatile state, useful for logging and routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SoftState {
    /// The known leader, or 0.
    pub lead: u64,
    pub raft_state: StateType,
}

pub(crate) struct Raft<S> {
    pub(crate) id: u64,
    pub(crate) term: u64,
    pub(crate) vote: u64,
    pub(crate) state: StateType,
    pub(crate) lead: u64,
    pub(crate) is_learner: bool,
    pub(crate) log: RaftLog<S>,
    pub(crate) tracker: ProgressTracker,

    /// Messages that may be sent immediately.
    pub(crate) msgs: Vec<Message>,
    /// Messages to send, or to step if they are for this node, once all preceding writes are durable.
    pub(crate) msgs_after_append: Vec<Message>,
    pub(crate) read_states: Vec<ReadState>,
    read_only: ReadOnly,
    /// Reads received before this leader committed an entry of its term.
    pending_reads: Vec<Message>,

    /// The target of a leadership transfer in progress, or 0.
    pub(crate) lead_transferee: u64,
    /// No configuration change may be appended until this index is applied. May be higher than necessary.
    pub(crate) pending_conf_index: u64,
    /// Payload bytes of the uncommitted tail. Never overestimated.
    uncommitted_size: u64,

    /// Ticks since the last contact with a leader. For a leader, ticks since the last quorum check.
    election_elapsed: u64,
    heartbeat_elapsed: u64,
    randomized_election_timeout: u64,
    random: Random,
    rivals: Rivals,

    max_msg_size: u64,
    max_uncommitted_size: u64,
    election_timeout: u64,
    heartbeat_timeout: u64,
    check_quorum: bool,
    pre_vote: bool,
    disable_proposal_forwarding: bool,
    disable_conf_change_validation: bool,
    step_down_on_removal: bool,
    reader_confirms_leader: bool,
    rank_pre_candidates: bool,
    logger: Arc<dyn Logger>,
}

impl<S: Storage> Raft<S> {
    pub(crate) fn new(config: Config, storage: S) -> Result<Raft<S>, Error> {
        let config = config.validated()?;
        let (hard_state, conf_state) = storage.initial_state()?;
        let log = RaftLog::new(storage, Arc::clone(&config.logger), config.max_committed_size_per_ready);
        let mut raft = Raft {
            id: config.id,
            term: 0,
            vote: NONE,
            state: StateType::Follower,
            lead: NONE,
            is_learner: false,
            log,
            tracker: ProgressTracker::new(config.max_inflight_msgs, config.max_inflight_bytes),
            msgs: Vec::new(),
            msgs_after_append: Vec::new(),
            read_states: Vec::new(),
            read_only: ReadOnly::new(config.read_only_option),
            pending_reads: Vec::new(),
            lead_transferee: NONE,
            pending_conf_index: 0,
            uncommitted_size: 0,
            election_elapsed: 0,
            heartbeat_elapsed: 0,
            randomized_election_timeout: 0,
            random: Random::new(config.seed, config.id),
            rivals: Rivals::default(),
            max_msg_size: config.max_size_per_msg,
            max_uncommitted_size: config.max_uncommitted_entries_size,
            election_timeout: config.election_tick,
            heartbeat_timeout: config.heartbeat_tick,
            check_quorum: config.check_quorum,
            pre_vote: config.pre_vote,
            disable_proposal_forwarding: config.disable_proposal_forwarding,
            disable_conf_change_validation: config.disable_conf_change_validation,
            step_down_on_removal: config.step_down_on_removal,
            reader_confirms_leader: config.reader_confirms_leader,
            rank_pre_candidates: config.rank_pre_candidates,
            logger: config.logger,
        };

        let last = raft.log.last_entry_id()?;
        let restored = confchange::restore(
            raft.tracker.max_inflight,
            raft.tracker.max_inflight_bytes,
            last.index,
            &conf_state,
        )?;
        membership::check_equivalent(&conf_state, &restored.0.conf_state())?;
        raft.switch_to_config(restored)?;

        if hard_state != HardState::default() {
            raft.load_hard_state(&hard_state)?;
        }
        if config.applied > 0 {
            raft.log.applied_to(config.applied, 0)?;
        }
        raft.become_follower(raft.term, NONE);

        let peers: Vec<String> = raft
            .tracker
            .config
            .voters
            .ids()
            .iter()
            .map(|id| format!("{id:x}"))
            .collect();
        info!(
            raft.logger,
            "newRaft {:x} [peers: [{}], term: {}, commit: {}, applied: {}, lastindex: {}, lastterm: {}]",
            raft.id,
            peers.join(","),
            raft.term,
            raft.log.committed,
            raft.log.applied,
            last.index,
            last.term
        );
        Ok(raft)
    }

    fn load_hard_state(&mut self, hard_state: &HardState) -> Result<(), Error> {
        let (first, last) = (self.log.committed, self.log.last_index());
        if !(first..=last).contains(&hard_state.commit) {
            return Err(Error::HardStateOutOfRange {
                commit: hard_state.commit,
                first,
                last,
            });
        }
        self.log.committed = hard_state.commit;
        self.term = hard_state.term;
        self.vote = hard_state.vote;
        Ok(())
    }

    pub(crate) fn soft_state(&self) -> SoftState {
        SoftState {
            lead: self.lead,
            raft_state: self.state,
        }
    }

    pub(crate) fn hard_state(&self) -> HardState {
        HardState {
            term: self.term,
            vote: self.vote,
            commit: self.log.committed,
        }
    }

    /// Queues a message, and sets its sender and term where needed.
    fn send(&mut self, mut m: Message) {
        // The type is always valid: this node has built the message, or `step` has checked it.
        let Ok(kind) = kind_of(&m) else { return };
        if m.from == NONE {
            m.from = self.id;
        }

        match kind {
            MessageType::MsgVote | MessageType::MsgVoteResp | MessageType::MsgPreVote | MessageType::MsgPreVoteResp => {
                // The caller sets the campaign's term, which can differ from the node's own and is never 0.
                if m.term == 0 {
                    error!(self.logger, "term should be set when sending {}", kind.as_str_name());
                    return;
                }
            }
            // These are forwarded to the leader, which treats messages without a term as local.
            MessageType::MsgProp | MessageType::MsgReadIndex => m.term = 0,
            _ => m.term = self.term,
        }

        // Votes and acknowledgements wait until they are durable. Otherwise, after a crash, this node could vote twice
        // in a term or lack an entry that the leader has counted as committed.
        match kind {
            MessageType::MsgAppResp if m.to != self.id && mutant::planted(Bug::AcknowledgeAppendBeforeSync) => {
                self.msgs.push(m)
            }
            MessageType::MsgVoteResp if m.to != self.id && mutant::planted(Bug::GrantVoteBeforeSync) => {
                self.msgs.push(m)
            }
            MessageType::MsgAppResp | MessageType::MsgVoteResp | MessageType::MsgPreVoteResp => {
                self.msgs_after_append.push(m);
            }
            _ => self.msgs.push(m),
        }
    }

    /// Records that the application has applied the log up to `index`, in entries of `size` encoded bytes.
    fn applied_to(&mut self, index: u64, size: u64) -> Result<(), Error> {
        let applied = index.max(self.log.applied);
        self.log.applied_to(applied, size)?;
        if self.tracker.config.auto_leave && applied >= self.pending_conf_index && self.state == StateType::Leader {
            let config = self.tracker.config.clone();
            match self.propose_leaving_joint() {
                Ok(()) => {
                    info!(
                        self.logger,
                        "initiating automatic transition out of joint configuration {config}"
                    );
                }
                Err(error) if error.is_fatal() => return Err(error),
                Err(error) => {
                    debug!(
                        self.logger,
                        "not initiating automatic transition out of joint configuration {config}: {error}"
                    );
                }
            }
        }
        Ok(())
    }

    fn applied_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), Error> {
        let index = snapshot_id(snapshot).index;
        self.log.unstable.stable_snapshot_to(index);
        self.applied_to(index, 0)
    }

    /// Resets the state for a new role or term.
    fn reset(&mut self, term: u64) {
        if self.term != term {
            self.term = term;
            self.vote = NONE;
            self.rivals = Rivals::default();
        }
        self.lead = NONE;
        self.election_elapsed = 0;
        self.heartbeat_elapsed = 0;
        self.randomized_election_timeout = self.election_timeout + self.random.below(self.election_timeout);
        self.lead_transferee = NONE;
        self.tracker.reset_votes();
        let last = self.log.last_index();
        let (max_inflight, max_inflight_bytes) = (self.tracker.max_inflight, self.tracker.max_inflight_bytes);
        for (&id, progress) in &mut self.tracker.progress {
            *progress = Progress {
                matched: if id == self.id { last } else { 0 },
                next: last + 1,
                inflights: Inflights::new(max_inflight, max_inflight_bytes),
                is_learner: progress.is_learner,
                ..Progress::default()
            };
        }
        self.pending_conf_index = 0;
        self.uncommitted_size = 0;
        self.read_only = ReadOnly::new(self.read_only.option);
        self.pending_reads.clear();
    }

    pub(crate) fn tick(&mut self) -> Result<(), Error> {
        match self.state {
            StateType::Leader => self.tick_heartbeat(),
            StateType::Follower | StateType::Candidate | StateType::PreCandidate => self.tick_election(),
        }
    }

    /// Handles a message from a peer, the application or the node itself.
    pub(crate) fn step(&mut self, m: Message) -> Result<(), Error> {
        let kind = kind_of(&m)?;
        // Term 0 marks a local or forwarded message, which is valid in every term.
        if m.term > self.term {
            if !self.accept_higher_term(kind, &m)? {
                return Ok(());
            }
        } else if m.term != 0 && m.term < self.term && !mutant::planted(Bug::AcceptOldTermMessages) {
            return self.step_lower_term(kind, m);
        }

        match kind {
            MessageType::MsgHup if self.pre_vote => self.hup(election::Campaign::PreElection),
            MessageType::MsgHup => self.hup(election::Campaign::Election),
            MessageType::MsgStorageAppendResp => {
                if m.index != 0 {
                    self.log.unstable.stable_to(EntryId {
                        term: m.log_term,
                        index: m.index,
                    });
                }
                m.snapshot
                    .as_ref()
                    .map_or(Ok(()), |snapshot| self.applied_snapshot(snapshot))
            }
            MessageType::MsgStorageApplyResp => {
                let Some(last) = m.entries.last() else { return Ok(()) };
                self.applied_to(last.index, encoded_size_of(&m.entries))?;
                self.uncommitted_size = self.uncommitted_size.saturating_sub(payload_size_of(&m.entries));
                Ok(())
            }
            MessageType::MsgVote | MessageType::MsgPreVote => self.handle_vote_request(kind, &m),
            _ => match self.state {
                StateType::Leader => self.step_leader(kind, m),
                StateType::Follower => self.step_follower(kind, m),
                StateType::Candidate | StateType::PreCandidate => self.step_candidate(kind, m),
            },
        }
    }

    /// Handles a message of a higher term. Returns false if the message must be ignored.
    fn accept_higher_term(&mut self, kind: MessageType, m: &Message) -> Result<bool, Error> {
        // A node that hears from its leader ignores campaigns, unless the leader has requested one. Otherwise a removed
        // or partitioned member could depose a healthy leader.
        if matches!(kind, MessageType::MsgVote | MessageType::MsgPreVote) {
            let is_transfer = m.context[..] == *election::CAMPAIGN_TRANSFER;
            let in_lease = self.check_quorum && self.lead != NONE && self.election_elapsed < self.election_timeout;
            if in_lease && !is_transfer {
                let last = self.log.last_entry_id()?;
                info!(
                    self.logger,
                    "{:x} [logterm: {}, index: {}, vote: {:x}] ignored {} from {:x} [logterm: {}, index: {}] \
                     at term {}: lease is not expired (remaining ticks: {})",
                    self.id,
                    last.term,
                    last.index,
                    self.vote,
                    kind.as_str_name(),
                    m.from,
                    m.log_term,
                    m.index,
                    self.term,
                    self.election_timeout - self.election_elapsed
                );
                return Ok(false);
            }
        }

        match kind {
            // A pre-vote request never changes the term, and a granted pre-vote carries the term of the future
            // campaign.
            MessageType::MsgPreVote => {}
            MessageType::MsgPreVoteResp if !m.reject => {}
            _ => {
                info!(
                    self.logger,
                    "{:x} [term: {}] received a {} message with higher term from {:x} [term: {}]",
                    self.id,
                    self.term,
                    kind.as_str_name(),
                    m.from,
                    m.term
                );
                let from_leader = matches!(
                    kind,
                    MessageType::MsgApp | MessageType::MsgHeartbeat | MessageType::MsgSnap
                );
                self.become_follower(m.term, if from_leader { m.from } else { NONE });
            }
        }
        Ok(true)
    }

    fn step_lower_term(&mut self, kind: MessageType, m: Message) -> Result<(), Error> {
        match kind {
            // The sender leads an older term. With check-quorum or pre-vote this node could be stuck in its higher
            // term, because its vote requests are ignored. The response makes that leader step down.
            MessageType::MsgHeartbeat | MessageType::MsgApp if self.check_quorum || self.pre_vote => {
                self.send(message(MessageType::MsgAppResp, m.from));
            }
            // A candidate of an older term must learn the newer one. Otherwise members could deadlock while pre-vote is
            // being enabled.
            MessageType::MsgPreVote => {
                self.log_vote("rejected", kind, &m)?;
                let mut reply = message(MessageType::MsgPreVoteResp, m.from);
                reply.term = self.term;
                reply.reject = true;
                self.send(reply);
            }
            MessageType::MsgStorageAppendResp => {
                if m.index != 0 {
                    // The entries may have been replaced by those of a newer term: do not mark them as stable.
                    info!(
                        self.logger,
                        "{:x} [term: {}] ignored entry appends from a {} message with lower term [term: {}]",
                        self.id,
                        self.term,
                        kind.as_str_name(),
                        m.term
                    );
                }
                // A snapshot is committed state, valid in every term.
                if let Some(snapshot) = &m.snapshot {
                    self.applied_snapshot(snapshot)?;
                }
            }
            _ => info!(
                self.logger,
                "{:x} [term: {}] ignored a {} message with lower term from {:x} [term: {}]",
                self.id,
                self.term,
                kind.as_str_name(),
                m.from,
                m.term
            ),
        }
        Ok(())
    }

    pub(crate) fn read_only_option(&self) -> ReadOnlyOption {
        self.read_only.option
    }

    pub(crate) fn set_randomized_election_timeout(&mut self, ticks: u64) {
        self.randomized_election_timeout = ticks;
    }
}
