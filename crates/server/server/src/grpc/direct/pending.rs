//! Calls that wait for the run loop.
//!
//! Invariant: a write that leaves here without its result is cancelled, also when the connection ends.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::task::Context;
use std::time::Instant;

use proto::etcdserverpb::RangeRequest;

use crate::admission::Permit;
use crate::auth::Caller;
use crate::error::Error;
use crate::grpc::call::Call;
use crate::handle::{Completion, EncodedRequest, Handle};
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
    /// Writes that have not been proposed yet.
    new_writes: Vec<(EncodedRequest, PendingCall)>,
    /// By the id of the proposal.
    writes: HashMap<u64, PendingCall>,
    /// Reads that arrived since the last confirmation was requested.
    new_reads: Vec<PendingRead>,
    /// Reads that wait for the same confirmation, by its number, and when they time out.
    reads: HashMap<u64, (Instant, Vec<PendingRead>)>,
    confirmations: u64,
    /// When the requests to the run loop time out.
    timeouts: BTreeSet<(Instant, Sent)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Sent {
    Write(u64),
    Reads(u64),
}

impl Pending {
    pub fn new(handle: Handle) -> Pending {
        Pending {
            handle,
            inbox: Arc::default(),
            new_writes: Vec::new(),
            writes: HashMap::new(),
            new_reads: Vec::new(),
            reads: HashMap::new(),
            confirmations: 0,
            timeouts: BTreeSet::new(),
        }
    }

    pub fn add_write(&mut self, request: EncodedRequest, call: PendingCall) {
        self.new_writes.push((request, call));
    }

    pub fn add_read(&mut self, read: PendingRead) {
        self.new_reads.push(read);
    }

    /// Proposes all new writes, and requests one confirmation for all new reads.
    pub fn submit(&mut self) {
        for (request, pending) in self.new_writes.drain(..) {
            let (id, call) = (request.id, &pending.call);
            self.handle
                .propose_encoded(call.origin.clone(), request, call.deadline, &self.inbox);
            self.timeouts
                .insert((write_timeout(&self.handle, call), Sent::Write(id)));
            self.writes.insert(id, pending);
        }
        let Some(first) = self.new_reads.first() else {
            return;
        };
        self.confirmations += 1;
        let id = self.confirmations;
        let timeout = first.call.call.started() + self.handle.limits().request_timeout;
        self.timeouts.insert((timeout, Sent::Reads(id)));
        self.reads.insert(id, (timeout, std::mem::take(&mut self.new_reads)));
        self.handle.confirm_read(id, &self.inbox);
    }

    pub fn poll(&self, cx: &Context<'_>, completions: &mut Vec<Completion>) {
        self.inbox.poll(cx, completions);
    }

    /// `None` if the call was cancelled or has timed out.
    pub fn take_write(&mut self, id: u64) -> Option<PendingCall> {
        let pending = self.writes.remove(&id)?;
        let timeout = write_timeout(&self.handle, &pending.call);
        self.timeouts.remove(&(timeout, Sent::Write(id)));
        Some(pending)
    }

    pub fn take_reads(&mut self, id: u64) -> Vec<PendingRead> {
        let Some((timeout, reads)) = self.reads.remove(&id) else {
            return Vec::new();
        };
        self.timeouts.remove(&(timeout, Sent::Reads(id)));
        reads
    }

    pub fn cancel(&mut self, stream: u32) {
        if let Some((&id, _)) = self.writes.iter().find(|(_, call)| call.stream == stream) {
            self.take_write(id);
            self.handle.cancel(id);
            return;
        }
        self.new_writes.retain(|(_, call)| call.stream != stream);
        self.new_reads.retain(|read| read.call.stream != stream);
        for (_, reads) in self.reads.values_mut() {
            reads.retain(|read| read.call.stream != stream);
        }
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.timeouts.first().map(|(timeout, _)| *timeout)
    }

    /// The calls that have waited for too long, and their errors.
    pub fn time_out(&mut self, now: Instant) -> Vec<(PendingCall, Error)> {
        let mut late = Vec::new();
        while self.deadline().is_some_and(|deadline| deadline <= now)
            && let Some((timeout, sent)) = self.timeouts.pop_first()
        {
            match sent {
                Sent::Write(id) => {
                    self.handle.cancel(id);
                    if let Some(pending) = self.take_write(id) {
                        let mut error = self.handle.time_out_write(pending.call.started());
                        if pending.call.deadline == Some(timeout) {
                            error = Error::DeadlineExceeded;
                        }
                        late.push((pending, error));
                    }
                }
                Sent::Reads(id) => {
                    for PendingRead { call: pending, .. } in self.take_reads(id) {
                        let error = self.handle.time_out_read(pending.call.started());
                        late.push((pending, error));
                    }
                }
            }
        }
        late
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        for id in self.writes.keys() {
            self.handle.cancel(*id);
        }
    }
}

/// The client's deadline, or the end of the request timeout if that is earlier.
fn write_timeout(handle: &Handle, call: &Call) -> Instant {
    let timeout = call.started() + handle.limits().request_timeout;
    call.deadline.map_or(timeout, |deadline| deadline.min(timeout))
}
