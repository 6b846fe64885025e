//! A replica's inputs and outputs.

use std::collections::VecDeque;
use std::fmt;
use std::path::PathBuf;

use bytes::Bytes;
use disk::Disk;
use proto::etcdserverpb::InternalRaftRequest;
use proto::raftpb::{ConfChange, Message};
use state_machine::machine::LoadedDatabase;
use state_machine::membership::Member;
use state_machine::mvcc::{CompactResult, Cut};
use state_machine::{Error, FileView, FreeSpace, Response, Uptime, backend};

use crate::error::Fatal;
use crate::log::BlockReport;
use crate::writer::{PersistJob, PersistReport};

/// A client's request for the log.
#[derive(Debug, Clone)]
pub struct Proposal {
    /// From [`crate::RequestIds`]. [`Output::Applied`] names the request by it.
    pub id: u64,
    /// An encoded `InternalRaftRequest` whose header has this id.
    pub data: Bytes,
    /// It is not sent after this time, nor after the request timeout.
    pub deadline: Option<Uptime>,
    /// A client waits for the result. Otherwise the request is sent at most once.
    pub is_awaited: bool,
}

impl Proposal {
    /// A request whose client waits for as long as the server does.
    pub fn new(id: u64, data: Bytes) -> Proposal {
        Proposal {
            id,
            data,
            deadline: None,
            is_awaited: true,
        }
    }
}

/// An event for [`crate::Replica::feed`]. Most are messages, so these are not boxed.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)]
pub enum Input<D: Disk> {
    /// One heartbeat interval has passed.
    Tick,
    /// A raft message from an authorized peer.
    Message(Message),
    Propose(Proposal),
    /// Nobody waits for the proposal with this id any longer. It is not sent if it has not been, and is not retried.
    Cancel(u64),
    /// A membership change, with an id from [`crate::RequestIds`].
    ProposeConfChange(ConfChange),
    /// A linearizable read. Reads are numbered in ascending order; [`Output::ReadsReady`] confirms them.
    Read(u64),
    /// Asks a quorum whether this member still leads after this time, which must have passed. If so,
    /// [`Output::LeadershipConfirmed`] follows.
    ConfirmLeadership(Uptime),
    /// The log writer has persisted jobs.
    Persisted(PersistReport),
    /// A [`DatabaseJob`] has finished.
    Database(DatabaseReport<D>),
    /// The job of [`Output::Prefetch`] has finished.
    Prefetched,
    /// Messages to this member were dropped.
    Unreachable(u64),
    /// This member's process appears to have exited. A wrong report can cause an election, but is safe.
    PeerGone(u64),
    /// A snapshot was sent to this member, or failed to be.
    SnapshotSent {
        member_id: u64,
        ok: bool,
    },
    /// A `MsgSnap` and its database: a durable file with a temporary name, in the directory of the database.
    SnapshotReceived {
        message: Box<Message>,
        path: PathBuf,
    },
    /// Requests the current database; [`Output::SnapshotTaken`] follows.
    TakeSnapshot,
    /// Returns unused space of the database to the file system; [`Output::Defragmented`] follows. Joins a run that
    /// another client has requested.
    Defragment,
    /// Whether a job of the log or the database waits for space on the disk.
    DiskFull(bool),
    TransferLeader(u64),
    /// Whether this member is about to stop or to be removed, so that no leader hands over to it by itself.
    Leaving(bool),
    /// Numbers that stand for the clients of this member, for [`crate::Condition::clients_elsewhere`] of its peers.
    Clients(Vec<u64>),
    /// The server versions of all members; `None` for those that did not answer.
    Versions(Vec<(u64, Option<String>)>),
    /// Advances the election timer by several ticks, for a faster election after a start. It expires at most once.
    AdvanceTicks(u64),
}

/// An action for the caller of [`crate::Replica::poll`].
#[derive(Debug)]
pub enum Output<D: Disk> {
    /// Pass this job to the [`crate::LogWriter`]; return [`Input::Persisted`].
    Persist(PersistJob),
    /// Run this job on any thread, one at a time and in order; return [`Input::Database`].
    Database(DatabaseJob<D>),
    /// Run this job on a thread that may wait for the disk; return [`Input::Prefetched`]. No entry is applied
    /// meanwhile.
    Prefetch(state_machine::txn::Prefetch),
    /// Send these to the members that they name.
    Send(Vec<Message>),
    /// Send a `MsgSnap` and then the database as of its index; return [`Input::SnapshotSent`].
    SendSnapshot {
        message: Message,
        database: FileView<D>,
        /// The size of the entries that the follower gets if the transfer fails; `None` if they would not do.
        entry_bytes: Option<u64>,
    },
    /// The database with everything that was applied before [`Input::TakeSnapshot`]. One answer for all requests.
    SnapshotTaken(FileView<D>),
    /// A defragmentation has finished or failed. The database is usable in either case.
    Defragmented(Result<(), String>),
    /// Results of this member's proposals, by request id.
    Applied(Vec<(u64, Result<Response, Error>)>),
    /// These proposals were probably lost with a leader. They cannot be retried, because they may have been applied or
    /// may still be.
    OutcomeUnknown(Vec<u64>),
    /// The result of a membership change: all members after it.
    Configured {
        id: u64,
        result: Result<Vec<Member>, Error>,
    },
    /// All reads up to this number may read the state now.
    ReadsReady(u64),
    /// This member still led after this time. Lease renewals that arrived until then can be retried.
    LeadershipConfirmed(Uptime),
    /// The leader (0 for none) or the term has changed.
    Leader {
        leader: u64,
        term: u64,
    },
    /// Members, removed ids, the cluster version or alarms have changed: read them again.
    ClusterChanged,
    /// The compaction at this revision is finished and durable.
    Compacted(i64),
    Space(SpaceEvent),
    /// For the log: why entries that a follower lacks cannot be read for it. It gets a snapshot instead.
    EntriesUnavailable(String),
    /// For the log: this peer has started from other data, because only one of the two was restored, or from another
    /// snapshot.
    OtherOrigin(u64),
    /// This member has started empty, and forms a cluster with one that does not tell its origin. They must compare
    /// their data. Precedes [`Output::Published`].
    UncheckedOrigin,
    /// This member follows a leader that has started from other data, because no majority has the same. It must raise
    /// the CORRUPT alarm. Precedes [`Output::Published`].
    MixedOrigins,
    /// The cluster knows this member's attributes: clients may be served.
    Published,
    /// The state was replaced by a snapshot from the leader.
    Restored,
    /// This member was removed from the cluster: stop, and never start with this data again.
    Removed,
}

/// What a member does, or leaves to its user, to free space.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SpaceEvent {
    /// It has proposed a compaction. Until this is handled, no job removes the history that has filled the quota.
    CutProposed,
    /// The cluster has accepted its compaction.
    HistoryCut {
        revision: i64,
    },
    DefragmentationStarted,
    DefragmentationEnded(Result<(), String>),
    /// A NOSPACE alarm is raised although its file has room. Only a user can know whether that is intended.
    AlarmWithoutCause,
    /// These prefixes flood the store of Kubernetes, and must get no new keys. Replaces the last list.
    Refused(Vec<Bytes>),
    /// [`crate::Config::refused_prefixes`] cannot be read or written, so refusals do not last across a restart.
    RefusalsFileFailed(String),
}

/// Work on the database file.
#[must_use = "the database falls behind until the job is run"]
pub struct DatabaseJob<D: Disk> {
    /// Results for a database that a snapshot has replaced since are ignored.
    pub(crate) generation: u64,
    pub(crate) is_commit: bool,
    pub(crate) work: Job<D>,
}

pub(crate) type Job<D> = Box<dyn Fn() -> Result<JobResult<D>, Fatal> + Send>;

impl<D: Disk> DatabaseJob<D> {
    /// Whether it writes applied entries.
    pub fn is_commit(&self) -> bool {
        self.is_commit
    }

    /// Runs the job and syncs the file.
    ///
    /// # Errors
    /// The member must stop, unless [`Fatal::is_no_space`]: then run the job again once there is space.
    pub fn run(&self) -> Result<DatabaseReport<D>, Fatal> {
        let (generation, result) = (self.generation, (self.work)()?);
        Ok(DatabaseReport { generation, result })
    }
}

impl<D: Disk> fmt::Debug for DatabaseJob<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_commit { "Commit" } else { "DatabaseJob" })
    }
}

/// The result of a [`DatabaseJob`].
pub struct DatabaseReport<D: Disk> {
    pub(crate) generation: u64,
    pub(crate) result: JobResult<D>,
}

pub(crate) enum JobResult<D: Disk> {
    Committed(backend::CommitResult<D>),
    Loaded(Box<LoadedDatabase<D>>),
    Compacted(Option<Box<CompactResult>>),
    Defragmented(Result<bool, String>),
    Measured(FreeSpace),
    Cut(Option<Cut>),
    RefusalsStored(std::io::Result<()>),
    LogBlock(BlockReport),
}

impl<D: Disk> fmt::Debug for DatabaseReport<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DatabaseReport")
    }
}

/// What the parts of a replica have produced, in order.
pub(crate) struct Outbox<D: Disk> {
    pub outputs: VecDeque<Output<D>>,
    /// They leave together, once a round has decided.
    pub messages: Vec<Message>,
    /// Proposals of this member itself.
    pub requests: VecDeque<(Purpose, InternalRaftRequest)>,
}

impl<D: Disk> Default for Outbox<D> {
    fn default() -> Outbox<D> {
        let (outputs, messages, requests) = Default::default();
        Outbox {
            outputs,
            messages,
            requests,
        }
    }
}

impl<D: Disk> Outbox<D> {
    pub fn push(&mut self, output: Output<D>) {
        self.outputs.push_back(output);
    }

    /// Adds a request, for the caller to fill in.
    pub fn propose(&mut self, purpose: Purpose) -> &mut InternalRaftRequest {
        &mut self.requests.push_back_mut((purpose, InternalRaftRequest::default())).1
    }
}

/// A proposal of this member itself, by what follows when it is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Publish,
    /// Raises or disarms a NOSPACE alarm.
    Alarm,
    /// Compacts the history at this revision, to make room.
    Cut(i64),
    /// A leader's last revocation in the batch with this number.
    Revocations(u64),
    /// A leader's decision. Nothing follows: if it is lost or refused, the next check proposes it again.
    Duty,
}
