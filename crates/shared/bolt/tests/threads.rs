//! Concurrent writers, readers, compaction and snapshot streams: each reader must see exactly one commit.

use crate::support;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::assert_consistent;
use bolt::{Db, Options};
use disk::MemoryDisk;

const KEYS: u32 = 400;

/// Each commit writes its own number to all keys, so that mixed snapshots can be detected.
fn commit(db: &Db<MemoryDisk>, round: u32) {
    let mut tx = db.write().unwrap();
    tx.create_bucket(b"key").unwrap();
    for i in 0..KEYS {
        if (i + round).is_multiple_of(5) {
            tx.delete(b"key", &i.to_be_bytes()).unwrap();
        } else {
            let len = 4 + (i + round) as usize % 700;
            tx.put(b"key", &i.to_be_bytes(), &round.to_be_bytes().repeat(len.div_ceil(4)))
                .unwrap();
        }
    }
    tx.commit().unwrap();
}

fn verify(tx: &bolt::ReadTx<MemoryDisk>) -> u32 {
    let bucket = tx.bucket(b"key").unwrap().unwrap();
    let mut cursor = bucket.cursor();
    let mut item = cursor.first().unwrap();
    let mut seen = None;
    let mut count = 0;
    while let Some((_, value)) = item {
        for word in value.chunks_exact(4) {
            let round = u32::from_be_bytes(word.try_into().unwrap());
            assert_eq!(*seen.get_or_insert(round), round, "the snapshot mixes two commits");
        }
        count += 1;
        item = cursor.next().unwrap();
    }
    assert_eq!(count, KEYS * 4 / 5);
    seen.unwrap()
}

#[test]
fn concurrent_snapshots_are_consistent() {
    let options = Options {
        cache_bytes: 256 << 10,
        growth_bytes: 1 << 20,
        ..Options::default()
    };
    let db = Db::open(MemoryDisk::new(1), Path::new("/db"), options).unwrap();
    commit(&db, 0);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for reader in 0..3 {
            let (db, done) = (&db, &done);
            scope.spawn(move || {
                let mut last = 0;
                let mut old = db.read().unwrap();
                let mut turn = 0;
                while !done.load(Ordering::Relaxed) {
                    turn += 1;
                    let tx = db.read().unwrap();
                    let round = verify(&tx);
                    assert!(round >= last, "snapshots must not go back in time");
                    last = round;
                    verify(&old);
                    if turn % (3 + reader) == 0 {
                        old = tx;
                    }
                }
            });
        }
        let (db, done) = (&db, &done);
        scope.spawn(move || {
            while !done.load(Ordering::Relaxed) {
                let tx = db.read().unwrap();
                let image: Vec<u8> = tx.stream(40_000).flat_map(|chunk| chunk.unwrap()).collect();
                let disk = MemoryDisk::new(2);
                support::write_file(&disk, Path::new("/copy"), &image);
                let copy = Db::open(disk, Path::new("/copy"), Options::default()).unwrap();
                assert_consistent(&copy, "the streamed file");
                assert_eq!(verify(&copy.read().unwrap()), verify(&tx));
            }
        });
        for round in 1..150 {
            commit(db, round);
            db.compact_step(30).unwrap();
        }
        done.store(true, Ordering::Relaxed);
    });
    assert_consistent(&db, "at the end");
    assert_eq!(verify(&db.read().unwrap()), 149);
}
