//! One member: raft, its log in memory, and the state that the entries produce.
//!
//! Invariants:
//! - Nothing here blocks: work for a disk or a peer leaves as an [`Output`], and its result comes back as an [`Input`].
//! - Acknowledgements and votes are sent only after they are durable; raft's storage messages ensure that. A leader
//!   sends its appends before its own write.
//! - A candidate requests votes only once its own vote is durable. Otherwise it could be elected, lose its vote in a
//!   crash and be elected again in the same term: one term would have two logs. (etcd stores before it sends unless it
//!   leads.)
//! - An entry is applied only once it is durable here, so the database never gets ahead of the log.

mod apply;
mod background;
mod catch_up;
mod close;
mod commits;
mod compaction;
mod defragmentation;
mod failover;
mod handover;
mod leadership;
mod membership;
mod origin;
mod overload;
mod persist;
mod propose;
mod retention;
mod round;
mod snapshots;
mod space;
mod stalls;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;

use disk::Disk;
use proto::raftpb::{ConfState, HardState, Message, MessageType};
use raft::{RawNode, StateType, Storage};
use state_machine::membership::Member;
use state_machine::{Error, Response, StateMachine, Uptime};
use wal::Snapshotter;

use self::apply::ApplyTask;
use self::background::{BackgroundTasks, InternalProposal};
use self::catch_up::CatchUp;
use self::commits::CommitSchedule;
use self::compaction::CompactionPace;
use self::defragmentation::Defragmentation;
use self::failover::GoneLeader;
use self::handover::Handover;
use self::leadership::Evidence;
use self::membership::Changes;
use self::origin::Origins;
use self::overload::Overload;
use self::round::Stage;
use self::snapshots::Snapshots;
use self::space::SpaceWork;
pub use self::stalls::Stall;
use self::stalls::Stalls;
use crate::acks::AckFilter;
use crate::bootstrap::{self, MemberStorage};
use crate::compactor::Compactor;
use crate::config::{Config, Identity, Incarnation};
use crate::error::{Fatal, OpenError};
use crate::forwarding::{self, MSG_BOUND_PROPOSAL};
use crate::ids::RequestIds;
use crate::io::{Input, Output};
use crate::lease_entries::LeaseEntries;
use crate::log::Log;
use crate::proposals::{Proposals, Scope};
use crate::reads::Reads;
use crate::space::{Source, Space};
use crate::transfers::Transfers;
use crate::writer::{Hold, LogWriter, PersistJob};

pub struct Replica<D: Disk> {
    disk: D,
    config: Config,
    identity: Identity,
    incarnation: Incarnation,
    ids: Arc<RequestIds>,
    raft: RawNode<Log<D>>,
    state: StateMachine<D>,
    snapshotter: Snapshotter<D>,
    snapshots: Snapshots,
    commits: CommitSchedule,
    background: BackgroundTasks,
    compactor: Option<Compactor>,
    compaction: CompactionPace,
    space: Space,
    space_work: SpaceWork,
    defragmentation: Defragmentation,
    reads: Reads,
    proposals: Proposals,
    /// Raft refused proposals: retry after a tick or with a new leader.
    proposals_blocked: bool,
    /// The last term whose leader has announced that it accepts bound proposals.
    binding_term: u64,
    /// Since when doubtful proposals have been waiting under the current leader.
    doubtful_since: Option<Uptime>,
    evidence: Evidence,
    lease_entries: LeaseEntries,
    changes: Changes,
    overload: Overload,
    stalls: Stalls,
    handover: Handover,
    gone_leader: Option<GoneLeader>,
    transfers: Transfers,
    catch_up: CatchUp,
    origins: Origins,
    /// What the log writer must keep for followers.
    hold: Option<Hold>,
    apply_queue: VecDeque<ApplyTask>,
    /// Jobs given to the log writer, and those it has reported.
    jobs_created: u64,
    jobs_persisted: u64,
    /// Term and vote of the last job.
    last_vote: (u64, u64),
    /// A hard state that only advances the commit index and is not in any job yet.
    deferred_commit: Option<HardState>,
    /// As last reported by [`Output::Leader`].
    leader: u64,
    term: u64,
    was_leader: bool,
    /// Members named at the start, used until the state knows its own.
    initial_members: Vec<Member>,
    stage: Stage,
    outputs: VecDeque<Output<D>>,
    /// Results of clients' proposals that are not in an output yet.
    results: Vec<(u64, Result<Response, Error>)>,
    /// The entry that is being applied waits for [`Input::Prefetched`].
    is_prefetching: bool,
    /// Proposals of this member itself, by request id.
    internal_proposals: BTreeMap<u64, InternalProposal>,
    /// Messages that leave at the end of [`Replica::decide`].
    messages: Vec<Message>,
    acks: AckFilter,
}

impl<D: Disk> Replica<D> {
    /// Opens a member: resumes from its data directory, or starts as `config.start` says if that is empty.
    ///
    /// # Errors
    /// See [`OpenError`]. After an error the data directory can still be opened.
    pub fn open(disk: D, config: Config, now: Uptime) -> Result<(Replica<D>, LogWriter<D>), OpenError> {
        let MemberStorage {
            identity,
            wal,
            snapshotter,
            state,
            log,
            catalog,
            applied,
            members,
            incarnation,
        } = bootstrap::open(&disk, &config)?;

        let raft_config = raft::Config {
            id: identity.member_id,
            election_tick: config.election_ticks,
            heartbeat_tick: 1,
            applied,
            async_storage_writes: true,
            check_quorum: true,
            pre_vote: config.pre_vote,
            step_down_on_removal: true,
            reader_confirms_leader: true,
            rank_pre_candidates: true,
            max_size_per_msg: config.append_bytes,
            max_inflight_msgs: config.appends_in_flight,
            // Unsent messages keep their entries in memory, also after the log has discarded them.
            max_inflight_bytes: config.backlog_bytes.max(config.append_bytes),
            seed: config.seed ^ identity.member_id,
            ..raft::Config::default()
        };

        let origins = Origins::read(&state, &log).map_err(|source| OpenError::Database {
            path: config.database(),
            source: Box::new(source.into()),
        })?;

        let snapshot_index = log.first_index() - 1;
        // Renewals wait for unapplied entries that concern their lease, including those from before the restart.
        let mut lease_entries = LeaseEntries::new(state.leases().clone());
        let entries = log.entries(log.first_index(), log.last_index() + 1, u64::MAX);
        let entries = entries.map_err(raft::Error::from)?;
        lease_entries.append(&entries);
        lease_entries.applied(state.applied().index);

        let log = Log::new(
            log,
            catalog,
            disk.clone(),
            config.wal_dir(),
            config.state.account.clone(),
        );
        let raft = RawNode::new(raft_config, log)?;
        let writer = LogWriter::new(wal, snapshotter.clone(), &config);
        let stored = raft.storage().recent.hard_state();

        let mut replica = Replica {
            disk,
            ids: Arc::new(RequestIds::new(identity.member_id, config.first_request_id)),
            identity,
            incarnation,
            snapshots: Snapshots::new(snapshot_index, applied),
            commits: CommitSchedule::new(now),
            background: BackgroundTasks::default(),
            compactor: config.auto_compaction.map(|mode| Compactor::new(mode, now)),
            compaction: CompactionPace::default(),
            space: Space::default(),
            space_work: SpaceWork::new(stored.commit),
            defragmentation: Defragmentation::default(),
            reads: Reads::default(),
            proposals: Proposals::default(),
            proposals_blocked: false,
            binding_term: 0,
            doubtful_since: None,
            evidence: Evidence::default(),
            lease_entries,
            changes: Changes::default(),
            overload: Overload::default(),
            stalls: Stalls::default(),
            handover: Handover::default(),
            gone_leader: None,
            transfers: Transfers::default(),
            catch_up: CatchUp::default(),
            origins,
            hold: None,
            apply_queue: VecDeque::new(),
            jobs_created: 0,
            jobs_persisted: 0,
            last_vote: (stored.term, stored.vote),
            deferred_commit: None,
            leader: raft.leader(),
            term: raft.term(),
            was_leader: false,
            initial_members: members,
            stage: Stage::default(),
            outputs: VecDeque::new(),
            results: Vec::new(),
            is_prefetching: false,
            internal_proposals: BTreeMap::new(),
            messages: Vec::new(),
            acks: AckFilter::default(),
            config,
            raft,
            state,
            snapshotter,
        };

        replica.discard_legacy_entries(&entries)?;
        replica.restore_refusals();
        let source = if replica.has_run() {
            let removed = replica.state.membership().removed().collect();
            Source::Database { removed }
        } else {
            Source::Restore
        };
        replica.observe_alarms(source, now);
        if replica.state.membership().is_removed(identity.member_id) {
            replica.outputs.push_back(Output::Removed);
        }
        Ok((replica, writer))
    }

    /// Accepts an input. What follows from it comes out of [`Replica::poll`].
    ///
    /// # Errors
    /// [`Fatal`]: stop the member. The replica must not be used after one, except for [`Replica::resign`].
    pub fn feed(&mut self, input: Input<D>, now: Uptime) -> Result<(), Fatal> {
        match input {
            Input::Tick => self.tick(now)?,
            Input::Message(message) => self.receive(message, now)?,
            Input::Propose(proposal) => self.queue_own(proposal, now),
            Input::Cancel(id) => self.proposals.cancel(id),
            Input::ProposeConfChange(change) => self.proposals.push_change(change),
            Input::Read(number) => self.reads.add(number),
            Input::ConfirmLeadership(time) => self.evidence.request_confirmation(time),
            Input::Persisted(report) => self.persisted(report, now)?,
            Input::Database(report) => self.database_job_done(report, now)?,
            Input::Prefetched => self.prefetched(),
            Input::Unreachable(id) => self.raft.report_unreachable(id)?,
            Input::PeerGone(id) => self.peer_gone(id)?,
            Input::SnapshotSent { member_id, ok } => self.snapshot_sent(member_id, ok, now)?,
            Input::SnapshotReceived { message, path } => self.snapshot_received(*message, &path)?,
            Input::TakeSnapshot => {
                self.snapshots.requested = true;
                self.commit_if_due(now)?;
            }
            Input::Defragment => self.defragment(),
            Input::DiskFull(is_full) => self.space_work.is_disk_full = is_full,
            Input::TransferLeader(id) => self.raft.transfer_leader(id)?,
            Input::Versions(servers) => self.propose_cluster_version(&servers, now),
            Input::AdvanceTicks(ticks) => {
                // The limit lets the election timer expire at most once.
                for _ in 0..ticks.min(2 * self.config.election_ticks - 1) {
                    self.raft.tick()?;
                }
            }
        }
        self.retry_split_vote()
    }

    /// The last message of a leader that stops after a [`Fatal`] error. It makes the most recent follower campaign
    /// without waiting for its election timeout.
    pub fn resign(&self) -> Option<Message> {
        let followers = self
            .raft
            .progress()
            .filter(|(id, progress)| *id != self.identity.member_id && !progress.is_learner);
        let (to, _) = followers.max_by_key(|(_, progress)| (progress.matched, progress.recent_active))?;
        self.is_leader().then(|| Message {
            r#type: MessageType::MsgTimeoutNow as i32,
            from: self.identity.member_id,
            to,
            term: self.term(),
            ..Message::default()
        })
    }

    /// Reads the database file as it is after a compaction step, so that the pages which the step moved can be freed.
    ///
    /// # Errors
    /// As [`Replica::feed`].
    pub fn refresh_database(&mut self) -> Result<(), Fatal> {
        Ok(self.state.backend_mut().refresh()?)
    }

    fn tick(&mut self, now: Uptime) -> Result<(), Fatal> {
        // Reads, watchers, snapshots and the scrub find damage on other threads.
        self.state.backend().ensure_intact()?;
        self.measure_backlog();
        self.measure_stalls();
        self.hand_over_if_stalled(now)?;
        self.retry_snapshots(now)?;
        if !self.delays_election() {
            self.raft.tick()?;
        }
        self.remind_voters()?;
        // A leader steps down when it applies its own removal.
        if self.state.membership().is_removed(self.leader()) {
            self.peer_gone(self.leader())?;
        }
        self.reads.tick(now);
        self.detect_pause(now);
        self.publish_evidence(now);
        self.acks.tick(self.raft.term(), &mut self.messages);
        self.proposals_blocked = false;
        self.time_out_proposals(now);
        self.hold_segments(now);
        self.catch_up.has_watchers = self.state.store().watch_hub().has_watchers();
        if self.deferred_commit.is_some() {
            self.create_job(PersistJob::default());
        }
        self.run_background_tasks(now)
    }

    fn receive(&mut self, message: Message, now: Uptime) -> Result<(), Fatal> {
        // Its vote may be the one that an election needs.
        self.gone_leader.take_if(|gone| gone.id == message.from);
        if message.r#type == MSG_BOUND_PROPOSAL {
            self.queue_forwarded(message.entries, Scope::Term(message.term), now);
            return Ok(());
        }
        // Peers send snapshots with their database, and storage messages are local.
        let kind = message.r#type();
        if kind == MessageType::MsgSnap || raft::is_local(kind) || raft::is_local_target(message.from) {
            return Ok(());
        }
        if kind == MessageType::MsgProp && message.entries.iter().all(|entry| entry.r#type == 0) {
            self.queue_forwarded(message.entries, Scope::Forwarded(now), now);
            return Ok(());
        }
        if forwarding::announces_support(&message) {
            self.binding_term = self.binding_term.max(message.term);
        }
        self.record_response(&message, now);
        self.record_origin(&message);
        self.space_work.observe_backlog(&message);
        if self.ignores(&message) || self.is_from_other_origin(&message) {
            Ok(())
        } else {
            self.step_raft(message)
        }
    }

    fn step_raft(&mut self, message: Message) -> Result<(), Fatal> {
        ignore_rejection(self.raft.step(message))
    }
}

/// Raft may drop a message or a proposal; only its fatal errors count.
fn ignore_rejection(result: Result<(), raft::Error>) -> Result<(), Fatal> {
    match result {
        Err(error) if error.is_fatal() => Err(Fatal::Raft(error)),
        _ => Ok(()),
    }
}

impl<D: Disk> fmt::Debug for Replica<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica")
            .field("identity", &self.identity)
            .field("raft", &self.raft.basic_status())
            .field("applied", &self.applied())
            .finish_non_exhaustive()
    }
}

/// Accessors.
impl<D: Disk> Replica<D> {
    pub fn identity(&self) -> Identity {
        self.identity
    }

    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Generates ids for requests to this member.
    pub fn ids(&self) -> Arc<RequestIds> {
        self.ids.clone()
    }

    pub fn config(&self) -> &Config {
        &self.config
    }

    pub fn state(&self) -> &StateMachine<D> {
        &self.state
    }

    /// The effects of applied entries, if the state machine's `audit` is set.
    pub fn take_audits(&mut self) -> Vec<state_machine::Audit> {
        self.state.take_audits()
    }

    /// Raft's current configuration.
    pub fn conf_state(&self) -> ConfState {
        self.raft.conf_state()
    }

    /// Whether a received snapshot is being loaded. Until then the state is older than raft's configuration.
    pub fn awaits_snapshot(&self) -> bool {
        self.raft.awaits_snapshot()
    }

    /// The known leader; 0 for none.
    pub fn leader(&self) -> u64 {
        self.raft.leader()
    }

    pub fn is_leader(&self) -> bool {
        self.raft.state() == StateType::Leader
    }

    pub fn is_learner(&self) -> bool {
        self.raft.is_learner()
    }

    pub fn term(&self) -> u64 {
        self.raft.term()
    }

    /// The last entry known to be committed.
    pub fn committed(&self) -> u64 {
        self.raft.committed()
    }

    /// The last applied entry.
    pub fn applied(&self) -> u64 {
        self.state.applied().index
    }

    /// The members of the state or, before it knows any, those named at the start.
    pub fn members(&self) -> Vec<Member> {
        let known: Vec<Member> = self.state.membership().members().cloned().collect();
        if known.is_empty() {
            self.initial_members.clone()
        } else {
            known
        }
    }

    /// The match index of a member and of this leader. `None` if this member does not lead or does not know the other.
    pub fn match_index(&self, id: u64) -> Option<(u64, u64)> {
        if !self.is_leader() {
            return None;
        }
        let of = |wanted: u64| {
            self.raft
                .progress()
                .find(|(id, _)| *id == wanted)
                .map(|(_, progress)| progress.matched)
        };
        Some((of(id)?, of(self.identity.member_id)?))
    }
}
