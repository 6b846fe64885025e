//! Compares the store with a simple model: a list of all changes. The model follows etcd's API guarantees and the
//! comments of `rpc.proto`, and shares no logic with the store.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use disk::RealDisk;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use proto::mvccpb::KeyValue;

use super::watch::{CatchUpStatus, Delivery, Notify, StepBudget, StreamOptions, WatchStream};
use super::*;
use crate::backend::{Backend, Options};
use crate::error::Error;
use crate::lease::Uptime;

/// A deterministic xorshift generator.
pub(super) struct Rng(pub(super) u64);

impl Rng {
    pub(super) fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % n
    }

    pub(super) fn chance(&mut self, one_in: u64) -> bool {
        self.below(one_in) == 0
    }

    fn key(&mut self) -> Bytes {
        format!("k{:02}", self.below(40)).into()
    }

    /// A key range in the format of the protocol.
    fn range(&mut self) -> (Bytes, Bytes) {
        let from = self.key();
        match self.below(4) {
            0 => (from, Bytes::new()),
            1 => (from, Bytes::from_static(b"\0")),
            _ => (from, self.key()),
        }
    }
}

/// A change in the model. A `kv.version` of 0 means a deletion.
#[derive(Debug, Clone, PartialEq)]
struct Entry {
    revision: Revision,
    kv: KeyValue,
    before: Option<KeyValue>,
}

#[derive(Default)]
struct Model {
    log: Vec<Entry>,
    live: BTreeMap<Bytes, KeyValue>,
    current: i64,
    compacted: i64,
}

impl Model {
    /// All live keys at a revision.
    fn at(&self, revision: i64) -> BTreeMap<Bytes, KeyValue> {
        let mut all = BTreeMap::new();
        for entry in self.log.iter().filter(|entry| entry.revision.main <= revision) {
            if entry.kv.version == 0 {
                all.remove(&entry.kv.key);
            } else {
                all.insert(entry.kv.key.clone(), entry.kv.clone());
            }
        }
        all
    }

    fn put(&mut self, revision: Revision, key: Bytes, value: Bytes, lease: i64) {
        let before = self.live.get(&key).cloned();
        let (create_revision, version) = before
            .as_ref()
            .map_or((revision.main, 1), |kv| (kv.create_revision, kv.version + 1));
        let kv = KeyValue {
            key: key.clone(),
            value,
            lease,
            create_revision,
            mod_revision: revision.main,
            version,
        };
        self.live.insert(key, kv.clone());
        self.log.push(Entry { revision, kv, before });
    }

    fn delete(&mut self, revision: Revision, range: KeyRange<'_>) -> usize {
        let keys: Vec<_> = self.live.keys().filter(|key| range.contains(key)).cloned().collect();
        for (i, key) in keys.iter().enumerate() {
            let revision = Revision {
                main: revision.main,
                sub: revision.sub + i as i64,
            };
            let kv = KeyValue {
                key: key.clone(),
                mod_revision: revision.main,
                ..KeyValue::default()
            };
            let before = self.live.remove(key);
            self.log.push(Entry { revision, kv, before });
        }
        keys.len()
    }

    fn range(&self, request: &RangeRequest) -> Result<(Vec<KeyValue>, bool, i64), Error> {
        if request.revision > self.current {
            return Err(Error::FutureRevision);
        }
        let revision = if request.revision <= 0 {
            self.current
        } else {
            request.revision
        };
        if revision < self.compacted {
            return Err(Error::Compacted);
        }
        let range = KeyRange::new(&request.key, &request.range_end);
        let mut kvs: Vec<_> = self
            .at(revision)
            .into_values()
            .filter(|kv| range.contains(&kv.key))
            .collect();
        let count = kvs.len() as i64;
        if request.count_only {
            return Ok((Vec::new(), false, count));
        }
        let limit = if request.limit <= 0 {
            usize::MAX
        } else {
            request.limit as usize
        };
        let ok = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
        kvs.retain(|kv| {
            ok(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
                && ok(
                    kv.create_revision,
                    request.min_create_revision,
                    request.max_create_revision,
                )
        });
        match request.sort_target() {
            SortTarget::Key => {}
            SortTarget::Version => kvs.sort_by_key(|kv| kv.version),
            SortTarget::Create => kvs.sort_by_key(|kv| kv.create_revision),
            SortTarget::Mod => kvs.sort_by_key(|kv| kv.mod_revision),
            SortTarget::Value => kvs.sort_by_key(|kv| kv.value.clone()),
        }
        if request.sort_order() == SortOrder::Descend {
            // The API leaves the order of equal elements open. The store keeps them in key order.
            let key = |kv: &KeyValue| match request.sort_target() {
                SortTarget::Key => kv.key.to_vec(),
                SortTarget::Version => kv.version.to_be_bytes().to_vec(),
                SortTarget::Create => kv.create_revision.to_be_bytes().to_vec(),
                SortTarget::Mod => kv.mod_revision.to_be_bytes().to_vec(),
                SortTarget::Value => kv.value.to_vec(),
            };
            kvs.sort_by_key(|kv| std::cmp::Reverse(key(kv)));
        }
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        Ok((kvs, more, count))
    }

    /// The events of a watcher in `[from, to]`.
    fn events(&self, range: KeyRange<'_>, from: i64, to: i64) -> Vec<Entry> {
        let first = self.log.partition_point(|entry| entry.revision.main < from);
        let due = self.log[first..].iter().take_while(|entry| entry.revision.main <= to);
        due.filter(|entry| range.contains(&entry.kv.key)).cloned().collect()
    }
}

/// A store and its model.
struct Harness {
    backend: Backend<RealDisk>,
    store: Store<RealDisk>,
    model: Model,
}

fn open(path: &Path) -> (Backend<RealDisk>, Store<RealDisk>, store::LeasedKeys) {
    let backend = Backend::open(RealDisk, path, Options::default()).unwrap();
    let (store, leased) = Store::open(&backend).unwrap();
    (backend, store, leased)
}

impl Harness {
    fn new(path: &Path) -> Harness {
        let (backend, store, _) = open(path);
        Harness {
            backend,
            store,
            model: Model {
                current: 1,
                compacted: -1,
                ..Model::default()
            },
        }
    }

    fn delete_all(&mut self) {
        let all = KeyRange::new(b"\0", b"\0");
        self.model.current += 1;
        let count = self.model.delete(Revision::start_of(self.model.current), all);
        let mut write = self.store.write(&mut self.backend);
        assert!(count > 0 && write.delete_range(all) == count);
        assert_eq!(write.end(), self.model.current);
    }

    /// Executes a transaction that changes one to four different keys.
    fn write(&mut self, rng: &mut Rng) {
        let mut write = self.store.write(&mut self.backend);
        let mut used = Vec::new();
        let main = self.model.current + 1;
        let mut sub = 0;
        for _ in 0..=rng.below(4) {
            let revision = Revision { main, sub };
            if rng.chance(4) {
                let (key, end) = rng.range();
                let range = KeyRange::new(&key, &end);
                if used.iter().any(|key: &Bytes| range.contains(key)) {
                    continue;
                }
                let count = self.model.delete(revision, range);
                assert_eq!(write.delete_range(range), count);
                used.extend(
                    (0..40)
                        .map(|i| Bytes::from(format!("k{i:02}")))
                        .filter(|key| range.contains(key)),
                );
                sub += count as i64;
            } else {
                let key = rng.key();
                if used.contains(&key) {
                    continue;
                }
                let value = Bytes::from(vec![b'a' + rng.below(26) as u8; rng.below(60) as usize]);
                let lease = rng.below(3) as i64;
                self.model.put(revision, key.clone(), value.clone(), lease);
                write.put(key.clone(), value, lease);
                used.push(key);
                sub += 1;
            }
        }
        assert_eq!(write.changes().len() as i64, sub);
        self.model.current += i64::from(sub > 0);
        assert_eq!(write.end(), self.model.current);
    }

    fn check_ranges(&self, rng: &mut Rng, times: usize) {
        let reader = self.store.reader();
        for _ in 0..times {
            let (key, range_end) = rng.range();
            let range = |rng: &mut Rng| rng.below(self.model.current as u64 + 3) as i64;
            let mut request = RangeRequest {
                key,
                range_end,
                revision: range(rng),
                ..RangeRequest::default()
            };
            if rng.chance(2) {
                request.limit = rng.below(6) as i64;
            }
            if rng.chance(4) {
                request.sort_target = rng.below(5) as i32;
                request.sort_order = rng.below(3) as i32;
            }
            if rng.chance(6) {
                request.min_mod_revision = range(rng);
                request.max_create_revision = range(rng);
            }
            if rng.chance(6) {
                request.max_mod_revision = range(rng);
                request.min_create_revision = range(rng);
            }
            request.keys_only = rng.chance(5);
            request.count_only = rng.chance(8);
            let answer = reader.range(&request).map(|response| {
                assert_eq!(response.header.unwrap().revision, self.model.current);
                (response.kvs, response.more, response.count)
            });
            assert_eq!(answer, self.model.range(&request), "{request:?}");
        }
    }

    /// Checks that a range streamed in small chunks equals a single response.
    fn check_streams(&self, rng: &mut Rng) {
        let (key, range_end) = rng.range();
        let limit = rng.below(30) as i64;
        let request = RangeRequest {
            key,
            range_end,
            limit,
            sort_target: if rng.chance(4) {
                SortTarget::Mod
            } else {
                SortTarget::Key
            }
            .into(),
            ..RangeRequest::default()
        };
        let reader = self.store.reader();
        let (mut parts, mut rest) = (Vec::new(), super::RangeStream::new(request.clone(), 200).ok());
        while let Some(stream) = rest {
            let chunk;
            (chunk, rest) = stream.read(&reader.view()).unwrap();
            let crate::apply::Response::Range(part) = chunk.load().unwrap().into() else {
                panic!("not a range")
            };
            parts.push(part);
        }
        let (last, others) = parts.split_last().unwrap();
        assert!(
            others
                .iter()
                .all(|part| part.header.is_none() && part.count == 0 && !part.more)
        );
        let kvs: Vec<_> = parts.iter().flat_map(|part| part.kvs.clone()).collect();
        let whole = reader.range(&request).unwrap();
        assert_eq!(
            (kvs, last.more, last.count, last.header),
            (whole.kvs, whole.more, whole.count, whole.header)
        );
    }
}

fn everything() -> RangeRequest {
    RangeRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        ..RangeRequest::default()
    }
}

mod crash;
mod ranges;
mod watches;
