//! Decides which streams get further progress notifications after they have requested one.
//!
//! kube-apiserver answers a consistent list from its cache, once that has heard of the newest revision. It requests
//! progress at most every 100 ms, so lists in between would wait for its next request.
//!
//! Invariants:
//! - All streams share one rate of notifications, so many of them cannot slow down writes.
//! - Only a new revision causes work. A window ends without a timer.

use std::collections::BTreeMap;

use crate::lease::Uptime;

/// A little longer than the period of kube-apiserver's requests.
const WINDOW: Uptime = Uptime::from_millis(110);
/// The member sends one notification in this time.
const INTERVAL: Uptime = Uptime::from_millis(1);
/// More watchers would not all get their turn within a window.
pub(super) const WATCHERS_MAX: usize = (WINDOW.as_micros() / INTERVAL.as_micros()) as usize;

#[derive(Debug, Default)]
pub(super) struct FollowUps {
    /// By the stream's id.
    windows: BTreeMap<u64, Window>,
    /// A revision has been dispatched since the last round.
    is_pending: bool,
    next_round: Uptime,
}

#[derive(Debug)]
struct Window {
    end: Uptime,
    /// The revision that the stream knows.
    reported: i64,
    watchers: usize,
}

impl FollowUps {
    /// A stream with so many watchers has requested progress, and learns of `revision` from the response.
    pub fn requested(&mut self, stream: u64, watchers: usize, revision: i64, now: Uptime) {
        self.windows.retain(|id, window| now < window.end && *id != stream);
        let others: usize = self.windows.values().map(|window| window.watchers).sum();
        if watchers > 0 && others + watchers <= WATCHERS_MAX {
            let (end, reported) = (now + WINDOW, revision);
            self.windows.insert(
                stream,
                Window {
                    end,
                    reported,
                    watchers,
                },
            );
        }
    }

    /// Records a new revision. Returns whether the driver must be notified.
    pub fn dispatched(&mut self) -> bool {
        !self.windows.is_empty() && !std::mem::replace(&mut self.is_pending, true)
    }

    pub fn due_at(&self) -> Option<Uptime> {
        self.is_pending.then_some(self.next_round)
    }

    /// The streams that get a notification for `revision` now.
    pub fn take_due(&mut self, revision: i64, now: Uptime) -> Vec<u64> {
        if self.due_at().is_none_or(|due| now < due) {
            return Vec::new();
        }
        self.windows.retain(|_, window| now < window.end);
        (self.is_pending, self.next_round) = (false, now);

        let mut due = Vec::new();
        for (id, window) in self.windows.iter_mut().filter(|(_, window)| window.reported < revision) {
            window.reported = revision;
            self.next_round += INTERVAL * window.watchers as u32;
            due.push(*id);
        }
        due
    }
}
