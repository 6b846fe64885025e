//! The run loop's handle: how the gRPC, HTTP and peer layers reach the replica. Cheap to clone.
//!
//! Invariants:
//! - A handle never touches the replica: it sends commands to the run loop and awaits the reply, or reads atomics.
//! - Every request that depends on other members is bounded by etcd's request timeout (5 s + 2 election timeouts).

mod command;
mod departure;
mod encoded;
mod error;
mod reply;
mod snapshot;
mod status;
mod transport;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use disk::RealDisk;
use parking_lot::RwLock;
use prost::Message as _;
use proto::etcdserverpb::{AlarmMember, InternalRaftRequest, Member, RequestHeader};
use proto::raftpb::{ConfChange, Message};
use replica::RequestIds;
use replica::state_machine::FileView;
use tokio::sync::{oneshot, watch};

pub use self::command::Command;
pub(crate) use self::command::{CommandSender, CommandSignal};
pub use self::encoded::EncodedRequest;
pub use self::error::{Error, Limit};
pub use self::reply::{Completion, ConnectionReply, Reply};
pub use self::snapshot::Database;
pub(crate) use self::status::SharedStatus;
pub use self::status::{Leadership, Membership, Status};
pub use self::transport::{OutgoingSnapshot, PeerSender};
use crate::clients::audit::Origin;
use crate::inbox::Inbox;
use crate::metrics::Metrics;

pub use replica::state_machine::Response;

/// Committed but unapplied entries beyond which proposals are rejected (etcd etcdserver/v3_server.go
/// maxGapBetweenApplyAndCommitIndex).
const APPLY_GAP_MAX: u64 = 5000;
/// The same limit for lease revocations, which free space (feature gate PriorityRequest).
const APPLY_GAP_MAX_PRIORITY: u64 = 10_000;

/// Limits that are fixed for the lifetime of the run loop.
#[derive(Debug, Clone)]
pub struct Limits {
    /// 5 s + 2 × election timeout.
    pub request_timeout: Duration,
    pub election_timeout: Duration,
    /// The heartbeat interval.
    pub tick: Duration,
    pub max_request_bytes: usize,
}

pub(crate) struct Shared {
    pub member_id: u64,
    pub cluster_id: u64,
    /// When the run loop's clock was zero.
    pub clock: Instant,
    pub limits: Limits,
    pub ids: Arc<RequestIds>,
    pub status: SharedStatus,
    pub membership: RwLock<Arc<Membership>>,
    pub leadership: watch::Sender<Leadership>,
    /// This member's disk hangs while another member leads, or it is being removed.
    pub refuses_clients: watch::Sender<bool>,
    pub peers: Arc<dyn PeerSender>,
    pub snapshot_dir: PathBuf,
    pub metrics: Arc<Metrics>,
}

impl Shared {
    pub fn is_active_leader(&self) -> bool {
        let until = Duration::from_micros(self.status.renews_until_us.load(Ordering::Acquire));
        self.status.leader.load(Ordering::Acquire) == self.member_id && self.clock.elapsed() < until
    }
}

#[derive(Clone)]
pub struct Handle {
    shared: Arc<Shared>,
    commands: CommandSender,
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Handle({:x})", self.shared.member_id)
    }
}

impl Handle {
    pub(crate) fn new(shared: Arc<Shared>, commands: CommandSender) -> Handle {
        Handle { shared, commands }
    }

    /// Proposes a request and waits until this member has applied it.
    ///
    /// Sets the request id (`header.ID`); the caller sets the user name and auth revision. A compaction with `physical`
    /// set returns once the space has been freed in the backend, without a timeout.
    pub async fn propose(&self, request: InternalRaftRequest) -> Result<Response, Error> {
        self.propose_from(None, request).await
    }

    /// As [`Handle::propose`]. With an origin, the result goes to the audit log.
    pub async fn propose_from(
        &self,
        origin: Option<Origin>,
        mut request: InternalRaftRequest,
    ) -> Result<Response, Error> {
        let priority = request.lease_revoke.is_some();
        let gap_max = if priority {
            APPLY_GAP_MAX_PRIORITY
        } else {
            APPLY_GAP_MAX
        };
        let id = self.next_id();
        request.header.get_or_insert_default().id = id;
        self.check_proposal(request.encoded_len(), gap_max)?;
        let physical = request.compaction.as_ref().filter(|compaction| compaction.physical);
        let compact_revision = physical.map(|compaction| compaction.revision);
        let data = Bytes::from(request.encode_to_vec());
        let response = self
            .request(|reply| Command::Propose {
                id,
                ticket: origin.map(|origin| origin.ticket(data.clone())),
                data,
                reply: Reply::Task(reply),
            })
            .await;
        let response = response.inspect_err(|error| self.count_failed_proposal(error))?;
        if let Some(revision) = compact_revision {
            self.request_without_timeout(|reply| Command::WaitCompacted { revision, reply })
                .await?;
        }
        Ok(response)
    }

    fn check_proposal(&self, bytes: usize, apply_gap_max: u64) -> Result<(), Error> {
        if self.apply_gap() > apply_gap_max {
            return Err(Error::TooManyRequests);
        }
        if bytes > self.shared.limits.max_request_bytes {
            return Err(Error::RequestTooLarge);
        }
        Ok(())
    }

    /// Prepares an encoded message, the value of a field of `InternalRaftRequest`, for [`Handle::propose_encoded`]. Sets the request id.
    pub fn encode(&self, mut header: RequestHeader, field: u32, message: &[u8]) -> EncodedRequest {
        header.id = self.next_id();
        EncodedRequest::new(&header, field, message)
    }

    /// Proposes a request. The inbox gets the result, as a response with the returned id. Returns `None` if the request is rejected now,
    /// for the reasons of [`Handle::propose`].
    pub fn propose_encoded(
        &self,
        origin: Option<Origin>,
        request: EncodedRequest,
        inbox: &Arc<Inbox<Completion>>,
    ) -> Option<u64> {
        let EncodedRequest { id, data, .. } = request;
        self.check_proposal(data.len(), APPLY_GAP_MAX).ok()?;
        let reply = Reply::Connection(ConnectionReply::proposal(inbox.clone(), id, self.reply_expiry()));
        let ticket = origin.map(|origin| origin.ticket(data.clone()));
        self.send(Command::Propose {
            id,
            data,
            reply,
            ticket,
        })
        .ok()?;
        Some(id)
    }

    /// As [`Handle::read_barrier`], for a connection: the inbox gets the result with this id.
    pub fn confirm_read(&self, id: u64, inbox: &Arc<Inbox<Completion>>) {
        let reply = Reply::Connection(ConnectionReply::read(inbox.clone(), id, self.reply_expiry()));
        // If the run loop has ended, dropping the command is the response.
        self.send(Command::ReadBarrier { reply }).ok();
    }

    /// By then, connections have stopped waiting.
    fn reply_expiry(&self) -> Instant {
        Instant::now() + 2 * self.shared.limits.request_timeout
    }

    /// Committed entries that are not applied here.
    fn apply_gap(&self) -> u64 {
        let status = &self.shared.status;
        let applied = status.applied.load(Ordering::Relaxed);
        status.commit.load(Ordering::Relaxed).saturating_sub(applied)
    }

    /// Proposes a membership change and waits until it is applied here and in raft. Returns all members afterwards.
    ///
    /// Sets the change's id. The caller makes the checks of etcd's gRPC layer (permissions, strict reconfiguration,
    /// learner readiness); every member repeats those that depend on the membership when it applies the change.
    pub async fn propose_conf_change(&self, mut change: ConfChange) -> Result<Vec<Member>, Error> {
        change.id = self.next_id();
        let members = self.request(|reply| Command::ProposeConfChange { change, reply }).await;
        members.inspect_err(|error| self.count_failed_proposal(error))
    }

    fn count_failed_proposal(&self, error: &Error) {
        if error.is_timeout() {
            self.shared.status.proposals_failed.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until reads of local state are linearizable: the leader has confirmed its leadership after this call, and
    /// this member has applied everything that was committed by then.
    pub async fn read_barrier(&self) -> Result<(), Error> {
        let started = Instant::now();
        let result = self
            .request(|reply| Command::ReadBarrier {
                reply: Reply::Task(reply),
            })
            .await;
        result.inspect_err(|error| self.count_failed_read(started, error))
    }

    fn count_failed_read(&self, started: Instant, error: &Error) {
        if error.is_timeout() {
            self.shared.metrics.slow_read_indexes.inc();
            // etcd fails a read index when the leader changes; here it is retried and may still succeed.
            if self.shared.leadership.borrow().since > started {
                self.shared.metrics.read_indexes_failed.inc();
            }
        }
    }

    /// The error of a request from a connection that has waited since `started` for too long.
    pub fn time_out(&self, started: Instant, is_write: bool) -> Error {
        let error = self.timeout_error(started);
        if is_write {
            self.count_failed_proposal(&error);
        } else {
            self.count_failed_read(started, &error);
        }
        error
    }

    /// Waits until this member has applied `index`.
    pub async fn wait_applied(&self, index: u64) -> Result<(), Error> {
        if self.shared.status.applied.load(Ordering::Acquire) >= index {
            return Ok(());
        }
        self.request(|reply| Command::WaitApplied { index, reply }).await
    }

    /// A new id for a request or a lease, unique in the cluster even across restarts (etcd pkg/idutil/id.go).
    pub fn next_id(&self) -> u64 {
        self.shared.ids.next()
    }

    pub fn member_id(&self) -> u64 {
        self.shared.member_id
    }

    pub fn cluster_id(&self) -> u64 {
        self.shared.cluster_id
    }

    /// The current leader; 0 if there is none.
    pub fn leader(&self) -> u64 {
        self.shared.status.leader.load(Ordering::Acquire)
    }

    /// The raft term.
    pub fn term(&self) -> u64 {
        self.shared.status.term.load(Ordering::Relaxed)
    }

    pub fn is_learner(&self) -> bool {
        self.shared.status.is_learner.load(Ordering::Relaxed)
    }

    /// While true, clients should use another member.
    pub fn refuses_clients(&self) -> watch::Receiver<bool> {
        self.shared.refuses_clients.subscribe()
    }

    /// Subscribes to leader changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.shared.leadership.subscribe()
    }

    pub fn membership(&self) -> Arc<Membership> {
        self.shared.membership.read().clone()
    }

    /// All members, sorted by id.
    pub fn members(&self) -> Vec<Member> {
        self.membership().members.clone()
    }

    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.membership().alarms.clone()
    }

    pub fn status(&self) -> Status {
        let status = &self.shared.status;
        Status {
            member_id: self.shared.member_id,
            cluster_id: self.shared.cluster_id,
            leader: status.leader.load(Ordering::Relaxed),
            term: status.term.load(Ordering::Relaxed),
            commit: status.commit.load(Ordering::Relaxed),
            applied: status.applied.load(Ordering::Relaxed),
            revision: status.revision.load(Ordering::Relaxed),
            is_learner: status.is_learner.load(Ordering::Relaxed),
            db_size: status.db_size.load(Ordering::Relaxed),
            db_size_in_use: status.db_size_in_use.load(Ordering::Relaxed),
            quota: status.quota.load(Ordering::Relaxed),
            published: status.published.load(Ordering::Relaxed),
            leader_changes: status.leader_changes.load(Ordering::Relaxed),
            proposals_pending: status.proposals_pending.load(Ordering::Relaxed),
            proposals_failed: status.proposals_failed.load(Ordering::Relaxed),
            is_disk_full: status.waiting_for_space.load(Ordering::Relaxed) > 0,
        }
    }

    pub fn limits(&self) -> &Limits {
        &self.shared.limits
    }

    /// Transfers leadership to `target` and waits until this member sees it as the leader.
    pub async fn transfer_leader(&self, target: u64) -> Result<(), Error> {
        if self.leader() != self.member_id() {
            return Err(Error::NotLeader);
        }
        let membership = self.membership();
        if !membership
            .members
            .iter()
            .any(|member| member.id == target && !member.is_learner)
        {
            return Err(Error::BadLeaderTransferee);
        }
        let mut leadership = self.leadership();
        self.send(Command::TransferLeader { target })?;
        // etcd polls at the heartbeat interval within its request timeout; the watch channel wakes at once.
        let transferred = leadership.wait_for(|now| now.leader == target);
        match tokio::time::timeout(self.shared.limits.request_timeout, transferred).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(Error::TimeoutLeaderTransfer),
        }
    }

    /// Renews a lease and returns its TTL in seconds. Only the leader can: on [`Error::NotLeader`] forward the request.
    /// An unknown lease is etcd's "requested lease not found" as [`Error::Refused`].
    pub async fn renew_lease(&self, id: i64) -> Result<i64, Error> {
        self.request(|reply| Command::RenewLease { id, reply }).await
    }

    /// Whether this member is the leader, and has recently ticked and heard from a quorum. Otherwise it may have lost
    /// its leadership without noticing, and must confirm it first.
    pub fn is_active_leader(&self) -> bool {
        self.shared.is_active_leader()
    }

    /// Succeeds if a learner's log is close enough to the leader's for a promotion: match ≥ 90 % (etcd
    /// etcdserver/server.go isLearnerReady). On [`Error::NotLeader`] forward the request.
    pub async fn check_learner_ready(&self, id: u64) -> Result<(), Error> {
        self.request(|reply| Command::CheckLearnerReady { id, reply }).await
    }

    /// Returns unused space of the backend to the file system, in small steps interleaved with other work.
    pub async fn defragment(&self) -> Result<(), Error> {
        self.request_without_timeout(|reply| Command::Defragment { reply })
            .await
    }

    /// A consistent, durable and immutable view of the current database. Reading it blocks: stay off the async threads.
    pub async fn snapshot(&self) -> Result<FileView<RealDisk>, Error> {
        self.request(|reply| Command::Snapshot { reply }).await
    }

    /// Reports the server versions of all members (`GET /version`), `None` for those that did not respond. The leader
    /// derives the cluster version from them.
    pub fn report_versions(&self, versions: Vec<(u64, Option<String>)>) {
        self.send(Command::Versions(versions)).ok();
    }

    /// Hands a message from a peer to raft.
    pub fn deliver(&self, message: Message) -> Result<(), Error> {
        self.check_addresses(&message)?;
        self.send(Command::Deliver(message))
    }

    /// Rejects messages that are addressed to another member or come from a removed one.
    fn check_addresses(&self, message: &Message) -> Result<(), Error> {
        if message.to != self.shared.member_id {
            return Err(Error::MismatchedMember);
        }
        if self.membership().removed.binary_search(&message.from).is_ok() {
            return Err(Error::RemovedMember);
        }
        Ok(())
    }

    /// Reports that a peer is unreachable or that messages to it were dropped.
    pub fn report_unreachable(&self, member_id: u64) {
        self.send(Command::Unreachable(member_id)).ok();
    }

    /// Reports that a peer's process appears to have exited.
    pub fn report_gone(&self, member_id: u64) {
        self.send(Command::PeerGone(member_id)).ok();
    }

    /// Reports whether a snapshot was sent to a peer.
    pub fn report_snapshot(&self, member_id: u64, ok: bool) {
        self.send(Command::SnapshotSent { member_id, ok }).ok();
    }

    /// Since when a peer has been reachable without interruption.
    pub fn active_since(&self, member_id: u64) -> Option<Instant> {
        self.shared.peers.active_since(member_id)
    }

    /// Stops the run loop; pending requests fail with [`Error::Stopped`].
    pub fn stop(&self) {
        self.send(Command::Stop).ok();
    }

    fn send(&self, command: Command) -> Result<(), Error> {
        self.commands.send(command)
    }

    /// Sends a command that depends on no other member and awaits the reply without a timeout, as etcd does.
    async fn request_without_timeout(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<(), Error>>) -> Command,
    ) -> Result<(), Error> {
        let (reply, response) = oneshot::channel();
        self.send(command(reply))?;
        response.await.map_err(|_| Error::Stopped)?
    }

    /// Sends a command and awaits the reply within the request timeout.
    async fn request<T>(&self, command: impl FnOnce(oneshot::Sender<Result<T, Error>>) -> Command) -> Result<T, Error> {
        let (reply, response) = oneshot::channel();
        let started = Instant::now();
        self.send(command(reply))?;
        match tokio::time::timeout(self.shared.limits.request_timeout, response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(self.timeout_error(started)),
        }
    }

    /// Picks etcd's error for a request that was started at `started` and timed out (etcd etcdserver/server.go
    /// parseProposeCtxErr).
    fn timeout_error(&self, started: Instant) -> Error {
        let now = *self.shared.leadership.borrow();
        let before_change = now.since.checked_sub(2 * self.shared.limits.election_timeout);
        if now.leader != 0 && before_change.is_some_and(|before| started > before) && started < now.since {
            return Error::TimeoutLeaderFailure;
        }
        let connected = |id: u64| self.active_since(id).is_some_and(|since| since <= started);
        match now.leader {
            0 => Error::Timeout,
            leader if leader == self.member_id() => {
                let membership = self.membership();
                let voters = membership.members.iter().filter(|member| !member.is_learner);
                let (total, active) = voters.fold((0, 0), |(total, active), member| {
                    let is_active = member.id == leader || connected(member.id);
                    (total + 1, active + usize::from(is_active))
                });
                if active < total / 2 + 1 {
                    Error::TimeoutConnectionLost
                } else {
                    Error::Timeout
                }
            }
            leader if !connected(leader) => Error::TimeoutConnectionLost,
            _ => Error::Timeout,
        }
    }
}
