//! The size of an aged file, relative to its records. `e2e ageing` compares the same workloads with etcd.

use std::collections::HashMap;
use std::path::Path;

use bolt::{Db, Options};
use bytes::Bytes;
use disk::MemoryDisk;
use test_support::ageing::{Kind, VALUE_BYTES_MAX, Workload};

use crate::support::assert_consistent;

/// What a record of the key history has besides its value.
const RECORD_BYTES: usize = 30;

/// A revision with the size of its record, or `None` to delete it.
type Change = (u64, Option<usize>);

fn open() -> Db<MemoryDisk> {
    let options = Options {
        fill_percent: 0.9,
        ..Options::default()
    };
    Db::open(MemoryDisk::new(1), Path::new("/db"), options).unwrap()
}

fn commit(db: &Db<MemoryDisk>, changes: impl IntoIterator<Item = Change>) {
    static ZEROS: [u8; RECORD_BYTES + VALUE_BYTES_MAX] = [0; RECORD_BYTES + VALUE_BYTES_MAX];
    let pairs = changes.into_iter().map(|(revision, len)| {
        let value = len.map(|len| Bytes::from_static(&ZEROS[..len]));
        (Bytes::copy_from_slice(&revision.to_be_bytes()), value)
    });
    let mut tx = db.write().unwrap();
    tx.create_bucket(b"key").unwrap();
    tx.write_all(b"key", pairs).unwrap();
    tx.commit().unwrap();
}

/// The largest sizes during a workload.
#[derive(Debug, Default)]
struct Peak {
    file: f64,
    in_use: f64,
    /// Those that a long read can see count twice, because their pages may have been copied.
    records: f64,
}

fn age(db: &Db<MemoryDisk>, workload: &Workload, compactions: usize) -> Peak {
    let (mut revision, mut latest, mut due) = (1 << 32, HashMap::new(), Vec::new());
    let (mut peak, mut stored, mut pinned, mut reader) = (Peak::default(), 0, 0, None);
    for round in workload.rounds().take(compactions) {
        if round.has_reader != reader.is_some() {
            reader = round.has_reader.then(|| db.read().unwrap());
            pinned = if round.has_reader { stored } else { 0 };
        }

        let (mut records, mut replaced) = (Vec::new(), Vec::new());
        for (key, value_bytes) in round.writes {
            let len = RECORD_BYTES + value_bytes.unwrap_or(0);
            (revision, stored) = (revision + 1, stored + len);
            records.push((revision, Some(len)));
            replaced.extend(latest.remove(&key));
            match value_bytes {
                Some(_) => latest.extend([(key, (revision, len))]),
                None => replaced.push((revision, len)),
            }
        }
        for batch in records.chunks(workload.writes_per_commit) {
            commit(db, batch.iter().copied());
        }
        peak.records = peak.records.max((stored + pinned) as f64);
        peak.in_use = peak.in_use.max(db.size_in_use() as f64);

        let dropped = std::mem::replace(&mut due, replaced);
        stored -= dropped.iter().map(|(_, len)| len).sum::<usize>();
        commit(db, dropped.into_iter().map(|(revision, _)| (revision, None)));
        peak.file = peak.file.max(db.size() as f64);
    }
    assert_consistent(db, "after ageing");
    eprintln!(
        "XX {} {:.2} {:.2} {peak:?}",
        workload.seed,
        peak.file / peak.records,
        peak.in_use / peak.records
    );
    peak
}

/// Small values that live long can end up in the gaps that the large ones need.
fn slow_small_and_fast_large_values() -> Workload {
    let kind = |keys, value_bytes, updates| Kind {
        keys,
        value_bytes,
        updates,
    };
    Workload {
        seed: 1,
        kinds: vec![
            kind(600, 800..=800, 10.0),
            kind(600, 2000..=2000, 10.0),
            kind(600, 5000..=5000, 10.0),
            kind(100, 600..=600, 100.0),
            kind(3, 20_000..=100_000, 3.0),
        ],
        writes_per_commit: 1000,
        deletions: 0.0,
        long_reads: 0.0,
    }
}

#[test]
fn large_values_find_gaps_among_long_lived_small_ones() {
    let peak = age(&open(), &slow_small_and_fast_large_values(), 200);
    assert!(peak.in_use < 1.35 * peak.records, "{peak:?}");
    assert!(peak.file < 1.35 * peak.in_use, "{peak:?}");
}

#[test]
fn random_workloads_need_less_than_twice_their_records() {
    for workload in (0..6).map(Workload::random) {
        let peak = age(&open(), &workload, 60);
        assert!(peak.file < 2.0 * peak.records, "{peak:?} after {workload:?}");
    }
}

#[test]
fn file_with_many_short_gaps_stops_growing() {
    let (db, workload) = (open(), slow_small_and_fast_large_values());
    // Each record has its own page. The deletions leave gaps of 8 pages, and one of 2 MB for the large values.
    commit(&db, (0..5000).map(|revision| (revision, Some(4000))));
    let dropped = (0..4999).filter(|revision| revision % 9 != 0 || *revision < 500);
    commit(&db, dropped.map(|revision| (revision, None)));

    let before = db.size() as f64;
    let peak = age(&db, &workload, 60);
    assert!(peak.file <= before, "{peak:?} after {before} bytes");
}

#[test]
fn records_share_pages_once_the_values_between_them_are_deleted() {
    let db = open();
    let len = |revision| if revision % 2 == 0 { 100 } else { 70_000 };
    commit(&db, (0..100).map(|revision| (revision, Some(len(revision)))));
    commit(&db, (1..100).step_by(2).map(|revision| (revision, None)));
    assert!(db.size_in_use() <= 8 * 4096, "{} bytes", db.size_in_use());
}
