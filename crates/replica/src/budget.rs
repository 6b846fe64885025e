//! The disk's time for work that can wait (docs/decisions/0031).
//!
//! Only one kind of such work runs at a time. While [`crate::Replica::leaves_disk_to_log`], whoever runs the jobs of the
//! database pauses after each wait for the disk. The server does so within a job, and the simulator between jobs.

use std::time::Duration;

/// Such work is done in pieces that are so many times smaller, because a small volume saves up only a few operations.
pub const SMALL_PIECES: u64 = 4;
/// A volume serves the operations that it has saved up at once, so a wait understates their cost.
const PAUSE_PER_WAIT: u32 = 48;
/// The longest that such work delays other work. It is well below the election timeout, after which a leader that waits
/// for its log yields.
pub const DELAY_MAX: Duration = Duration::from_millis(250);

pub fn pause_after(wait: Duration) -> Duration {
    DELAY_MAX.min(wait.saturating_mul(PAUSE_PER_WAIT))
}
