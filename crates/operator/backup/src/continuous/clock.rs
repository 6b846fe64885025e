//! Notices jumps of the time of day by comparing it with the monotonic clock.

use super::now;
use archive::recorder::CLOCK_STEP;
use std::time::{Duration, Instant};

/// The last reading of both clocks.
pub(super) struct Clock {
    time: u64,
    /// The time of day was read between these instants. A throttled container may be paused in between.
    instants: (Instant, Instant),
}

impl Clock {
    pub fn read() -> Clock {
        let (before, time) = (Instant::now(), now());
        Clock {
            time,
            instants: (before, Instant::now()),
        }
    }

    /// Whether the time of day has jumped. That stays true until the clock is replaced by a new reading.
    pub fn has_jumped(&self) -> bool {
        let next = Clock::read();
        let after = |elapsed: Duration| self.time + elapsed.as_millis() as u64;
        let earliest = after(next.instants.0 - self.instants.1).saturating_sub(CLOCK_STEP);
        let latest = after(next.instants.1 - self.instants.0) + CLOCK_STEP;
        !(earliest..=latest).contains(&next.time)
    }
}

#[test]
fn jumps_are_noticed_in_both_directions() {
    let has_jumped = |offset| {
        let clock = Clock::read();
        Clock {
            time: clock.time.saturating_add_signed(offset),
            ..clock
        }
        .has_jumped()
    };
    assert_eq!([-3_600_000, 0, 3_600_000].map(has_jumped), [true, false, true]);
}
