//! Tests of online compaction, also with concurrent readers and writers.

use std::path::Path;

use crate::support::{Model, Random, assert_consistent, contents, file_len};
use bolt::{Db, Options, Progress, WriteTx};
use disk::{Disk, MemoryDisk};

fn open(disk: &MemoryDisk) -> Db<MemoryDisk> {
    Db::open(disk.clone(), Path::new("/db"), Options::default()).unwrap()
}

/// Fills a database with revisions, some of them large, and deletes all except every `keep`-th.
fn fill<D: Disk>(db: &Db<D>, revisions: u64, keep: u64) {
    let mut random = Random::new(1);
    for from in (0..revisions).step_by(1000) {
        let mut tx = db.write().unwrap();
        tx.create_bucket(b"key").unwrap();
        tx.set_fill_percent(b"key", 0.9).unwrap();
        for i in from..from + 1000 {
            let len = if i % 50 == 0 { 9000 } else { 100 + random.below(300) };
            tx.put(b"key", &i.to_be_bytes(), &vec![i as u8; len]).unwrap();
        }
        tx.create_bucket(b"meta").unwrap();
        tx.put(b"meta", b"at", &from.to_be_bytes()).unwrap();
        tx.commit().unwrap();
    }
    for from in (0..revisions).step_by(1000) {
        let mut tx = db.write().unwrap();
        for i in (from..from + 1000).filter(|i| i % keep != 0) {
            tx.delete(b"key", &i.to_be_bytes()).unwrap();
        }
        tx.commit().unwrap();
    }
}

fn finish<D: Disk>(db: &Db<D>, budget: u64, mut between: impl FnMut()) -> Vec<Progress> {
    let mut steps = Vec::new();
    loop {
        let step = db.compact_step(budget).unwrap();
        steps.push(step);
        if step.done {
            return steps;
        }
        assert!(steps.len() < 10_000, "compaction does not end: {step:?}");
        between();
    }
}

#[test]
fn shrinks_sparse_file() {
    for (keep, budget) in [(3, 100), (20, 7), (1000, 1_000_000)] {
        let disk = MemoryDisk::new(1);
        let db = open(&disk);
        fill(&db, 20_000, keep);
        let before = contents(&db.read().unwrap());
        let (size, in_use) = (db.size(), db.size_in_use());
        let steps = finish(&db, budget, || ());
        assert_consistent(&db, "compacted");
        assert_eq!(contents(&db.read().unwrap()), before);
        let most = steps.iter().map(|step| step.moved_pages).max().unwrap();
        assert!(
            most <= budget + 300,
            "a step moved {most} pages on a budget of {budget}"
        );
        assert!(db.size() < size / 2, "keep {keep}: {size} shrunk only to {}", db.size());
        assert!(db.size_in_use() <= in_use);
        assert!(
            db.size() < db.size_in_use() * 5 / 4 + (200 << 10),
            "{} bytes for {} bytes in use",
            db.size(),
            db.size_in_use()
        );
        assert_eq!(file_len(&disk, Path::new("/db")), db.size());
        drop(db);
        let db = open(&disk);
        assert_consistent(&db, "reopened");
        assert_eq!(contents(&db.read().unwrap()), before);
    }
}

#[test]
fn pairs_large_values_that_have_lost_their_neighbours() {
    let db = open(&MemoryDisk::new(1));
    let mut tx = db.write().unwrap();
    tx.create_bucket(b"key").unwrap();
    (0..2000_u64).for_each(|i| tx.put(b"key", &i.to_be_bytes(), &[1; 4500]).unwrap());
    tx.commit().unwrap();
    let mut tx = db.write().unwrap();
    (0..1000_u64).for_each(|i| tx.delete(b"key", &(2 * i).to_be_bytes()).unwrap());
    tx.commit().unwrap();
    finish(&db, 100, || ());
    assert_consistent(&db, "compacted");
    // etcd's defragmentation leaves three pages per pair.
    assert!(db.size() / 4096 <= 1650, "{} pages", db.size() / 4096);
}

#[test]
fn joins_gaps_that_are_too_short_for_the_last_values() {
    let db = open(&MemoryDisk::new(1));
    let mut random = Random::new(2);
    let is_large = |revision: &u64| revision.is_multiple_of(100);
    for revisions in [0..10_000_u64, 10_000..11_000] {
        let large_len = if revisions.start == 0 { 60_000 } else { 500_000 };
        let mut tx = db.write().unwrap();
        tx.create_bucket(b"key").unwrap();
        tx.set_fill_percent(b"key", 0.9).unwrap();
        for revision in revisions {
            let len = if is_large(&revision) {
                large_len
            } else {
                100 + random.below(1000)
            };
            tx.put(b"key", &revision.to_be_bytes(), &vec![revision as u8; len])
                .unwrap();
        }
        tx.commit().unwrap();
    }
    let mut tx = db.write().unwrap();
    for revision in (0..10_000).filter(is_large) {
        tx.delete(b"key", &revision.to_be_bytes()).unwrap();
    }
    tx.commit().unwrap();

    let (before, size) = (contents(&db.read().unwrap()), db.size());
    // Growth could raise the NOSPACE alarm, or fill the disk.
    finish(&db, 64, || assert!(db.size() <= size));

    assert_consistent(&db, "compacted");
    assert_eq!(contents(&db.read().unwrap()), before);
    let (size, in_use) = (db.size(), db.size_in_use());
    assert!(size < in_use + in_use / 15, "{size} bytes for {in_use} in use");
}

#[test]
fn readers_delay_truncation() {
    let db = open(&MemoryDisk::new(1));
    fill(&db, 10_000, 10);
    let reader = db.read().unwrap();
    let before = contents(&reader);
    let size = db.size();
    finish(&db, 50, || ());
    assert_consistent(&db, "with a reader");
    assert_eq!(contents(&reader), before);
    let image: usize = reader.stream(65536).map(|chunk| chunk.unwrap().len()).sum();
    assert_eq!(image as u64, reader.size());
    drop(reader);
    finish(&db, 50, || ());
    assert!(
        db.size() < size && db.size() < db.size_in_use() * 5 / 4,
        "{size} shrunk only to {} for {} in use",
        db.size(),
        db.size_in_use()
    );
    assert_eq!(contents(&db.read().unwrap()), before);
}

#[test]
fn writers_run_between_steps() {
    let db = open(&MemoryDisk::new(1));
    fill(&db, 10_000, 4);
    let mut model: Model = contents(&db.read().unwrap());
    let mut random = Random::new(9);
    finish(&db, 20, || {
        let mut tx = db.write().unwrap();
        for _ in 0..20 {
            let key = (random.below(12_000) as u64).to_be_bytes();
            let entries = model.get_mut(&b"key"[..]).unwrap();
            if random.chance(50) {
                let value = vec![1; random.below(2000)];
                tx.put(b"key", &key, &value).unwrap();
                entries.insert(key.to_vec().into(), value.into());
            } else {
                tx.delete(b"key", &key).unwrap();
                entries.remove(&key[..]);
            }
        }
        tx.commit().unwrap();
    });
    assert_consistent(&db, "compacted with a concurrent writer");
    assert_eq!(contents(&db.read().unwrap()), model);
}

#[test]
fn writers_do_not_refill_the_end_of_the_file() {
    let db = open(&MemoryDisk::new(1));
    fill(&db, 20_000, 10);
    let (size, mut revision) = (db.size(), 20_000_u64);
    finish(&db, 20, || {
        let mut tx = db.write().unwrap();
        revision += 1;
        tx.put(b"key", &revision.to_be_bytes(), &[1; 500]).unwrap();
        tx.commit().unwrap();
    });
    assert!(
        db.size() < db.size_in_use() * 5 / 4,
        "{size} to {}, {} in use",
        db.size(),
        db.size_in_use()
    );
}

/// etcd's TestAlarm: a quota of 13 pages is exceeded, and must have room again after a compaction and a defragmentation.
#[test]
fn small_file_shrinks_whatever_its_layout() {
    for seed in 0..200 {
        let db = open(&MemoryDisk::new(1));
        let mut random = Random::new(seed);
        let mut index = 0_u64;
        let mut commit = |change: &dyn Fn(&mut WriteTx<'_, MemoryDisk>)| {
            let mut tx = db.write().unwrap();
            tx.create_bucket(b"key").unwrap();
            tx.set_fill_percent(b"key", 0.9).unwrap();
            tx.create_bucket(b"meta").unwrap();
            index += 1;
            tx.put(b"meta", b"index", &index.to_be_bytes()).unwrap();
            change(&mut tx);
            tx.commit().unwrap();
        };
        commit(&|tx| tx.put(b"key", &0_u64.to_be_bytes(), &[1; 64]).unwrap());
        let mut revisions = 1_u64;
        while db.size() < 12 * 4096 {
            let batch = revisions..revisions + 1 + random.below(6) as u64;
            revisions = batch.end;
            commit(&|tx| {
                for revision in batch.clone() {
                    tx.put(b"key", &revision.to_be_bytes(), &[2; 4096]).unwrap();
                }
            });
        }
        (0..random.below(3)).for_each(|_| commit(&|_| ()));
        commit(&|tx| (1..revisions - 1).for_each(|revision| tx.delete(b"key", &revision.to_be_bytes()).unwrap()));
        let before = contents(&db.read().unwrap());
        finish(&db, 64, || ());
        assert_consistent(&db, "compacted");
        assert_eq!(contents(&db.read().unwrap()), before);
        // The alarm is disarmed by a commit of its own.
        for _ in 0..3 {
            assert!(db.size() < 13 * 4096, "seed {seed}: {} pages", db.size() / 4096);
            commit(&|_| ());
        }
    }
}
