//! Passes log lines to a thread of their own, because a pipe that nobody reads or a hanging disk blocks a write for any
//! time.
//!
//! Invariants:
//! - While the output keeps up, a line is written before the call that logs it returns.
//! - Otherwise nobody waits. Lines are queued up to a limit, and those beyond it are counted in a later line.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

const LINES_MAX: usize = 4096;
/// After this time, the output counts as behind.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<String>,
    /// The queued lines, and the one that is being written.
    unwritten: usize,
    dropped: u64,
}

impl Queue {
    pub fn push(&self, line: String) {
        let mut state = self.state.lock();
        if state.lines.len() >= LINES_MAX {
            state.dropped += 1;
            return;
        }
        state.lines.push_back(line);
        state.unwritten += 1;
        self.changed.notify_all();
        if state.unwritten == 1 {
            self.changed
                .wait_while_for(&mut state, |state| state.unwritten > 0, WRITE_TIMEOUT);
        }
    }

    /// Waits until all lines are written, unless the output is blocked.
    pub fn flush(&self) {
        self.changed
            .wait_while_for(&mut self.state.lock(), |state| state.unwritten > 0, FLUSH_TIMEOUT);
    }

    /// Waits for a line, and writes it.
    pub fn write_next(&self, write: impl FnOnce(&str)) {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.lines.is_empty());
        let line = state.lines.pop_front().unwrap_or_default();
        let dropped = if state.lines.is_empty() {
            std::mem::take(&mut state.dropped)
        } else {
            0
        };
        drop(state);
        write(&line);
        if dropped > 0 {
            tracing::warn!(lines = dropped, "dropped log lines, because the log output was blocked");
        }
        self.state.lock().unwritten -= 1;
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_output_keeps_the_oldest_lines_and_blocks_nobody() {
        let queue = Queue::default();
        for number in 0..LINES_MAX + 7 {
            queue.push(number.to_string());
        }
        assert_eq!(queue.state.lock().dropped, 7);
        for number in 0..LINES_MAX {
            queue.write_next(|line| assert_eq!(line, number.to_string()));
        }
        assert_eq!(queue.state.lock().unwritten, 0);
    }
}
