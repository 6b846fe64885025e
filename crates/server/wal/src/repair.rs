//! Removal of an incomplete record after a crash (etcd storage/wal/repair.go).
//!
//! Invariants:
//! - Before the file is truncated, a durable copy of it is saved as `.broken`, unless the disk is full.
//! - Only [`Error::Torn`] is repaired, and only in the last segment.

use std::path::{Path, PathBuf};

use disk::{Disk, File, Open};

use crate::Error;
use crate::names::{pair_name, segments};
use crate::read::scan_without_entries;
use crate::record::Segment;

/// Truncates an incomplete tail. Returns the path of the copy, or `None` if no repair was needed or the disk has no
/// space for a copy.
pub fn repair<D: Disk>(disk: &D, dir: &Path) -> Result<Option<PathBuf>, Error> {
    let Some(&(sequence, first)) = segments(disk, dir)?.last() else {
        return Err(Error::NoSegment {
            dir: dir.to_owned(),
            index: 0,
        });
    };
    let path = dir.join(pair_name(sequence, first, ".wal"));
    let file = disk.open(&path, Open::Write).map_err(Error::io("opening", &path))?;
    lock(&file, &path)?;

    let last = [Segment { path, file }];
    let scan = scan_without_entries(&last)?;
    if scan.torn.is_none() {
        return Ok(None);
    }

    let Segment { path, file } = &last[0];
    let copy_path = dir.join(format!("{}.broken", pair_name(sequence, first, ".wal")));
    let saved = match save_copy(disk, file, path, &copy_path) {
        Ok(()) => Some(copy_path),
        // The record was never acknowledged, and without this repair the member could not start and free space.
        Err(error) if error.is_no_space() => {
            disk.remove(&copy_path).map_err(Error::io("removing", &copy_path))?;
            None
        }
        Err(error) => return Err(error),
    };
    disk.sync_dir(dir).map_err(Error::io("syncing", dir))?;

    file.set_len(scan.end).map_err(Error::io("truncating", path))?;
    file.sync_data().map_err(Error::io("syncing", path))?;
    Ok(saved)
}

fn save_copy<D: Disk>(disk: &D, file: &D::File, path: &Path, copy_path: &Path) -> Result<(), Error> {
    let copy = disk
        .open(copy_path, Open::WriteOrCreate)
        .map_err(Error::io("creating", copy_path))?;
    copy.set_len(0).map_err(Error::io("emptying", copy_path))?;
    let len = file.len().map_err(Error::io("reading the length of", path))?;
    let mut chunk = vec![0; 1 << 20];
    let mut at = 0;
    while at < len {
        let n = file.read_at(&mut chunk, at).map_err(Error::io("reading", path))?;
        if n == 0 {
            break;
        }
        copy.write_all_at(&chunk[..n], at)
            .map_err(Error::allocating("writing", copy_path))?;
        at += n as u64;
    }
    copy.sync_data().map_err(Error::io("syncing", copy_path))
}

/// Locks a segment against use by another process.
pub(crate) fn lock<F: File>(file: &F, path: &Path) -> Result<(), Error> {
    file.try_lock(disk::LockKind::OpenFileDescription)
        .map_err(|error| match error.kind() {
            std::io::ErrorKind::WouldBlock => Error::Locked { path: path.to_owned() },
            _ => Error::Io {
                operation: "locking",
                path: path.to_owned(),
                source: error,
            },
        })
}
