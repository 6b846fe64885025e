//! Measures the pages that the next commits can reuse.

use disk::Disk;

use crate::db::Db;

/// The free pages of a file at one moment.
#[derive(Debug, Clone)]
pub struct FreeSpace {
    /// As [`Db::size`].
    pub file_bytes: u64,
    pub free_bytes: u64,
    /// Pages that only open readers still use. They are not free.
    pub pinned_bytes: u64,
    page_size: u64,
    /// The number of free extents of each length in pages.
    extents: Vec<(u64, u64)>,
}

impl FreeSpace {
    /// `extents` has each length in pages, with the number of free extents that have it.
    pub fn new(file_bytes: u64, pinned_bytes: u64, page_size: u64, extents: Vec<(u64, u64)>) -> FreeSpace {
        FreeSpace {
            file_bytes,
            free_bytes: extents.iter().map(|(len, count)| len * count * page_size).sum(),
            pinned_bytes,
            page_size,
            extents,
        }
    }

    /// The free bytes that items of this size can use, each of which needs adjacent pages.
    pub fn usable_bytes(&self, item_bytes: u64) -> u64 {
        let leaf_pages = item_bytes.div_ceil(self.page_size).max(1);
        let usable = self.extents.iter().map(|(len, count)| (len - len % leaf_pages) * count);
        usable.sum::<u64>() * self.page_size
    }
}

impl<D: Disk> Db<D> {
    /// Waits for the current write transaction, so it belongs on the thread that commits.
    pub fn free_space(&self) -> FreeSpace {
        let mut writer = self.shared.writer();
        let readers = self.shared.state().readers.clone();
        // A reader that starts from now on sees the newest snapshot, which has none of the pending pages.
        writer.freelist.release(&readers);

        let (free, page_size) = (writer.freelist.free(), self.shared.page_size as u64);
        let pinned_bytes = writer.freelist.pending_pages() * page_size;
        FreeSpace::new(self.size(), pinned_bytes, page_size, free.lengths().collect())
    }

    /// Whether a snapshot is being sent. See [`crate::ReadTx::stream`].
    pub fn has_open_stream(&self) -> bool {
        self.shared.state().streams > 0
    }
}
