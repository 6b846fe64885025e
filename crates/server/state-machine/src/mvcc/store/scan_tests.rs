//! Counts what scans read from the device if an aged database is four times as large as the page cache.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::LazyLock;

use disk::MemoryDisk;
use disk::memory::DeviceReads;

use super::*;
use crate::backend::Options;
use crate::mvcc::{CompactionStatus, KeyRange};

const KEYS: u64 = 1500;

struct Member {
    disk: MemoryDisk,
    backend: Backend<MemoryDisk>,
    store: Store<MemoryDisk>,
}

impl Member {
    fn open(disk: MemoryDisk) -> Member {
        let mut options = Options::default();
        options.file.cache_bytes = 1 << 20;
        let backend = Backend::open(disk.clone(), Path::new("/db"), options).unwrap();
        let (store, _) = Store::open(&backend).unwrap();
        Member { disk, backend, store }
    }

    fn aged() -> Member {
        static AGED: LazyLock<MemoryDisk> = LazyLock::new(|| {
            let mut member = Member::open(MemoryDisk::new(0));
            for n in 1..7 * KEYS {
                member.put(u64::from(disk::crc::of(&(n * n).to_le_bytes())) % KEYS);
                if n % 50 == 0 {
                    member.backend.commit().unwrap();
                }
                if n % (KEYS / 2) == 0 {
                    member.compact();
                }
            }
            member.disk
        });
        Member::open(AGED.fork(0))
    }

    fn put(&mut self, key: u64) {
        let mut txn = self.store.write(&mut self.backend);
        txn.put(
            format!("k{key:04}").into(),
            vec![key as u8; 5000 + key as usize].into(),
            0,
        );
        txn.end();
    }

    fn compact(&mut self) {
        self.store
            .compact(&mut self.backend, self.store.current_revision())
            .unwrap();
        while self.store.compact_step(&mut self.backend, 200).unwrap() != CompactionStatus::Idle {
            self.backend.commit().unwrap();
        }
    }

    fn records(&self) -> crate::backend::Snapshot<MemoryDisk> {
        self.backend.reader().snapshot(Bucket::Key)
    }

    /// Asserts that a scan reads at most 1.2 times the file, with several requests in flight.
    fn reads_once(&mut self, scan: impl FnOnce(&mut Member)) -> DeviceReads {
        let size = self.backend.size();
        self.backend.db().clear_cache();
        let reads = self.disk.clone().device_reads(size / 4, || scan(self));
        assert!(reads.bytes <= size + size / 5, "{reads:?} for {size} bytes");
        assert!(reads.waits * 2 < reads.requests, "{reads:?}");
        reads
    }

    fn requests_in_key_order(&mut self) -> u64 {
        let visit = |_, _| Ok(ControlFlow::Continue(()));
        self.reads_once(|member| member.records().for_each(b"", None, visit).unwrap())
            .requests
    }
}

#[test]
fn start_hash_and_snapshot_pass_over_the_file_in_large_requests() {
    let mut member = Member::aged();
    let scattered = member.requests_in_key_order();
    let start = member.reads_once(|member| drop(Store::open(&member.backend).unwrap()));
    let hash = member.reads_once(|member| assert!(member.store.reader().hash_kv(0).is_ok()));
    let snapshot =
        member.reads_once(|member| assert!(member.backend.snapshot().stream(32 << 10).all(|chunk| chunk.is_ok())));
    for reads in [start, hash, snapshot] {
        assert!(reads.requests * 3 < scattered, "{reads:?} against {scattered} requests");
    }
}

#[test]
fn compaction_and_defragmentation_read_the_file_once() {
    let mut member = Member::aged();
    let before = member.backend.size();
    member.reads_once(Member::compact);
    member.reads_once(|member| {
        while !member.backend.db().compact_step(256).unwrap().done {
            member.backend.refresh().unwrap();
        }
    });
    assert!(member.backend.size() < before * 4 / 5);
}

#[test]
fn lookups_read_ahead_only_their_own_leaves() {
    let mut member = Member::aged();
    let found = member.store.reader().view().all(KeyRange::From(b"k14")).unwrap();
    let keys: Vec<_> = found
        .iter()
        .map(|kv| Revision::start_of(kv.mod_revision).encode())
        .collect();
    let reads = member.reads_once(|member| {
        let records = member.records();
        let mut lookup = records.lookup();
        for (index, key) in keys.iter().enumerate() {
            assert!(lookup.get_before(key, keys[index + 1..].iter()).unwrap().is_some());
        }
    });
    assert!(reads.bytes < keys.len() as u64 * 24_000, "{reads:?}");
}

#[test]
fn hash_in_file_order_equals_the_hash_in_key_order() {
    let mut member = Member::aged();
    (0..100).for_each(|key| member.put(key));
    let revision = member.store.current_revision();
    let (swept, _) = member.store.reader().hash_kv(revision).unwrap();
    member.compact();
    assert_eq!(member.store.reader().compaction_hashes(), [swept]);
}

#[test]
fn large_summaries_do_not_pile_up() {
    /// The first key of a leaf, and the size of its values.
    #[derive(Default)]
    struct Values(Option<Bytes>, usize);

    impl bolt::Summary for Values {
        fn heap_bytes(&self) -> usize {
            self.1
        }
    }

    let mut member = Member::aged();
    let (waiting, mut most, mut keys) = (Cell::new(0), 0, Vec::new());
    let add = |values: &mut Values, key, value: Bytes| {
        values.0.get_or_insert(key);
        values.1 += value.len();
        waiting.set(waiting.get() + value.len());
        Ok(())
    };
    let consume = |values: Values| {
        most = most.max(waiting.replace(waiting.get() - values.1));
        keys.extend(values.0);
    };
    member.reads_once(|member| member.records().sweep(None, add, consume).unwrap());

    assert!(keys.is_sorted() && waiting.get() == 0);
    let size = member.backend.size() as usize;
    assert!((size / 40..size / 25).contains(&most), "{most} of {size} bytes");
}
