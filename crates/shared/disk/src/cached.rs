//! Reads that must not wait for the device, because their thread has other duties such as heartbeats.

use std::cell::Cell;
use std::io;

/// Copying and verifying this much takes about a third of a millisecond.
const BRIEF_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    MayWait,
    CachedOnly {
        bytes_left: usize,
    },
    /// A read has needed the device, or more bytes than were left.
    Missed,
}

thread_local! {
    static MODE: Cell<Mode> = const { Cell::new(Mode::MayWait) };
}

/// Restores the previous mode, also after a panic.
struct Scope(Mode);

impl Drop for Scope {
    fn drop(&mut self) {
        MODE.set(self.0);
    }
}

/// Runs code that only reads. Returns `None` if it needs data that the system has not cached, or if the file system
/// cannot tell. Run it again on a thread that may wait then.
pub fn without_waiting<T>(read: impl FnOnce() -> T) -> Option<T> {
    cached_only(usize::MAX, read)
}

/// Like [`without_waiting`], but also returns `None` instead of reading much. The size of a result does not bound that:
/// a small record is read together with the large ones that share its page.
pub fn briefly<T>(read: impl FnOnce() -> T) -> Option<T> {
    cached_only(BRIEF_BYTES, read)
}

fn cached_only<T>(bytes_left: usize, read: impl FnOnce() -> T) -> Option<T> {
    let _scope = Scope(MODE.replace(Mode::CachedOnly { bytes_left }));
    let result = read();
    (MODE.get() != Mode::Missed).then_some(result)
}

pub(crate) fn may_wait() -> bool {
    MODE.get() == Mode::MayWait
}

/// Counts a read that must not wait, or ends it if it is too large.
pub(crate) fn spend(bytes: usize) -> io::Result<()> {
    match MODE.get() {
        Mode::CachedOnly { bytes_left } if bytes <= bytes_left => {
            let bytes_left = bytes_left - bytes;
            MODE.set(Mode::CachedOnly { bytes_left });
            Ok(())
        }
        _ => Err(miss()),
    }
}

/// Ends a read that would have to wait.
pub(crate) fn miss() -> io::Error {
    MODE.set(Mode::Missed);
    io::ErrorKind::WouldBlock.into()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::{Disk, File, MemoryDisk, Open};

    #[test]
    fn brief_reads_end_before_they_exceed_their_total() {
        let file = MemoryDisk::new(0).open(Path::new("/f"), Open::CreateNew).unwrap();
        file.write_all_at(&vec![7; BRIEF_BYTES], 0).unwrap();
        let halves = |count| (0..count).all(|_| file.read_exact_at(&mut vec![0; BRIEF_BYTES / 2], 0).is_ok());

        assert_eq!(briefly(|| halves(2)), Some(true));
        assert_eq!(briefly(|| halves(3)), None);
        assert_eq!(without_waiting(|| halves(3)), Some(true));
        assert!(halves(3));
    }
}
