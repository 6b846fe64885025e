//! Which entries of a damaged log count as committed.

use std::path::Path;

use disk::{Disk, File, MemoryDisk, Open};
use proto::raftpb::{ConfState, Entry, HardState};
use proto::walpb;
use wal::Wal;
use wal::salvage::DamagedLog;

const DIR: &str = "/wal";

fn create(segment_bytes: u64) -> (MemoryDisk, Wal<MemoryDisk>) {
    let disk = MemoryDisk::new(0);
    let wal = Wal::create_sized(&disk, Path::new(DIR), b"member", segment_bytes).unwrap();
    (disk, wal)
}

/// Saves entries whose data is 100 times their term.
fn save(wal: &mut Wal<MemoryDisk>, term: u64, indexes: impl IntoIterator<Item = u64>, commit: u64) {
    let entry = |index| Entry {
        term,
        index,
        r#type: 0,
        data: vec![term as u8; 100].into(),
    };
    let entries: Vec<Entry> = indexes.into_iter().map(entry).collect();
    wal.save(&HardState { term, vote: 0, commit }, &entries).unwrap();
    wal.sync().unwrap();
}

fn read(disk: &MemoryDisk) -> DamagedLog<MemoryDisk> {
    DamagedLog::read(disk, Path::new(DIR), |_| {}).unwrap()
}

/// Index and term of the committed entries.
fn committed(log: &DamagedLog<MemoryDisk>) -> Vec<(u64, u64)> {
    let indexes = log.indexes().filter(|index| log.is_committed(*index));
    indexes
        .map(|index| (index, log.reader().get(index).unwrap().term))
        .collect()
}

#[test]
fn later_entries_replace_an_uncommitted_tail() {
    let (disk, mut wal) = create(1 << 16);
    save(&mut wal, 2, 1..=4, 1);
    save(&mut wal, 3, 2..=3, 2);
    let log = read(&disk);
    assert_eq!(committed(&log), [(1, 2), (2, 3)]);
    assert_eq!((log.last_index(), log.is_end_lost, log.damage.len()), (3, false, 0));
}

#[test]
fn commit_index_behind_damage_does_not_cover_earlier_entries() {
    let (disk, mut wal) = create(1 << 16);
    save(&mut wal, 2, 1..=2, 1);
    save(&mut wal, 3, [2], 1);
    save(&mut wal, 4, 3..=4, 4);
    let path = Path::new(DIR).join("0000000000000000-0000000000000000.wal");
    let (file, mut data) = (disk.open(&path, Open::Write).unwrap(), [0; 2048]);
    file.read_exact_at(&mut data, 0).unwrap();
    let replacement = data.windows(100).position(|window| window == [3; 100]).unwrap();
    file.write_all_at(&[0; 50], replacement as u64).unwrap();
    let log = read(&disk);
    assert_eq!(committed(&log), [(1, 2), (3, 4), (4, 4)]);
    assert_eq!((log.is_end_lost, log.damage.len()), (false, 1));
}

#[test]
fn snapshot_from_the_leader_does_not_commit_the_entries_it_replaces() {
    let (disk, mut wal) = create(1 << 16);
    save(&mut wal, 2, 1..=4, 1);
    let snapshot = walpb::Snapshot {
        index: Some(3),
        term: Some(3),
        conf_state: Some(ConfState::default()),
    };
    wal.save_snapshot(&snapshot).unwrap();
    save(&mut wal, 3, [], 3);
    save(&mut wal, 3, [4], 4);
    assert_eq!(committed(&read(&disk)), [(1, 2), (4, 3)]);
}

#[test]
fn missing_last_segment_is_noticed() {
    let (disk, mut wal) = create(1024);
    (1..=20).for_each(|index| save(&mut wal, 2, [index], index));
    let log = read(&disk);
    assert_eq!((committed(&log).len(), log.is_end_lost), (20, false));
    let names = disk.list(Path::new(DIR)).unwrap();
    let last = names.iter().rfind(|name| name.ends_with(".wal")).unwrap();
    disk.remove(&Path::new(DIR).join(last)).unwrap();
    assert!(read(&disk).is_end_lost);
}
