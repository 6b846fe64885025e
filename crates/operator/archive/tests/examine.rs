//! Compares the one-pass examination of a snapshot with what the server's store computes from the same file.

use archive::Hasher;
use archive::database::Snapshot;
use bolt::{Db, Options};
use disk::RealDisk;
use prost::Message;
use proto::mvccpb::KeyValue;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use state_machine::backend::{self, Backend};
use state_machine::mvcc::{Revision, Store};
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Writes a random history with a compaction that may be unfinished. Returns the last revision and the number of keys.
fn write_history(path: &Path, random: &mut StdRng) -> (i64, u64) {
    let db = Db::open(RealDisk, path, Options::default()).unwrap();
    let mut write = db.write().unwrap();
    for bucket in ["key", "meta"] {
        write.create_bucket(bucket.as_bytes()).unwrap();
    }
    let (length, keys) = ([0, 3, 10, 200][random.random_range(0..4)], random.random_range(1..12));
    let markers = ["scheduledCompactRev", "finishedCompactRev"].map(|name| random.random_bool(0.6).then_some(name));
    let (mut live, mut last) = (BTreeSet::new(), 0);
    for main in 2..2 + length {
        for sub in 0..random.random_range(1..4) {
            // One key outlives a compaction. Without any, the summary includes what the compaction has not removed
            // yet, as etcd and stored manifests do, and a member does not.
            let key = if (main, sub) == (2, 0) && markers.iter().any(Option::is_some) {
                "/kept".to_owned()
            } else {
                format!("/key/{}", random.random_range(0..keys))
            };
            let mut position = Revision { main, sub }.encode().to_vec();
            let mut record = KeyValue {
                key: key.clone().into(),
                ..KeyValue::default()
            };
            if random.random_bool(0.4) && live.remove(&key) {
                position.push(b't');
            } else {
                live.insert(key);
                (record.create_revision, record.mod_revision, record.version) = (main, main, 1);
                record.value = vec![main as u8; [0, 9, 300, 9000][random.random_range(0..4)]].into();
            }
            write.put(b"key", &position, &record.encode_to_vec()).unwrap();
            last = main;
        }
    }
    for name in markers.into_iter().flatten() {
        let main = [random.random_range(0..=last), last, last + 1][random.random_range(0..3)];
        let value = Revision { main, sub: 0 }.encode();
        write.put(b"meta", name.as_bytes(), &value).unwrap();
    }
    write.commit().unwrap();
    (last, live.len() as u64)
}

#[test]
fn summary_has_the_hash_of_a_member() {
    let directory = tempfile::tempdir().unwrap();
    for seed in 0..300 {
        let path = directory.path().join(seed.to_string());
        let (last_record, keys) = write_history(&path, &mut StdRng::seed_from_u64(seed));
        let expected = {
            let backend = Backend::open(RealDisk, &path, backend::Options::default()).unwrap();
            Store::open(&backend).unwrap().0.reader().hash_kv(0).unwrap().0
        };
        let snapshot = Snapshot::open(&path).unwrap();
        let summary = snapshot.examine(&|| false).unwrap();
        assert_eq!(
            (summary.hash, summary.compacted, snapshot.end.revision),
            (expected.hash, expected.compact_revision, expected.revision),
            "seed {seed}"
        );
        assert_eq!((snapshot.last_record, summary.keys), (last_record, keys), "seed {seed}");
        drop(snapshot);
        std::fs::remove_file(path).unwrap();
    }
}

#[test]
fn damaged_page_fails_the_examination() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    let db = Db::open(RealDisk, &path, Options::default()).unwrap();
    let mut write = db.write().unwrap();
    for bucket in ["key", "meta", "lease"] {
        write.create_bucket(bucket.as_bytes()).unwrap();
    }
    write.put(b"lease", b"id", &[0xab; 9000]).unwrap();
    write.commit().unwrap();
    drop(db);
    let examine = || Snapshot::open(&path).unwrap().examine(&|| false);
    examine().unwrap();

    let mut file = std::fs::read(&path).unwrap();
    let value = file.windows(64).position(|bytes| bytes == [0xab; 64]).unwrap();
    file[value] ^= 1;
    std::fs::write(&path, file).unwrap();
    let error = examine().unwrap_err().to_string();
    assert!(error.contains("does not match its checksum"), "{error}");
}

#[test]
fn released_parts_of_a_snapshot_are_not_read_again() {
    let directory = tempfile::tempdir().unwrap();
    let mut released = 0;
    for seed in 0..40 {
        let path = directory.path().join(seed.to_string());
        write_history(&path, &mut StdRng::seed_from_u64(seed));
        let (mut expected, mut found) = (Hasher::new(-1), Hasher::new(-1));
        Snapshot::open(&path).unwrap().read(i64::MAX, &mut expected).unwrap();

        let file = std::fs::File::options().write(true).open(&path).unwrap();
        let mut erase = |extent: std::ops::Range<u64>| {
            let zeros = vec![0; (extent.end - extent.start) as usize];
            file.write_all_at(&zeros, extent.start).unwrap();
            released += zeros.len();
        };
        Snapshot::open(&path)
            .unwrap()
            .read_and_release(i64::MAX, &mut found, &mut erase)
            .unwrap();
        assert_eq!(found.finish(), expected.finish(), "seed {seed}");
    }
    assert!(released > 1 << 20, "{released} bytes were released");
}
