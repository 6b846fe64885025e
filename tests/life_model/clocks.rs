//! The clock of each process, and the periods in which one was wrong.

use super::world::PAUSE;
use std::ops::RangeInclusive;

#[derive(Clone, Copy, Debug)]
pub enum Process {
    /// That of the first or the second policy.
    Recorder(usize),
    BackupJob,
    Survey,
    /// The operator's schedule and retention.
    Operator,
}

impl Process {
    fn index(self) -> usize {
        match self {
            Process::Recorder(policy) => policy,
            Process::BackupJob => 2,
            Process::Survey => 3,
            Process::Operator => 4,
        }
    }
}

#[derive(Default)]
pub struct Clocks {
    /// How many milliseconds each clock is ahead, and since when.
    offsets: [(i64, u64); 5],
    /// The true and the shown times of the errors that have ended.
    past: Vec<RangeInclusive<u64>>,
    /// The largest offset so far.
    pub error_max: u64,
}

fn period((offset, since): (i64, u64), until: u64) -> Option<RangeInclusive<u64>> {
    let from = since.saturating_add_signed(offset.min(0)).saturating_sub(PAUSE);
    (offset != 0).then_some(from..=until.saturating_add_signed(offset.max(0)))
}

impl Clocks {
    pub fn read(&self, process: Process, now: u64) -> u64 {
        now.saturating_add_signed(self.offsets[process.index()].0)
    }

    pub fn set(&mut self, process: Process, offset: i64, now: u64) {
        let previous = std::mem::replace(&mut self.offsets[process.index()], (offset, now));
        self.past.extend(period(previous, now));
        self.error_max = self.error_max.max(offset.unsigned_abs());
    }

    /// Whether all clocks were right at this time, and no wrong one has shown it or jumped over it.
    pub fn were_right_at(&self, time: u64) -> bool {
        let current = self.offsets.iter().filter_map(|offset| period(*offset, u64::MAX));
        !self
            .past
            .iter()
            .cloned()
            .chain(current)
            .any(|period| period.contains(&time))
    }
}
