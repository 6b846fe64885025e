//! Raises this member's NOSPACE alarm for writes that came through other members, and disarms it when its cause is gone.
//!
//! Invariants:
//! - While room is being made, such writes exceed the quota by no more than one commit. Beyond that, entries
//!   wait for a compaction or briefly for readers, and otherwise the alarm is raised.
//! - A member that catches up waits for its compactions at the quota. It raises no alarm, because later entries may free
//!   the space, or have disarmed that alarm long ago.
//! - The alarm is disarmed only if this process has seen its cause come and go. A user may have raised it by hand.

use std::time::Duration;

use disk::Disk;
use mutant::Bug;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, AlarmType, InternalRaftRequest};
use proto::raftpb::{Message, MessageType};
use state_machine::Uptime;

use super::Replica;
use super::background::InternalProposal;
use super::room::{SHORT_PERCENT, share};
use crate::io::{Output, SpaceEvent};

/// The time that readers get to release their pages. See [`Replica::evicts_readers`].
const EVICTION_TIME: Duration = Duration::from_secs(2);
/// A user who frees the space by hand still finds the alarm that they want to disarm.
const DISARM_DELAY: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct NoSpace {
    pub proposed_at: Option<Uptime>,
    /// The largest applied write that may not have fitted.
    overdraft_bytes: Option<u64>,
    /// Since when readers pin pages although the excess is used up.
    evicting_since: Option<Uptime>,
    pub delays_entries: bool,
    cause: Cause,
    /// The member is catching up until it has applied this entry.
    backlog_end: u64,
}

impl NoSpace {
    pub fn new(committed: u64) -> NoSpace {
        NoSpace {
            backlog_end: committed,
            ..NoSpace::default()
        }
    }

    /// A leader that has committed more than it sends has gone on without this member.
    pub fn observe_backlog(&mut self, message: &Message) {
        let last_sent = message.index.saturating_add(message.entries.len() as u64);
        if message.r#type() == MessageType::MsgApp && message.commit > last_sent {
            self.backlog_end = message.commit;
        }
    }
}

/// What this process has seen of the file under its current alarm.
#[derive(Debug, Default, Clone, Copy)]
enum Cause {
    #[default]
    Unknown,
    /// The file has had room whenever this process has looked.
    NotSeen,
    Present,
    GoneSince(Uptime),
}

impl<D: Disk> Replica<D> {
    /// Whether snapshots for clients must end, because the alarm would otherwise stop all writes.
    pub fn evicts_readers(&self) -> bool {
        self.nospace.evicting_since.is_some()
    }

    pub(super) fn applied_beyond_quota(&mut self, cost_bytes: u64, now: Uptime) {
        self.nospace.overdraft_bytes = self.nospace.overdraft_bytes.max(Some(cost_bytes));
        self.judge_overdraft(now);
    }

    pub(super) fn manage_alarm(&mut self, now: Uptime) {
        self.judge_overdraft(now);
        self.observe_own_alarm(now);
        let has_ended = matches!(self.nospace.cause, Cause::GoneSince(since) if now >= since + DISARM_DELAY);
        if has_ended && self.config.quota_compaction {
            self.propose_alarm(AlarmAction::Deactivate, now);
        }
    }

    fn judge_overdraft(&mut self, now: Uptime) {
        let evicting_since = self.nospace.evicting_since.take();
        self.nospace.delays_entries = false;
        let has_alarm = self.state.alarms().is_active(AlarmType::Nospace);
        let Some(cost_bytes) = self.nospace.overdraft_bytes.take().filter(|_| !has_alarm) else {
            return;
        };
        let Some(usage) = self.usage() else {
            return self.keep_overdraft(cost_bytes);
        };
        // The usage includes the write.
        if usage.room_for(cost_bytes) > 0 {
            return;
        }

        let can_make_room = self.can_make_room(&usage, cost_bytes);
        // A backlog would use up the excess at once, which a small volume needs for the log.
        let is_catching_up = self.applied() < self.nospace.backlog_end;
        let waits_for_compaction = is_catching_up && !usage.is_settled;
        if can_make_room && usage.is_within_excess() && !waits_for_compaction {
            return self.keep_overdraft(cost_bytes);
        }

        // Entries must not wait for a disk that makes no progress: reads would wait with them.
        let can_wait = can_make_room && !self.space.is_disk_full && !self.is_database_commit_overdue();
        let (is_settled, is_pinned) = (usage.is_settled, usage.pinned_bytes >= usage.excess_bytes() / 2);
        if can_wait && is_settled && is_pinned {
            self.nospace.evicting_since = Some(evicting_since.unwrap_or(now));
        }
        let is_evicting = self
            .nospace
            .evicting_since
            .is_some_and(|since| now < since + EVICTION_TIME);
        if can_wait && (!is_settled || is_evicting) {
            self.nospace.delays_entries = true;
            return self.keep_overdraft(cost_bytes);
        }
        if is_catching_up && !mutant::planted(Bug::RaiseAlarmWhileCatchingUp) {
            return self.keep_overdraft(cost_bytes);
        }
        // If the proposal is lost with a leader, the next write repeats it.
        self.propose_alarm(AlarmAction::Activate, now);
    }

    fn keep_overdraft(&mut self, cost_bytes: u64) {
        self.nospace.overdraft_bytes = Some(cost_bytes);
        self.record_unfit(cost_bytes);
    }

    pub(super) fn observe_own_alarm(&mut self, now: Uptime) {
        let alarms = self.state.alarms().list(AlarmType::Nospace as i32);
        let has_alarm = alarms.iter().any(|alarm| alarm.member_id == self.identity.member_id);
        let is_full = |quota_bytes| self.state.backend().size() >= share(quota_bytes, SHORT_PERCENT);
        self.nospace.cause = match self.nospace.cause {
            _ if !has_alarm => Cause::Unknown,
            _ if self.quota_bytes().is_some_and(is_full) => Cause::Present,
            Cause::Present => Cause::GoneSince(now),
            Cause::Unknown => {
                self.outputs.push_back(Output::Space(SpaceEvent::AlarmWithoutCause));
                Cause::NotSeen
            }
            cause => cause,
        };
    }

    fn propose_alarm(&mut self, action: AlarmAction, now: Uptime) {
        if self.is_recent(self.nospace.proposed_at, now) {
            return;
        }
        let request = InternalRaftRequest {
            alarm: Some(AlarmRequest {
                action: action as i32,
                member_id: self.identity.member_id,
                alarm: AlarmType::Nospace as i32,
            }),
            ..Default::default()
        };
        self.propose_internal(InternalProposal::NoSpaceAlarm, request, now);
        self.nospace.proposed_at = Some(now);
    }
}
