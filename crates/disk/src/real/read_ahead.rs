//! Replaces the system's read-ahead for a file that shares its disk with the log.
//!
//! Linux reads up to megabytes ahead. In a file that is partly cached, each gap is a request of its own, and a slow disk
//! then keeps the log waiting for seconds.
//!
//! Invariants:
//! - A reader has about two blocks at most in the queue of the disk.
//! - A block is loaded only after a second miss in it or just before it, so scattered reads of a large file load nothing else.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use parking_lot::Mutex;

use super::system;

/// Cloud volumes count a request of up to this size as one operation.
const BLOCK_BYTES: u64 = 256 << 10;
const REMEMBERED_MISSES: u64 = 1024;

#[derive(Debug)]
pub struct BlockLoader {
    /// The blocks in which a read has had to wait, each in the slot for its number.
    missed: Mutex<Vec<Option<u64>>>,
}

impl BlockLoader {
    pub fn new() -> BlockLoader {
        BlockLoader {
            missed: Mutex::new(vec![None; REMEMBERED_MISSES as usize]),
        }
    }

    /// Reads up to the end of the block that contains `offset`.
    pub fn read_at(&self, file: &File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let block = offset / BLOCK_BYTES;
        let len = buf.len().min((BLOCK_BYTES - offset % BLOCK_BYTES) as usize);
        if let Some(read) = system::read_cached(file, &mut buf[..len], offset) {
            return Ok(read);
        }
        if self.record_miss(block) {
            system::load(file, block * BLOCK_BYTES, BLOCK_BYTES);
        }
        file.read_at(&mut buf[..len], offset)
    }

    /// Returns whether the whole block is worth loading.
    fn record_miss(&self, block: u64) -> bool {
        let slot = |block: u64| (block % REMEMBERED_MISSES) as usize;
        let mut missed = self.missed.lock();
        let is_near = (block.saturating_sub(1)..=block).any(|near| missed[slot(near)] == Some(near));
        missed[slot(block)] = Some(block);
        is_near
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Disk, File as _, Open, RealDisk};

    #[test]
    fn loads_blocks_only_near_earlier_misses() {
        let loader = BlockLoader::new();
        let loads = [0, 7, 7, 8, 500, 500 + REMEMBERED_MISSES, 500].map(|block| loader.record_miss(block));
        assert_eq!(loads, [false, false, true, true, false, false, false]);
    }

    #[test]
    fn reads_cross_blocks_and_end_with_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = RealDisk.open(&dir.path().join("f"), Open::CreateNew).unwrap();
        let content: Vec<u8> = (0..900_000).map(|n| (n % 251) as u8).collect();
        file.write_all_at(&content, 0).unwrap();
        file.sync_data().unwrap();
        file.limit_read_ahead();
        for (offset, len) in [
            (0, 4096),
            (262_000, 300),
            (100, 800_000),
            (700_000, 400_000),
            (900_000, 1),
        ] {
            file.evict(0, content.len() as u64);
            let mut buf = vec![0; len];
            let read = file.read_at(&mut buf, offset as u64).unwrap();
            assert!(
                buf[..read] == content[offset..content.len().min(offset + len)],
                "{offset}"
            );
        }
    }
}
