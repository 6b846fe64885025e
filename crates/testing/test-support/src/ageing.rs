//! Seeded workloads that age a database: values of mixed sizes and lifetimes, bursts of deletions and long reads.

use std::ops::RangeInclusive;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

pub const VALUE_BYTES_MAX: usize = 1 << 20;
const VALUE_BYTES_MIN: usize = 100;

/// Keys whose values have similar sizes and lifetimes.
#[derive(Debug, Clone)]
pub struct Kind {
    pub keys: usize,
    pub value_bytes: RangeInclusive<usize>,
    /// The mean number of updates between two compactions.
    pub updates: f64,
}

#[derive(Debug, Clone)]
pub struct Workload {
    pub seed: u64,
    pub kinds: Vec<Kind>,
    pub writes_per_commit: usize,
    /// The probability that a round deletes half of the keys of one kind.
    pub deletions: f64,
    /// The probability that a round starts a read, which lasts for up to five rounds.
    pub long_reads: f64,
}

/// What happens until the next compaction, which drops the history before this round.
#[derive(Debug)]
pub struct Round {
    /// Keys with the size of their new value, or `None` for a deletion.
    pub writes: Vec<(String, Option<usize>)>,
    /// Whether a read is open. Consecutive rounds share it.
    pub has_reader: bool,
}

/// Every order of magnitude is equally likely.
fn log_uniform(random: &mut StdRng, min: usize, max: usize) -> usize {
    (min as f64 * (max as f64 / min as f64).powf(random.random())) as usize
}

impl Kind {
    fn random(random: &mut StdRng, bytes_max: usize) -> Kind {
        let largest = log_uniform(random, VALUE_BYTES_MIN, bytes_max);
        let smallest = (largest / log_uniform(random, 1, 10)).max(VALUE_BYTES_MIN);
        Kind {
            keys: (log_uniform(random, 500_000, 10_000_000) / largest).clamp(2, 3000),
            value_bytes: smallest..=largest,
            updates: (log_uniform(random, 50_000, 1_000_000) as f64 / largest as f64).min(300.0),
        }
    }
}

impl Workload {
    /// One kind of small values, and up to three kinds of any size.
    pub fn random(seed: u64) -> Workload {
        let mut random = StdRng::seed_from_u64(seed);
        let mut kinds = vec![Kind::random(&mut random, 8000)];
        for _ in 0..random.random_range(1..=3) {
            kinds.push(Kind::random(&mut random, VALUE_BYTES_MAX));
        }
        Workload {
            seed,
            kinds,
            writes_per_commit: log_uniform(&mut random, 10, 2000),
            deletions: if random.random() { 0.03 } else { 0.0 },
            long_reads: if random.random_bool(0.3) { 0.03 } else { 0.0 },
        }
    }

    /// The first round creates all keys. Every call returns the same rounds, without end.
    pub fn rounds(&self) -> impl Iterator<Item = Round> {
        let (mut random, mut read_until) = (StdRng::seed_from_u64(self.seed), 0);
        (0_u64..).map(move |round| {
            if round > read_until && random.random_bool(self.long_reads) {
                read_until = round + random.random_range(1..=5);
            }
            Round {
                writes: self.writes(&mut random, round == 0),
                has_reader: round < read_until,
            }
        })
    }

    fn writes(&self, random: &mut StdRng, is_first: bool) -> Vec<(String, Option<usize>)> {
        let mut writes = Vec::new();
        for (prefix, kind) in self.kinds.iter().enumerate() {
            let keys: Vec<usize> = if is_first {
                (0..kind.keys).collect()
            } else {
                let updates = (kind.updates + random.random::<f64>()) as usize;
                (0..updates).map(|_| random.random_range(0..kind.keys)).collect()
            };
            for key in keys {
                let len = random.random_range(kind.value_bytes.clone());
                writes.push((format!("{prefix}/{key}"), Some(len)));
            }
        }
        writes.shuffle(random);

        if random.random_bool(self.deletions) {
            let prefix = random.random_range(0..self.kinds.len());
            let keys = (0..self.kinds[prefix].keys).filter(|_| random.random());
            writes.extend(keys.map(|key| (format!("{prefix}/{key}"), None)));
        }
        writes
    }
}
