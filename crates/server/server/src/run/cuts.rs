//! Describes an early compaction: how much history it has kept, and which keys had filled the quota.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use proto::range::prefix_end;
use replica::state_machine::mvcc::KeyRange;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const SAMPLES_MAX: usize = 1024;

/// When the store had which revision, the oldest first. Older samples are further apart.
#[derive(Default)]
pub(super) struct RevisionTimes(VecDeque<(Instant, i64)>);

impl RevisionTimes {
    pub fn sample(&mut self, now: Instant, revision: i64) {
        let is_due = |&(at, sampled): &(Instant, i64)| revision != sampled && now >= at + SAMPLE_INTERVAL;
        if !self.0.back().is_none_or(is_due) {
            return;
        }
        if self.0.len() >= SAMPLES_MAX {
            self.0 = self.0.iter().copied().step_by(2).collect();
        }
        self.0.push_back((now, revision));
    }

    /// `None` if the revision is older than the first sample.
    pub fn age(&self, revision: i64, now: Instant) -> Option<Duration> {
        self.0.front().filter(|(_, first)| *first <= revision)?;
        let reached = self.0.iter().find(|(_, sampled)| *sampled >= revision);
        Some(reached.map_or(Duration::ZERO, |(at, _)| now.saturating_duration_since(*at)))
    }
}

/// The key, or else the prefix, with more than half of the history. Such a range contains the median of the history, so
/// a bisection finds it without visiting the keys. `history_bytes` returns the size of the history in a range of keys.
pub(super) fn source(history_bytes: impl Fn(KeyRange<'_>) -> u64) -> Option<Vec<u8>> {
    let half = history_bytes(KeyRange::From(b"")) / 2;
    let mut key = Vec::new();
    while key.len() < load_tables::NAME_BYTES_MAX {
        // Append the highest byte that leaves more than half of the history at or after the key.
        let last = key.len();
        key.push(0);
        for bit in (0..8).rev().map(|shift| 1 << shift) {
            key[last] |= bit;
            if history_bytes(KeyRange::From(&key)) <= half {
                key[last] ^= bit;
            }
        }
        if history_bytes(KeyRange::Key(&key)) > half {
            return Some(key);
        }
    }

    let has_most = |prefix: &&[u8]| history_bytes(KeyRange::new(prefix, &prefix_end(prefix))) > half;
    // One more segment names a custom resource of Kubernetes, or a namespace.
    let mut prefixes = (1..=load_tables::DEPTH + 1)
        .rev()
        .map(|depth| load_tables::prefix_of(&key, depth));
    prefixes.find(has_most).map(<[u8]>::to_vec)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source_of(history: &[(&str, u64)]) -> Option<String> {
        let history_bytes = |range: KeyRange<'_>| {
            let contains = |key: &[u8]| match range {
                KeyRange::Key(only) => key == only,
                KeyRange::From(start) => key >= start,
                KeyRange::Between(start, end) => key >= start && key < end,
            };
            let within = history.iter().filter(|(key, _)| contains(key.as_bytes()));
            within.map(|(_, bytes)| bytes).sum()
        };
        source(history_bytes).map(|name| String::from_utf8(name).unwrap())
    }

    #[test]
    fn names_only_what_has_most_of_the_history() {
        let hot = [("/a", 10), ("/r/pods/x", 10), ("/r/pods/x/hot", 60), ("/z", 20)];
        assert_eq!(source_of(&hot).as_deref(), Some("/r/pods/x/hot"));
        let spread = [("/r/events/a/1", 30), ("/r/events/b/1", 30), ("/r/pods/a/1", 40)];
        assert_eq!(source_of(&spread).as_deref(), Some("/r/events/"));
        assert_eq!(source_of(&[("/a/1", 30), ("/b/1", 40), ("/c/1", 30)]), None);
        assert_eq!(source_of(&[]), None);
    }

    #[test]
    fn finds_the_age_of_a_revision_in_bounded_memory() {
        let (start, mut times) = (Instant::now(), RevisionTimes::default());
        let at = |second: i64| start + Duration::from_secs(second as u64);
        for second in 0..=10_000 {
            times.sample(at(second), 100 + second);
        }
        assert!(times.0.len() <= SAMPLES_MAX);
        let age = |revision| times.age(revision, at(10_000)).map(|age| age.as_secs());
        assert_eq!([99, 100, 10_070].map(age), [None, Some(10_000), Some(30)]);
        assert!((3_500..=3_600).contains(&age(6_500).unwrap()));
    }
}
