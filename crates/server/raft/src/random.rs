//! Pseudo-random numbers for election timeouts.
//!
//! Invariant: the sequence depends only on the seed, so that runs are reproducible.

/// SplitMix64 (Steele, Lea, Flood 2014).
#[derive(Debug, Clone)]
pub(crate) struct Random(u64);

impl Random {
    /// Each pair of seed and node id has its own sequence.
    pub(crate) fn new(seed: u64, id: u64) -> Random {
        let mut random = Random(seed);
        let mixed = random.next() ^ id;
        Random(mixed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number in `[0, bound)`. `bound` is small, so the modulo bias is negligible.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_differ_by_member_and_cover_the_range() {
        let draw = |id| {
            let mut random = Random::new(7, id);
            (0..200).map(|_| random.below(10)).collect::<Vec<u64>>()
        };
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));
        assert!((0..10).all(|value| draw(3).contains(&value)));
    }
}
