//! Proposals: the checks before them, and their cancellation.
//!
//! Invariant: the run loop and the peer transport learn of every proposal whose client has stopped waiting, so that it
//! is not sent later.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use prost::Message as _;
use proto::etcdserverpb::{InternalRaftRequest, Member, RequestHeader};
use proto::raftpb::{ConfChange, Message};
use replica::Proposal;

use super::waiter::{self, Waiter};
use super::{Command, Completion, ConnectionReply, EncodedRequest, Handle, Reply, Response};
use crate::clients::audit::Origin;
use crate::error::Error;
use crate::inbox::Inbox;

/// Committed but unapplied entries beyond which proposals are rejected (etcd etcdserver/v3_server.go
/// maxGapBetweenApplyAndCommitIndex).
const APPLY_GAP_MAX: u64 = 5000;
/// The same limit for lease revocations, which free space (feature gate PriorityRequest).
const APPLY_GAP_MAX_PRIORITY: u64 = 10_000;

/// Cancels a proposal when it is dropped before the result has arrived.
struct CancelOnDrop<'a> {
    handle: &'a Handle,
    id: Option<u64>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.handle.cancel(id);
        }
    }
}

impl Handle {
    /// Proposes a request and waits until this member has applied it. Dropping the future cancels the proposal.
    ///
    /// Sets the request id (`header.ID`); the caller sets the user name and auth revision. A compaction with `physical`
    /// set returns once the space has been freed in the backend, without a timeout.
    pub async fn propose(&self, request: InternalRaftRequest) -> Result<Response, Error> {
        self.propose_from(None, Box::new(request)).await
    }

    /// As [`Handle::propose`]. With an origin, the result goes to the audit log. The request is boxed, because it has
    /// room for every kind, and each future that passes it on would have a copy.
    pub async fn propose_from(
        &self,
        origin: Option<Origin>,
        mut request: Box<InternalRaftRequest>,
    ) -> Result<Response, Error> {
        // Revocations free space, so they are accepted with a larger backlog.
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
        let ticket = origin.map(|origin| origin.ticket(data.clone()));
        let proposal = self.proposal(id, data, waiter::current());

        let started = Instant::now();
        let mut cancel = CancelOnDrop {
            handle: self,
            id: Some(id),
        };
        let command = |reply| Command::Propose(proposal, Reply::Task(reply), ticket);
        let Some(response) = self.reply_in_time(command).await else {
            return Err(self.time_out_write(started));
        };
        // The run loop has replied, so there is nothing left to cancel.
        cancel.id = None;
        let response = response.inspect_err(|error| self.count_failed_proposal(error))?;

        // A physical compaction returns only once the old revisions are removed from the database. That depends on no
        // other member, and has no timeout, as in etcd.
        if let Some(revision) = compact_revision {
            self.request_without_timeout(|reply| Command::WaitCompacted(revision, reply))
                .await?;
        }
        Ok(response)
    }

    fn proposal(&self, id: u64, data: Bytes, waiter: Waiter) -> Proposal {
        let mut proposal = Proposal::new(id, data);
        match waiter {
            Waiter::Client(deadline) => {
                proposal.deadline = deadline.map(|deadline| deadline.saturating_duration_since(self.shared.clock));
            }
            Waiter::Nobody => proposal.is_awaited = false,
        }
        proposal
    }

    /// Withdraws a proposal whose client has stopped waiting. It may still be applied if it has been sent.
    pub fn cancel(&self, id: u64) {
        self.shared.withdrawals.insert(id);
        self.send(Command::Cancel(id)).ok();
    }

    /// Removes the cancelled proposals from a message that is about to be written to a peer. `None` if nothing is left
    /// to send.
    pub fn without_cancelled(&self, message: Message) -> Option<Message> {
        self.shared.withdrawals.filter(message)
    }

    fn check_proposal(&self, bytes: usize, apply_gap_max: u64) -> Result<(), Error> {
        if self.apply_gap() > apply_gap_max {
            return Err(Error::TooManyRequests);
        }
        self.check_size(bytes)
    }

    /// Refuses an entry that exceeds `--max-request-bytes`.
    pub fn check_size(&self, bytes: usize) -> Result<(), Error> {
        if bytes > self.shared.limits.max_request_bytes {
            return Err(Error::RequestTooLarge);
        }
        Ok(())
    }

    /// Prepares an encoded message, the value of a field of `InternalRaftRequest`, for [`Handle::propose_encoded`].
    /// Sets the request id.
    pub fn encode(&self, mut header: RequestHeader, field: u32, message: &[u8]) -> EncodedRequest {
        header.id = self.next_id();
        EncodedRequest::new(&header, field, message)
    }

    /// Whether [`Handle::propose`] would accept a request now.
    pub fn accepts(&self, request: &EncodedRequest) -> bool {
        self.check_proposal(request.data.len(), APPLY_GAP_MAX).is_ok()
    }

    /// Proposes a request that [`Handle::accepts`]. The inbox gets the result, with the request's id. Call
    /// [`Handle::cancel`] if the client stops waiting before that.
    pub fn propose_encoded(
        &self,
        origin: Option<Origin>,
        request: EncodedRequest,
        deadline: Option<Instant>,
        inbox: &Arc<Inbox<Completion>>,
    ) {
        let EncodedRequest { id, data, .. } = request;
        let reply = Reply::Connection(ConnectionReply::proposal(inbox.clone(), id, self.reply_expiry()));
        let ticket = origin.map(|origin| origin.ticket(data.clone()));
        let command = Command::Propose(self.proposal(id, data, Waiter::Client(deadline)), reply, ticket);
        // If the run loop has ended, dropping the command is the response.
        self.send(command).ok();
    }

    /// A read barrier that times out like the write that follows it. Patroni tries another member only after the error
    /// of a write.
    pub async fn barrier_before_write(&self) -> Result<(), Error> {
        let started = Instant::now();
        match self.read_barrier().await {
            Err(error) if error.is_timeout() => Err(self.time_out_write(started)),
            result => result,
        }
    }

    /// The error of a write that has waited since `started` for too long. etcd returns another one if it had no leader
    /// to send it to.
    pub fn time_out_write(&self, started: Instant) -> Error {
        self.shared.status.proposals_failed.fetch_add(1, Ordering::Relaxed);
        let leadership = *self.shared.leadership.borrow();
        if leadership.leader == 0 && leadership.since <= started {
            return Error::DeadlineExceeded;
        }
        self.timeout_error(started)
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
        let mut cancel = CancelOnDrop {
            handle: self,
            id: Some(change.id),
        };
        let command = |reply| Command::ProposeConfChange(change, reply);
        let Some(members) = self.reply_in_time(command).await else {
            // A client that retried this timeout would be told that the member exists.
            let error = Error::NoQuorum("the change may still be applied, so list the members before you retry it");
            self.count_failed_proposal(&error);
            return Err(error);
        };
        cancel.id = None;
        members.inspect_err(|error| self.count_failed_proposal(error))
    }

    fn count_failed_proposal(&self, error: &Error) {
        if error.is_timeout() {
            self.shared.status.proposals_failed.fetch_add(1, Ordering::Relaxed);
        }
    }
}
