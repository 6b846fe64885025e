//! Exponential backoff. Each caller sets its own limit, on the number of doublings or on the result.

use core::time::Duration;

/// Returns `first` after it was doubled `times` times. The factor and the result saturate.
pub(crate) fn doubled(first: Duration, times: u32) -> Duration {
    first.saturating_mul(2u32.saturating_pow(times))
}

/// Returns the sum of `count` pauses that start with `first` and double: 0, 1, 3, 7, ... times `first`.
pub(crate) fn total(first: Duration, count: u32) -> Duration {
    first.saturating_mul(2u32.saturating_pow(count) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_without_overflow() {
        let first = Duration::from_secs(5);
        assert_eq!([0, 1, 2, 3].map(|n| doubled(first, n).as_secs()), [5, 10, 20, 40]);
        assert_eq!([0, 1, 2, 3].map(|n| total(first, n).as_secs()), [0, 5, 15, 35]);
        assert_eq!(doubled(first, u32::MAX), first * u32::MAX);
        assert_eq!(doubled(Duration::MAX, 1), Duration::MAX);
    }
}
