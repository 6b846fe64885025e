//! Compares ranges, hashes, compactions and restarts with the model.

use super::*;
use crate::mvcc::LoadedStore;

#[test]
fn ranges_match_the_model() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let mut rng = Rng(0x5EED);
    let mut harness = Harness::new(&path);
    for round in 0..1200 {
        harness.write(&mut rng);
        if rng.chance(60) {
            let at = rng.below(harness.model.current as u64 + 2) as i64;
            let expected = match at {
                at if at <= harness.model.compacted => Err(Error::Compacted),
                at if at > harness.model.current => Err(Error::FutureRevision),
                _ => Ok(()),
            };
            assert_eq!(harness.store.compact(&mut harness.backend, at), expected);
            if expected.is_ok() {
                harness.model.compacted = at;
            }
        }
        if rng.chance(3) {
            // Compact in small steps, with reads and writes in between and in parallel.
            if let Some(job) = harness.store.compact_job(7) {
                let piece = std::thread::scope(|scope| {
                    let piece = scope.spawn(move || job.run().unwrap());
                    assert!(harness.store.compact_job(7).is_none() && harness.store.is_compacting());
                    harness.write(&mut rng);
                    piece.join().unwrap()
                });
                harness.store.compact_finish(&mut harness.backend, piece);
            }
        }
        if rng.chance(50) {
            harness.backend.commit().unwrap();
        }
        if round % 10 == 0 {
            harness.check_ranges(&mut rng, 10);
            harness.check_streams(&mut rng);
        }
        if rng.chance(200) {
            // Restart: committed data and unfinished compactions are recovered.
            harness.backend.commit().unwrap();
            drop(harness.store);
            drop(harness.backend);
            let (backend, store, leased) = open(&path);
            let live = harness.model.at(harness.model.current).into_values();
            let expected: store::LeasedKeys = live.filter(|kv| kv.lease != 0).map(|kv| (kv.key, kv.lease)).collect();
            assert_eq!(leased, expected);
            assert_eq!(store.current_revision(), harness.model.current);
            assert_eq!(store.compact_revision(), harness.model.compacted);
            (harness.backend, harness.store) = (backend, store);
        }
    }
    harness.check_ranges(&mut rng, 200);
    while harness.store.compact_step(&mut harness.backend, 50).unwrap() != CompactionStatus::Idle {}
    harness.check_ranges(&mut rng, 200);
    let live = harness.model.at(harness.model.current).len();
    assert_eq!(harness.store.reader().live_keys(), live);
}

#[test]
fn hash_is_independent_of_compaction_progress() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = Rng(77);
    let mut harness = Harness::new(&dir.path().join("db"));
    for _ in 0..300 {
        harness.write(&mut rng);
    }
    let reader = harness.store.reader();
    let current = harness.model.current;
    let before = reader.hash_kv(current - 10).unwrap().0;
    assert_eq!((before.compact_revision, before.revision), (-1, current - 10));
    harness.store.compact(&mut harness.backend, current - 100).unwrap();
    let fresh = reader.hash_kv(current - 10).unwrap().0;
    assert_ne!(fresh.hash, before.hash, "the lower bound has changed");
    while harness.store.compact_step(&mut harness.backend, 3).unwrap() == CompactionStatus::InProgress {
        assert_eq!(reader.hash_kv(current - 10).unwrap().0, fresh);
    }
    assert_eq!(reader.hash_kv(current - 10).unwrap().0, fresh);
    assert_eq!(reader.hash_kv(0).unwrap().0.revision, current);
    assert_eq!(reader.hash_kv(current - 101), Err(Error::Compacted));
    assert_eq!(reader.hash_kv(current + 1), Err(Error::FutureRevision));
    // The hash of the compaction includes the records that it removed, and is returned for its revision.
    let stored = reader.compaction_hashes();
    assert_eq!(stored.len(), 1);
    assert_eq!(reader.hash_kv(current - 100).unwrap(), (stored[0], current));
    assert_eq!((stored[0].compact_revision, stored[0].revision), (-1, current - 100));
}

#[test]
fn hash_of_an_empty_store_is_independent_of_compaction_progress() {
    for revisions_after_compaction in [0, 50] {
        let dir = tempfile::tempdir().unwrap();
        let (mut harness, mut rng) = (Harness::new(&dir.path().join("db")), Rng(5));
        (0..200).for_each(|_| harness.write(&mut rng));
        harness.delete_all();

        let (reader, current) = (harness.store.reader(), harness.model.current);
        let compacted = current - revisions_after_compaction;
        harness.store.compact(&mut harness.backend, compacted).unwrap();
        let first = reader.hash_kv(0).unwrap().0;
        while harness.store.compact_step(&mut harness.backend, 10).unwrap() != CompactionStatus::Idle {
            assert_eq!(reader.hash_kv(0).unwrap().0, first);
        }
        assert_eq!(reader.hash_kv(-1).unwrap().0, first);
    }
}

/// A member that is behind removes the same records as the others, and reports their hash of a compaction or none.
#[test]
fn waiting_compactions_are_merged_and_report_no_hash() {
    let run = |batches: &[&[i64]]| {
        let dir = tempfile::tempdir().unwrap();
        let (mut harness, mut rng) = (Harness::new(&dir.path().join("db")), Rng(7));
        (0..200).for_each(|_| harness.write(&mut rng));
        let mut finished = Vec::new();
        for batch in batches {
            for at in *batch {
                harness.store.compact(&mut harness.backend, *at).unwrap();
                let status = harness.store.compact_step(&mut harness.backend, 1).unwrap();
                assert_eq!(status, CompactionStatus::InProgress);
            }
            while harness.store.is_compacting() {
                let status = harness.store.compact_step(&mut harness.backend, 7).unwrap();
                if let CompactionStatus::Finished(revision) = status {
                    finished.push(revision);
                }
            }
        }
        let reader = harness.store.reader();
        (finished, reader.compaction_hashes(), reader.hash_all().unwrap())
    };

    let (_, hashes, content) = run(&[&[50], &[60], &[61], &[120], &[150]]);
    assert_eq!(hashes.len(), 5);
    let overlapping = run(&[&[50, 60], &[61, 120], &[150]]);
    assert_eq!(overlapping, (vec![50, 60, 61, 120, 150], hashes.clone(), content));
    let merged = run(&[&[50, 60, 61, 120], &[150]]);
    assert_eq!(merged, (vec![50, 120, 150], vec![hashes[0], hashes[4]], content));
    let merged_last = run(&[&[50, 60, 61, 120, 150]]);
    assert_eq!(merged_last, (vec![50, 150], vec![hashes[0]], content));
}

#[test]
fn stream_of_the_latest_revision_shows_one_state() {
    for revision in [0, -1] {
        let dir = tempfile::tempdir().unwrap();
        let (mut harness, mut rng) = (Harness::new(&dir.path().join("db")), Rng(5));
        while harness.model.live.len() < 15 {
            harness.write(&mut rng);
        }
        let request = RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            revision,
            ..RangeRequest::default()
        };
        let (reader, keys) = (harness.store.reader(), harness.model.live.len());

        let (_, rest) = RangeStream::new(request, 1 << 20)
            .unwrap()
            .read(&reader.view())
            .unwrap();
        harness.delete_all();
        let (last, _) = rest.unwrap().read(&reader.view()).unwrap();
        let crate::apply::Response::Range(last) = last.load().unwrap().into() else {
            panic!("not a range")
        };
        assert_eq!(last.count, keys as i64);
    }
}

/// etcd #17780, #6633.
#[test]
fn revision_survives_compaction_of_the_latest_deletion() {
    for finish in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        let (mut backend, mut store, _) = open(&path);
        let mut write = store.write(&mut backend);
        write.put("k".into(), "v".into(), 0);
        write.end();
        let mut write = store.write(&mut backend);
        write.delete_range(KeyRange::Key(b"k"));
        assert_eq!(write.end(), 3);
        let mut write = store.write(&mut backend);
        write.put("k".into(), "v".into(), 0);
        write.end();
        let mut write = store.write(&mut backend);
        write.delete_range(KeyRange::Key(b"k"));
        assert_eq!(write.end(), 5);
        store.compact(&mut backend, 5).unwrap();
        if finish {
            while store.compact_step(&mut backend, 1).unwrap() != CompactionStatus::Idle {}
        }
        backend.commit().unwrap();
        drop((backend, store));
        let (mut backend, mut store, _) = open(&path);
        assert_eq!((store.current_revision(), store.compact_revision()), (5, 5));
        assert_eq!(store.is_compacting(), !finish, "an interrupted compaction must resume");
        while store.compact_step(&mut backend, 1).unwrap() != CompactionStatus::Idle {}
        assert_eq!(
            store.reader().compaction_hashes(),
            [],
            "the hash is incomplete after a restart"
        );
        backend.commit().unwrap();
        drop((backend, store));
        let (_, store, _) = open(&path);
        assert_eq!((store.current_revision(), store.compact_revision()), (5, 5));
    }
}

#[test]
fn ignores_compaction_results_of_the_previous_database() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = Rng(11);
    let (mut harness, mut other) = (Harness::new(&dir.path().join("a")), Harness::new(&dir.path().join("b")));
    for _ in 0..50 {
        harness.write(&mut rng);
        other.write(&mut rng);
        other.write(&mut rng);
    }
    harness.backend.commit().unwrap();
    harness
        .store
        .compact(&mut harness.backend, harness.model.current)
        .unwrap();
    // Wait until records are deleted: the compaction revision is one write.
    while harness.backend.pending_ops() < 2 {
        assert_eq!(
            harness.store.compact_step(&mut harness.backend, 10),
            Ok(CompactionStatus::InProgress)
        );
    }
    let job = harness.store.compact_job(20).unwrap();
    harness.store.restore(LoadedStore::read(&other.backend).unwrap());
    let pending = other.backend.pending_ops();
    let piece = job.run().unwrap();
    assert_eq!(
        harness.store.compact_finish(&mut other.backend, piece),
        CompactionStatus::Idle
    );
    assert_eq!(
        other.backend.pending_ops(),
        pending,
        "deleted records of the other database"
    );
    assert!(!harness.store.is_compacting());
}

#[test]
fn view_survives_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = Rng(3);
    let mut harness = Harness::new(&dir.path().join("db"));
    for _ in 0..200 {
        harness.write(&mut rng);
    }
    harness.backend.commit().unwrap();
    let (view, all) = (
        harness.store.reader().view(),
        RangeRequest {
            revision: 50,
            ..everything()
        },
    );
    let before = view.range(&all).unwrap();
    harness
        .store
        .compact(&mut harness.backend, harness.model.current)
        .unwrap();
    while harness.store.compact_step(&mut harness.backend, 100).unwrap() != CompactionStatus::Idle {}
    harness.backend.commit().unwrap();
    assert_eq!(view.range(&all).unwrap(), before);
    assert_eq!(harness.store.reader().range(&all), Err(Error::Compacted));
}

#[test]
fn concurrent_readers_see_complete_transactions() {
    let dir = tempfile::tempdir().unwrap();
    let (mut backend, mut store, _) = open(&dir.path().join("db"));
    let done = std::sync::atomic::AtomicBool::new(false);
    let reader = store.reader();
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut last = 0;
                while !done.load(std::sync::atomic::Ordering::Relaxed) {
                    let response = reader.range(&everything()).unwrap();
                    let revision = response.header.unwrap().revision;
                    assert!(revision >= last);
                    last = revision;
                    // Each transaction writes all eight keys.
                    assert!(response.kvs.is_empty() || response.kvs.len() == 8);
                    for kv in &response.kvs {
                        assert_eq!(kv.mod_revision, revision);
                    }
                    assert_eq!(response.count as usize, response.kvs.len());
                }
            });
        }
        for round in 0..400 {
            let mut write = store.write(&mut backend);
            for key in 0..8 {
                write.put(format!("k{key}").into(), format!("{round}").into(), 0);
            }
            let revision = write.end();
            if round % 20 == 19 {
                store.compact(&mut backend, revision).unwrap();
            }
            store.compact_step(&mut backend, 30).unwrap();
            if round % 50 == 49 {
                backend.commit().unwrap();
            }
        }
        done.store(true, std::sync::atomic::Ordering::Relaxed);
    });
}
