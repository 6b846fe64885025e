//! Checks that etcd and its tools can use our files and vice versa.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use crate::support::{Model, assert_consistent, contents};
use bolt::{Db, Options};
use disk::RealDisk;
use test_support::{Etcd, run, tool};

fn etcdutl(arguments: &[&str]) -> String {
    run(Command::new(tool("etcdutl")).args(arguments))
}

/// The value of a field in flat JSON.
fn field<'a>(json: &'a str, name: &str) -> &'a str {
    let at = json
        .find(&format!("\"{name}\":"))
        .unwrap_or_else(|| panic!("{name} in {json}"));
    let value = &json[at + name.len() + 3..];
    value[..value.find([',', '}']).unwrap()].trim_matches('"')
}

fn open(path: &Path, options: Options) -> Db<RealDisk> {
    Db::open(RealDisk, path, options).unwrap()
}

fn varint(number: u8, mut value: u64, out: &mut Vec<u8>) {
    out.push(number << 3);
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// A revision of a key in the format of etcd's mvcc package.
fn revision(main: u64, value: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let name = format!("key-{main}");
    let mut record = vec![0x0a, name.len() as u8];
    record.extend(name.as_bytes());
    varint(2, main, &mut record);
    varint(3, main, &mut record);
    varint(4, 1, &mut record);
    record.push(0x2a);
    let mut len = Vec::new();
    varint(0, value.len() as u64, &mut len);
    record.extend(&len[1..]);
    record.extend(value);
    ([&main.to_be_bytes()[..], b"_", &0u64.to_be_bytes()].concat(), record)
}

const BUCKETS: [&[u8]; 10] = [
    b"alarm",
    b"auth",
    b"authRoles",
    b"authUsers",
    b"cluster",
    b"key",
    b"lease",
    b"members",
    b"members_removed",
    b"meta",
];

fn fill(db: &Db<RealDisk>, revisions: std::ops::Range<u64>) {
    let mut tx = db.write().unwrap();
    for name in BUCKETS {
        tx.create_bucket(name).unwrap();
    }
    tx.set_fill_percent(b"key", 0.9).unwrap();
    for main in revisions.clone() {
        let (key, record) = revision(main, &vec![b'v'; main as usize * 37 % 5000]);
        tx.put(b"key", &key, &record).unwrap();
    }
    tx.put(b"meta", b"consistent_index", &revisions.end.to_be_bytes())
        .unwrap();
    tx.put(b"meta", b"term", &1u64.to_be_bytes()).unwrap();
    tx.put(b"meta", b"storageVersion", b"3.7.0").unwrap();
    tx.put(b"meta", b"confState", br#"{"voters":[1],"auto_leave":false}"#)
        .unwrap();
    tx.commit().unwrap();
}

#[test]
#[ignore = "needs etcd"]
fn etcdutl_reads_our_files() {
    for page_size in [4096, 16384] {
        let dir = tempfile::tempdir().unwrap();
        let snap = dir.path().join("member/snap");
        std::fs::create_dir_all(&snap).unwrap();
        let path = snap.join("db");
        let options = Options {
            page_size,
            ..Options::default()
        };
        let db = open(&path, options.clone());
        for batch in 0..20 {
            fill(&db, 2 + batch * 100..102 + batch * 100);
        }
        drop(db);
        let file = path.to_str().unwrap();
        let status = || etcdutl(&["snapshot", "status", file, "-w", "json"]);
        let hash_kv = || etcdutl(&["hashkv", file, "-w", "json"]);
        let before = (status(), hash_kv());
        assert_eq!(field(&before.0, "revision"), "2001");
        assert_eq!(field(&before.0, "totalKey"), "2000");

        // Delete, rewrite and compact: the contents and hashes must not change.
        let db = open(&path, options.clone());
        let mut tx = db.write().unwrap();
        for main in 2..1500 {
            tx.delete(b"key", &revision(main, b"").0).unwrap();
        }
        tx.commit().unwrap();
        for batch in 0..20 {
            fill(&db, 2 + batch * 100..102 + batch * 100);
        }
        while !db.compact_step(200).unwrap().done {}
        assert_consistent(&db, "compacted");
        assert_eq!(db.size(), std::fs::metadata(&path).unwrap().len());
        let expected = contents(&db.read().unwrap());
        drop(db);
        let after = (status(), hash_kv());
        assert_eq!(field(&after.0, "hash"), field(&before.0, "hash"));
        assert_eq!(after.1, before.1);

        // etcdutl can defragment the file, and we can read the result.
        etcdutl(&["defrag", "--data-dir", dir.path().to_str().unwrap()]);
        let db = open(&path, options);
        assert_consistent(&db, "defragmented by etcdutl");
        assert_eq!(contents(&db.read().unwrap()), expected);
    }
}

#[test]
#[ignore = "needs etcd"]
fn etcd_and_bolt_alternate_on_the_same_file() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    let path = data_dir.join("member/snap/db");
    let mut expected = BTreeMap::new();
    for turn in 0..3 {
        let etcd = Etcd::start(&data_dir, &[]);
        for i in 0..30 {
            let (key, value) = (format!("{turn}/{i}"), "v".repeat(1 + i * 300 % 7000));
            etcd.ctl(&["put", &key, &value]);
            expected.insert(key, value);
        }
        etcd.ctl(&["del", &format!("{turn}/7")]);
        expected.remove(&format!("{turn}/7"));
        let count = etcd.ctl(&["get", "", "--prefix", "--count-only", "-w", "fields"]);
        assert!(count.contains(&format!("\"Count\" : {}", expected.len())), "{count}");
        if turn == 1 {
            etcd.ctl(&["compact", "50", "--physical"]);
        }
        etcd.stop();

        let db = open(&path, Options::default());
        assert_consistent(&db, "written by etcd");
        let found: Model = contents(&db.read().unwrap());
        assert_eq!(found.keys().map(|name| &name[..]).collect::<Vec<_>>(), BUCKETS);
        let values: Vec<_> = found[&b"key"[..]].values().collect();
        for (key, value) in &expected {
            let holds = |record: &&bytes::Bytes| {
                record.windows(key.len()).any(|part| part == key.as_bytes()) && record.ends_with(value.as_bytes())
            };
            assert!(values.iter().copied().any(|record| holds(&record)), "{key}");
        }
        // Move and rewrite all pages, which etcd must not notice.
        let mut tx = db.write().unwrap();
        tx.create_bucket(b"test").unwrap();
        for i in 0..500u32 {
            tx.put(b"test", &i.to_be_bytes(), &[1; 300]).unwrap();
        }
        tx.commit().unwrap();
        let mut tx = db.write().unwrap();
        tx.delete_bucket(b"test").unwrap();
        tx.commit().unwrap();
        while !db.compact_step(100).unwrap().done {}
        assert_consistent(&db, "after rewriting all pages");
        assert_eq!(contents(&db.read().unwrap()), found);
    }
    let etcd = Etcd::start(&data_dir, &[]);
    for (key, value) in &expected {
        assert_eq!(etcd.ctl(&["get", key, "--print-value-only"]).trim_end(), value, "{key}");
    }
    etcd.ctl(&["defrag"]);
    etcd.stop();
    assert_consistent(&open(&path, Options::default()), "defragmented by etcd");
}
