//! A token bucket that can be in debt, because the size of a response is known only afterwards.

use std::time::{Duration, Instant};

/// The bucket holds this many seconds of its rate.
const BURST_SECONDS: f64 = 1.0;
/// A client that has stopped waits at most this long.
const DEBT_SECONDS_MAX: f64 = 60.0;
/// The time constant of the average.
const AVERAGE_SECONDS: f64 = 10.0;

#[derive(Debug)]
pub(super) struct Bucket {
    /// Per second; 0 means no limit.
    pub rate: u64,
    tokens: f64,
    average: f64,
    updated: Instant,
    /// Taken at this member, and not reported to its peers yet.
    pub unshared: u64,
}

impl Bucket {
    pub fn new(now: Instant) -> Bucket {
        Bucket {
            rate: 0,
            tokens: f64::MAX,
            average: 0.0,
            updated: now,
            unshared: 0,
        }
    }

    fn refill(&mut self, now: Instant) {
        let (seconds, rate) = (
            now.saturating_duration_since(self.updated).as_secs_f64(),
            self.rate as f64,
        );
        self.updated = self.updated.max(now);
        self.average *= (-seconds / AVERAGE_SECONDS).exp();
        self.tokens = match self.rate {
            0 => f64::MAX,
            _ => (self.tokens + seconds * rate).clamp(-DEBT_SECONDS_MAX * rate, BURST_SECONDS * rate),
        };
    }

    /// The time until the bucket has more than `amount`; `None` if it has now.
    pub fn time_until(&mut self, now: Instant, amount: u64) -> Option<Duration> {
        self.refill(now);
        let missing = amount as f64 - self.tokens;
        (missing >= 0.0).then(|| Duration::try_from_secs_f64(missing / self.rate as f64).unwrap_or(Duration::MAX))
    }

    /// Takes what was used at this member.
    pub fn take(&mut self, now: Instant, amount: u64) {
        self.take_shared(now, amount);
        if self.rate > 0 {
            self.unshared = self.unshared.saturating_add(amount);
        }
    }

    /// Takes what was used at a peer.
    pub fn take_shared(&mut self, now: Instant, amount: u64) {
        self.refill(now);
        self.average += amount as f64 / AVERAGE_SECONDS;
        self.tokens = (self.tokens - amount as f64).max(-DEBT_SECONDS_MAX * self.rate as f64);
    }

    /// The recent use per second.
    pub fn average(&mut self, now: Instant) -> f64 {
        self.refill(now);
        self.average
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_members_admit_the_rate_of_one_and_a_burst() {
        let start = Instant::now();
        let mut members = [(); 3].map(|()| Bucket {
            rate: 100,
            ..Bucket::new(start)
        });
        let (mut admitted, mut now) = (0, start);
        for millisecond in 0..60_000 {
            now = start + Duration::from_millis(millisecond);
            for member in &mut members {
                if member.time_until(now, 0).is_none() {
                    member.take(now, 1);
                    admitted += 1;
                }
            }
            if millisecond % 200 == 199 {
                let used = members.each_mut().map(|member| std::mem::take(&mut member.unshared));
                for (member, own) in members.iter_mut().zip(used) {
                    member.take_shared(now, used.iter().sum::<u64>() - own);
                }
            }
        }
        assert!((6000..=6400).contains(&admitted), "{admitted}");
        assert!((95.0..105.0).contains(&members[0].average(now)));
    }

    #[test]
    fn a_huge_response_blocks_for_a_bounded_time() {
        let start = Instant::now();
        let mut bucket = Bucket {
            rate: 10,
            ..Bucket::new(start)
        };
        bucket.take(start, u64::MAX);
        assert!(bucket.time_until(start + Duration::from_secs(59), 0).is_some());
        assert!(bucket.time_until(start + Duration::from_secs(61), 0).is_none());
    }
}
