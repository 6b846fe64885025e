//! Checks that the requests and replies of all clients are linearizable, in two independent ways:
//!
//! - *By revision*: every reply has a revision, so the order of all writes is known. Each reply must equal the model's
//!   at that revision, and this order must not contradict the order in real time. Requests without a reply are in the
//!   log or have no effect.
//! - *By search*: for the puts, deletes and reads of each key, without revisions and without the log, some order must
//!   explain all replies (Wing, Gong, Lowe). Requests without a reply may take effect late or never.
//!
//! Invariant: a write that is refused for space has had no effect.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{RangeRequest, RangeResponse};
use replica::state_machine::{Error, Response};

use crate::client::{Reply, Request};
use crate::model::{Model, comparable, revision_of};
use crate::oracle::Oracle;
use crate::stats::Stats;
use crate::world::Time;

#[derive(Debug, Clone)]
struct Operation {
    request: Request,
    requested_at: Time,
    /// Id of the proposal, if a member made one.
    id: Option<u64>,
    reply: Option<(Time, Reply)>,
}

/// Operations by client and turn.
#[derive(Debug, Default)]
pub struct History {
    operations: BTreeMap<(usize, u64), Operation>,
}

impl History {
    pub fn requested(&mut self, client: usize, turn: u64, now: Time, request: Request) {
        let operation = Operation {
            request,
            requested_at: now,
            id: None,
            reply: None,
        };
        self.operations.insert((client, turn), operation);
    }

    /// A member has proposed the request.
    pub fn proposed(&mut self, client: usize, turn: u64, id: u64) {
        if let Some(operation) = self.operations.get_mut(&(client, turn)) {
            operation.id = Some(id);
        }
    }

    pub fn replied(&mut self, client: usize, turn: u64, now: Time, reply: Reply) {
        if let Some(operation) = self.operations.get_mut(&(client, turn)) {
            operation.reply = Some((now, reply));
        }
    }

    pub fn requested_at(&self, client: usize, turn: u64) -> Time {
        self.operations
            .get(&(client, turn))
            .map_or(0, |operation| operation.requested_at)
    }

    pub fn request(&self, client: usize, turn: u64) -> Option<&Request> {
        self.operations.get(&(client, turn)).map(|operation| &operation.request)
    }

    /// # Errors
    /// A reply that is wrong or not linearizable.
    pub fn check(&self, oracle: &Oracle, stats: &mut Stats) -> Result<(), String> {
        self.check_by_revision(oracle, stats)?;
        self.check_by_search()
    }

    fn check_by_revision(&self, oracle: &Oracle, stats: &mut Stats) -> Result<(), String> {
        // Each event is (time, is a reply, operation), so that requests sort before replies of the same time.
        let mut events: Vec<(Time, bool, (usize, u64))> = Vec::new();
        for (key, operation) in &self.operations {
            events.push((operation.requested_at, false, *key));
            if let Some((at, _)) = &operation.reply {
                events.push((*at, true, *key));
            }
        }
        events.sort_unstable();

        // Record what the clients know when each request is sent.
        let mut known_before: BTreeMap<(usize, u64), Known> = BTreeMap::new();
        let mut known = Known::default();
        for (at, is_reply, key) in events {
            let operation = &self.operations[&key];
            if is_reply {
                let before = known_before.get(&key).copied().unwrap_or_default();
                check_reply(operation, before, &mut known, oracle, stats)?;
                continue;
            }

            known_before.insert(key, known);
            // A write without a reply must not take effect before replies that were known when it was requested.
            if operation.reply.is_none()
                && let Some(applied) = operation.id.and_then(|id| oracle.request(id))
                && applied.index <= known.index
            {
                return Err(format!(
                    "{:?}, requested at {at}, is at index {}, but index {} was known by then",
                    operation.request, applied.index, known.index
                ));
            }
        }
        Ok(())
    }

    fn check_by_search(&self) -> Result<(), String> {
        let mut by_key: BTreeMap<Bytes, Vec<KeyOperation>> = BTreeMap::new();
        // Keys that transactions or leases also write are skipped. Only the check by revision covers them.
        let mut skipped: HashSet<Bytes> = HashSet::new();
        let mut range_deletes: Vec<(Bytes, Bytes, KeyOperation)> = Vec::new();
        for operation in self.operations.values() {
            let reply = operation.reply.as_ref();
            let key_operation = |effect: Effect| KeyOperation {
                requested_at: operation.requested_at,
                replied_at: reply.map(|(at, _)| *at),
                effect,
            };
            let mut add = |key: &Bytes, effect: Effect| {
                by_key.entry(key.clone()).or_default().push(key_operation(effect));
            };

            match (&operation.request, reply.map(|(_, reply)| reply)) {
                (_, Some(Reply::Rejected)) => {}
                (Request::Propose(request), reply) => {
                    let failed = matches!(reply, Some(Reply::Applied(_, result)) if result.is_err());
                    if failed || (operation.id.is_none() && reply.is_none()) {
                        continue;
                    }

                    if let Some(put) = &request.put {
                        if put.ignore_value || put.lease != 0 || put.ignore_lease {
                            skipped.insert(put.key.clone());
                        }
                        add(&put.key, Effect::Put(put.value.clone()));
                    } else if let Some(delete) = &request.delete_range {
                        match (delete.range_end.is_empty(), reply) {
                            (true, Some(Reply::Applied(_, result))) => {
                                let deleted = matches!(result.as_ref(), Ok(Response::DeleteRange(response)) if response.deleted > 0);
                                add(&delete.key, Effect::Delete(Some(deleted)));
                            }
                            (true, _) => add(&delete.key, Effect::Delete(None)),
                            (false, _) => {
                                let operation = key_operation(Effect::Delete(None));
                                range_deletes.push((delete.key.clone(), delete.range_end.clone(), operation));
                            }
                        }
                    } else if let Some(txn) = &request.txn {
                        for op in txn.success.iter().chain(&txn.failure) {
                            match &op.request {
                                Some(Op::RequestPut(put)) => drop(skipped.insert(put.key.clone())),
                                Some(Op::RequestDeleteRange(delete)) => drop(skipped.insert(delete.key.clone())),
                                _ => {}
                            }
                        }
                    }
                }
                (Request::Read(range), Some(Reply::Range(Ok(response))))
                    if range.range_end.is_empty() && range.revision == 0 && !range.count_only && !range.keys_only =>
                {
                    let value = response.kvs.first().map(|kv| kv.value.clone());
                    add(&range.key, Effect::Read(value));
                }
                _ => {}
            }
        }

        for (key, mut operations) in by_key {
            let covering = range_deletes.iter().filter(|(from, to, _)| key >= *from && key < *to);
            operations.extend(covering.map(|(_, _, operation)| operation.clone()));
            if !skipped.contains(&key) && !is_linearizable(operations) {
                return Err(format!("no order of the requests explains the replies for key {key:?}"));
            }
        }
        Ok(())
    }
}

/// The newest revision and index that any client has seen in a reply.
#[derive(Debug, Clone, Copy, Default)]
struct Known {
    revision: i64,
    index: u64,
}

fn check_reply(
    operation: &Operation,
    before: Known,
    known: &mut Known,
    oracle: &Oracle,

    stats: &mut Stats,
) -> Result<(), String> {
    let Some((_, reply)) = &operation.reply else {
        return Ok(());
    };

    match (&operation.request, reply) {
        (_, Reply::Rejected) => stats.rejected += 1,
        (Request::Propose(request), Reply::Applied(id, result)) => {
            stats.checked += 1;
            let Some(applied) = oracle.request(*id) else {
                return Err(format!(
                    "{request:?} has the result {result:?}, but no member applied it"
                ));
            };

            if let Some(expected) = &applied.expected {
                let (result, expected) = (
                    result.as_ref().as_ref().map(comparable),
                    expected.as_ref().map(comparable),
                );
                let is_same = match (&result, &expected) {
                    // If a transaction has several errors, the model does not know which one comes first.
                    (Err(_), Err(_)) if request.txn.is_some() => true,
                    (result, expected) => result == expected,
                };
                if !is_same {
                    return Err(format!(
                        "index {}: {request:?} has the result {result:?}, expected {expected:?}",
                        applied.index
                    ));
                }
            }

            // The order in the log must not contradict the order in real time.
            if applied.index <= before.index {
                return Err(format!(
                    "{request:?} is at index {}, but index {} was known before the request",
                    applied.index, before.index
                ));
            }

            known.index = known.index.max(applied.index);
            known.revision = known.revision.max(applied.revision);
            if let Ok(response) = result.as_ref()
                && let Some(revision) = revision_of(response)
                && revision < before.revision
            {
                return Err(format!(
                    "{request:?} got revision {revision}, but revision {} was known before the request",
                    before.revision
                ));
            }
        }
        (Request::Read(range) | Request::Serializable(range), Reply::Range(result)) => {
            stats.checked += 1;
            // A serializable read may be stale, so it is not ordered against other requests.
            let is_linearizable = matches!(operation.request, Request::Read(_));
            let known_before = if is_linearizable { before.revision } else { 0 };
            let revision = check_range(range, result, known_before, &oracle.model)?;
            if is_linearizable {
                known.revision = known.revision.max(revision);
            }
        }
        (request, reply) => return Err(format!("{request:?} got the reply {reply:?}")),
    }
    Ok(())
}

/// Returns the revision that the read has seen; 0 after an error.
fn check_range(
    range: &RangeRequest,
    result: &Result<RangeResponse, Error>,
    known_before: i64,
    model: &Model,
) -> Result<i64, String> {
    match result {
        Ok(response) => {
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            if revision < known_before {
                return Err(format!(
                    "stale read: {range:?} sees revision {revision}, but revision {known_before} was known before the request"
                ));
            }
            if revision > model.revision {
                return Err(format!("{range:?} sees revision {revision}, which does not exist"));
            }

            let expected = model.range(range, revision);
            if *response != expected {
                return Err(format!(
                    "{range:?} at revision {revision} returns {response:?}, expected {expected:?}"
                ));
            }
            Ok(revision)
        }
        Err(Error::Compacted) => {
            let compacted = model.compactions.last().copied().unwrap_or(-1);
            if range.revision >= compacted {
                return Err(format!(
                    "{range:?} returns a compaction error, but the last compaction was at {compacted}"
                ));
            }
            Ok(0)
        }
        Err(Error::FutureRevision) if range.revision > known_before => Ok(0),
        Err(Error::FutureRevision) => Err(format!(
            "{range:?} returns a future revision error, but revision {known_before} was known before the request"
        )),
        Err(error) => Err(format!("{range:?}: {error}")),
    }
}

/// The effect of a request on one key.
#[derive(Debug, Clone)]
enum Effect {
    Put(Bytes),
    /// Whether the key existed, if the client knows.
    Delete(Option<bool>),
    Read(Option<Bytes>),
}

#[derive(Debug, Clone)]
struct KeyOperation {
    requested_at: Time,
    replied_at: Option<Time>,
    effect: Effect,
}

impl Effect {
    /// The next value of the key; `None` if the reply contradicts its current value.
    fn apply(&self, now: &Option<Bytes>) -> Option<Option<Bytes>> {
        match self {
            Effect::Put(value) => Some(Some(value.clone())),
            Effect::Delete(None) => Some(None),
            Effect::Delete(Some(deleted)) => (*deleted == now.is_some()).then_some(None),
            Effect::Read(seen) => (seen == now).then(|| now.clone()),
        }
    }
}

/// States that a search may visit. Beyond that, only the check by revision counts.
const SEARCH_MAX: usize = 20_000;

/// Whether some order of the operations on a key explains all replies.
fn is_linearizable(mut operations: Vec<KeyOperation>) -> bool {
    operations.sort_by_key(|operation| operation.requested_at);
    // A state is a bit set of the operations that are done, and the key's value.
    let mut visited: HashSet<(Vec<u64>, Option<Bytes>)> = HashSet::new();
    let words = operations.len().div_ceil(64);
    let mut stack: Vec<(Vec<u64>, Option<Bytes>)> = vec![(vec![0; words], None)];
    let is_done = |set: &[u64], n: usize| set[n / 64] & (1 << (n % 64)) != 0;

    while let Some((set, value)) = stack.pop() {
        // The next operation must start before any of the remaining replies.
        let left = operations.iter().enumerate().filter(|(n, _)| !is_done(&set, *n));
        let Some(first_reply) = left.filter_map(|(_, operation)| operation.replied_at).min() else {
            return true;
        };

        for (n, operation) in operations.iter().enumerate() {
            if operation.requested_at > first_reply {
                break;
            }
            if is_done(&set, n) {
                continue;
            }
            if let Some(after) = operation.effect.apply(&value) {
                let mut next = set.clone();
                next[n / 64] |= 1 << (n % 64);
                if visited.insert((next.clone(), after.clone())) {
                    stack.push((next, after));
                }
            }
        }

        // A search that grows too large is abandoned. The check by revision still covers the key.
        if visited.len() > SEARCH_MAX {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(requested_at: Time, replied_at: Option<Time>, effect: Effect) -> KeyOperation {
        KeyOperation {
            requested_at,
            replied_at,
            effect,
        }
    }

    fn value(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn detects_stale_reads() {
        let put = |start, end, text| operation(start, end, Effect::Put(value(text)));
        let read = |start, end, text: Option<&'static str>| operation(start, Some(end), Effect::Read(text.map(value)));
        assert!(is_linearizable(vec![
            put(1, Some(2), "a"),
            put(3, Some(6), "b"),
            read(4, 5, Some("a"))
        ]));
        assert!(!is_linearizable(vec![
            put(1, Some(2), "a"),
            put(3, Some(4), "b"),
            read(5, 6, Some("a"))
        ]));
        assert!(!is_linearizable(vec![put(1, Some(2), "a"), read(3, 4, None)]));
    }

    #[test]
    fn requests_without_a_reply_may_take_effect_late_or_never() {
        let lost = operation(1, None, Effect::Put(value("a")));
        let read = |start, text: Option<&'static str>| operation(start, Some(start + 1), Effect::Read(text.map(value)));
        assert!(is_linearizable(vec![lost.clone(), read(5, None), read(7, Some("a"))]));
        assert!(is_linearizable(vec![lost.clone(), read(5, None)]));
        assert!(!is_linearizable(vec![lost, read(5, Some("a")), read(7, None)]));
    }

    #[test]
    fn deletes_report_whether_the_key_existed() {
        let delete = |start, deleted| operation(start, Some(start + 1), Effect::Delete(Some(deleted)));
        let put = operation(1, Some(2), Effect::Put(value("a")));
        assert!(is_linearizable(vec![put.clone(), delete(3, true), delete(5, false)]));
        assert!(!is_linearizable(vec![put, delete(3, false)]));
    }
}
