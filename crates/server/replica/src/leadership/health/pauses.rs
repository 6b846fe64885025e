//! Limits how often the leadership moves because of the figures.
//!
//! Invariants:
//! - All members know of the last handover, so the pause outlasts the leader that has made it.
//! - A successor that has the same trouble as its predecessor stays for the longest pause, because the load is the cause.

use std::time::Duration;

use mutant::Bug;
use state_machine::Uptime;

use super::CONFIRMATIONS;
use super::table::Advantage;

/// The periods after a handover without another one. They double with each, until there has been none for the maximum.
const PAUSE_MIN: u32 = 30;
const PAUSE_MAX: u32 = 3600;
/// The periods for which a requested move holds against a faster member.
const REQUEST_HOLD: u32 = 600;

/// The last attempt to hand over.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct Handovers {
    /// The term of the leader that has made it.
    #[prost(uint64, tag = "1")]
    term: u64,
    /// The handovers in a row, including this one.
    #[prost(uint32, tag = "2")]
    count: u32,
    /// Its age in milliseconds when it was reported.
    #[prost(uint64, tag = "3")]
    age: u64,
}

#[derive(Debug, Default)]
pub(super) struct Pauses {
    /// The last attempt, and when this member has learned of it.
    last: (Handovers, Uptime),
    /// This leader's attempts in its term, which have failed.
    failures: u32,
    /// When a leader last asked this member to take over.
    pub asked_at: Option<Uptime>,
    /// The term that this member leads, for how many periods in a row no other member has been better, and whether that
    /// has ever lasted for the shortest pause.
    term: u64,
    good_periods: u32,
    has_led_well: bool,
    /// For how many periods in a row another member has been better.
    bad_periods: u32,
}

impl Pauses {
    pub fn report(&self, now: Uptime) -> Handovers {
        let (last, learned_at) = self.last;
        let age = last
            .age
            .saturating_add(now.saturating_sub(learned_at).as_millis() as u64);
        Handovers { age, ..last }
    }

    pub fn learn(&mut self, reported: Handovers, now: Uptime) {
        if reported.term > self.last.0.term {
            self.last = (reported, now);
        }
    }

    /// Runs in each period while this member leads. Returns whether it hands over now.
    pub fn allows(&mut self, advantage: Option<Advantage>, term: u64, period: Duration, now: Uptime) -> bool {
        if term != self.term {
            let (last, asked_at) = (self.last, self.asked_at);
            *self = Pauses {
                last,
                asked_at,
                term,
                ..Pauses::default()
            };
        }
        let Some(advantage) = advantage else {
            (self.good_periods, self.bad_periods) = (self.good_periods.saturating_add(1), 0);
            self.has_led_well |= self.good_periods >= PAUSE_MIN;
            return false;
        };
        (self.good_periods, self.bad_periods) = (0, self.bad_periods.saturating_add(1));

        let last = self.report(now);
        let (age, has_failed) = (Duration::from_millis(last.age), last.term == term);
        let doubled = |periods: u32, times: u32| (periods << times.min(PAUSE_MAX.ilog2())).min(PAUSE_MAX);
        let pause = if last.count == 0 || mutant::planted(Bug::HandOverWithoutPause) {
            0
        } else if has_failed {
            doubled(1, self.failures)
        } else if last.term + 1 == term && !self.has_led_well {
            PAUSE_MAX
        } else {
            doubled(PAUSE_MIN, last.count - 1)
        };
        let is_requested = self.asked_at.is_some_and(|at| now < at + REQUEST_HOLD * period);
        let holds = is_requested && advantage == Advantage::CommitsFaster;
        if self.bad_periods < CONFIRMATIONS || age < pause * period || holds {
            return false;
        }

        let in_a_row = if age < 2 * PAUSE_MAX * period { last.count } else { 0 };
        let count = in_a_row.saturating_add((!has_failed).into()).max(1);
        self.failures += 1;
        self.last = (Handovers { term, count, age: 0 }, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// The seconds at which leaders hand over within two hours. Each has trouble after leading for so many seconds.
    fn handovers(advantage: Advantage, well_for: u32, succeeds: bool, is_requested: bool) -> Vec<u32> {
        let (mut pauses, mut term, mut since) = (Pauses::default(), 5, 0);
        pauses.asked_at = is_requested.then_some(Uptime::ZERO);
        let hands_over = |second: &u32| {
            let trouble = (*second > since + well_for).then_some(advantage);
            let hands_over = pauses.allows(trouble, term, SECOND, *second * SECOND);
            if hands_over && succeeds {
                (term, since) = (term + 1, *second);
            }
            hands_over
        };
        (1..7200).filter(hands_over).take(6).collect()
    }

    #[test]
    fn pauses_grow() {
        use Advantage::{CommitsFaster, ReachesMore};
        assert_eq!(handovers(ReachesMore, 40, true, false), [43, 86, 146, 266, 506, 986]);
        assert_eq!(
            handovers(ReachesMore, 5, true, false),
            [8, 3608],
            "the trouble follows the leadership"
        );
        assert_eq!(
            handovers(ReachesMore, 0, false, false),
            [3, 5, 9, 17, 33, 65],
            "the transfers fail"
        );
        assert_eq!(handovers(ReachesMore, 0, true, true)[0], 3);
        assert_eq!(handovers(CommitsFaster, 0, true, true)[0], 600);
    }
}
