//! What a request is expected to cost its client.
//!
//! Invariants:
//! - The estimate reads only the index.
//! - A read of a missing key waits for nothing. That is the health check of kube-apiserver.

use prost::Message as _;
use proto::etcdserverpb::WatchCreateRequest;
use replica::state_machine::mvcc::ReadCost;
use replica::state_machine::txn;

use super::Store;
use super::operations::Operation;
use super::storage::Growth;

/// A write may read this much without waiting for the read limit, so that guarded deletions and locks keep working.
const UNDELAYED_READ_BYTES: u64 = 4096;

#[derive(Debug, Clone, Copy)]
pub enum Demand<'a> {
    Kv(Operation<'a>),
    Lease,
    /// A log entry that stores nothing for the client.
    Entry,
    /// A response of about this size.
    Read(u64),
    /// A new watcher, which may read history.
    Watcher(&'a WatchCreateRequest),
    /// Watch events of this size.
    Events(u64),
    Login,
}

/// The amount of each rate. A request does not wait for the rates of which it needs nothing.
#[derive(Debug, Default)]
pub(super) struct Cost {
    pub writes: u64,
    pub read_bytes: u64,
    pub entries: u64,
    pub event_bytes: u64,
    pub logins: u64,
    /// Charged as reads in addition to the response.
    pub scanned_bytes: u64,
    pub growth: Growth,
    /// The memory of the request while it waits.
    pub request_bytes: usize,
}

impl Demand<'_> {
    pub(super) fn cost(self, store: Store<'_>) -> Cost {
        let mut cost = Cost::default();
        match self {
            Demand::Kv(request) => return kv_cost(store, request),
            Demand::Lease => (cost.writes, cost.growth) = (1, Growth::LEASE),
            Demand::Entry => cost.entries = 1,
            Demand::Read(bytes) => cost.read_bytes = bytes,
            Demand::Watcher(request) => cost.read_bytes = store.kv.view().replay_bytes(request),
            Demand::Events(bytes) => cost.event_bytes = bytes,
            Demand::Login => cost.logins = 1,
        }
        cost
    }
}

fn kv_cost(store: Store<'_>, request: Operation<'_>) -> Cost {
    let view = store.kv.view();
    let (read, is_entry, request_bytes) = match request {
        Operation::Range(range) => (view.range_cost(range), false, range.encoded_len()),
        Operation::Txn(txn) => (txn::read_cost(&view, txn), !txn::is_read_only(txn), txn.encoded_len()),
        Operation::Put(put) => (ReadCost::default(), true, put.encoded_len()),
        Operation::Delete(delete) => (ReadCost::default(), true, delete.encoded_len()),
    };
    let writes = request.puts();
    Cost {
        writes,
        read_bytes: if is_entry && read.bytes() <= UNDELAYED_READ_BYTES {
            0
        } else {
            read.bytes()
        },
        entries: u64::from(is_entry && writes == 0),
        scanned_bytes: read.scanned_bytes,
        growth: Growth::of(&view, request),
        request_bytes,
        ..Cost::default()
    }
}
