//! Reads that must not wait for the device, because their thread has other duties such as heartbeats.

use std::cell::Cell;
use std::io;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    MayWait,
    CachedOnly,
    /// A read has needed the device.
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
    let _scope = Scope(MODE.replace(Mode::CachedOnly));
    let result = read();
    (MODE.get() != Mode::Missed).then_some(result)
}

pub(crate) fn may_wait() -> bool {
    MODE.get() == Mode::MayWait
}

/// Ends a read that would have to wait.
pub(crate) fn miss() -> io::Error {
    MODE.set(Mode::Missed);
    io::ErrorKind::WouldBlock.into()
}
