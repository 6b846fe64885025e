//! Sends the same requests to etcd and to this store, and compares the stored records and the hashes.

use std::process::{Command, Stdio};

use disk::RealDisk;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

use state_machine::backend::{Backend, Options};
use state_machine::mvcc::{CompactionStatus, KeyRange, Store};
use state_machine::schema::{Bucket, FINISHED_COMPACT, SCHEDULED_COMPACT};
use state_machine::txn;
use test_support::{Etcd, tool};

/// A deterministic xorshift generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % n
    }

    fn chance(&mut self, one_in: u64) -> bool {
        self.below(one_in) == 0
    }
}

/// Extracts hash, hash revision and compact revision from the JSON output of `hashkv`.
fn hash_in(json: &str) -> (u32, i64, i64) {
    let value: serde_json::Value = serde_json::from_str(json).unwrap();
    let one = value
        .get(0)
        .map_or(&value, |first| first.get("HashKV").unwrap_or(first));
    let number = |name: &str| one.get(name).and_then(serde_json::Value::as_i64).unwrap_or(0);
    let revision = if one.get("hash_revision").is_some() {
        "hash_revision"
    } else {
        "hashRevision"
    };
    let compact = if one.get("compact_revision").is_some() {
        "compact_revision"
    } else {
        "compactRevision"
    };
    (number("hash") as u32, number(revision), number(compact))
}

/// Creates a transaction without compares, as a request and as input for etcdctl.
fn random_txn(rng: &mut Rng) -> (TxnRequest, String) {
    let mut request = TxnRequest::default();
    let mut text = String::from("\n");
    let mut used = std::collections::BTreeSet::new();
    for _ in 0..1 + rng.below(40) {
        let n = rng.below(60);
        if !used.insert(n) {
            continue;
        }
        let key = format!("key{n:02}");
        let op = if rng.chance(3) {
            text += &format!("del {key}\n");
            Request::RequestDeleteRange(DeleteRangeRequest {
                key: key.into(),
                ..DeleteRangeRequest::default()
            })
        } else {
            let value = format!("value{}", rng.below(1_000_000));
            text += &format!("put {key} {value}\n");
            Request::RequestPut(PutRequest {
                key: key.into(),
                value: value.into(),
                ..PutRequest::default()
            })
        };
        request.success.push(RequestOp { request: Some(op) });
    }
    (request, text + "\n\n")
}

#[test]
#[ignore = "needs etcd"]
fn records_and_hashes_match_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(&dir.path().join("etcd"), &["--max-txn-ops=1000"]);
    let ours = dir.path().join("ours");
    let mut backend = Backend::open(RealDisk, &ours, Options::default()).unwrap();
    let (mut store, _) = Store::open(&backend).unwrap();
    let reader = store.reader();
    let mut rng = Rng(0xE7CD);
    let mut compared = 0;
    for round in 0..90 {
        let (request, text) = random_txn(&mut rng);
        etcd.txn(&text);
        let mut write = store.write(&mut backend);
        txn::txn(&mut write, &request, &|_| false).unwrap();
        let current = write.end();
        if rng.chance(12) {
            let at = current - rng.below(8) as i64;
            if at > store.compact_revision().max(1) {
                etcd.ctl(&["compact", "--physical", &at.to_string()]);
                store.compact(&mut backend, at).unwrap();
                while store.compact_step(&mut backend, 13).unwrap() != CompactionStatus::Idle {}
            }
        }
        if round % 15 == 14 {
            backend.commit().unwrap();
            let compacted = store.compact_revision();
            for rev in [0, current, current - 3, compacted, compacted + 1] {
                if rev < compacted || rev < 0 || rev > current {
                    continue;
                }
                let theirs = etcd.ctl(&["endpoint", "hashkv", "--rev", &rev.to_string(), "-w", "json"]);
                let hash = reader.hash_kv(rev).unwrap().0;
                assert_eq!(
                    (hash.hash, hash.revision, hash.compact_revision),
                    hash_in(&theirs),
                    "at {rev}: {theirs}"
                );
                compared += 1;
            }
        }
    }
    assert!(compared >= 20, "only {compared} hashes compared");
    assert!(store.compact_revision() > 1, "there was no compaction");
    // Opening etcd's own file must result in the same store.
    let theirs = etcd.stop().join("member/snap/db");
    let theirs = Backend::open(RealDisk, &theirs, Options::default()).unwrap();
    let records = |backend: &Backend<RealDisk>| backend.scan(Bucket::Key, b"", None, 0).unwrap();
    assert_eq!(records(&backend), records(&theirs));
    for mark in [SCHEDULED_COMPACT, FINISHED_COMPACT] {
        assert_eq!(
            backend.get(Bucket::Meta, mark).unwrap(),
            theirs.get(Bucket::Meta, mark).unwrap()
        );
    }
    let (their_store, _) = Store::open(&theirs).unwrap();
    let (compacted, current) = (store.compact_revision(), store.current_revision());
    assert_eq!(
        (their_store.compact_revision(), their_store.current_revision()),
        (compacted, current)
    );
    for rev in compacted..=current {
        let view = |store: &Store<RealDisk>| store.reader().view().hash_kv(rev).unwrap();
        assert_eq!(view(&store), view(&their_store), "at {rev}");
    }
    // etcdutl must be able to read our file, after its lock has been released.
    drop((backend, store, reader));
    let output = Command::new(tool("etcdutl"))
        .args([
            "hashkv",
            ours.to_str().unwrap(),
            "--rev",
            &current.to_string(),
            "-w",
            "json",
        ])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "etcdutl cannot read our file: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let hash = their_store.reader().view().hash_kv(current).unwrap();
    assert_eq!(hash_in(&text).0, hash.hash, "{text}");
}

/// `etcdutl snapshot restore --bump-revision --mark-compacted` writes a record without a key and a compaction revision
/// above all records.
#[test]
#[ignore = "needs etcd"]
fn opens_a_database_with_a_bumped_revision() {
    let dir = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(&dir.path().join("etcd"), &["--max-txn-ops=1000"]);
    let mut rng = Rng(0xB0B);
    for _ in 0..10 {
        etcd.txn(&random_txn(&mut rng).1);
    }
    let (snapshot, restored) = (dir.path().join("snapshot"), dir.path().join("restored"));
    etcd.ctl(&["snapshot", "save", snapshot.to_str().unwrap()]);
    etcd.stop();
    let status = Command::new(tool("etcdutl"))
        .args(["snapshot", "restore", snapshot.to_str().unwrap()])
        .args(["--data-dir", restored.to_str().unwrap()])
        .args(["--bump-revision", "1000", "--mark-compacted"])
        .stderr(Stdio::null())
        .status()
        .unwrap();
    assert!(status.success());
    let db = restored.join("member/snap/db");
    let theirs = Command::new(tool("etcdutl"))
        .args(["hashkv", db.to_str().unwrap(), "-w", "json"])
        .output()
        .unwrap();
    let theirs = hash_in(std::str::from_utf8(&theirs.stdout).unwrap());
    let mut backend = Backend::open(RealDisk, &db, Options::default()).unwrap();
    let (mut store, _) = Store::open(&backend).unwrap();
    let bumped = 11 + 1000;
    assert_eq!((store.current_revision(), store.compact_revision()), (bumped, bumped));
    let hash = store.reader().view().hash_kv(0).unwrap();
    assert_eq!((hash.hash, hash.revision, hash.compact_revision), theirs);
    // The scheduled compaction must remove neither visible keys nor the record without a key.
    let visible = store.reader().view().all_without_values(KeyRange::From(b"\0"));
    while store.compact_step(&mut backend, 10).unwrap() != CompactionStatus::Idle {}
    assert_eq!(store.reader().view().all_without_values(KeyRange::From(b"\0")), visible);
    assert_eq!(store.reader().view().hash_kv(0).unwrap().hash, hash.hash);
    let records = backend.scan(Bucket::Key, b"", None, 0).unwrap();
    assert!(records.last().unwrap().1.is_empty());
    assert_eq!(records.len(), visible.len() + 1);
}
