//! Compacts the history of a member that is short of room, so that only live data fills the quota.
//!
//! Invariants:
//! - It needs evidence that the history is disposable. An earlier compaction or a restore is none.
//! - The proposal is an ordinary compaction, which etcd and earlier releases apply too.
//! - It keeps the newest [`KEPT_PERCENT`] of the quota for watchers, unless writes would then have to stop.

use disk::Disk;
use mutant::Bug;
use proto::etcdserverpb::{AlarmType, CompactionRequest, InternalRaftRequest};
use state_machine::Uptime;
use state_machine::mvcc::{Cut, KeyRange};

use super::Replica;
use super::background::InternalProposal;
use super::room::{SHORT_PERCENT, Usage};
use crate::io::{JobKind, Output, SpaceEvent};

/// kube-apiserver writes this key before each of its compactions.
const KUBERNETES_KEY: &[u8] = b"compact_rev_key";
const KEPT_PERCENT: u64 = 5;
/// With less room than this, keeping that much no longer has priority.
const URGENT_PERCENT: u64 = 3;
/// A history below one byte in so many of the quota is not worth a compaction. Under an alarm, a smaller one is.
const QUOTA_PER_HISTORY_BYTE: u64 = 100;
const QUOTA_PER_HISTORY_BYTE_UNDER_ALARM: u64 = 1000;
/// All members are short at the same time, and each compaction reads every record. So followers wait one after the
/// other for this many ticks, and usually find that it is done.
const TURN_TICKS: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct QuotaCompaction {
    /// The last result, which is `None` without history.
    chosen: Option<(Option<Cut>, Contents)>,
    choosing: Option<Contents>,
    /// Since when a cut is due.
    due_since: Option<Uptime>,
    proposed_at: Option<Uptime>,
}

/// What a cut was chosen for.
#[derive(Debug, Clone, Copy)]
struct Contents {
    compacted: i64,
    stored_bytes: u64,
    live_bytes: u64,
}

impl QuotaCompaction {
    pub fn is_under_way(&self) -> bool {
        self.due_since.is_some()
    }

    pub fn cut_chosen(&mut self, cut: Option<Cut>) {
        self.chosen = self.choosing.take().map(|contents| (cut, contents));
    }
}

impl<D: Disk> Replica<D> {
    /// Whether this member compacts the history when it is short of room.
    pub fn compacts_for_room(&self) -> bool {
        let is_kubernetes = || self.state.reader().totals(KeyRange::Key(KUBERNETES_KEY)).keys > 0;
        let is_disposable =
            || self.config.auto_compaction.is_some() || is_kubernetes() || mutant::planted(Bug::CompactWithoutEvidence);
        // Under CORRUPT, the log rejects compactions.
        self.config.quota_compaction && !self.state.alarms().is_active(AlarmType::Corrupt) && is_disposable()
    }

    pub(super) fn can_compact_for(&self, usage: &Usage<'_>, cost_bytes: u64) -> bool {
        if !self.compacts_for_room() || self.prefers_defragmentation(usage, cost_bytes) {
            return false;
        }
        let (cut, is_outdated) = self.last_cut(usage);
        let fits_without = |cut: Cut| usage.used_bytes + cost_bytes < usage.quota_bytes + cut.history_bytes;
        is_outdated || cut.is_some_and(fits_without)
    }

    /// Whether a write lacks only adjacent pages, which a defragmentation can provide without discarding anything.
    fn prefers_defragmentation(&self, usage: &Usage<'_>, cost_bytes: u64) -> bool {
        cost_bytes < usage.room()
            && !usage.is_short()
            && self.can_defragment_for(usage, cost_bytes)
            && !self.must_pause_defragmentation()
    }

    pub(super) fn compact_if_short(&mut self, now: Uptime) {
        let due_since = self.quota_compaction.due_since.take();
        let Some(usage) = self.usage().filter(|usage| self.needs_compaction(usage)) else {
            self.quota_compaction.chosen = None;
            return;
        };
        let kept_bytes = usage.percent(KEPT_PERCENT);
        // An outdated cut is still valid. A fast writer outdates each one before it arrives, so it is used meanwhile.
        let (cut, is_outdated) = self.last_cut(&usage);
        if let Some(cut) = cut.filter(|cut| self.is_due(&usage, cut)) {
            let can_wait =
                usage.room() >= usage.percent(URGENT_PERCENT) || self.state.alarms().is_active(AlarmType::Nospace);
            let due_since = *self.quota_compaction.due_since.insert(due_since.unwrap_or(now));
            let has_turn = !can_wait || now >= due_since + self.config.tick * TURN_TICKS * self.turn();
            if has_turn && !self.is_recent(self.quota_compaction.proposed_at, now) {
                self.propose_cut(cut.revision, now);
            }
        }
        if is_outdated {
            self.choose_cut(kept_bytes);
        }
    }

    fn is_due(&self, usage: &Usage<'_>, cut: &Cut) -> bool {
        // The less room live data leaves, the later a cut is urgent. Otherwise each would free next to nothing.
        let is_urgent = usage.room() < usage.percent(URGENT_PERCENT).min(cut.history_bytes / 3)
            || self
                .space
                .unfit_bytes()
                .is_some_and(|bytes| self.can_compact_for(usage, bytes))
            || self.state.alarms().is_active(AlarmType::Nospace);
        cut.kept_bytes >= usage.percent(KEPT_PERCENT) || is_urgent
    }

    fn needs_compaction(&self, usage: &Usage<'_>) -> bool {
        let short_bytes = usage.percent(SHORT_PERCENT);
        let lacks_room = |bytes| bytes >= usage.room_for(bytes) && !self.prefers_defragmentation(usage, bytes);
        let would_be_short = self.space.unfit_bytes().is_some_and(lacks_room);
        // An alarm ends only once the file is smaller, and a defragmentation leaves some free pages in it.
        let keeps_alarm = self.state.alarms().is_active(AlarmType::Nospace)
            && usage.file_bytes >= short_bytes
            && self.defragmentation.has_done_its_best();
        let is_short = usage.is_short() || would_be_short || keeps_alarm;
        usage.is_settled && is_short && self.compacts_for_room()
    }

    /// The cut that was chosen since the last compaction, unless it frees too little, and whether the store has
    /// changed enough to choose again.
    fn last_cut(&self, usage: &Usage<'_>) -> (Option<Cut>, bool) {
        let (chosen, now) = (self.quota_compaction.chosen, self.contents());
        let Some((cut, then)) = chosen.filter(|(_, then)| then.compacted == now.compacted) else {
            return (None, true);
        };
        let history_min = if self.state.alarms().is_active(AlarmType::Nospace) {
            usage.quota_bytes / QUOTA_PER_HISTORY_BYTE_UNDER_ALARM
        } else {
            usage.quota_bytes / QUOTA_PER_HISTORY_BYTE
        };
        let change = now.stored_bytes.abs_diff(then.stored_bytes) + now.live_bytes.abs_diff(then.live_bytes);
        (
            cut.filter(|cut| cut.history_bytes >= history_min),
            change > history_min / 2,
        )
    }

    fn contents(&self) -> Contents {
        let totals = self.state.reader().totals(KeyRange::From(b""));
        Contents {
            compacted: self.state.store().compact_revision(),
            stored_bytes: totals.stored_bytes,
            live_bytes: totals.live_bytes,
        }
    }

    fn choose_cut(&mut self, kept_bytes: u64) {
        if self.quota_compaction.choosing.is_none() {
            self.quota_compaction.choosing = Some(self.contents());
            self.start_database_job(JobKind::Cut(self.state.reader(), kept_bytes));
        }
    }

    /// 0 for the leader; the others follow by their ids.
    fn turn(&self) -> u32 {
        let members = self.state.membership().members();
        let followers = members.filter(|member| member.id != self.leader() && member.id <= self.identity.member_id);
        if self.is_leader() { 0 } else { followers.count() as u32 }
    }

    fn propose_cut(&mut self, revision: i64, now: Uptime) {
        let request = InternalRaftRequest {
            compaction: Some(CompactionRequest {
                revision,
                physical: false,
            }),
            ..Default::default()
        };
        self.propose_internal(InternalProposal::QuotaCompaction { revision }, request, now);
        self.quota_compaction.proposed_at = Some(now);
    }

    /// It fails if another compaction was first.
    pub(super) fn quota_compaction_applied(&mut self, revision: i64, is_accepted: bool) {
        self.quota_compaction.proposed_at = None;
        if is_accepted {
            self.outputs
                .push_back(Output::Space(SpaceEvent::HistoryCut { revision }));
        }
    }
}
