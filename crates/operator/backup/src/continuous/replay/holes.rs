//! Returns the parts of a temporary file that were read to the file system.

use std::fs::File;
use std::ops::Range;
use std::path::Path;

/// Extents are collected up to this size, so that adjacent ones need only one call.
const BATCH_BYTES: u64 = 16 << 20;

#[derive(Default)]
pub(super) struct Holes {
    /// `None` if the file stays whole.
    file: Option<File>,
    pending: Vec<Range<u64>>,
    pending_bytes: u64,
}

impl Holes {
    /// The pages of an aged database are scattered, and each hole takes time. So the file stays whole if its file
    /// system is known to have ample room for a copy.
    pub fn if_room_is_short(path: &Path) -> Holes {
        let has_room = |file: &File| {
            let space = nix::sys::statvfs::fstatvfs(file).ok()?;
            let available = u128::from(space.blocks_available()) * u128::from(space.fragment_size());
            let size = file.metadata().ok()?.len();
            Some(available > u128::from(size + size / 8 + BATCH_BYTES))
        };
        let file = File::options().write(true).open(path).ok();
        Holes {
            file: file.filter(|file| has_room(file) != Some(true)),
            ..Holes::default()
        }
    }

    /// Gives up the content of an extent.
    pub fn add(&mut self, extent: Range<u64>) {
        let Some(file) = &self.file else { return };
        self.pending_bytes += extent.end - extent.start;
        self.pending.push(extent);
        if self.pending_bytes < BATCH_BYTES {
            return;
        }

        self.pending.sort_unstable_by_key(|extent| extent.start);
        let mut runs = self.pending.chunk_by(|left, right| left.end == right.start);
        if let Err(error) = runs.try_for_each(|run| punch(file, run[0].start..run[run.len() - 1].end)) {
            tracing::warn!(%error, "the file system cannot free parts of a file, so it needs room for two databases");
            self.file = None;
        }
        self.pending.clear();
        self.pending_bytes = 0;
    }
}

#[cfg(target_os = "linux")]
fn punch(file: &File, extent: Range<u64>) -> nix::Result<()> {
    use nix::fcntl::{FallocateFlags, fallocate};

    let mode = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    fallocate(
        file,
        mode,
        extent.start.cast_signed(),
        (extent.end - extent.start).cast_signed(),
    )
}

#[cfg(not(target_os = "linux"))]
fn punch(_: &File, _: Range<u64>) -> nix::Result<()> {
    Err(nix::Error::ENOTSUP)
}
