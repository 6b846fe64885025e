//! Calls that wait for the run loop.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::task::Context;
use std::time::Instant;

use proto::etcdserverpb::RangeRequest;

use crate::admission::Permit;
use crate::auth::Caller;
use crate::clients::audit::Origin;
use crate::grpc::call::Call;
use crate::handle::{Completion, EncodedRequest, Error, Handle};
use crate::inbox::Inbox;

pub(super) struct PendingCall {
    pub stream: u32,
    pub call: Call,
    pub permit: Permit,
}

pub(super) struct PendingRead {
    pub call: PendingCall,
    pub caller: Caller,
    pub request: RangeRequest,
}

pub(super) struct Pending {
    handle: Handle,
    inbox: Arc<Inbox<Completion>>,
    /// By the id of the proposal.
    writes: HashMap<u64, PendingCall>,
    /// Reads that arrived since the last confirmation was requested.
    new_reads: Vec<PendingRead>,
    /// Reads that wait for the same confirmation, by its number.
    reads: HashMap<u64, Vec<PendingRead>>,
    confirmations: u64,
    /// When requests were sent to the run loop, in this order. All time out after the same duration.
    sent: VecDeque<(Instant, Sent)>,
}

#[derive(Clone, Copy)]
enum Sent {
    Write(u64),
    Reads(u64),
}

impl Pending {
    pub fn new(handle: Handle) -> Pending {
        Pending {
            handle,
            inbox: Arc::default(),
            writes: HashMap::new(),
            new_reads: Vec::new(),
            reads: HashMap::new(),
            confirmations: 0,
            sent: VecDeque::new(),
        }
    }

    /// Returns `None` if the request is rejected.
    pub fn propose(&self, origin: Option<Origin>, request: EncodedRequest) -> Option<u64> {
        self.handle.propose_encoded(origin, request, &self.inbox)
    }

    pub fn add_write(&mut self, id: u64, call: PendingCall) {
        self.sent.push_back((call.call.started(), Sent::Write(id)));
        self.writes.insert(id, call);
    }

    pub fn add_read(&mut self, read: PendingRead) {
        self.new_reads.push(read);
    }

    /// Requests one confirmation for all new reads.
    pub fn confirm_reads(&mut self) {
        let Some(first) = self.new_reads.first() else {
            return;
        };
        self.confirmations += 1;
        let id = self.confirmations;
        self.sent.push_back((first.call.call.started(), Sent::Reads(id)));
        self.reads.insert(id, std::mem::take(&mut self.new_reads));
        self.handle.confirm_read(id, &self.inbox);
    }

    pub fn poll(&self, cx: &Context<'_>, completions: &mut Vec<Completion>) {
        self.inbox.poll(cx, completions);
    }

    /// `None` if the call was cancelled or has timed out.
    pub fn take_write(&mut self, id: u64) -> Option<PendingCall> {
        let call = self.writes.remove(&id);
        self.forget_answered();
        call
    }

    pub fn take_reads(&mut self, id: u64) -> Vec<PendingRead> {
        let reads = self.reads.remove(&id).unwrap_or_default();
        self.forget_answered();
        reads
    }

    pub fn cancel(&mut self, stream: u32) {
        self.writes.retain(|_, call| call.stream != stream);
        self.new_reads.retain(|read| read.call.stream != stream);
        for reads in self.reads.values_mut() {
            reads.retain(|read| read.call.stream != stream);
        }
    }

    pub fn deadline(&self) -> Option<Instant> {
        let (sent, _) = self.sent.front()?;
        Some(*sent + self.handle.limits().request_timeout)
    }

    /// The calls that have waited for too long, and their errors.
    pub fn time_out(&mut self, now: Instant) -> Vec<(PendingCall, Error)> {
        let mut late = Vec::new();
        while self.deadline().is_some_and(|deadline| deadline <= now)
            && let Some((started, sent)) = self.sent.pop_front()
        {
            let calls = match sent {
                Sent::Write(id) => self.writes.remove(&id).into_iter().collect::<Vec<_>>(),
                Sent::Reads(id) => {
                    let reads = self.reads.remove(&id).unwrap_or_default();
                    reads.into_iter().map(|read| read.call).collect()
                }
            };
            let is_write = matches!(sent, Sent::Write(_));
            for call in calls {
                late.push((call, self.handle.time_out(started, is_write)));
            }
        }
        late
    }

    /// Answers come nearly in the order of the requests, so this keeps the queue short.
    fn forget_answered(&mut self) {
        while let Some((_, sent)) = self.sent.front() {
            let is_waiting = match sent {
                Sent::Write(id) => self.writes.contains_key(id),
                Sent::Reads(id) => self.reads.contains_key(id),
            };
            if is_waiting {
                return;
            }
            self.sent.pop_front();
        }
    }
}
