//! The catalog finds the entries that a start would, while the log is written and after it was read again.

use std::ops::RangeInclusive;
use std::path::Path;

use disk::{Disk, MemoryDisk};
use proto::raftpb::{ConfState, Entry, HardState};
use proto::walpb;
use wal::{Catalog, Wal};

const DIR: &str = "/data/wal";

struct Log {
    disk: MemoryDisk,
    wal: Wal<MemoryDisk>,
    catalog: Catalog,
}

fn entries(indexes: RangeInclusive<u64>, term: u64, text: &str) -> Vec<Entry> {
    let entry = |index| Entry {
        index,
        term,
        data: text.repeat(100).into(),
        ..Entry::default()
    };
    indexes.map(entry).collect()
}

impl Log {
    /// A segment has about ten entries. The log starts with one of the first term.
    fn new() -> Log {
        let disk = MemoryDisk::new(1);
        disk.create_dir_all(Path::new("/data")).unwrap();
        let wal = Wal::create_sized(&disk, Path::new(DIR), b"metadata", 1600).unwrap();
        let catalog = Catalog::default();
        let mut log = Log { disk, wal, catalog };
        log.write(&entries(1..=1, 1, "a"));
        log
    }

    fn write(&mut self, entries: &[Entry]) {
        for entry in entries {
            let state = HardState {
                term: entry.term,
                ..HardState::default()
            };
            self.wal.save(&state, std::slice::from_ref(entry)).unwrap();
        }
    }

    fn snapshot(&mut self, index: u64, term: u64) {
        let record = walpb::Snapshot {
            index: Some(index),
            term: Some(term),
            conf_state: Some(ConfState::default()),
        };
        self.wal.save_snapshot(&record).unwrap();
    }

    fn read(&self, catalog: &Catalog) -> Vec<Entry> {
        let mut all = Vec::new();
        let mut next = catalog.base() + 1;
        while let Some(span) = catalog.span(next) {
            all.extend(span.read(&self.disk, Path::new(DIR), span.last()).unwrap());
            next = span.last() + 1;
        }
        all.retain(|entry| entry.index > catalog.base());
        all
    }

    /// The entries that followers can get.
    fn served(&mut self) -> Vec<Entry> {
        for change in self.wal.take_changes() {
            self.catalog.apply(change);
        }
        let scanned = wal::snapshot_records(&self.disk, Path::new(DIR)).unwrap().catalog;
        let (served, after_restart) = (self.read(&self.catalog), self.read(&scanned));
        // After a purge, a start does not know the term before its first entry.
        assert!(served.ends_with(&after_restart) && served.len() <= after_restart.len() + 1);
        served
    }
}

#[test]
fn last_record_of_an_index_wins() {
    for (first, term) in [(2, 2), (5, 2), (5, 3), (24, 2), (25, 3)] {
        let mut log = Log::new();
        log.write(&entries(2..=25, 2, "a"));
        log.served();
        log.write(&entries(first..=first + 3, term, "b"));
        let expected = [entries(2..=first - 1, 2, "a"), entries(first..=first + 3, term, "b")];
        assert_eq!(log.served(), expected.concat(), "from {first} in term {term}");
    }
}

#[test]
fn snapshot_from_a_leader_replaces_all_entries() {
    for index in [10, 20, 21, 40] {
        let mut log = Log::new();
        log.write(&entries(2..=20, 2, "a"));
        log.snapshot(index, 3);
        log.write(&entries(index + 1..=index + 5, 3, "b"));
        assert_eq!(log.served(), entries(index + 1..=index + 5, 3, "b"));
        assert_eq!(log.catalog.term(index), Some(3));
    }
}

#[test]
fn own_snapshot_changes_nothing_until_segments_are_purged() {
    let mut log = Log::new();
    log.write(&entries(2..=50, 2, "a"));
    log.snapshot(45, 2);
    log.wal.release_to(45);
    assert_eq!(log.served(), entries(2..=50, 2, "a"));

    assert_eq!(log.wal.purge_before(2, 1).unwrap().len(), 2);
    let served = log.served();
    assert!((15..30).contains(&served[0].index), "{}", served[0].index);
    assert_eq!(served, entries(served[0].index..=50, 2, "a"));
}

#[test]
fn every_flipped_bit_of_a_span_is_found_or_harmless() {
    let mut log = Log::new();
    log.write(&entries(2..=5, 2, "a"));
    let (expected, span) = (log.served(), *log.catalog.span(2).unwrap());
    let path = Path::new(DIR).join(&log.disk.list(Path::new(DIR)).unwrap()[1]);

    let mut found = 0;
    for (offset, bit) in (0..1000).flat_map(|offset| (0..8).map(move |bit| (offset, 1 << bit))) {
        log.disk.flip_bits(&path, offset, bit).unwrap();
        match span.read(&log.disk, Path::new(DIR), 5) {
            Ok(entries) => assert_eq!(entries, expected),
            Err(_) => found += 1,
        }
        log.disk.flip_bits(&path, offset, bit).unwrap();
    }
    assert!(found > 4 * 100 * 8, "{found}");
}
