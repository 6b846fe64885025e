//! Measures this member's own syncs, pauses and lag.

use std::time::Duration;

use state_machine::Uptime;

use super::gauge::Gauge;
use super::table::Row;
use crate::writer::LogQueue;

#[derive(Debug, Default)]
pub(super) struct Figures {
    sync: Gauge,
    pause: Gauge,
    lag: Gauge,
    last_tick: Option<Uptime>,
    /// The last job of the log that is being timed, and since when.
    syncing: Option<(u64, Uptime)>,
    /// The highest commit index that any member has reported.
    committed: u64,
    /// An entry that is committed and not applied here, and since when that is known.
    awaited: Option<(u64, Uptime)>,
    has_caught_up: bool,
    /// As of the last period.
    leader: u64,
}

/// What a tick has to report.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Progress {
    pub committed: u64,
    pub applied: u64,
    pub has_leader: bool,
    /// The member has a reason to be slow that passes: a long entry, a snapshot or a defragmentation.
    pub is_busy: bool,
}

impl Figures {
    /// Runs in every round.
    pub fn observe_log(&mut self, log: LogQueue, now: Uptime) {
        if let Some((_, since)) = self.syncing.take_if(|(job, _)| *job <= log.persisted) {
            self.sync.record(now.saturating_sub(since));
        }
        // Jobs without entries may need no sync.
        if self.syncing.is_none() && log.bytes > 0 {
            self.syncing = Some((log.persisted + log.jobs, now));
        }
    }

    pub fn observe_commit(&mut self, index: u64) {
        self.committed = self.committed.max(index);
    }

    pub fn tick(&mut self, progress: Progress, tick: Duration, period: Duration, now: Uptime) {
        let since_last = now.saturating_sub(self.last_tick.replace(now).unwrap_or(now));
        self.pause.record(since_last.saturating_sub(tick));

        self.observe_commit(progress.committed);
        let lag = self
            .awaited
            .map_or(Duration::ZERO, |(_, since)| now.saturating_sub(since));
        if self.awaited.is_none_or(|(index, _)| index <= progress.applied) {
            self.has_caught_up |= progress.has_leader && lag < period && self.awaited.is_some();
            self.awaited = Some((self.committed, now));
        }
        self.lag.record(lag.saturating_sub(since_last));

        if progress.is_busy {
            (self.sync, self.lag) = Default::default();
        }
    }

    /// Ends a period, and returns the figures without the links.
    pub fn row(&mut self, leader: u64) -> Row {
        // A leader with bad links makes its followers lag, which must not count against them under its successor.
        if std::mem::replace(&mut self.leader, leader) != leader {
            self.lag = Gauge::default();
        }
        for gauge in [&mut self.sync, &mut self.pause, &mut self.lag] {
            gauge.start_period();
        }
        Row {
            // Other work delays some syncs of any disk, so only the quickest count.
            sync: self.sync.typical().map(|(lowest, _)| lowest),
            pause: self.pause.typical().map(|(_, highest)| highest),
            lag: self.lag.typical().map(|(_, highest)| highest),
            leader,
            is_catching_up: leader != raft::NONE && !self.has_caught_up,
            ..Row::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_under_an_earlier_leader_is_forgotten() {
        let mut figures = Figures::default();
        let lags = [1, 1, 1, 1, 2, 2, 2, 2].map(|leader| {
            figures.lag.record(Duration::from_secs(2));
            figures.row(leader).lag.is_some()
        });
        assert_eq!(lags, [false, false, false, true, false, false, false, true]);
    }
}
