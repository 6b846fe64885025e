//! Compares random operations, commits and reopenings with a map of maps.

use crate::support;
use std::collections::BTreeMap;

use crate::support::{Model, Random, assert_consistent, compare, contents};
use bolt::{Db, Options};
use bytes::Bytes;
use disk::{MemoryDisk, RealDisk};

fn run(seed: u64, commits: usize, page_size: usize) {
    let (disk, path) = (MemoryDisk::new(seed), std::path::Path::new("/db"));
    let options = Options {
        page_size,
        cache_bytes: 1 << 20,
        ..Options::default()
    };
    let open = || Db::open(disk.clone(), path, options.clone()).unwrap();
    let mut random = Random::new(seed);
    let mut db = open();
    let mut model = Model::new();
    let mut readers: Vec<(bolt::ReadTx<MemoryDisk>, Model)> = Vec::new();
    for commit in 0..commits {
        let context = format!("seed {seed}, commit {commit}");
        let mut tx = db.write().unwrap();
        let mut next = model.clone();
        support::change(&mut random, &mut tx, &mut next, 300);
        if random.chance(10) {
            drop(tx);
        } else {
            let seen = tx.buckets().unwrap();
            assert_eq!(
                seen,
                next.keys().cloned().collect::<Vec<_>>(),
                "{context}: buckets within the transaction"
            );
            for name in seen {
                let bucket = tx.bucket(&name).unwrap().unwrap();
                assert_eq!(
                    support::entries(&bucket),
                    next[&name],
                    "{context}: within the transaction"
                );
            }
            tx.commit().unwrap();
            model = next;
        }
        assert_consistent(&db, &context);
        if random.chance(30) {
            let budget = 1 + random.below(300) as u64;
            for _ in 0..random.below(10) {
                db.compact_step(budget).unwrap();
                assert_consistent(&db, &format!("{context}, compacting"));
            }
        }
        let tx = db.read().unwrap();
        compare(&tx, &model, &mut random, &context);
        if random.chance(20) {
            readers.push((tx, model.clone()))
        } else {
            drop(tx)
        }
        for (tx, then) in &readers {
            assert_eq!(&contents(tx), then, "{context}: an old snapshot changed");
        }
        if random.chance(30) && !readers.is_empty() {
            readers.swap_remove(random.below(readers.len()));
        }
        if random.chance(10) {
            readers.clear();
            drop(db);
            db = open();
            assert_consistent(&db, &format!("{context}, reopened"));
            assert_eq!(contents(&db.read().unwrap()), model, "{context}: reopened");
        }
    }
    assert!(db.size_in_use() <= db.size() && db.size() <= support::file_len(&disk, path));
}

#[test]
fn behaves_like_a_map_of_maps() {
    for seed in 0..6 {
        let page_size = [512, 4096, 1024, 16384][seed as usize % 4];
        run(seed, 15, page_size);
    }
}

#[test]
fn sequential_inserts_fill_pages() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(RealDisk, &dir.path().join("db"), Options::default()).unwrap();
    let mut model: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    let mut bytes = 0;
    for batch in 0u64..40 {
        let mut tx = db.write().unwrap();
        tx.create_bucket(b"key").unwrap();
        tx.set_fill_percent(b"key", 0.9).unwrap();
        for i in 0..500 {
            let key = [&(batch * 500 + i).to_be_bytes()[..], b"_", &0u64.to_be_bytes()].concat();
            let value = vec![b'x'; 200];
            bytes += key.len() + value.len() + 16;
            tx.put(b"key", &key, &value).unwrap();
            model.insert(key.into(), value.into());
        }
        tx.commit().unwrap();
        assert_consistent(&db, "appending");
    }
    let tx = db.read().unwrap();
    assert_eq!(contents(&tx)[&b"key"[..]], model);
    assert!(
        db.size_in_use() < bytes as u64 * 5 / 4,
        "{} for {bytes} bytes",
        db.size_in_use()
    );
}

#[test]
fn previous_lookup_does_not_change_the_result() {
    let options = Options {
        cache_bytes: 0,
        growth_bytes: 0,
        ..Options::default()
    };
    let db = Db::open(MemoryDisk::new(0), std::path::Path::new("/db"), options).unwrap();
    let sizes = [0, 10, 4000, 4070, 9000, 40_000, 10, 13_000];
    let mut tx = db.write().unwrap();
    tx.create_bucket(b"b").unwrap();
    for (n, size) in (0..).zip(sizes) {
        tx.put(b"b", &[n], &vec![n; size]).unwrap();
    }
    tx.commit().unwrap();
    let tx = db.read().unwrap();
    let bucket = tx.bucket(b"b").unwrap().unwrap();
    for previous in 0..=8 {
        for (n, size) in (0..).zip(sizes) {
            bucket.get(&[previous]).unwrap();
            assert_eq!(bucket.get(&[n]).unwrap().unwrap(), vec![n; size]);
        }
        assert_eq!(bucket.get(b"missing").unwrap(), None);
    }
}
