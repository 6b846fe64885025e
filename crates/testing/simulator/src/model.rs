//! A reference model of the state machine: the keys, revisions, leases and compactions that result from a log,
//! implemented independently and as simply as possible. It keeps the whole history, so that every reply can be checked.
//!
//! Invariant: each entry is applied once, in order of the index.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::response_op::Response as OpResponse;
use proto::etcdserverpb::{
    AlarmType, Compare, DeleteRangeRequest, DeleteRangeResponse, InternalRaftRequest, LeaseGrantResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use proto::mvccpb::KeyValue;
use replica::state_machine::{Error, Response};

#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// The new key-value pair; for a deletion only key and mod revision.
    pub kv: KeyValue,
    pub deleted: bool,
    pub previous: Option<KeyValue>,
}

#[derive(Debug, Clone, Default)]
pub struct Model {
    /// The revision of the last change, initially 1.
    pub revision: i64,
    /// The last compaction; -1 for none.
    pub compacted: i64,
    /// All compactions.
    pub compactions: BTreeSet<i64>,
    /// TTL by lease.
    pub leases: BTreeMap<i64, i64>,
    /// Members with a NOSPACE alarm.
    pub full: BTreeSet<u64>,
    /// Whether there was a NOSPACE alarm at any time.
    pub was_full: bool,
    /// All changes by revision.
    pub changes: BTreeMap<i64, Vec<Change>>,
    keys: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
    ttl_min: i64,
}

/// The result that an entry must have; `None` for entries that are not compared.
pub type ExpectedResult = Option<Result<Response, Error>>;

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

fn covers(key: &[u8], end: &[u8], candidate: &[u8]) -> bool {
    match end {
        [] => candidate == key,
        [0] => candidate >= key,
        end => candidate >= key && candidate < end,
    }
}

/// Whether a request is refused during a NOSPACE alarm.
fn uses_space(request: &InternalRaftRequest) -> bool {
    let puts = |op: &RequestOp| matches!(op.request, Some(Op::RequestPut(_)));
    let txn = request.txn.as_ref();
    request.put.is_some()
        || request.lease_grant.is_some()
        || txn.is_some_and(|txn| txn.success.iter().chain(&txn.failure).any(puts))
}

/// Changes that get one revision.
struct Transaction<'a> {
    model: &'a mut Model,
    changes: Vec<Change>,
}

impl Transaction<'_> {
    fn revision(&self) -> i64 {
        self.model.revision + i64::from(!self.changes.is_empty())
    }

    fn record(&mut self, kv: KeyValue, deleted: bool) -> Option<KeyValue> {
        let previous = self.model.get(&kv.key, i64::MAX);
        let state = (!deleted).then(|| kv.clone());
        let history = self.model.keys.entry(kv.key.clone()).or_default();
        history.push((kv.mod_revision, state));
        self.changes.push(Change {
            kv,
            deleted,
            previous: previous.clone(),
        });
        previous
    }

    fn put(&mut self, put: &PutRequest) -> PutResponse {
        let revision = self.model.revision + 1;
        let before = self.model.get(&put.key, i64::MAX);
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: before.as_ref().map_or(revision, |kv| kv.create_revision),
            mod_revision: revision,
            version: before.as_ref().map_or(1, |kv| kv.version + 1),
            value: match (&before, put.ignore_value) {
                (Some(kv), true) => kv.value.clone(),
                _ => put.value.clone(),
            },
            lease: match (&before, put.ignore_lease) {
                (Some(kv), true) => kv.lease,
                _ => put.lease,
            },
        };
        let previous = self.record(kv, false);
        PutResponse {
            header: header(self.revision()),
            prev_kv: previous.filter(|_| put.prev_kv),
        }
    }

    fn delete(&mut self, key: &[u8], end: &[u8], prev: bool) -> DeleteRangeResponse {
        let victims = self.model.range_at(key, end, i64::MAX);
        let revision = self.model.revision + 1;
        for victim in &victims {
            let kv = KeyValue {
                key: victim.key.clone(),
                mod_revision: revision,
                ..KeyValue::default()
            };
            self.record(kv, true);
        }
        DeleteRangeResponse {
            header: header(self.revision()),
            deleted: victims.len() as i64,
            prev_kvs: if prev { victims } else { Vec::new() },
        }
    }

    fn commit(self) {
        if !self.changes.is_empty() {
            self.model.revision += 1;
            self.model.changes.insert(self.model.revision, self.changes);
        }
    }
}

impl Model {
    pub fn new(ttl_min: i64) -> Model {
        Model {
            revision: 1,
            compacted: -1,
            ttl_min,
            ..Model::default()
        }
    }

    pub fn get(&self, key: &[u8], at: i64) -> Option<KeyValue> {
        let history = self.keys.get(key)?;
        history.iter().rev().find(|(revision, _)| *revision <= at)?.1.clone()
    }

    pub fn range_at(&self, key: &[u8], end: &[u8], at: i64) -> Vec<KeyValue> {
        let all = self.keys.range(Bytes::copy_from_slice(key)..);
        all.take_while(|(name, _)| name.as_ref() == key || covers(key, end, name))
            .filter_map(|(name, _)| self.get(name, at))
            .collect()
    }

    /// The response to a range request at revision `now`.
    pub fn range(&self, request: &RangeRequest, now: i64) -> RangeResponse {
        let at = if request.revision > 0 { request.revision } else { now };
        let mut kvs = self.range_at(&request.key, &request.range_end, at);
        let count = kvs.len() as i64;
        let mut more = false;
        if request.limit > 0 && count > request.limit {
            kvs.truncate(request.limit as usize);
            more = true;
        }
        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        if request.count_only {
            (kvs, more) = (Vec::new(), false);
        }
        RangeResponse {
            header: header(now),
            kvs,
            more,
            count,
        }
    }

    pub fn apply(&mut self, request: &InternalRaftRequest) -> ExpectedResult {
        if let Some(alarm) = request.alarm.filter(|alarm| alarm.alarm() == AlarmType::Nospace) {
            match alarm.action() {
                AlarmAction::Activate => {
                    self.full.insert(alarm.member_id);
                    self.was_full = true;
                }
                AlarmAction::Deactivate => drop(self.full.remove(&alarm.member_id)),
                AlarmAction::Get => {}
            }
            return None;
        }
        if !self.full.is_empty() && uses_space(request) {
            return Some(Err(Error::NoSpace));
        }

        if let Some(range) = &request.range {
            return Some(Ok(Response::Range(self.range(range, self.revision))));
        }
        if let Some(put) = &request.put {
            return Some(self.put(put).map(Response::Put));
        }
        if let Some(delete) = &request.delete_range {
            let mut txn = self.begin();
            let response = txn.delete(&delete.key, &delete.range_end, delete.prev_kv);
            txn.commit();
            return Some(Ok(Response::DeleteRange(response)));
        }
        if let Some(txn) = &request.txn {
            return Some(self.txn(txn).map(Response::Txn));
        }

        if let Some(compaction) = &request.compaction {
            let revision = compaction.revision;
            if revision <= self.compacted {
                return Some(Err(Error::Compacted));
            }
            if revision > self.revision {
                return Some(Err(Error::FutureRevision));
            }
            self.compacted = revision;
            self.compactions.insert(revision);
            return Some(Ok(Response::Compaction(proto::etcdserverpb::CompactionResponse {
                header: header(self.revision),
            })));
        }

        if let Some(grant) = &request.lease_grant {
            if self.leases.contains_key(&grant.id) {
                return Some(Err(Error::LeaseExists));
            }
            let ttl = grant.ttl.max(self.ttl_min);
            self.leases.insert(grant.id, ttl);
            return Some(Ok(Response::LeaseGrant(LeaseGrantResponse {
                header: header(self.revision),
                id: grant.id,
                ttl,
                error: String::new(),
            })));
        }

        if let Some(revoke) = &request.lease_revoke {
            if self.leases.remove(&revoke.id).is_none() {
                return Some(Err(Error::LeaseNotFound));
            }
            let mut keys: Vec<Bytes> = self
                .range_at(b"", b"\0", i64::MAX)
                .into_iter()
                .filter(|kv| kv.lease == revoke.id)
                .map(|kv| kv.key)
                .collect();
            keys.sort();
            let mut txn = self.begin();
            for key in keys {
                txn.delete(&key, b"", false);
            }
            txn.commit();
            return Some(Ok(Response::LeaseRevoke(proto::etcdserverpb::LeaseRevokeResponse {
                header: header(self.revision),
            })));
        }

        None
    }

    fn begin(&mut self) -> Transaction<'_> {
        Transaction {
            model: self,
            changes: Vec::new(),
        }
    }

    fn put(&mut self, put: &PutRequest) -> Result<PutResponse, Error> {
        self.check_put(put)?;
        let mut txn = self.begin();
        let response = txn.put(put);
        txn.commit();
        Ok(response)
    }

    fn check_put(&self, put: &PutRequest) -> Result<(), Error> {
        if put.lease != 0 && !self.leases.contains_key(&put.lease) {
            return Err(Error::LeaseNotFound);
        }
        if (put.ignore_value || put.ignore_lease) && self.get(&put.key, i64::MAX).is_none() {
            return Err(Error::KeyNotFound);
        }
        Ok(())
    }

    fn is_true(&self, compare: &Compare) -> bool {
        let range = !compare.range_end.is_empty();
        let mut found = self.range_at(&compare.key, &compare.range_end, i64::MAX);
        if found.is_empty() {
            if compare.target() == CompareTarget::Value {
                return false;
            }
            if range {
                return true;
            }
            found.push(KeyValue::default());
        }
        found.iter().all(|kv| {
            let order = match &compare.target_union {
                Some(TargetUnion::Value(value)) => kv.value.cmp(value),
                Some(TargetUnion::Version(version)) => kv.version.cmp(version),
                Some(TargetUnion::CreateRevision(revision)) => kv.create_revision.cmp(revision),
                Some(TargetUnion::ModRevision(revision)) => kv.mod_revision.cmp(revision),
                Some(TargetUnion::Lease(lease)) => kv.lease.cmp(lease),
                None => std::cmp::Ordering::Equal,
            };
            match compare.result() {
                CompareResult::Equal => order.is_eq(),
                CompareResult::Greater => order.is_gt(),
                CompareResult::Less => order.is_lt(),
                CompareResult::NotEqual => order.is_ne(),
            }
        })
    }

    fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        let succeeded = request.compare.iter().all(|compare| self.is_true(compare));
        let branch = if succeeded { &request.success } else { &request.failure };

        // Check the whole branch first, so that a transaction that fails changes nothing.
        let start = self.revision;
        for op in branch {
            match &op.request {
                Some(Op::RequestPut(put)) => self.check_put(put)?,
                Some(Op::RequestRange(range)) => {
                    if range.revision > start {
                        return Err(Error::FutureRevision);
                    }
                    if range.revision > 0 && range.revision < self.compacted {
                        return Err(Error::Compacted);
                    }
                }
                _ => {}
            }
        }

        let mut txn = self.begin();
        let responses = branch
            .iter()
            .map(|op| {
                let response = match &op.request {
                    Some(Op::RequestPut(put)) => Some(OpResponse::ResponsePut(txn.put(put))),
                    Some(Op::RequestDeleteRange(DeleteRangeRequest {
                        key,
                        range_end,
                        prev_kv,
                    })) => Some(OpResponse::ResponseDeleteRange(txn.delete(key, range_end, *prev_kv))),
                    Some(Op::RequestRange(range)) => {
                        let now = txn.revision();
                        Some(OpResponse::ResponseRange(txn.model.range(range, now)))
                    }
                    _ => None,
                };
                ResponseOp { response }
            })
            .collect();
        let revision = txn.revision();
        txn.commit();

        Ok(TxnResponse {
            header: header(revision),
            succeeded,
            responses,
        })
    }
}

/// Removes what the model does not know: headers keep only their revision, and those inside a transaction nothing.
pub fn comparable(response: &Response) -> Response {
    let outer = |given: &Option<ResponseHeader>| given.as_ref().map(|given| given.revision).and_then(header);
    let mut comparable = response.clone();
    match &mut comparable {
        Response::Range(response) => response.header = outer(&response.header),
        Response::Put(response) => response.header = outer(&response.header),
        Response::DeleteRange(response) => response.header = outer(&response.header),
        Response::Compaction(response) => response.header = outer(&response.header),
        Response::LeaseGrant(response) => response.header = outer(&response.header),
        Response::LeaseRevoke(response) => response.header = outer(&response.header),
        Response::Txn(response) => {
            response.header = outer(&response.header);
            for op in &mut response.responses {
                match &mut op.response {
                    Some(OpResponse::ResponsePut(inner)) => inner.header = None,
                    Some(OpResponse::ResponseRange(inner)) => inner.header = None,
                    Some(OpResponse::ResponseDeleteRange(inner)) => inner.header = None,
                    _ => {}
                }
            }
        }
        _ => {}
    }
    comparable
}

pub fn revision_of(response: &Response) -> Option<i64> {
    let header = match response {
        Response::Range(response) => &response.header,
        Response::Put(response) => &response.header,
        Response::DeleteRange(response) => &response.header,
        Response::Txn(response) => &response.header,
        Response::Compaction(response) => &response.header,
        Response::LeaseGrant(response) => &response.header,
        Response::LeaseRevoke(response) => &response.header,
        _ => &None,
    };
    header.as_ref().map(|header| header.revision)
}
