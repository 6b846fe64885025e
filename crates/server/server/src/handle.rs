//! The run loop's handle: how the gRPC, HTTP and peer layers reach the replica. Cheap to clone.
//!
//! Invariants:
//! - A handle never touches the replica: it sends commands to the run loop and awaits the reply, or reads atomics.
//! - Every request that depends on other members is bounded by etcd's request timeout (5 s + 2 election timeouts).

mod command;
mod departure;
mod detours;
mod encoded;
mod propose;
mod quota;
mod reply;
mod snapshot;
mod status;
mod transport;
mod waiter;
mod withdrawals;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use disk::RealDisk;
use parking_lot::RwLock;
use proto::etcdserverpb::{AlarmMember, Member};
use proto::raftpb::Message;
use replica::state_machine::{FileView, Uptime};
use replica::{Input, RequestIds};
use tokio::sync::{oneshot, watch};

pub use self::command::Command;
pub(crate) use self::command::{CommandSender, CommandSignal, Done};
pub(crate) use self::detours::{Detours, Presence};
pub use self::encoded::EncodedRequest;
pub use self::reply::{Completion, ConnectionReply, Reply};
pub use self::snapshot::Database;
pub(crate) use self::snapshot::SnapshotWriters;
pub(crate) use self::status::SharedStatus;
pub use self::status::{Leadership, Membership, Status};
pub use self::transport::{OutgoingSnapshot, PeerSender};
pub use self::waiter::{unattended, with_deadline};
pub(crate) use self::withdrawals::Withdrawals;
use crate::error::Error;
use crate::inbox::Inbox;
use crate::listener::Refusal;
use crate::metrics::Metrics;

pub use replica::state_machine::Response;

/// Election timeouts without a leader after which streams end. An election takes up to two.
pub(crate) const NO_LEADER_TIMEOUTS: u32 = 3;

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
    pub refuses_clients: watch::Sender<Refusal>,
    pub withdrawals: Withdrawals,
    pub peers: Arc<dyn PeerSender>,
    pub snapshot_dir: PathBuf,
    pub snapshot_writers: SnapshotWriters,
    pub metrics: Arc<Metrics>,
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

    /// As [`Handle::read_barrier`], for a connection: the inbox gets the result with this id.
    pub fn confirm_read(&self, id: u64, inbox: &Arc<Inbox<Completion>>) {
        let reply = Reply::Connection(ConnectionReply::read(inbox.clone(), id, self.reply_expiry()));
        // If the run loop has ended, dropping the command is the response.
        self.send(Command::ReadBarrier(reply)).ok();
    }

    /// By then, connections have stopped waiting.
    fn reply_expiry(&self) -> Instant {
        Instant::now() + 2 * self.shared.limits.request_timeout
    }

    /// Waits until reads of local state are linearizable: the leader has confirmed its leadership after this call, and
    /// this member has applied everything that was committed by then.
    pub async fn read_barrier(&self) -> Result<(), Error> {
        let started = Instant::now();
        let result = self.request(|reply| Command::ReadBarrier(Reply::Task(reply))).await;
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

    /// The error of a read from a connection that has waited since `started` for too long.
    pub fn time_out_read(&self, started: Instant) -> Error {
        let error = self.timeout_error(started);
        self.count_failed_read(started, &error);
        error
    }

    /// Waits until this member has applied `index`.
    pub async fn wait_applied(&self, index: u64) -> Result<(), Error> {
        if self.shared.status.applied.load(Ordering::Acquire) >= index {
            return Ok(());
        }
        self.request(|reply| Command::WaitApplied(index, reply)).await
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

    /// Which clients should use another member.
    pub fn refuses_clients(&self) -> watch::Receiver<Refusal> {
        self.shared.refuses_clients.subscribe()
    }

    pub(crate) fn detours(&self) -> &Arc<Detours> {
        &self.shared.status.detours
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
            published: status.published.load(Ordering::Acquire),
            has_unchecked_origin: status.has_unchecked_origin.load(Ordering::Relaxed),
            has_mixed_origins: status.has_mixed_origins.load(Ordering::Relaxed),
            leader_changes: status.leader_changes.load(Ordering::Relaxed),
            proposals_pending: status.proposals_pending.load(Ordering::Relaxed),
            proposals_failed: status.proposals_failed.load(Ordering::Relaxed),
            stall: *status.stall.lock(),
            sickness: *status.sickness.lock(),
            is_disk_full: status.waiting_for_space.load(Ordering::Relaxed) > 0,
        }
    }

    pub fn limits(&self) -> &Limits {
        &self.shared.limits
    }

    /// Refuses a transfer unless this member leads and `target` is a voter.
    pub fn check_transfer(&self, target: u64) -> Result<(), Error> {
        if self.leader() != self.member_id() {
            return Err(Error::NotLeader);
        }
        let membership = self.membership();
        let member = membership.members.iter().find(|member| member.id == target);
        let is_voter = member.is_some_and(|member| !member.is_learner);
        is_voter.then_some(()).ok_or(Error::BadLeaderTransferee)
    }

    /// Transfers leadership to `target` and waits until this member sees it as the leader.
    pub async fn transfer_leader(&self, target: u64) -> Result<(), Error> {
        self.check_transfer(target)?;
        let mut leadership = self.leadership();
        self.send(Command::Feed(Input::TransferLeader(target)))?;
        // etcd polls at the heartbeat interval within its request timeout; the watch channel wakes at once.
        let transferred = leadership.wait_for(|now| now.leader == target);
        match tokio::time::timeout(self.shared.limits.request_timeout, transferred).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(Error::TimeoutLeaderTransfer),
        }
    }

    /// Waits until a quorum has confirmed that this member still led after a time of the run loop's clock. Unlike
    /// [`Handle::read_barrier`], it does not wait for entries to be applied.
    pub async fn confirm_leadership(&self, after: Uptime) -> Result<(), Error> {
        self.request(|reply| Command::ConfirmLeadership(after, reply)).await
    }

    /// Succeeds if a learner's log is close enough to the leader's for a promotion: match ≥ 90 % (etcd
    /// etcdserver/server.go isLearnerReady). On [`Error::NotLeader`] forward the request.
    pub async fn check_learner_ready(&self, id: u64) -> Result<(), Error> {
        self.request(|reply| Command::CheckLearnerReady(id, reply)).await
    }

    /// Returns unused space of the backend to the file system, in small steps interleaved with other work.
    pub async fn defragment(&self) -> Result<(), Error> {
        self.request_without_timeout(Command::Defragment).await
    }

    /// A consistent, durable and immutable view of the current database. Reading it blocks: stay off the async threads.
    pub async fn snapshot(&self) -> Result<FileView<RealDisk>, Error> {
        self.request(Command::Snapshot).await
    }

    /// Tells the replica what has been observed of its peers.
    pub fn report(&self, input: Input<RealDisk>) {
        self.send(Command::Feed(input)).ok();
    }

    /// Hands a message from a peer to raft.
    pub fn deliver(&self, message: Message) -> Result<(), Error> {
        self.check_addresses(&message)?;
        self.send(Command::Feed(Input::Message(message)))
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
    async fn request_without_timeout(&self, command: impl FnOnce(Done) -> Command) -> Result<(), Error> {
        let (reply, response) = oneshot::channel();
        self.send(command(reply))?;
        response.await.map_err(|_| Error::Stopped)?
    }

    /// Sends a command and awaits the reply within the request timeout.
    async fn request<T>(&self, command: impl FnOnce(Done<T>) -> Command) -> Result<T, Error> {
        let started = Instant::now();
        let result = self.reply_in_time(command).await;
        result.unwrap_or_else(|| Err(self.timeout_error(started)))
    }

    /// As [`Handle::request`], but returns `None` after the request timeout.
    async fn reply_in_time<T>(&self, command: impl FnOnce(Done<T>) -> Command) -> Option<Result<T, Error>> {
        let (reply, response) = oneshot::channel();
        // If the run loop has ended, dropping the command is the response.
        self.send(command(reply)).ok();
        let response = tokio::time::timeout(self.shared.limits.request_timeout, response).await;
        Some(response.ok()?.unwrap_or(Err(Error::Stopped)))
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
