//! Decides what follows from a write that came through another member, and did not fit into this member's quota.
//!
//! Invariants:
//! - While room is being made, such writes exceed the quota by no more than one commit. Beyond that, entries
//!   wait for a compaction or briefly for readers, and otherwise the alarm is raised.
//! - A member that catches up waits for its compactions at the quota. It raises no alarm, because later entries may free
//!   the space, or have disarmed that alarm long ago.

use std::time::Duration;

use mutant::Bug;
use state_machine::Uptime;

use super::facts::{Facts, Usage};

/// The time that readers get to release their pages.
const EVICTION_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Room is being made.
    Tolerate,
    /// No further entry is applied until there is room.
    DelayEntries,
    RaiseAlarm,
}

#[derive(Debug, Default)]
pub(super) struct Overdraft {
    /// The largest applied write that may not have fitted.
    pub bytes: Option<u64>,
    /// Since when readers pin pages although the excess is used up.
    pub evicting_since: Option<Uptime>,
    pub delays_entries: bool,
}

impl Overdraft {
    /// `evicting_since` is that of the previous verdict.
    pub fn judge(
        &mut self,
        (facts, usage): (&Facts, &Usage),
        can_make_room: bool,
        evicting_since: Option<Uptime>,
        now: Uptime,
    ) -> Verdict {
        // A backlog would use up the excess at once, which a small volume needs for the log.
        let waits_for_compaction = facts.is_catching_up && !usage.is_settled;
        if can_make_room && usage.is_within_excess() && !waits_for_compaction {
            return Verdict::Tolerate;
        }

        // Entries must not wait for a disk that makes no progress: reads would wait with them.
        let can_wait = can_make_room && !facts.is_disk_full && !facts.is_commit_overdue;
        if can_wait && usage.is_settled && usage.pinned_bytes > 0 {
            self.evicting_since = Some(evicting_since.unwrap_or(now));
        }
        let is_evicting = self.evicting_since.is_some_and(|since| now < since + EVICTION_TIME);

        if can_wait && (!usage.is_settled || is_evicting) {
            Verdict::DelayEntries
        } else if facts.is_catching_up && !mutant::planted(Bug::RaiseAlarmWhileCatchingUp) {
            Verdict::Tolerate
        } else {
            Verdict::RaiseAlarm
        }
    }
}
