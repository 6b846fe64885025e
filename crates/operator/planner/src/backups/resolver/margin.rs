//! How far the revisions of restored data are raised, so that no client sees a revision twice.
//!
//! Invariant: a parent link does not contain the [`age_margin`]. Its readers subtract one of the two fixed margins from
//! its start, to learn which writes the restore has known of.

use core::time::Duration;

/// How far a recovered or restored key space starts above the highest revision that was seen of it. Clients may have
/// seen later revisions from members that are lost, or after the backup was taken. Revisions have 63 bits, so the
/// margin costs nothing, and etcd's own advice is the same.
pub const REVISION_MARGIN: i64 = 1_000_000_000;
/// The margin of a new cluster, which knows earlier revisions only from stores. A store that was down has missed the
/// recoveries of that time, and each of them has added [`REVISION_MARGIN`].
pub const REBUILD_MARGIN: i64 = 100 * REVISION_MARGIN;

/// The steps of the [`age_margin`] for a backup of about a year.
const AGE_STEPS_MAX: i64 = 89_000;
// Clients in JavaScript hold a revision in a double. A hundred rebuilds must fit, whatever the clocks say.
const _: () = assert!(100 * (REBUILD_MARGIN + AGE_STEPS_MAX * REVISION_MARGIN) < 1 << 53);

/// What a new cluster adds to the [`REBUILD_MARGIN`] for the age of its snapshot. An earlier rebuild from that snapshot
/// may have stored nothing, so only the time can place this one above it.
///
/// It grows in steps of [`REVISION_MARGIN`], each of which clears one recovery. The steps follow the square root of the
/// age, so that the limit lasts for a year: one takes 8 s at the age of an hour, and 37 s at that of a day.
pub fn age_margin(age: Duration) -> i64 {
    let steps = (age.as_millis() / 4).isqrt();
    i64::try_from(steps).unwrap_or(i64::MAX).min(AGE_STEPS_MAX) * REVISION_MARGIN
}

/// Whether a branch has had writes by `revision`, if its link has this `start`. Without writes, it is a whole number of
/// steps above that.
pub(super) fn has_writes(start: i64, revision: i64) -> bool {
    revision > start && revision.saturating_sub(start) % REVISION_MARGIN != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_rebuild_clears_an_earlier_one_and_its_recovery() {
        let margin = |seconds| age_margin(Duration::from_secs(seconds));
        for (age, later) in [(0, 1), (60, 3), (3600, 16), (86_400, 75), (360 * 86_400, 1500)] {
            assert!(margin(age + later) >= margin(age) + 2 * REVISION_MARGIN, "{age}");
            assert!(!has_writes(7, 7 + margin(age)) && has_writes(7, 8 + margin(age)));
        }
        assert_eq!(age_margin(Duration::MAX), margin(370 * 86_400));
    }
}
