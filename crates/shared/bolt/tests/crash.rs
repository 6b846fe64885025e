//! Power failures and I/O errors at every operation of a workload: committed data must survive, uncommitted data must
//! not, and the database must remain usable.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::support::{Model, Random, change, contents};
use bolt::{Db, Error, Options};
use disk::{Disk, MemoryDisk, Pacer};

const COMMITS: usize = 6;

/// Requires a sync after the writes to some pages.
#[derive(Debug)]
struct SomePages;

impl Pacer for SomePages {
    fn written(&self, offset: u64, _len: u64) -> bool {
        offset.is_multiple_of(3)
    }

    fn synced(&self) {}
}

fn options() -> Options {
    Options {
        pacer: Some(Arc::new(SomePages)),
        growth_bytes: 256 << 10,
        page_size: 1024,
        ..Options::default()
    }
}

fn path() -> &'static Path {
    Path::new("/member/snap/db")
}

fn disk(seed: u64) -> MemoryDisk {
    let disk = MemoryDisk::new(seed);
    disk.create_dir_all(Path::new("/member/snap")).unwrap();
    for dir in ["/", "/member"] {
        disk.sync_dir(Path::new(dir)).unwrap();
    }
    disk
}

/// The state of a workload when it failed.
struct Outcome {
    /// The contents after the last successful commit.
    committed: Model,
    /// The contents that the failed commit would have produced.
    attempted: Model,
    error: Option<Error>,
}

/// Runs the same commits for the same seed until one fails.
fn workload(disk: &MemoryDisk, seed: u64) -> Outcome {
    let mut random = Random::new(seed);
    let mut outcome = Outcome {
        committed: Model::new(),
        attempted: Model::new(),
        error: None,
    };
    let mut run = |outcome: &mut Outcome| -> Result<(), Error> {
        let mut db = Db::open(disk.clone(), path(), options())?;
        for commit in 0..COMMITS {
            let mut tx = db.write()?;
            change(&mut random, &mut tx, &mut outcome.attempted, 60);
            tx.commit()?;
            outcome.committed = outcome.attempted.clone();
            if commit == COMMITS / 2 {
                drop(db);
                db = Db::open(disk.clone(), path(), options())?;
            }
        }
        for _ in 0..4 {
            if db.compact_step(20)?.done {
                break;
            }
        }
        while !db.compact_step(1000)?.done {}
        Ok(())
    };
    outcome.error = run(&mut outcome).err();
    outcome
}

/// Opens the database after a crash, checks its contents and commits again.
fn recover(disk: &MemoryDisk, outcome: &Outcome, context: &str) {
    let db = Db::open(disk.clone(), path(), options()).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(db.check(), [], "{context}");
    let found = contents(&db.read().unwrap());
    assert!(
        found == outcome.committed || found == outcome.attempted,
        "{context}: the contents match neither the old nor the new state"
    );
    let mut tx = db.write().unwrap();
    tx.create_bucket(b"after").unwrap();
    for i in 0..200u32 {
        tx.put(b"after", &i.to_be_bytes(), &[1; 50]).unwrap();
    }
    tx.commit().unwrap();
    assert_eq!(db.check(), [], "{context}, after another commit");
    let mut expected = found;
    expected.insert(
        "after".into(),
        (0..200u32)
            .map(|i| (i.to_be_bytes().to_vec().into(), vec![1; 50].into()))
            .collect(),
    );
    drop(db);
    let db = Db::open(disk.clone(), path(), options()).unwrap();
    assert_eq!(
        contents(&db.read().unwrap()),
        expected,
        "{context}, after another commit"
    );
}

#[test]
fn pacer_splits_a_commit_over_several_syncs() {
    let db = Db::open(disk(0), path(), options()).unwrap();
    let mut tx = db.write().unwrap();
    tx.create_bucket(b"large").unwrap();
    for key in 0..2000u32 {
        tx.put(b"large", &key.to_be_bytes(), &[1; 900]).unwrap();
    }
    tx.commit().unwrap();
    assert!(db.syncs() > 4, "{}", db.syncs());
}

#[test]
fn survives_power_loss_at_any_operation() {
    for seed in 0..2 {
        let reference = disk(seed);
        let before = reference.operations();
        assert!(workload(&reference, seed).error.is_none());
        let operations = before..reference.operations();
        assert!(operations.clone().count() > COMMITS * 4);
        for operation in operations {
            let disk = disk(seed * 1000 + operation);
            disk.cut_power_at(operation);
            let outcome = workload(&disk, seed);
            assert!(outcome.error.is_some() && disk.is_off());
            for crash in 0..4 {
                let fork = disk.fork(crash);
                fork.crash();
                recover(
                    &fork,
                    &outcome,
                    &format!("seed {seed}, operation {operation}, crash {crash}"),
                );
            }
        }
    }
}

#[test]
fn io_errors_roll_back_or_poison() {
    let seed = 7;
    let reference = disk(seed);
    let before = reference.operations();
    workload(&reference, seed);
    let (mut clean, mut poisoned) = (0, 0);
    for operation in before..reference.operations() {
        for kind in [io::ErrorKind::StorageFull, io::ErrorKind::Other] {
            let context = format!("operation {operation}: {kind:?}");
            let disk = disk(seed);
            let mut random = Random::new(seed);
            disk.fail_at(operation, kind);
            let Ok(db) = Db::open(disk.clone(), path(), options()) else {
                continue;
            };
            let mut model = Model::new();
            let mut failed = None;
            for _ in 0..COMMITS {
                let mut attempt = model.clone();
                // The first transaction starts with a commit that adds checksums.
                let committed = db.write().and_then(|mut tx| {
                    change(&mut random, &mut tx, &mut attempt, 60);
                    tx.commit()
                });
                match committed {
                    Ok(()) => model = attempt,
                    Err(error) => {
                        failed = Some((error, attempt));
                        break;
                    }
                }
            }
            // The reference workload also reopens the database, so here some operations come after the last commit.
            let Some((error, attempt)) = failed else { continue };
            assert_eq!(contents(&db.read().unwrap()), model, "{context}: {error}");
            let next = db.write();
            match next {
                Ok(mut tx) => {
                    clean += 1;
                    assert_eq!(
                        matches!(error, Error::NoSpace { .. }),
                        kind == io::ErrorKind::StorageFull,
                        "{context}: {error}"
                    );
                    change(&mut random, &mut tx, &mut model, 60);
                    tx.commit().unwrap();
                    assert_eq!(db.check(), [], "{context}");
                    assert_eq!(contents(&db.read().unwrap()), model, "{context}");
                }
                Err(Error::Poisoned { .. }) => {
                    poisoned += 1;
                    assert!(
                        matches!(db.write(), Err(Error::Poisoned { .. })),
                        "{context}: must stay poisoned"
                    );
                    assert!(!matches!(error, Error::NoSpace { .. }));
                    disk.crash();
                    let outcome = Outcome {
                        committed: model,
                        attempted: attempt,
                        error: None,
                    };
                    recover(&disk, &outcome, &context);
                }
                Err(other) => panic!("{context}: {other}"),
            }
        }
    }
    assert!(clean > 10 && poisoned > 10, "clean {clean}, poisoned {poisoned}");
}

#[test]
fn recovers_from_full_disk() {
    let disk = disk(1);
    disk.set_capacity(Some(1 << 20));
    let db = Db::open(disk.clone(), path(), options()).unwrap();
    let mut written = 0u32;
    let put = |n: u32| -> Result<(), Error> {
        let mut tx = db.write()?;
        tx.create_bucket(b"key")?;
        for i in n..n + 50 {
            tx.put(b"key", &i.to_be_bytes(), &[3; 400])?;
        }
        tx.commit()
    };
    let error = loop {
        match put(written) {
            Ok(()) => written += 50,
            Err(error) => break error,
        }
    };
    assert!(matches!(error, Error::NoSpace { .. }), "{error}");
    assert!(
        db.size() > (1 << 20) * 8 / 10,
        "most of the disk should be used: {}",
        db.size()
    );
    for _ in 0..3 {
        assert!(matches!(put(written), Err(Error::NoSpace { .. })));
    }
    assert_eq!(db.check(), []);
    assert_eq!(contents(&db.read().unwrap())[&b"key"[..]].len(), written as usize);
    disk.set_capacity(None);
    put(written).unwrap();
    assert_eq!(db.check(), []);
}

#[test]
fn falls_back_to_the_other_meta_page() {
    let disk = disk(1);
    let db = Db::open(disk.clone(), path(), options()).unwrap();
    let commit = |value: &[u8]| {
        let mut tx = db.write().unwrap();
        tx.create_bucket(b"b").unwrap();
        tx.put(b"b", b"k", value).unwrap();
        tx.commit().unwrap();
    };
    commit(b"old");
    commit(b"new");
    let newest = db.read().unwrap().txid();
    drop(db);
    disk.flip_bits(path(), (newest % 2) * 1024 + 40, 1).unwrap();
    let get = || {
        let db = Db::open(disk.clone(), path(), options())?;
        let tx = db.read()?;
        tx.bucket(b"b")?.unwrap().get(b"k")
    };
    assert_eq!(get().unwrap().unwrap(), &b"old"[..]);
    disk.flip_bits(path(), ((newest + 1) % 2) * 1024 + 40, 1).unwrap();
    let error = get().unwrap_err();
    assert!(matches!(error, Error::Invalid { .. }), "{error}");
}
