//! The snapshots that a leader sends: which entries their receivers need next, and when a failed one is retried.
//!
//! Invariant: raft learns of a failure only after a backoff, because it requests the next snapshot immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use state_machine::Uptime;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(15);

/// The transfers of the current term, by receiver.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    retained: BTreeMap<u64, RetainedLog>,
    failures: BTreeMap<u64, FailedTransfer>,
    /// The members for which a snapshot was started, until they have caught up.
    tried: BTreeSet<u64>,
}

#[derive(Debug)]
struct RetainedLog {
    /// The receiver continues after this index.
    index: u64,
    until: Uptime,
}

#[derive(Debug, Default)]
struct FailedTransfer {
    backoff: Duration,
    retry_at: Option<Uptime>,
}

impl Transfers {
    pub fn started(&mut self, to: u64, index: u64) {
        let until = Uptime::MAX;
        self.retained.insert(to, RetainedLog { index, until });
        self.tried.insert(to);
    }

    /// Whether a member has been sent a snapshot since it last was up to date.
    pub fn was_tried(&self, to: u64) -> bool {
        self.tried.contains(&to)
    }

    pub fn succeeded(&mut self, to: u64, keep_log_until: Uptime) {
        self.failures.remove(&to);
        if let Some(log) = self.retained.get_mut(&to) {
            log.until = keep_log_until;
        }
    }

    pub fn failed(&mut self, to: u64, now: Uptime) {
        self.retained.remove(&to);
        let failure = self.failures.entry(to).or_default();
        failure.backoff = (2 * failure.backoff).clamp(BACKOFF_MIN, BACKOFF_MAX);
        failure.retry_at = Some(now + failure.backoff);
    }

    /// Whether the last finished transfer to a member has failed.
    pub fn has_failed(&self, to: u64) -> bool {
        self.failures.contains_key(&to)
    }

    /// Forgets the failures of members that no longer need a snapshot, and returns those whose backoff has ended.
    pub fn due_retries(&mut self, now: Uptime, is_behind: impl Fn(u64) -> bool) -> Vec<u64> {
        self.failures.retain(|to, _| is_behind(*to));
        let failures = self.failures.iter_mut();
        failures
            .filter_map(|(to, failure)| failure.retry_at.take_if(|at| *at <= now).map(|_| *to))
            .collect()
    }

    /// Follows a receiver that catches up. Its transfer ends once it needs no entry up to `last_old`.
    pub fn acknowledged(&mut self, by: u64, index: u64, last_old: u64, keep_log_until: Uptime) {
        if index >= last_old {
            self.tried.remove(&by);
        }
        let Some(log) = self.retained.get_mut(&by).filter(|log| log.index < index) else {
            return;
        };
        (log.index, log.until) = (index, keep_log_until);
        if index >= last_old {
            self.retained.remove(&by);
        }
    }

    /// The indexes after which receivers still need the log.
    pub fn retained(&self) -> impl Iterator<Item = u64> {
        self.retained.values().map(|log| log.index)
    }

    pub fn is_retained_for(&self, id: u64) -> bool {
        self.retained.contains_key(&id)
    }

    /// Stops keeping the log for the receivers that are selected by their index and their deadline.
    pub fn release(&mut self, selects: impl Fn(u64, Uptime) -> bool) {
        self.retained.retain(|_, log| !selects(log.index, log.until));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_kept_until_the_receiver_has_caught_up() {
        // The snapshot ends at index 10, and the entries up to 50 are old.
        for (has_arrived, acknowledged, retained, may_try_again) in [
            (true, 0, Some(10), false),
            (true, 30, Some(30), false),
            (true, 50, None, true),
            (false, 30, None, false),
        ] {
            let mut transfers = Transfers::default();
            transfers.started(2, 10);
            if has_arrived {
                transfers.succeeded(2, Uptime::MAX);
            } else {
                transfers.failed(2, Uptime::ZERO);
            }
            transfers.acknowledged(2, acknowledged, 50, Uptime::MAX);
            let found = (transfers.retained().next(), !transfers.was_tried(2));
            assert_eq!(found, (retained, may_try_again), "{has_arrived}, {acknowledged}");
        }
    }
}
