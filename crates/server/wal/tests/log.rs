//! Tests of the log: reading back, repairing incomplete writes and rejecting corruption.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use disk::{Disk, MemoryDisk, RealDisk};
use proto::raftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use proto::walpb;
use test_support::wait_for;
use wal::{Error, Snapshotter, Wal};

fn entry(index: u64, term: u64, size: usize) -> Entry {
    // No zero bytes, so that unwritten sectors can be recognized.
    let data = (0..size).map(|i| (i as u64 * 31 + index) as u8 | 1).collect::<Vec<_>>();
    Entry {
        term,
        index,
        r#type: 0,
        data: Bytes::from(data),
    }
}

fn state(term: u64, commit: u64) -> HardState {
    HardState { term, vote: 1, commit }
}

fn start() -> walpb::Snapshot {
    walpb::Snapshot::default()
}

fn record(index: u64, term: u64) -> walpb::Snapshot {
    let conf_state = Some(ConfState {
        voters: vec![1],
        ..ConfState::default()
    });
    walpb::Snapshot {
        index: Some(index),
        term: Some(term),
        conf_state,
    }
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut names: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    names.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    names.sort();
    names
}

/// Start and end of each record in a preallocated file.
fn records(bytes: &[u8]) -> Vec<(usize, usize)> {
    let (mut at, mut all) = (0, Vec::new());
    while at + 8 <= bytes.len() {
        let head = u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        if head == 0 {
            break;
        }
        let padding = if head >> 63 == 1 { (head >> 56) & 7 } else { 0 };
        let end = at + 8 + ((head & ((1 << 56) - 1)) + padding) as usize;
        all.push((at, end));
        at = end;
    }
    all
}

#[test]
fn log_survives_reopening() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let mut wal = Wal::create(&RealDisk, &dir, b"meta").unwrap();
    assert!(matches!(
        Wal::create(&RealDisk, &dir, b"meta"),
        Err(Error::Exists { .. })
    ));
    assert!(
        matches!(Wal::open(&RealDisk, &dir, &start()), Err(Error::Locked { .. })),
        "the lock must exclude a second process"
    );
    wal.save(&state(1, 0), &[entry(1, 1, 10), entry(2, 1, 0), entry(3, 1, 5000)])
        .unwrap();
    assert!(
        !wal.append(&state(1, 2), &[]).unwrap(),
        "a commit index alone must not require a sync"
    );
    wal.save(&state(2, 2), &[entry(3, 2, 7)]).unwrap();
    wal.close().unwrap();

    let (mut wal, contents) = Wal::open(&RealDisk, &dir, &start()).unwrap();
    assert_eq!(contents.metadata, "meta");
    assert_eq!(contents.hard_state, state(2, 2));
    assert_eq!(contents.entries, [entry(1, 1, 10), entry(2, 1, 0), entry(3, 2, 7)]);
    wal.save(&state(2, 4), &[entry(4, 2, 1)]).unwrap();
    wal.close().unwrap();
    let contents = wal::read(&RealDisk, &dir, &start()).unwrap();
    assert_eq!(contents.entries.len(), 4);
    assert_eq!(
        fs::metadata(&files(&dir)[0]).unwrap().len(),
        wal::SEGMENT_BYTES,
        "the file must stay preallocated"
    );
}

#[test]
fn splits_log_into_segments_and_purges_them() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let mut wal = Wal::create_sized(&RealDisk, &dir, b"meta", 16 * 1024).unwrap();
    for index in 1..=60 {
        wal.save(&state(1, index), &[entry(index, 1, 2000)]).unwrap();
        if index == 30 {
            wal.save_snapshot(&record(30, 1)).unwrap();
        }
    }
    let before = files(&dir);
    assert!(before.len() >= 6, "{before:?}");
    assert_eq!(
        wal::valid_snapshots(&RealDisk, &dir)
            .unwrap()
            .iter()
            .map(|s| s.index())
            .collect::<Vec<_>>(),
        [0, 30]
    );
    assert_eq!(wal::read(&RealDisk, &dir, &start()).unwrap().entries.len(), 60);

    assert_eq!(
        wal.purge(1).unwrap(),
        Vec::<String>::new(),
        "locked segments must not be purged"
    );
    wal.release_to(30);
    let removed = wal.purge(1).unwrap();
    assert!(!removed.is_empty());
    wal.close().unwrap();
    let (wal, contents) = Wal::open(&RealDisk, &dir, &record(30, 1)).unwrap();
    assert_eq!(contents.entries.first().unwrap().index, 31);
    assert_eq!(contents.entries.len(), 30);
    drop(wal);
    assert!(matches!(
        wal::read(&RealDisk, &dir, &start()),
        Err(Error::NoSegment { index: 0, .. })
    ));
    assert!(matches!(
        wal::read(&RealDisk, &dir, &record(30, 2)),
        Err(Error::SnapshotMissing { .. })
    ));

    let middle = files(&dir)[1].clone();
    fs::remove_file(&middle).unwrap();
    assert!(matches!(
        wal::read(&RealDisk, &dir, &record(30, 1)),
        Err(Error::SequenceGap { .. })
    ));
}

#[test]
fn closes_purged_segments_while_the_log_stays_open() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().canonicalize().unwrap().join("wal");
    let mut wal = Wal::create_sized(&RealDisk, &dir, b"meta", 16 * 1024).unwrap();
    for index in 1..=60 {
        wal.save(&state(1, index), &[entry(index, 1, 2000)]).unwrap();
    }
    wal.save_snapshot(&record(60, 1)).unwrap();
    wal.release_to(60);
    let removed = wal.purge(1).unwrap();
    assert!(removed.len() > 3, "{removed:?}");
    // A removed file keeps its space as long as it is open.
    let is_any_open = || {
        let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let mut targets = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
        targets.any(|target| target.starts_with(&dir) && target.to_string_lossy().ends_with("(deleted)"))
    };
    wait_for("the purged segments are closed", || !is_any_open());
}

#[test]
fn tolerates_purged_segment_restored_by_power_loss() {
    let dir = Path::new("/data/wal");
    let mut interrupted = 0;
    for seed in 0..60 {
        let disk = MemoryDisk::new(seed);
        disk.create_dir_all(dir.parent().unwrap()).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        let mut wal = Wal::create_sized(&disk, dir, b"meta", 16 * 1024).unwrap();
        for index in 1..=60 {
            wal.save(&state(1, index), &[entry(index, 1, 2000)]).unwrap();
        }
        wal.save_snapshot(&record(60, 1)).unwrap();
        wal.release_to(60);
        // Cut the power during the purge or shortly after it.
        disk.cut_power_at(disk.operations() + seed % 9);
        let completed = wal.purge(1).is_ok();
        drop(wal);
        let before = disk.list(dir).map_or(0, |names| names.len());
        disk.crash();
        interrupted += usize::from(disk.list(dir).unwrap().len() > before.max(2) || !completed);
        let snapshots = wal::valid_snapshots(&disk, dir).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(snapshots.last().map(|last| last.index()), Some(60), "seed {seed}");
    }
    assert!(interrupted > 10, "only {interrupted} purges were interrupted");
}

#[test]
fn keeps_hard_state_after_purging_its_segment() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let mut wal = Wal::create_sized(&RealDisk, &dir, b"meta", 4096).unwrap();
    wal.save(&state(3, 9), &[entry(1, 3, 10)]).unwrap();
    for index in 2..=20 {
        wal.save(&HardState::default(), &[entry(index, 3, 1000)]).unwrap();
    }
    wal.save_snapshot(&record(9, 3)).unwrap();
    wal.release_to(9);
    assert!(
        wal.purge(1)
            .unwrap()
            .contains(&"0000000000000000-0000000000000000.wal".to_owned())
    );
    wal.close().unwrap();
    let (_, contents) = Wal::open(&RealDisk, &dir, &record(9, 3)).unwrap();
    assert_eq!(contents.hard_state, state(3, 9));
}

#[test]
fn snapshot_beyond_commit_index_is_invalid() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let mut wal = Wal::create(&RealDisk, &dir, b"meta").unwrap();
    wal.save(&state(1, 1), &[entry(1, 1, 1)]).unwrap();
    wal.save_snapshot(&record(9, 1)).unwrap();
    assert_eq!(wal::valid_snapshots(&RealDisk, &dir).unwrap().len(), 1);
    wal.save(&state(2, 9), &[]).unwrap();
    assert_eq!(wal::valid_snapshots(&RealDisk, &dir).unwrap().len(), 2);
    let bare = walpb::Snapshot {
        index: Some(10),
        term: Some(2),
        conf_state: None,
    };
    assert!(matches!(
        wal.save_snapshot(&bare),
        Err(Error::SnapshotWithoutConfState { index: 10 })
    ));
    wal.close().unwrap();
    assert!(matches!(
        wal::read(&RealDisk, &dir, &start()),
        Err(Error::CommitBeyondLog { commit: 9, last: 1, .. })
    ));
    let (_, contents) = Wal::open(&RealDisk, &dir, &record(9, 1)).unwrap();
    assert_eq!(contents.entries, []);
}

/// A log with three entries, the last of which spans several sectors.
fn log_with_three_entries(dir: &Path) -> (PathBuf, Vec<u8>, Vec<(usize, usize)>) {
    let mut wal = Wal::create_sized(&RealDisk, dir, b"meta", 64 * 1024).unwrap();
    wal.save(&state(1, 1), &[entry(1, 1, 100)]).unwrap();
    wal.save(&state(1, 1), &[entry(2, 1, 700)]).unwrap();
    wal.save(&HardState::default(), &[entry(3, 1, 4000)]).unwrap();
    wal.close().unwrap();
    let path = files(dir)[0].clone();
    let bytes = fs::read(&path).unwrap();
    let frames = records(&bytes);
    (path, bytes, frames)
}

#[test]
fn repairs_tail_with_unwritten_sectors() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let (path, bytes, frames) = log_with_three_entries(&dir);
    let (from, to) = *frames.last().unwrap();
    let mut tears = 0;
    for sector in from / 512..to.div_ceil(512) {
        // One sector of the last write is missing, with or without all later ones.
        for all_later in [false, true] {
            let mut torn = bytes.clone();
            let zero_from = (sector * 512).max(from);
            let zero_to = if all_later {
                bytes.len()
            } else {
                ((sector + 1) * 512).min(to)
            };
            torn[zero_from..zero_to].fill(0);
            fs::write(&path, &torn).unwrap();
            let (wal, contents) = Wal::open_or_repair(&RealDisk, &dir, &start()).unwrap();
            assert_eq!(
                contents.entries,
                [entry(1, 1, 100), entry(2, 1, 700)],
                "sector {sector}"
            );
            wal.close().unwrap();
            let (mut wal, _) = Wal::open(&RealDisk, &dir, &start()).unwrap();
            // Ends where old bytes of the incomplete write would follow if they had not been removed.
            wal.save(&state(2, 1), &[entry(3, 2, 600)]).unwrap();
            wal.close().unwrap();
            assert_eq!(
                wal::read(&RealDisk, &dir, &start()).unwrap().entries[2],
                entry(3, 2, 600),
                "sector {sector}"
            );
            tears += 1;
        }
    }
    assert!(tears >= 16);
    let broken = dir.join(format!("{}.broken", path.file_name().unwrap().to_str().unwrap()));
    assert_eq!(fs::metadata(broken).unwrap().len(), bytes.len() as u64);
}

/// A small write is followed by zeros, which hide the remains of an incomplete write. A large one is not.
#[test]
fn large_write_is_not_followed_by_remains_of_incomplete_write() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let mut wal = Wal::create_sized(&RealDisk, &dir, b"meta", 2 << 20).unwrap();
    wal.save(&state(1, 1), &[entry(1, 1, 100)]).unwrap();
    wal.save(&HardState::default(), &[entry(2, 1, 900_000)]).unwrap();
    wal.close().unwrap();
    // Only the start of the last write is missing, so the log seems to end before it and needs no repair.
    let path = &files(&dir)[0];
    let mut bytes = fs::read(path).unwrap();
    let (from, _) = *records(&bytes).last().unwrap();
    bytes[from..from.next_multiple_of(512) + 512].fill(0);
    fs::write(path, &bytes).unwrap();

    let (mut wal, _) = Wal::open(&RealDisk, &dir, &start()).unwrap();
    wal.save(&state(2, 1), &[entry(2, 2, 600_000)]).unwrap();
    wal.close().unwrap();
    let (_, contents) = Wal::open(&RealDisk, &dir, &start()).unwrap();
    assert_eq!(contents.entries, [entry(1, 1, 100), entry(2, 2, 600_000)]);
}

#[test]
fn repairs_write_interrupted_at_any_byte() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let (path, bytes, frames) = log_with_three_entries(&dir);
    let (from, to) = *frames.last().unwrap();
    for written in (from..from + 40)
        .chain((from + 40..to - 16).step_by(97))
        .chain(to - 16..to)
    {
        let mut torn = bytes.clone();
        torn[written..].fill(0);
        fs::write(&path, &torn).unwrap();
        match Wal::open_or_repair(&RealDisk, &dir, &start()) {
            Ok((_, contents)) if contents.entries.len() == 2 => {}
            // Only padding is missing, so the record is complete.
            Ok((_, contents)) => assert!(contents.entries.len() == 3 && to - written < 8, "{written}"),
            // The last two bytes may have been zeros. Then the record looks complete but corrupt.
            Err(error) => assert!(
                matches!(error, Error::Corrupt { .. }) && to - written < 11,
                "{written}: {error}"
            ),
        }
    }
}

#[test]
fn recreates_last_segment_without_header() {
    let dir = tempfile::tempdir().unwrap();
    let mut wal = Wal::create_sized(&RealDisk, dir.path(), b"meta", 2048).unwrap();
    for index in 1..=6 {
        wal.save(&state(1, 1), &[entry(index, 1, 700)]).unwrap();
    }
    wal.close().unwrap();
    let segments = files(dir.path());
    assert!(segments.len() > 1);
    let last = segments.last().unwrap();
    let len = fs::metadata(last).unwrap().len() as usize;
    fs::write(last, vec![0; len]).unwrap();
    let (mut wal, before) = Wal::open_or_repair(&RealDisk, dir.path(), &start()).unwrap();
    // A segment is named after its first index. The earlier segments keep all their entries.
    let name = last.file_stem().unwrap().to_str().unwrap();
    let next = u64::from_str_radix(name.split_once('-').unwrap().1, 16).unwrap();
    let kept: Vec<u64> = before.entries.iter().map(|entry| entry.index).collect();
    assert!(next > 1);
    assert_eq!(kept, Vec::from_iter(1..next));

    wal.save(&before.hard_state, &[entry(next, 9, 10)]).unwrap();
    drop(wal);
    let after = wal::read(&RealDisk, dir.path(), &start()).unwrap();
    assert_eq!(after.entries.last().map(|entry| entry.index), Some(next));
    assert_eq!(after.hard_state, before.hard_state);
}

#[test]
fn repairs_file_truncated_within_last_record() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let (path, bytes, frames) = log_with_three_entries(&dir);
    let (from, to) = *frames.last().unwrap();
    for len in [from + 1, from + 7, from + 8, from + 600, to - 1] {
        fs::write(&path, &bytes[..len]).unwrap();
        assert!(
            matches!(Wal::open(&RealDisk, &dir, &start()), Err(Error::Torn { .. })),
            "{len}"
        );
        assert_eq!(wal::read(&RealDisk, &dir, &start()).unwrap().entries.len(), 2);
        let (_, contents) = Wal::open_or_repair(&RealDisk, &dir, &start()).unwrap();
        assert_eq!(contents.entries.len(), 2, "{len}");
    }
}

#[test]
fn detects_flipped_bits() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let (path, bytes, frames) = log_with_three_entries(&dir);
    let whole = wal::read(&RealDisk, &dir, &start()).unwrap();
    // Including the last record, whose own checksum shows that it was complete.
    let end = frames.last().unwrap().1;
    let (mut harmless, mut total) = (0, 0);
    for position in (0..end).filter(|at| *at < 220 || at % 61 == 0) {
        for bit in 0..8 {
            total += 1;
            let mut bad = bytes.clone();
            bad[position] ^= 1 << bit;
            fs::write(&path, &bad).unwrap();
            match Wal::open(&RealDisk, &dir, &start()) {
                Err(Error::Corrupt { .. } | Error::SnapshotMissing { .. }) => {}
                Ok((_, contents)) if contents == whole => harmless += 1,
                Ok((_, contents)) => panic!("byte {position} bit {bit}: {} entries", contents.entries.len()),
                Err(error) => panic!("byte {position} bit {bit}: {error}"),
            }
        }
    }
    // Padding and the unused high bits of a varint have no meaning. All other flips must be detected.
    assert!(harmless * 16 < total, "{harmless} of {total} flips had no effect");
}

#[test]
fn rejects_invalid_lengths_before_allocating() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let (path, bytes, frames) = log_with_three_entries(&dir);
    for length in [u64::MAX, 1 << 55, 0x81ff_ffff_ffff_ffff, 0x8700_0000_0000_0001] {
        let mut bad = bytes.clone();
        bad[frames[3].0..frames[3].0 + 8].copy_from_slice(&length.to_le_bytes());
        fs::write(&path, &bad).unwrap();
        assert!(
            matches!(Wal::open(&RealDisk, &dir, &start()), Err(Error::Corrupt { .. })),
            "{length:x}"
        );
    }
}

fn snapshot(index: u64, term: u64) -> Snapshot {
    Snapshot {
        data: Bytes::from_static(b"{}"),
        metadata: Some(SnapshotMetadata {
            conf_state: record(index, term).conf_state,
            index,
            term,
        }),
    }
}

#[test]
fn saved_snapshot_survives_power_loss() {
    for seed in 0..20 {
        let (disk, dir) = (MemoryDisk::new(seed), Path::new("/snap"));
        disk.create_dir_all(dir).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        let snapshotter = Snapshotter::new(disk.clone(), dir);
        snapshotter.save(&snapshot(5, 1)).unwrap();
        disk.crash();
        let found = snapshotter.load_newest(&[record(5, 1)]).unwrap();
        assert_eq!(found, Some(snapshot(5, 1)), "seed {seed}");
    }
}

#[test]
fn loads_newest_recorded_snapshot_and_renames_corrupt_ones() {
    let temp = tempfile::tempdir().unwrap();
    let snapshotter = Snapshotter::new(RealDisk, temp.path());
    assert_eq!(snapshotter.load_newest(&[record(5, 1)]).unwrap(), None);
    for (index, term) in [(5, 1), (9, 1), (12, 2)] {
        snapshotter.save(&snapshot(index, term)).unwrap();
    }
    let all = [record(5, 1), record(9, 1)];
    assert_eq!(
        snapshotter.load_newest(&all).unwrap(),
        Some(snapshot(9, 1)),
        "12 has no record"
    );
    let path = temp.path().join("0000000000000001-0000000000000009.snap");
    let mut bytes = fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&path, bytes).unwrap();
    assert_eq!(snapshotter.load_newest(&all).unwrap(), Some(snapshot(5, 1)));
    assert!(path.with_extension("snap.broken").exists());
    fs::write(snapshotter.database_path(7), b"old").unwrap();
    fs::write(snapshotter.database_path(12), b"new").unwrap();
    fs::write(temp.path().join("tmp123"), b"").unwrap();
    snapshotter.remove_leftovers(12).unwrap();
    assert!(!snapshotter.database_path(7).exists() && snapshotter.database_path(12).exists());
    let snapshots = || {
        let names = fs::read_dir(temp.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name());
        names.filter(|name| name.to_str().unwrap().ends_with(".snap")).count()
    };
    snapshotter.purge(1).unwrap();
    assert_eq!(snapshots(), 2, "they are removed together");
    snapshotter.save(&snapshot(15, 2)).unwrap();
    snapshotter.purge(1).unwrap();
    assert_eq!(snapshots(), 1);
}

/// Opens the log as after a kill and returns its last entry.
fn last_entry(disk: &MemoryDisk, dir: &Path) -> u64 {
    disk.kill();
    let (_, contents) = Wal::open_or_repair(disk, dir, &start()).unwrap();
    contents.entries.last().map_or(0, |entry| entry.index)
}

#[test]
fn records_wait_for_space_on_a_full_disk() {
    for free in (0..12_000).step_by(331) {
        let (disk, dir) = (MemoryDisk::new(free), Path::new("/wal"));
        let mut wal = Wal::create_sized(&disk, dir, b"meta", 4096).unwrap();
        disk.set_capacity(Some(disk.used() + free));
        let mut index = 0;
        let error = loop {
            index += 1;
            assert!(wal.append(&state(1, 0), &[entry(index, 1, 500)]).unwrap());
            if let Err(error) = wal.sync() {
                break error;
            }
        };
        assert!(error.is_no_space(), "{error}");
        assert!(index * 500 >= 7000, "the reserved segment was not used");
        // More records arrive meanwhile.
        assert!(wal.append(&state(2, 1), &[entry(index + 1, 2, 500)]).unwrap());
        assert!(wal.sync().is_err());
        let restarted = disk.fork(1);
        assert!(
            (index - 1..=index + 1).contains(&last_entry(&restarted, dir)),
            "starts without space"
        );
        disk.set_capacity(None);
        wal.sync().unwrap();
        for index in index + 2..index + 30 {
            wal.save(&state(2, 1), &[entry(index, 2, 500)]).unwrap();
        }
        drop(wal);
        assert_eq!(last_entry(&disk, dir), index + 29, "free {free}");
    }
}

#[test]
fn failed_sync_is_never_repeated() {
    let (disk, dir) = (MemoryDisk::new(1), Path::new("/wal"));
    let mut wal = Wal::create(&disk, dir, b"meta").unwrap();
    wal.append(&state(1, 0), &[entry(1, 1, 500)]).unwrap();
    // After the write.
    disk.fail_at(disk.operations() + 1, std::io::ErrorKind::StorageFull);
    let error = wal.sync().unwrap_err();
    assert!(!error.is_no_space(), "{error}");
    assert!(matches!(wal.sync(), Err(Error::Poisoned { .. })));
}

/// A log whose first segment ends with a snapshot from the leader at index 61. After a restart, `next` starts the second one.
fn log_cut_after_snapshot(dir: &Path, committed: bool, next: &[Entry]) {
    let mut wal = Wal::create(&RealDisk, dir, b"meta").unwrap();
    wal.save(&state(1, 1), &[entry(1, 1, 10)]).unwrap();
    wal.save_snapshot(&record(61, 1)).unwrap();
    if committed {
        wal.save(&state(1, 61), &[]).unwrap();
    }
    wal.close().unwrap();
    let newest = wal::valid_snapshots(&RealDisk, dir).unwrap().pop().unwrap();
    let (mut wal, _) = Wal::open(&RealDisk, dir, &newest).unwrap();
    wal.set_segment_bytes(512);
    wal.save(&state(1, 62), next).unwrap();
    wal.close().unwrap();
}

#[test]
fn segments_are_named_after_earlier_snapshots() {
    // Without its commit index the snapshot is ignored at first, and the member gets the entries instead.
    for (committed, first) in [(true, 62), (false, 2)] {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("wal");
        let next: Vec<Entry> = (first..=62).map(|index| entry(index, 1, 600)).collect();
        log_cut_after_snapshot(&dir, committed, &next);
        assert_eq!(files(&dir)[1], dir.join("0000000000000001-000000000000003e.wal"));
        let (_, contents) = Wal::open(&RealDisk, &dir, &record(61, 1)).unwrap();
        assert_eq!(contents.entries, [entry(62, 1, 600)]);
    }
}

#[test]
fn finds_snapshot_before_a_segment_with_a_lower_name() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let next = [entry(62, 1, 600)];
    log_cut_after_snapshot(&dir, true, &next);
    fs::rename(&files(&dir)[1], dir.join("0000000000000001-0000000000000002.wal")).unwrap();
    assert_eq!(wal::read(&RealDisk, &dir, &record(61, 1)).unwrap().entries, next);
    assert_eq!(Wal::open(&RealDisk, &dir, &record(61, 1)).unwrap().1.entries, next);
}

#[test]
fn zeros_ahead_of_small_writes_never_replace_a_record_or_grow_the_segment() {
    let (disk, dir, segment_bytes) = (MemoryDisk::new(0), Path::new("/wal"), 600_000);
    let mut wal = Wal::create_sized(&disk, dir, b"m", segment_bytes).unwrap();
    // Large writes get no zeros, and end beyond those of the small ones.
    let sizes = [100, 60_000, 200_000, 100, 3000].into_iter().cycle();
    let entries: Vec<Entry> = (1..=40).zip(sizes).map(|(index, size)| entry(index, 1, size)).collect();
    for entry in &entries {
        wal.save(&state(1, entry.index), std::slice::from_ref(entry)).unwrap();
    }
    drop(wal);
    disk.crash();
    for name in disk.list(dir).unwrap().iter().filter(|name| name.ends_with(".wal")) {
        let file = disk.open(&dir.join(name), disk::Open::Read).unwrap();
        assert!(disk::File::len(&file).unwrap() <= segment_bytes);
    }
    assert!(Wal::open(&disk, dir, &start()).unwrap().1.entries == entries);
}

#[test]
fn overwritten_entries_do_not_follow_a_snapshot() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let mut wal = Wal::create(&RealDisk, &dir, b"meta").unwrap();
    wal.save(&state(1, 1), &[1, 2, 3, 4].map(|index| entry(index, 1, 10)))
        .unwrap();
    wal.save(&state(2, 2), &[entry(2, 2, 10)]).unwrap();
    let mut snapshot = start();
    (snapshot.index, snapshot.term, snapshot.conf_state) = (Some(2), Some(2), Some(Default::default()));
    wal.save_snapshot(&snapshot).unwrap();
    wal.close().unwrap();

    assert_eq!(wal::read(&RealDisk, &dir, &snapshot).unwrap().entries, []);
}

type Step<'a> = &'a dyn Fn(&mut Wal<MemoryDisk>) -> Result<(), Error>;

/// Writes entries 1 to 6 in term 1, and then the steps. Returns the indexes of the entries that follow a snapshot.
fn entries_after(snapshot: &walpb::Snapshot, steps: &[Step]) -> Vec<u64> {
    let (disk, dir) = (MemoryDisk::new(0), Path::new("/wal"));
    // The entries and the snapshot are in different segments.
    let mut wal = Wal::create_sized(&disk, dir, b"meta", 1024).unwrap();
    for index in 1..=6 {
        wal.save(&state(1, 1), &[entry(index, 1, 400)]).unwrap();
    }
    for step in steps {
        step(&mut wal).unwrap();
    }
    wal.close().unwrap();
    let entries = wal::read(&disk, dir, snapshot).unwrap().entries;
    entries.iter().map(|entry| entry.index).collect()
}

#[test]
fn received_snapshot_replaces_entries_with_a_higher_index() {
    type Log = Wal<MemoryDisk>;
    let received = record(4, 2);
    let snapshot = |wal: &mut Log| wal.save_snapshot(&received);
    let commit = |index| move |wal: &mut Log| wal.save(&state(2, index), &[]);
    let append = |index, term| move |wal: &mut Log| wal.save(&HardState::default(), &[entry(index, term, 10)]);

    assert!(entries_after(&received, &[&snapshot, &commit(4)]).is_empty());
    assert_eq!(entries_after(&received, &[&snapshot, &commit(4), &append(5, 2)]), [5]);
    // etcd writes the commit index after the entries.
    assert_eq!(entries_after(&received, &[&snapshot, &append(5, 2), &commit(4)]), [5]);
    // The member takes a snapshot of its own at the same index.
    assert!(entries_after(&received, &[&snapshot, &commit(4), &snapshot]).is_empty());
    assert_eq!(
        entries_after(&received, &[&snapshot, &commit(4), &append(5, 2), &snapshot]),
        [5]
    );
    // A crash has interrupted the first attempt, and the previous leader has sent further entries.
    for index in [5, 7] {
        assert!(entries_after(&received, &[&snapshot, &append(index, 1), &snapshot, &commit(4)]).is_empty());
    }
    // An earlier release has committed the replaced entries with --force-new-cluster.
    assert_eq!(
        entries_after(&received, &[&snapshot, &commit(4), &append(7, 2), &commit(7)]),
        [5, 6, 7]
    );

    let own = record(4, 1);
    assert_eq!(
        entries_after(&own, &[&commit(4), &|wal| wal.save_snapshot(&own)]),
        [5, 6]
    );
}
