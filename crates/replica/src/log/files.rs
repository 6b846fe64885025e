//! The temporary files for blocks of the log.
//!
//! Invariants:
//! - A file has no name once it is open, so its space is free when its last block is discarded or the process ends.
//! - A block that has changed on the disk is never returned.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use disk::{Disk, File as _, Open};
use parking_lot::Mutex;
use prost::Message as _;
use proto::raftpb::{Entry, Message};

/// A start removes files with this prefix, should a crash leave one.
const NAME: &str = "tmp.log";
/// The size after which blocks go to a new file, so that space is freed while a follower catches up.
const FILE_BYTES: u64 = 16 << 20;

#[derive(Debug)]
pub(crate) struct Files<D: Disk> {
    disk: D,
    path: PathBuf,
    /// The file for the next block, and its length.
    current: Mutex<(Weak<UnnamedFile<D>>, u64)>,
}

#[derive(Debug)]
struct UnnamedFile<D: Disk> {
    disk: D,
    /// `None` only while it is dropped.
    file: Option<D::File>,
}

/// Where a block is stored.
#[derive(Debug, Clone)]
pub(super) struct Extent<D: Disk> {
    file: Arc<UnnamedFile<D>>,
    offset: u64,
    len: usize,
    checksum: u32,
}

impl<D: Disk> Files<D> {
    pub fn new(disk: D, directory: &Path) -> Files<D> {
        Files {
            disk,
            path: directory.join(NAME),
            current: Mutex::default(),
        }
    }

    pub(super) fn write(&self, entries: &[Entry]) -> io::Result<Extent<D>> {
        let block = Message {
            entries: entries.to_vec(),
            ..Message::default()
        };
        let data = block.encode_to_vec();

        let mut current = self.current.lock();
        let (file, offset) = match current.0.upgrade() {
            Some(file) if current.1 < FILE_BYTES => (file, current.1),
            _ => (self.create()?, 0),
        };
        *current = (Arc::downgrade(&file), offset + data.len() as u64);

        // Until they are written, the cached pages count against the memory limit and would delay a sync of the log.
        file.get()?.write_all_at(&data, offset)?;
        file.get()?.sync_data()?;
        file.get()?.evict(offset, data.len() as u64);
        Ok(Extent {
            file,
            offset,
            len: data.len(),
            checksum: disk::crc::of(&data),
        })
    }

    fn create(&self) -> io::Result<Arc<UnnamedFile<D>>> {
        let file = self.disk.open(&self.path, Open::WriteOrCreate)?;
        self.disk.remove(&self.path)?;
        Ok(Arc::new(UnnamedFile {
            disk: self.disk.clone(),
            file: Some(file),
        }))
    }
}

impl<D: Disk> Extent<D> {
    pub fn read(&self) -> io::Result<Vec<Entry>> {
        let mut data = vec![0; self.len];
        self.file.get()?.read_exact_at(&mut data, self.offset)?;
        if disk::crc::of(&data) != self.checksum {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(Message::decode(Bytes::from(data))?.entries)
    }
}

impl<D: Disk> UnnamedFile<D> {
    fn get(&self) -> io::Result<&D::File> {
        self.file.as_ref().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl<D: Disk> Drop for UnnamedFile<D> {
    /// This happens on the replica's thread, which must not wait while the space is freed.
    fn drop(&mut self) {
        self.disk.close_removed(Vec::from_iter(self.file.take()));
    }
}
