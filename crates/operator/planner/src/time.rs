//! Points in time. The planner reads no clock, so they are always passed in.

use core::fmt;
use core::time::Duration;

use crate::prelude::*;

/// Milliseconds since the Unix epoch, by the runtime's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct Timestamp(pub u64);

impl Timestamp {
    pub const fn from_seconds(seconds: u64) -> Self {
        Timestamp(seconds.saturating_mul(1000))
    }

    /// Times after the year 9999 are clamped.
    pub(crate) fn calendar(self) -> jiff::Timestamp {
        let milliseconds = i64::try_from(self.0).unwrap_or(i64::MAX);
        jiff::Timestamp::from_millisecond(milliseconds).unwrap_or(jiff::Timestamp::MAX)
    }

    /// RFC 3339 in UTC, to the millisecond.
    pub fn exact(self) -> String {
        let time = i64::try_from(self.0)
            .ok()
            .and_then(|time| jiff::Timestamp::from_millisecond(time).ok());
        time.map(|time| time.to_string()).unwrap_or_default()
    }

    /// Time since `earlier`; zero if the clock was set back.
    pub fn since(self, earlier: Timestamp) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    pub fn minus(self, duration: Duration) -> Timestamp {
        Timestamp(
            self.0
                .saturating_sub(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
        )
    }

    pub fn plus(self, duration: Duration) -> Timestamp {
        Timestamp(
            self.0
                .saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
        )
    }
}

/// In UTC, to the minute. Unlike an age, it stays true in a status that is not updated.
impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.calendar().strftime("%Y-%m-%d %H:%M UTC"))
    }
}
