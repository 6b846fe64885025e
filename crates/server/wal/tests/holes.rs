//! Missing sectors in the middle of the last segment: damage if they had been synced, and a torn tail otherwise.

use std::ops::Range;
use std::path::{Path, PathBuf};

use disk::{Disk, File, MemoryDisk, Open};
use proto::raftpb::{Entry, HardState};
use wal::{Error, Wal};

const DIR: &str = "/wal";
const SECTOR: u64 = 512;

fn entry(index: u64, data: Vec<u8>) -> Entry {
    Entry {
        term: 1,
        index,
        data: data.into(),
        ..Entry::default()
    }
}

/// Appends each entry with a commit index that covers it, as a member does whose peers are faster.
fn append(wal: &mut Wal<MemoryDisk>, indexes: Range<u64>) {
    for index in indexes {
        let state = HardState {
            term: 1,
            vote: 1,
            commit: index,
        };
        wal.append(&state, &[entry(index, vec![7; 700])]).unwrap();
    }
}

fn last_segment(disk: &MemoryDisk) -> PathBuf {
    let names = disk.list(Path::new(DIR)).unwrap();
    Path::new(DIR).join(names.iter().rfind(|name| name.ends_with(".wal")).unwrap())
}

/// The last segment without its trailing zeros.
fn written(disk: &MemoryDisk) -> Vec<u8> {
    let file = disk.open(&last_segment(disk), Open::Read).unwrap();
    let mut bytes = vec![0; file.len().unwrap().min(2 << 20) as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    while bytes.ends_with(&[0; 512]) {
        bytes.truncate(bytes.len() - 512);
    }
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
    bytes
}

/// The offset of the next record.
fn end(disk: &MemoryDisk) -> u64 {
    (written(disk).len() as u64).next_multiple_of(8)
}

/// A copy of the disk whose last segment has lost these bytes.
fn with_hole(disk: &MemoryDisk, hole: Range<u64>) -> MemoryDisk {
    let copy = disk.fork(0);
    copy.kill();
    let file = copy.open(&last_segment(disk), Open::Write).unwrap();
    let zeros = vec![0; (hole.end - hole.start) as usize];
    file.write_all_at(&zeros, hole.start).unwrap();
    copy
}

/// Opens the log as a start does, and returns the number of its entries.
fn open(disk: &MemoryDisk) -> Result<usize, Error> {
    Wal::open_or_repair(disk, Path::new(DIR), &Default::default()).map(|(_, contents)| contents.entries.len())
}

#[test]
fn lost_sector_before_a_later_sync_is_damage() {
    // In the first segment and in a later one, written by one process or by many.
    for (segment_bytes, restarts) in [(64 << 10, false), (10 << 10, false), (10 << 10, true)] {
        let (disk, dir) = (MemoryDisk::new(0), Path::new(DIR));
        let mut wal = Wal::create_sized(&disk, dir, b"meta", segment_bytes).unwrap();
        let mut last_write = 0;
        for index in 1..=20 {
            if restarts {
                drop(wal);
                wal = Wal::open(&disk, dir, &Default::default()).unwrap().0;
                wal.set_segment_bytes(segment_bytes);
            }
            last_write = end(&disk);
            append(&mut wal, index..index + 1);
            wal.sync().unwrap();
        }
        assert!(last_write > 8 * SECTOR);
        for sector in 0..last_write / SECTOR {
            let damaged = with_hole(&disk, sector * SECTOR..(sector + 1) * SECTOR);
            let before = written(&damaged);
            let result = open(&damaged);
            assert!(
                matches!(result, Err(Error::Corrupt { .. })),
                "sector {sector}: {result:?}"
            );
            assert!(written(&damaged) == before, "the records are kept for a salvage");
        }
    }
}

#[test]
fn long_hole_is_damage() {
    let disk = MemoryDisk::new(0);
    let mut wal = Wal::create_sized(&disk, Path::new(DIR), b"meta", 2 << 20).unwrap();
    append(&mut wal, 1..2);
    wal.sync().unwrap();
    let start = end(&disk);
    append(&mut wal, 2..2000);
    wal.sync().unwrap();
    let hole = start..end(&disk);
    append(&mut wal, 2000..2001);
    wal.sync().unwrap();
    assert!(matches!(open(&with_hole(&disk, hole)), Err(Error::Corrupt { .. })));
}

#[test]
fn unsynced_batch_is_repaired_whichever_sector_is_missing() {
    let disk = MemoryDisk::new(0);
    let mut wal = Wal::create_sized(&disk, Path::new(DIR), b"meta", 64 << 10).unwrap();
    append(&mut wal, 1..4);
    wal.sync().unwrap();
    let synced = end(&disk);
    for index in 4..20 {
        append(&mut wal, index..index + 1);
        wal.write_pending().unwrap();
    }
    for sector in synced / SECTOR..end(&disk) / SECTOR {
        let hole = synced.max(sector * SECTOR)..(sector + 1) * SECTOR;
        let entries = open(&with_hole(&disk, hole)).unwrap_or_else(|error| panic!("sector {sector}: {error}"));
        assert!((3..=19).contains(&entries), "sector {sector}: {entries}");
    }
}

#[test]
fn log_inside_a_torn_value_proves_nothing() {
    // One of these lengths aligns the copied records like real ones.
    for shift in 0..8 {
        let disk = MemoryDisk::new(0);
        let mut wal = Wal::create_sized(&disk, Path::new(DIR), b"meta", 64 << 10).unwrap();
        for index in 1..=5 {
            append(&mut wal, index..index + 1);
            wal.sync().unwrap();
        }
        let synced = end(&disk);
        let value = [vec![7; 1024 + shift], written(&disk)].concat();
        wal.append(&HardState::default(), &[entry(6, value)]).unwrap();
        wal.write_pending().unwrap();
        let hole = synced..(synced + 1).next_multiple_of(SECTOR);
        assert_eq!(open(&with_hole(&disk, hole)).unwrap(), 5);
    }
}

#[test]
fn log_of_a_running_member_has_no_hole() {
    let (disk, dir) = (MemoryDisk::new(0), Path::new(DIR));
    let mut wal = Wal::create_sized(&disk, dir, b"meta", 4 << 20).unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(move || {
            for index in 1..3000 {
                append(&mut wal, index..index + 1);
                wal.sync().unwrap();
            }
        });
        while !writer.is_finished() {
            wal::read(&disk, dir, &Default::default()).unwrap();
        }
    });
    assert_eq!(wal::read(&disk, dir, &Default::default()).unwrap().entries.len(), 2999);
}
