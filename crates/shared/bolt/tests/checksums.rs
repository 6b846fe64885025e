//! Damage to any page in use is found by every kind of read, and intact files never count as damaged.

use std::path::Path;

use crate::support::{Model, Random, assert_consistent, change, contents, read_file, remove_checksums, write_file};
use bolt::{Db, Error, OnDamage, Options, Scrub};
use disk::{Disk, File, MemoryDisk, Open};

const PAGE: usize = 512;

fn path() -> &'static Path {
    Path::new("/db")
}

fn open_with(disk: &MemoryDisk, on_damage: OnDamage) -> Result<Db<MemoryDisk>, Error> {
    let options = Options {
        page_size: PAGE,
        growth_bytes: 0,
        on_damage,
        ..Options::default()
    };
    Db::open(disk.clone(), path(), options)
}

fn open(disk: &MemoryDisk) -> Db<MemoryDisk> {
    open_with(disk, OnDamage::Stop).unwrap()
}

fn disk_with(seed: u64, data: &[u8]) -> MemoryDisk {
    let disk = MemoryDisk::new(seed);
    write_file(&disk, path(), data);
    disk.open(path(), Open::Write).unwrap().sync_data().unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    disk
}

struct Sample {
    file: Vec<u8>,
    /// The same file two commits earlier. Many of its pages have the same id and keys, and other values.
    earlier: Vec<u8>,
    model: Model,
}

fn sample(keys: u32) -> Sample {
    let disk = MemoryDisk::new(1);
    let db = open(&disk);
    let mut files = Vec::new();
    for round in 0..6 {
        let mut tx = db.write().unwrap();
        for (bucket, count) in [(&b"key"[..], keys), (b"lease", 5), (b"meta", 1)] {
            tx.create_bucket(bucket).unwrap();
            for i in 0..count {
                tx.put(
                    bucket,
                    &i.to_be_bytes(),
                    &vec![b'a' + round; if i % 40 == 9 { 1200 } else { 60 }],
                )
                .unwrap();
            }
        }
        tx.commit().unwrap();
        files.push(read_file(&disk, path()));
    }
    Sample {
        file: files.remove(5),
        earlier: files.remove(3),
        model: contents(&db.read().unwrap()),
    }
}

fn scrub(db: &Db<MemoryDisk>, budget: u64, mut between: impl FnMut()) -> Result<(), Error> {
    let mut position = Scrub::default();
    for _ in 0..10_000 {
        match db.scrub_step(&position, budget)?.next {
            Some(next) => position = next,
            None => return Ok(()),
        }
        between();
    }
    panic!("the scrub does not end");
}

fn get_all(db: &Db<MemoryDisk>, model: &Model) -> Result<(), Error> {
    let tx = db.read()?;
    for (name, entries) in model {
        let bucket = tx.bucket(name)?.unwrap();
        for (key, value) in entries {
            assert_eq!(bucket.get(key)?.as_ref(), Some(value));
        }
    }
    Ok(())
}

fn scan_all(db: &Db<MemoryDisk>, model: &Model) -> Result<(), Error> {
    let tx = db.read()?;
    for (name, entries) in model {
        let mut cursor = tx.bucket(name)?.unwrap().cursor();
        let mut item = cursor.first()?;
        for expected in entries.clone() {
            assert_eq!(item, Some(expected));
            item = cursor.next()?;
        }
        assert_eq!(item, None);
    }
    Ok(())
}

#[test]
fn every_kind_of_read_finds_damage_in_exactly_the_pages_in_use() {
    let Sample { file, earlier, model } = sample(90);
    let (mut random, pages) = (Random::new(1), file.len() / PAGE);
    let mut used = 0;
    for at in (2..pages).map(|id| id * PAGE) {
        let intact = &file[at..at + PAGE];
        let mut flipped = intact.to_vec();
        flipped[random.below(PAGE)] ^= 1 << random.below(8);
        let misplaced = &file[random.below(pages) * PAGE..][..PAGE];
        let stale = earlier.get(at..at + PAGE).unwrap_or(intact);
        let mut found = Vec::new();
        for page in [&flipped[..], &[0; PAGE], misplaced, stale]
            .into_iter()
            .filter(|page| *page != intact)
        {
            let disk = disk_with(1, &file);
            let db = open(&disk);
            // Fills the cache, which must not hide the damage from a stream or a scrub.
            get_all(&db, &model).unwrap();
            disk.open(path(), Open::Write)
                .unwrap()
                .write_all_at(page, at as u64)
                .unwrap();
            found.push(db.read().unwrap().stream(700).any(|chunk| chunk.is_err()));
            found.push(db.write().is_err());
            found.push(scrub(&db, [1, 1 << 20][random.below(2)], || ()).is_err());
            drop(db);
            for read in [get_all, scan_all] {
                found.push(
                    open_with(&disk, OnDamage::Stop)
                        .and_then(|db| read(&db, &model))
                        .is_err(),
                );
            }
        }
        assert!(
            found.iter().all(|one| *one == found[0]),
            "page {}: {found:?}",
            at / PAGE
        );
        used += usize::from(found[0]);
    }
    assert_eq!(((used + 2) * PAGE) as u64, open(&disk_with(1, &file)).size_in_use());
}

/// Changes the first value of the last commit that is in a leaf of its own.
fn flip_value(file: &mut [u8]) {
    let at = file.windows(1200).position(|part| part == [b'f'; 1200]).unwrap();
    file[at] ^= 1;
}

#[test]
fn damage_does_not_get_a_valid_checksum() {
    let Sample { mut file, model, .. } = sample(90);
    flip_value(&mut file);
    // bbolt has committed, without changing this bucket.
    file[80..PAGE].fill(0);
    file[PAGE + 80..2 * PAGE].fill(0);
    let disk = disk_with(1, &file);
    let db = open(&disk);
    assert!(!db.has_checksums());
    let mut tx = db.write().unwrap();
    for key in model[&b"key"[..]].keys() {
        tx.put(b"key", &[&key[..], &b"+"[..]].concat(), b"neighbour").unwrap();
    }
    assert!(matches!(tx.commit(), Err(Error::Corrupt { .. })));
    drop(db);
    assert!(matches!(open(&disk).compact_step(1000), Err(Error::Corrupt { .. })));
    assert!(get_all(&open(&disk), &model).is_err());
}

#[test]
fn report_mode_uses_a_damaged_page() {
    let Sample { mut file, model, .. } = sample(90);
    flip_value(&mut file);
    let db = open_with(&disk_with(1, &file), OnDamage::Report).unwrap();
    assert_ne!(contents(&db.read().unwrap()), model);
    assert!(db.damage().is_some());
    assert!(db.read().unwrap().stream(700).all(|chunk| chunk.is_ok()));
    while !db.compact_step(50).unwrap().done {}
    db.ensure_intact().unwrap();
}

#[test]
fn scrub_finds_nothing_between_writes_compactions_and_adoptions() {
    for seed in 0..4 {
        let (mut random, mut model, mut file) = (Random::new(seed), Model::new(), Vec::new());
        for _ in 0..3 {
            let disk = disk_with(seed, &file);
            let db = open(&disk);
            let mut write = || {
                let mut tx = db.write().unwrap();
                change(&mut random, &mut tx, &mut model, 30);
                tx.commit().unwrap();
                db.compact_step(20).unwrap();
            };
            (0..3).for_each(|_| write());
            scrub(&db, 1 << 20, write).unwrap();
            assert_consistent(&db, "scrubbed");
            assert_eq!(contents(&db.read().unwrap()), model);
            file = db.read().unwrap().stream(3000).flat_map(Result::unwrap).collect();
            remove_checksums(&mut file, PAGE);
        }
    }
}

#[test]
fn scrub_ends_although_keys_are_appended_faster() {
    let db = open(&disk_with(1, &sample(90).file));
    let mut keys = 90_u32..1000;
    let append = || {
        let mut tx = db.write().unwrap();
        for _ in 0..3 {
            tx.put(b"key", &keys.next().unwrap().to_be_bytes(), &[1; 400]).unwrap();
        }
        tx.commit().unwrap();
    };
    scrub(&db, 1, append).unwrap();
}

#[test]
fn adding_checksums_survives_a_power_cut_at_every_call() {
    // The larger file has more branches than one write may hold in memory.
    for keys in [90, 7000] {
        let Sample { mut file, model, .. } = sample(keys);
        remove_checksums(&mut file, PAGE);
        for calls in 0.. {
            let disk = disk_with(calls, &file);
            let db = open(&disk);
            disk.cut_power_at(disk.operations() + calls);
            let is_done = db.add_checksums().is_ok();
            drop(db);
            disk.clear_faults();
            disk.crash();
            let db = open(&disk);
            assert!(db.has_checksums() || !is_done);
            db.add_checksums().unwrap();
            assert_consistent(&db, "adopted");
            scan_all(&db, &model).unwrap();
            if is_done {
                let verified = db.scrub_step(&Scrub::default(), u64::MAX).unwrap().verified_bytes;
                assert_eq!(verified + 2 * PAGE as u64, db.size_in_use());
                break;
            }
        }
    }
}

#[test]
fn stored_freelist_that_names_a_page_in_use_is_ignored() {
    let disk = MemoryDisk::new(1);
    drop(open(&disk));
    // Page 2 of a new file is an empty freelist, and page 3 is the root.
    let mut file = read_file(&disk, path());
    (file[2 * PAGE + 10], file[2 * PAGE + 16]) = (1, 3);
    let db = open(&disk_with(1, &file));
    let mut tx = db.write().unwrap();
    tx.create_bucket(b"key").unwrap();
    tx.commit().unwrap();
    assert_consistent(&db, "written");
}
