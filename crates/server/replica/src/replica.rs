//! One member. It routes inputs to its parts, passes on what they return, and orders a [`round`]. The decisions are in the
//! parts, which do not call each other (ARCHITECTURE.md).
//!
//! Invariant: nothing here blocks. Work for a disk or a peer leaves as an [`Output`], and its result comes back as an
//! [`crate::Input`].

mod inputs;
mod round;

use std::fmt;
use std::sync::Arc;

use disk::Disk;
use prost::Message as _;
use proto::raftpb::{ConfChange, Entry, EntryType};
use raft::{RawNode, Storage};
use state_machine::membership::Member;
use state_machine::{StateMachine, Uptime};

use self::round::Round;
use crate::applier::{Applier, LeaseEntries};
use crate::backlogs::Backlogs;
use crate::bootstrap;
use crate::config::{Config, Identity, Incarnation};
use crate::database::{Database, Pressure, may_commit};
use crate::durability::Durability;
use crate::duties::Duties;
use crate::error::{Fatal, OpenError};
use crate::followers::Followers;
use crate::ids::RequestIds;
use crate::io::{Outbox, Output};
use crate::leadership::{Condition, Leadership};
use crate::log::Log;
use crate::node::Node;
use crate::origins::Origins;
use crate::proposer::Proposer;
use crate::space::Room;
use crate::writer::LogWriter;

pub struct Replica<D: Disk> {
    config: Arc<Config>,
    opened: Opened,
    round: Round,

    // What the parts borrow.
    node: Node<D>,
    state: StateMachine<D>,
    out: Outbox<D>,
    backlogs: Backlogs,

    // The parts.
    durability: Durability,
    proposer: Proposer,
    applier: Applier,
    leadership: Leadership,
    followers: Followers,
    origins: Origins,
    database: Database<D>,
    duties: Duties,
}

/// What the start has found.
struct Opened {
    identity: Identity,
    incarnation: Incarnation,
    /// Used until the state knows its own.
    members: Vec<Member>,
}

impl<D: Disk> Replica<D> {
    /// Opens a member: resumes from its data directory, or starts as `config.start` says if that is empty.
    ///
    /// # Errors
    /// See [`OpenError`]. After an error the data directory can still be opened.
    pub fn open(disk: D, config: Config, now: Uptime) -> Result<(Replica<D>, LogWriter<D>), OpenError> {
        let stored = bootstrap::open(&disk, &config)?;
        let (identity, state, log, config) = (stored.identity, stored.state, stored.log, Arc::new(config));
        let applied = state.applied().index;

        let raft_config = raft::Config {
            id: identity.member_id,
            election_tick: config.election_ticks,
            heartbeat_tick: 1,
            applied,
            async_storage_writes: true,
            applies_unstable: true,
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

        let origins = Origins::read(config.clone(), &state, &log);
        let origins = origins.map_err(|source| OpenError::database(&config.database(), source))?;

        let (snapshot_index, hard_state) = (log.first_index() - 1, *log.hard_state());
        // Renewals wait for unapplied entries that concern their lease, including those from before the restart.
        let mut lease_entries = LeaseEntries::new(state.leases().clone());
        let entries = log.entries(log.first_index(), log.last_index() + 1, u64::MAX);
        let entries = entries.map_err(raft::Error::from)?;
        lease_entries.append(&entries);
        lease_entries.applied(applied);

        let account = config.state.account.clone();
        let log = Log::new(log, stored.catalog, disk.clone(), config.wal_dir(), account);
        let mut node = Node {
            raft: RawNode::new(raft_config, log)?,
            election_timeout: config.election_timeout(),
            responded_at: Default::default(),
            stable: applied,
        };
        let writer = LogWriter::new(stored.wal, stored.snapshotter.clone(), &config);
        let ids = Arc::new(RequestIds::new(identity.member_id, config.first_request_id));

        let (mut out, mut followers) = (Outbox::default(), Followers::new(config.clone(), applied));
        let mut database = Database::new(config.clone(), disk, stored.snapshotter, snapshot_index, now);
        followers.discard_legacy_entries(&entries, &mut node, &state)?;
        database.resume_quota(&node, &state, &mut out, now);
        if state.membership().is_removed(identity.member_id) {
            out.push(Output::Removed);
        }

        let replica = Replica {
            opened: Opened {
                identity,
                incarnation: stored.incarnation,
                members: stored.members,
            },
            round: Round::default(),
            backlogs: Backlogs::new(config.clone()),
            durability: Durability::new(hard_state),
            proposer: Proposer::new(config.clone(), ids.clone()),
            applier: Applier::new(ids, config.observer.clone(), lease_entries),
            leadership: Leadership::new(config.clone(), &node),
            duties: Duties::new(config.clone(), now),
            followers,
            origins,
            database,
            config,
            node,
            state,
            out,
        };
        Ok((replica, writer))
    }

    /// Commits all applied entries, so that the database file alone has every write that this member has applied. The
    /// replica must not be fed or polled afterwards.
    ///
    /// # Errors
    /// [`Fatal::Uncommitted`] if the disk is full, a commit is still running or the log lacks applied entries; otherwise as [`Replica::feed`].
    pub fn close(&mut self) -> Result<(), Fatal> {
        // A received database has replaced the file, and is newer than everything that was applied.
        if self.database.is_loading() {
            return Ok(());
        }
        self.applier.finish_long_entry(&mut self.state)?;
        if !may_commit(self.applied(), &self.node) {
            return Err(Fatal::Uncommitted { is_disk_full: false });
        }
        self.database.close(&mut self.state).map_err(Fatal::at_close)
    }

    /// Whether [`Replica::close`] needs a report of the log writer first.
    pub fn awaits_log(&self) -> bool {
        let last = self.applied() + u64::from(self.state.is_applying());
        !self.node.is_stored(last) && self.durability.queue().jobs > 0
    }

    /// Reads the database file as it is after a compaction step, so that the pages which the step moved can be freed.
    ///
    /// # Errors
    /// As [`Replica::feed`].
    pub fn refresh_database(&mut self) -> Result<(), Fatal> {
        Ok(self.state.backend_mut().refresh()?)
    }

    /// Writes up to this cost fit for certain, and need no call of [`Replica::admit`].
    pub fn unchecked_bytes(&self) -> u64 {
        self.database
            .quota
            .space
            .unchecked_bytes(self.state.backend().written_bytes())
    }

    /// Decides on a client's write before it is proposed.
    pub fn admit(&mut self, cost_bytes: u64) -> Room {
        if cost_bytes <= self.unchecked_bytes() {
            return Room::Available;
        }
        let (facts, unapplied_bytes) = (self.database.facts(&self.node, &self.state), self.unapplied_bytes());
        self.database.quota.space.admit(&facts, cost_bytes, unapplied_bytes)
    }

    /// Whether new proposals should be refused: those that wait already use up their memory.
    pub fn is_overloaded(&self) -> bool {
        self.backlogs.holds_proposals(&self.node, &self.state)
            && self.proposer.queued_bytes() >= self.config.backlog_bytes
    }

    /// The size of all entries that are not durable or not applied here.
    pub fn unapplied_bytes(&self) -> u64 {
        self.durability.queue().bytes + self.node.log_bytes(self.applied(), self.node.durable_index())
    }

    pub fn pressure(&self) -> Pressure {
        self.database.pressure(&self.state)
    }

    pub fn condition(&self) -> &Condition {
        &self.leadership.health.condition
    }

    pub fn identity(&self) -> Identity {
        self.opened.identity
    }

    pub fn incarnation(&self) -> Incarnation {
        self.opened.incarnation
    }

    /// Generates ids for requests to this member.
    pub fn ids(&self) -> Arc<RequestIds> {
        self.proposer.ids.clone()
    }

    pub fn config(&self) -> &Config {
        &self.config
    }

    pub fn node(&self) -> &Node<D> {
        &self.node
    }

    pub fn state(&self) -> &StateMachine<D> {
        &self.state
    }

    pub fn backlogs(&self) -> &Backlogs {
        &self.backlogs
    }

    /// The effects of applied entries, if the state machine's `audit` is set.
    pub fn take_audits(&mut self) -> Vec<state_machine::Audit> {
        self.state.take_audits()
    }

    /// The known leader; 0 for none.
    pub fn leader(&self) -> u64 {
        self.node.leader()
    }

    pub fn is_leader(&self) -> bool {
        self.node.is_leader()
    }

    pub fn term(&self) -> u64 {
        self.node.term()
    }

    /// The last applied entry.
    pub fn applied(&self) -> u64 {
        self.state.applied().index
    }

    /// The members of the state or, before it knows any, those named at the start.
    pub fn members(&self) -> Vec<Member> {
        let known: Vec<Member> = self.state.membership().members().cloned().collect();
        if known.is_empty() {
            self.opened.members.clone()
        } else {
            known
        }
    }

    /// Whether the database, or an entry that it lacks, names another member. Meant for the start, when those entries
    /// are in memory.
    pub fn has_had_peers(&self) -> bool {
        let (cluster, own_id, log) = (self.state.membership(), self.node.id(), &self.node.storage().recent);
        let names_peer = |entry: &Entry| {
            entry.r#type() != EntryType::EntryNormal
                && !ConfChange::decode(entry.data.clone()).is_ok_and(|change| change.node_id == own_id)
        };
        let entries = log.entries(log.first_index(), log.last_index() + 1, u64::MAX);
        cluster.members().any(|member| member.id != own_id)
            || cluster.removed().next().is_some()
            || entries.map_or(true, |entries| entries.iter().any(names_peer))
    }
}

impl<D: Disk> fmt::Debug for Replica<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Replica").field(&self.node.basic_status()).finish()
    }
}
