//! Tests of the in-memory disk.

use super::*;
use std::path::PathBuf;

fn file(disk: &MemoryDisk, name: &str) -> MemoryFile {
    disk.open(Path::new(name), Open::WriteOrCreate).unwrap()
}

fn read(disk: &MemoryDisk, name: &str) -> Option<Vec<u8>> {
    let file = disk.open(Path::new(name), Open::Read).ok()?;
    let mut data = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(&mut data, 0).unwrap();
    Some(data)
}

#[test]
fn synced_data_survives_crashes() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..200 {
        let disk = MemoryDisk::new(seed);
        let f = file(&disk, "/f");
        f.write_all_at(&[1; 1000], 0).unwrap();
        f.sync_data().unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        f.write_all_at(&[2; 1000], 700).unwrap();
        disk.crash();
        assert!(f.len().is_err(), "open files must become invalid");
        let data = read(&disk, "/f").expect("the name must be durable");
        assert_eq!(data[..700], [1; 700], "seed {seed}");
        let new = data[700..].iter().filter(|byte| **byte == 2).count();
        let zero = data[700..].contains(&0);
        outcomes.insert(match (data.len(), new) {
            (1000, 0) if !zero => "lost",
            (1700, 1000) => "written",
            _ if zero => "zeroed",
            _ => "partial",
        });
    }
    assert_eq!(outcomes, BTreeSet::from(["lost", "written", "zeroed", "partial"]));
}

#[test]
fn names_are_durable_after_directory_sync() {
    let mut seen = BTreeSet::new();
    for seed in 0..50 {
        let disk = MemoryDisk::new(seed);
        disk.create_dir_all(Path::new("/a/b")).unwrap();
        disk.sync_dir(Path::new("/a")).unwrap();
        file(&disk, "/a/b/old");
        disk.sync_dir(Path::new("/a/b")).unwrap();
        disk.rename(Path::new("/a/b/old"), Path::new("/a/b/new")).unwrap();
        disk.crash();
        let names = disk.list(Path::new("/a/b")).unwrap();
        assert_eq!(names.len(), 1, "a rename must be atomic");
        seen.insert(names[0].clone());
    }
    assert_eq!(seen.len(), 2, "{seen:?}");
}

#[test]
fn renames_directory_with_its_contents() {
    let disk = MemoryDisk::new(1);
    disk.create_dir_all(Path::new("/m/wal.tmp")).unwrap();
    file(&disk, "/m/wal.tmp/0").write_all_at(b"x", 0).unwrap();
    disk.rename(Path::new("/m/wal.tmp"), Path::new("/m/wal")).unwrap();
    assert_eq!(disk.list(Path::new("/m")).unwrap(), ["wal"]);
    assert_eq!(read(&disk, "/m/wal/0").unwrap(), b"x");
    assert!(!disk.exists(Path::new("/m/wal.tmp/0")).unwrap());
    disk.remove_dir_all(Path::new("/m/wal")).unwrap();
    assert!(!disk.exists(Path::new("/m/wal/0")).unwrap());
}

#[test]
fn cuts_power_during_chosen_operation() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..30 {
        let disk = MemoryDisk::new(seed);
        let f = file(&disk, "/f");
        disk.sync_dir(Path::new("/")).unwrap();
        assert_eq!(disk.operations(), 2);
        disk.cut_power_at(3);
        f.write_all_at(b"data", 0).unwrap();
        assert!(f.sync_data().is_err());
        assert!(disk.is_off() && f.len().is_err() && disk.open(Path::new("/f"), Open::Read).is_err());
        disk.crash();
        outcomes.insert(read(&disk, "/f").unwrap() == b"data");
    }
    assert_eq!(
        outcomes.len(),
        2,
        "an interrupted sync may or may not have taken effect"
    );
}

#[test]
fn failed_sync_loses_data_despite_later_syncs() {
    let mut lost = 0;
    for seed in 0..30 {
        let disk = MemoryDisk::new(seed);
        let f = file(&disk, "/f");
        disk.sync_dir(Path::new("/")).unwrap();
        disk.fail_at(3, io::ErrorKind::Other);
        f.write_all_at(b"data", 0).unwrap();
        assert!(f.sync_data().is_err());
        f.sync_data().unwrap();
        disk.crash();
        lost += usize::from(read(&disk, "/f").unwrap() != b"data");
    }
    assert!((5..30).contains(&lost), "{lost}");
}

#[test]
fn full_disk_allows_only_writes_to_reserved_space() {
    let disk = MemoryDisk::new(1);
    let f = file(&disk, "/f");
    f.preallocate(8192).unwrap();
    disk.set_capacity(Some(12288));
    assert_eq!(disk.used(), 8192);
    f.write_all_at(&[1; 8192], 0).unwrap();
    assert_eq!(f.preallocate(16384).unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert_eq!(f.len().unwrap(), 8192);
    assert_eq!(
        f.write_all_at(&[1; 8192], 8192).unwrap_err().kind(),
        io::ErrorKind::StorageFull
    );
    f.set_len(4096).unwrap();
    assert_eq!(disk.used(), 4096);
}

#[test]
fn locks_end_with_the_file_or_a_crash() {
    let disk = MemoryDisk::new(1);
    let first = file(&disk, "/f");
    first.sync_data().unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    first.try_lock(LockKind::Flock).unwrap();
    let second = file(&disk, "/f");
    assert_eq!(
        second.try_lock(LockKind::Flock).unwrap_err().kind(),
        io::ErrorKind::WouldBlock
    );
    second.try_lock(LockKind::OpenFileDescription).unwrap();
    drop(first);
    second.try_lock(LockKind::Flock).unwrap();
    disk.crash();
    file(&disk, "/f").try_lock(LockKind::Flock).unwrap();
}

#[test]
fn outcome_depends_on_seed() {
    let run = |seed| {
        let disk = MemoryDisk::new(seed);
        let f = file(&disk, "/f");
        disk.sync_dir(Path::new("/")).unwrap();
        f.write_all_at(&[7; 20_000], 0).unwrap();
        let forks: Vec<_> = (0..20).map(|seed| disk.fork(seed)).collect();
        disk.crash();
        let after = |disk: &MemoryDisk| {
            disk.crash();
            read(disk, "/f")
        };
        (read(&disk, "/f"), forks.iter().map(after).collect::<BTreeSet<_>>())
    };
    assert_eq!(run(3), run(3));
    assert!(run(3).1.len() > 3);
}

#[test]
fn rejects_missing_directories_and_existing_files() {
    let disk = MemoryDisk::new(1);
    let path = PathBuf::from("/missing/f");
    assert_eq!(
        disk.open(&path, Open::CreateNew).unwrap_err().kind(),
        io::ErrorKind::NotFound
    );
    assert_eq!(
        disk.list(Path::new("/missing")).unwrap_err().kind(),
        io::ErrorKind::NotFound
    );
    disk.create_dir_all(Path::new("/missing")).unwrap();
    file(&disk, "/missing/f");
    assert_eq!(
        disk.open(&path, Open::CreateNew).unwrap_err().kind(),
        io::ErrorKind::AlreadyExists
    );
}

#[test]
fn restored_file_is_damaged_unless_it_was_open() {
    let (mut damaged, mut intact) = (0, 0);
    for seed in 0..60 {
        let disk = MemoryDisk::new(seed);
        let f = file(&disk, "/f");
        f.write_all_at(&[1; 9000], 0).unwrap();
        f.sync_data().unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        let open = (seed % 2 == 0).then_some(f);
        disk.remove(Path::new("/f")).unwrap();
        disk.crash();
        match (read(&disk, "/f"), open.is_some()) {
            (None, _) => {}
            (Some(data), true) => {
                assert_eq!(data, [1; 9000], "seed {seed}");
                intact += 1;
            }
            (Some(data), false) => damaged += usize::from(data != [1; 9000]),
        }
    }
    assert!(damaged > 3 && intact > 3, "{damaged} damaged, {intact} intact");
}

#[test]
fn torn_write_keeps_its_first_sectors() {
    let mut lengths = BTreeSet::new();
    for seed in 0..100 {
        let disk = MemoryDisk::new(seed);
        let f = file(&disk, "/f");
        disk.sync_dir(Path::new("/")).unwrap();
        f.write_all_at(&[1; 512], 0).unwrap();
        disk.tear_write_at(disk.operations());
        assert!(f.write_all_at(&[1; 1500], 512).is_err() && disk.is_off());
        disk.crash();
        let data = read(&disk, "/f").unwrap();
        assert!(!data.contains(&0), "seed {seed}");
        lengths.insert(data.len());
    }
    assert_eq!(lengths, BTreeSet::from([512, 1024, 1536]));
}
