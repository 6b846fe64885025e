//! Compares the backend with a plain map while data moves from the active to the frozen table and to the file.

use std::collections::BTreeMap;

use disk::RealDisk;

use super::*;

struct Rng(u64);

impl Rng {
    fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % n
    }
}

type Model = BTreeMap<(Bucket, Vec<u8>), Vec<u8>>;

#[derive(Default)]
struct Pairs(Vec<Pair>);

impl bolt::Summary for Pairs {
    fn heap_bytes(&self) -> usize {
        self.0.iter().map(|(_, value)| value.len()).sum()
    }
}

fn swept<D: Disk>(snapshot: &Snapshot<D>, to: Option<&[u8]>) -> Vec<Pair> {
    let mut all = Vec::new();
    let add = |pairs: &mut Pairs, key, value| {
        pairs.0.push((key, value));
        Ok(())
    };
    snapshot.sweep(to, add, |pairs| all.extend(pairs.0)).unwrap();
    all
}

fn check(read: &Reader<RealDisk>, model: &Model, rng: &mut Rng) {
    for bucket in [Bucket::Key, Bucket::Lease, Bucket::Test] {
        let all: Vec<_> = model
            .iter()
            .filter(|((b, _), _)| *b == bucket)
            .map(|((_, k), v)| (Bytes::from(k.clone()), Bytes::from(v.clone())))
            .collect();
        assert_eq!(read.scan(bucket, b"", None, 0).unwrap(), all, "{bucket:?}");
        let from = vec![b'a' + rng.below(26) as u8];
        let to = vec![b'a' + rng.below(26) as u8, b'm'];
        let limit = rng.below(6) as usize;
        let mut some: Vec<_> = all
            .iter()
            .filter(|(k, _)| k.as_ref() >= from.as_slice() && k.as_ref() < to.as_slice())
            .cloned()
            .collect();
        for end in [None, Some(&to[..])] {
            let expected = read.scan(bucket, b"", end, 0).unwrap();
            assert_eq!(swept(&read.snapshot(bucket), end), expected);

            let includes = |key: &[u8]| !key.ends_with(b"c");
            let included = expected.iter().filter(|(key, _)| includes(key));
            let bytes: Vec<u8> = included.flat_map(|(key, value)| [&key[..], value].concat()).collect();
            let checksum = read.snapshot(bucket).checksum(end, |key| Ok(includes(key))).unwrap();
            assert_eq!(checksum.after(7), disk::crc::append(7, &bytes));
        }
        if limit > 0 {
            some.truncate(limit);
        }
        assert_eq!(read.scan(bucket, &from, Some(&to), limit).unwrap(), some);
        let mut wanted: Vec<_> = (0..rng.below(60))
            .map(|_| vec![b'a' + rng.below(26) as u8, b'a' + rng.below(5) as u8])
            .collect();
        wanted.sort();
        let one_by_one: Vec<_> = wanted
            .iter()
            .map(|key| model.get(&(bucket, key.clone())).cloned())
            .collect();
        let at_once = get_sorted(&read.snapshot(bucket), &wanted);
        assert_eq!(
            at_once.into_iter().map(|v| v.map(|v| v.to_vec())).collect::<Vec<_>>(),
            one_by_one
        );
    }
}

fn get_sorted(snapshot: &Snapshot<impl disk::Disk>, keys: &[impl AsRef<[u8]>]) -> Vec<Option<Bytes>> {
    let mut values = vec![None; keys.len()];
    let visit = |position: usize, value| {
        assert_eq!(values[position].replace(value), None);
        Ok(())
    };
    snapshot.get_sorted(keys.iter().enumerate(), visit).unwrap();
    values.into_iter().map(Option::unwrap).collect()
}

#[test]
fn matches_a_map_across_commits_and_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let mut backend = Backend::open(RealDisk, &path, Options::default()).unwrap();
    let mut rng = Rng(0xDEAD_BEEF);
    let mut model = Model::new();
    let mut under_way = None;
    let mut kept = Vec::new();
    for round in 0..3000 {
        let bucket = [Bucket::Key, Bucket::Lease, Bucket::Test][rng.below(3) as usize];
        let key = vec![b'a' + rng.below(26) as u8, b'a' + rng.below(4) as u8];
        if rng.below(3) == 0 {
            backend.delete(bucket, key.clone().into());
            model.remove(&(bucket, key));
        } else {
            let value = vec![b'v'; rng.below(40) as usize];
            backend.put(bucket, key.clone().into(), value.clone().into());
            model.insert((bucket, key), value);
        }
        match rng.below(40) {
            0 => {
                if let Some(job) = backend.freeze() {
                    under_way = Some(job);
                }
            }
            1 => {
                if let Some(job) = under_way.take() {
                    // Writes continue while the job runs.
                    let committed = job.run().unwrap();
                    backend.finish(committed);
                }
            }
            2 => check(&backend.reader(), &model, &mut rng),
            3 => kept.push((backend.reader().snapshot(Bucket::Key), model.clone())),
            _ => {}
        }
        if round % 500 == 499 {
            if let Some(job) = under_way.take() {
                backend.finish(job.run().unwrap());
            }
            backend.commit().unwrap();
            for (snapshot, model) in kept.drain(..) {
                let seen: Vec<_> = snapshot
                    .scan(b"", None, 0)
                    .unwrap()
                    .into_iter()
                    .map(|(k, _)| k.to_vec())
                    .collect();
                let then: Vec<_> = model
                    .keys()
                    .filter(|(b, _)| *b == Bucket::Key)
                    .map(|(_, k)| k.clone())
                    .collect();
                assert_eq!(seen, then, "a snapshot changed");
            }
            drop(backend);
            backend = Backend::open(RealDisk, &path, Options::default()).unwrap();
            check(&backend.reader(), &model, &mut rng);
        }
    }
}

#[test]
fn crash_loses_only_writes_after_the_last_commit() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let mut backend = Backend::open(RealDisk, &path, Options::default()).unwrap();
    backend.put(Bucket::Key, "a".into(), "1".into());
    backend.put(Bucket::Meta, "index".into(), "1".into());
    let job = backend.freeze().unwrap();
    assert!(backend.is_committing());
    backend.put(Bucket::Key, "a".into(), "2".into());
    backend.put(Bucket::Meta, "index".into(), "2".into());
    assert!(backend.freeze().is_none(), "only one table can be frozen");
    assert_eq!(backend.get(Bucket::Key, b"a").unwrap().unwrap(), "2");
    let committed = job.run().unwrap();
    backend.finish(committed);
    drop(job);
    assert_eq!(backend.pending_ops(), 2);
    drop(backend);
    let backend = Backend::open(RealDisk, &path, Options::default()).unwrap();
    assert_eq!(backend.get(Bucket::Key, b"a").unwrap().unwrap(), "1");
    assert_eq!(backend.get(Bucket::Meta, b"index").unwrap().unwrap(), "1");
}

#[test]
fn sparse_lookups_skip_leaves_with_large_values() {
    let (disk, path) = (disk::MemoryDisk::new(1), std::path::Path::new("/db"));
    let mut backend = Backend::open(disk.clone(), path, Options::default()).unwrap();
    let keys: Vec<Bytes> = (0..400).map(|n| format!("{n:03}").into()).collect();
    let value = Bytes::from(vec![7; 10_000]);
    for key in &keys {
        backend.put(Bucket::Key, key.clone(), value.clone());
    }
    let committed = backend.freeze().unwrap().run().unwrap();
    backend.finish(committed);
    drop(backend);
    // Its cache is empty.
    let backend = Backend::open(disk.clone(), path, Options::default()).unwrap();
    let sparse: Vec<&Bytes> = keys.iter().step_by(10).collect();
    let before = disk.bytes_read();
    let values = get_sorted(&backend.reader().snapshot(Bucket::Key), &sparse);
    assert!(values == vec![Some(value.clone()); sparse.len()]);
    let read = (disk.bytes_read() - before) as usize;
    assert!(read < keys.len() * value.len() / 2, "{read} bytes were read");
}

#[test]
fn new_file_has_etcds_buckets() {
    let dir = tempfile::tempdir().unwrap();
    let backend = Backend::open(RealDisk, &dir.path().join("db"), Options::default()).unwrap();
    let file = backend.snapshot();
    for bucket in Bucket::REQUIRED {
        assert!(file.bucket(bucket.name()).unwrap().is_some(), "{bucket:?}");
    }
    assert!(file.bucket(Bucket::Test.name()).unwrap().is_none());
}

#[test]
fn commit_is_due_by_count_and_size() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        batch_ops_max: 3,
        batch_bytes_max: 100,
        ..Options::default()
    };
    let mut backend = Backend::open(RealDisk, &dir.path().join("db"), options).unwrap();
    for key in ["a", "b"] {
        backend.put(Bucket::Key, key.into(), "v".into());
        assert!(!backend.commit_due());
    }
    backend.delete(Bucket::Key, "a".into());
    assert!(backend.commit_due());
    backend.commit().unwrap();
    assert!(!backend.commit_due());
    backend.put(Bucket::Key, "c".into(), vec![0; 100].into());
    assert!(backend.commit_due());
}

#[test]
fn commit_waits_for_space_on_a_full_disk() {
    let (disk, path) = (disk::MemoryDisk::new(1), std::path::Path::new("/db"));
    let mut options = Options::default();
    options.file.growth_bytes = 0;
    let mut backend = Backend::open(disk.clone(), path, options).unwrap();
    backend.put(Bucket::Key, "a".into(), vec![1; 50_000].into());
    disk.set_capacity(Some(disk.used()));
    let job = backend.freeze().unwrap();
    assert!(matches!(job.run(), Err(Error::DiskFull(_))));
    disk.set_capacity(Some(disk.used() + 10_000));
    assert!(matches!(job.run(), Err(Error::DiskFull(_))));
    disk.set_capacity(None);
    backend.finish(job.run().unwrap());
    drop((backend, job));
    let backend = Backend::open(disk, path, Options::default()).unwrap();
    assert_eq!(backend.get(Bucket::Key, b"a").unwrap().unwrap(), vec![1; 50_000]);
}
