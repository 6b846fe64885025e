//! What a history that is written and compacted for a long time costs in disk operations and in file size.

use std::path::Path;

use crate::support::Random;
use bolt::{Db, Options};
use disk::MemoryDisk;

const OBJECTS: usize = 3000;
const COMPACTIONS: usize = 30;
const COMMITS_PER_COMPACTION: u64 = 10;
const WRITES_PER_COMMIT: usize = 200;

#[derive(Debug)]
struct Cost {
    operations_per_commit: u64,
    /// The largest size of the file, relative to the most that was in use.
    size: f64,
}

/// Updates a few objects often, and most rarely. `len` gives the size of an object.
fn age(len: fn(usize) -> usize) -> Cost {
    let (disk, mut random) = (MemoryDisk::new(1), Random::new(1));
    let db = Db::open(disk.clone(), Path::new("/db"), Options::default()).unwrap();
    let (mut revision, mut latest, mut due) = (0_u64, vec![None; OBJECTS], Vec::new());
    let (mut operations, mut size, mut in_use) = (0, 0, 0);
    for _ in 0..COMPACTIONS {
        let (before, mut replaced) = (disk.operations(), Vec::new());
        for _ in 0..COMMITS_PER_COMPACTION {
            let mut tx = db.write().unwrap();
            tx.create_bucket(b"key").unwrap();
            tx.set_fill_percent(b"key", 0.9).unwrap();
            for _ in 0..WRITES_PER_COMMIT {
                let among = if random.chance(85) { OBJECTS / 10 } else { OBJECTS };
                let object = random.below(among);
                revision += 1;
                tx.put(b"key", &revision.to_be_bytes(), &vec![1; len(object)]).unwrap();
                replaced.extend(latest[object].replace(revision));
            }
            tx.commit().unwrap();
        }
        operations = disk.operations() - before;
        let mut tx = db.write().unwrap();
        for revision in std::mem::replace(&mut due, replaced) {
            tx.delete(b"key", &revision.to_be_bytes()).unwrap();
        }
        in_use = in_use.max(db.size_in_use());
        tx.commit().unwrap();
        size = size.max(db.size());
    }
    Cost {
        operations_per_commit: operations / COMMITS_PER_COMPACTION,
        size: size as f64 / in_use as f64,
    }
}

/// An allocator that always fills the smallest gaps first needs several times as many operations.
#[test]
fn aged_file_takes_few_writes_and_stays_small() {
    let leases_and_pods = age(|object| if object < OBJECTS / 10 { 500 } else { 10_000 });
    let many_sizes = age(|object| 200 << (object % 8));
    let some_huge = age(|object| if object % 200 == 0 { 500_000 } else { 500 });
    for (cost, operations_max) in [(leases_and_pods, 22), (many_sizes, 42), (some_huge, 10)] {
        assert!(
            cost.operations_per_commit <= operations_max && cost.size < 1.3,
            "{cost:?}"
        );
    }
}
