//! Progress lines on stderr. A short run prints none.

use std::cell::Cell;
use std::fmt::Arguments;
use std::io::Write;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Progress {
    last: Cell<Instant>,
}

impl Default for Progress {
    fn default() -> Progress {
        Progress {
            last: Cell::new(Instant::now()),
        }
    }
}

impl Progress {
    /// Prints the line unless the previous one is recent.
    pub fn show(&self, line: Arguments) {
        if self.last.get().elapsed() >= INTERVAL {
            self.last.set(Instant::now());
            // A closed stderr must not end the work.
            let _ignored = writeln!(std::io::stderr(), "salvage: {line}");
        }
    }
}
