//! Gathers the facts for the decision about space, and carries out its steps.
//!
//! Invariants:
//! - A cut needs evidence that the history is disposable. An earlier compaction or a restore is none.
//! - The proposals are ordinary compactions and alarms, which etcd applies too.

use disk::Disk;
use mutant::Bug;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest, InternalRaftRequest};
use proto::raftpb::{Message, MessageType};
use state_machine::Uptime;
use state_machine::mvcc::KeyRange;
use state_machine::quota::Quota;

use super::Replica;
use super::background::InternalProposal;
use crate::io::{JobKind, Output, SpaceEvent};
use crate::space::refusals::{self, Refusals};
use crate::space::{Basis, Facts, File, Owner, Room, Source, Step, is_compacted_by_kubernetes};

#[derive(Debug, Default)]
pub(super) struct SpaceWork {
    pub is_disk_full: bool,
    /// The member is catching up until it has applied this entry.
    backlog_end: u64,
    pub cut_proposed_at: Option<Uptime>,
    pub alarm_proposed_at: Option<Uptime>,
}

impl SpaceWork {
    pub fn new(committed: u64) -> SpaceWork {
        SpaceWork {
            backlog_end: committed,
            ..SpaceWork::default()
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

impl<D: Disk> Replica<D> {
    /// Writes up to this cost fit for certain, and need no call of [`Replica::admit`].
    pub fn unchecked_bytes(&self) -> u64 {
        self.space.unchecked_bytes(self.state.backend().written_bytes())
    }

    /// Decides on a client's write before it is proposed.
    pub fn admit(&mut self, cost_bytes: u64) -> Room {
        if cost_bytes <= self.unchecked_bytes() {
            return Room::Available;
        }
        self.space.admit(&self.space_facts(), cost_bytes)
    }

    /// Whether writes wait while readers pin pages.
    pub fn needs_pinned_pages(&self) -> bool {
        self.space.needs_pinned_pages(&self.file())
    }

    /// Whether snapshots for clients must end, because the alarm would otherwise stop all writes.
    pub fn evicts_readers(&self) -> bool {
        self.space.evicts_readers()
    }

    /// Whether this member compacts the history when it is short of room.
    pub fn compacts_for_room(&self) -> bool {
        let is_disposable = || {
            self.config.auto_compaction.is_some()
                || is_compacted_by_kubernetes(&self.state.reader())
                || mutant::planted(Bug::CompactWithoutEvidence)
        };
        // Under CORRUPT, the log rejects compactions.
        self.config.quota_compaction && !self.state.alarms().is_active(AlarmType::Corrupt) && is_disposable()
    }

    pub(super) fn is_short_of_room(&self) -> bool {
        self.space.is_short(&self.file())
    }

    pub(super) fn quota_bytes(&self) -> Option<u64> {
        match self.state.config().quota {
            Quota::Bytes(bytes) => Some(bytes),
            Quota::Unlimited => None,
        }
    }

    /// By how much the file may still grow.
    pub(super) fn room_below_quota(&self) -> u64 {
        let size = self.state.backend().size();
        self.quota_bytes().map_or(u64::MAX, |quota| quota.saturating_sub(size))
    }

    fn file(&self) -> File {
        let backend = self.state.backend();
        File {
            quota_bytes: self.quota_bytes(),
            size: backend.size(),
            size_in_use: backend.size_in_use(),
            uncommitted_bytes: backend.reader().uncommitted_bytes(),
            written_bytes: backend.written_bytes(),
        }
    }

    pub(super) fn space_facts(&self) -> Facts {
        // All members are short at the same time, and each compaction reads every record. So the leader goes first, and
        // the others follow by their ids, and usually find that it is done.
        let members = self.state.membership().members();
        let followers = members.filter(|member| member.id != self.leader() && member.id <= self.identity.member_id);
        let turn = if self.is_leader() { 0 } else { followers.count() as u32 };

        Facts {
            file: self.file(),
            records: self.state.reader().totals(KeyRange::From(b"")),
            compacted: self.state.store().compact_revision(),
            unapplied_bytes: self.unapplied_entries().0,
            may_cut: self.compacts_for_room(),
            turn: (!self.is_learner()).then(|| self.config.election_timeout() * turn),
            refuses_floods: self.config.quota_compaction,
            auto_defrag: self.config.auto_defrag,
            is_defragmenting: self.defragmentation.is_under_way(),
            is_compacting: self.has_unfinished_compaction(),
            has_snapshot: self.state.backend().db().has_open_stream(),
            is_disk_full: self.space_work.is_disk_full,
            is_commit_overdue: self.is_database_commit_overdue(),
            is_catching_up: self.applied() < self.space_work.backlog_end,
            has_alarm: self.state.alarms().is_active(AlarmType::Nospace),
        }
    }

    /// Runs on every tick, and after every commit.
    pub(super) fn measure_space(&mut self) {
        // During a commit, this member's own view of the file pins the pages that the commit frees.
        let backend = self.state.backend();
        let committed_bytes = backend.committed_bytes().filter(|_| self.snapshots.loading.is_none());
        let basis = committed_bytes.map(|committed_bytes| Basis {
            committed_bytes,
            is_settled: !self.has_unfinished_compaction(),
        });
        if self.space.starts_measuring(&self.file(), basis) {
            self.start_database_job(JobKind::MeasureSpace(self.state.backend().db().clone()));
        }
    }

    /// Runs on every tick, and after every measurement.
    pub(super) fn manage_space(&mut self, now: Uptime) {
        if self.snapshots.loading.is_some() {
            return;
        }
        let (facts, keys) = (self.space_facts(), self.state.reader());
        for step in self.space.decide(&facts, &keys, now) {
            self.take_space_step(step, now);
        }
        self.observe_alarms(Source::Log, now);
        self.claim_pages_from_watchers();
    }

    pub(super) fn applied_beyond_quota(&mut self, cost_bytes: u64, now: Uptime) {
        if let Some(step) = self.space.judge_overdraft(&self.space_facts(), Some(cost_bytes), now) {
            self.take_space_step(step, now);
        }
    }

    pub(super) fn observe_alarms(&mut self, source: Source, now: Uptime) {
        let owner = |id| match self.state.membership().member(id) {
            _ if id == self.identity.member_id => Owner::This,
            Some(_) => Owner::Peer,
            None => Owner::Absent,
        };
        let alarms = self.state.alarms().list(AlarmType::Nospace as i32);
        let raised: Vec<_> = alarms
            .iter()
            .map(|alarm| (alarm.member_id, owner(alarm.member_id)))
            .collect();

        let file = self.file();
        for step in self.space.alarms.observe(&raised, source, &file, now) {
            self.take_space_step(step, now);
        }
    }

    pub(super) fn postpones_compaction(&self) -> bool {
        let has_snapshot = self.state.backend().db().has_open_stream();
        self.space.postpones_compaction(&self.file(), has_snapshot)
    }

    /// Watchers that are behind keep pages that a compaction has freed, unless writes or a defragmentation need them.
    pub(super) fn claim_pages_from_watchers(&self) {
        let needs_pages =
            self.is_short_of_room() || self.space.unfit_bytes().is_some() || self.defragmentation.runs_for_client();
        self.state.store().watch_hub().set_needs_pages(needs_pages);
    }

    fn take_space_step(&mut self, step: Step, now: Uptime) {
        match step {
            Step::ChooseCut { kept_bytes } => self.start_database_job(JobKind::Cut(self.state.reader(), kept_bytes)),
            Step::Compact { revision } => self.propose_cut(revision, now),
            Step::Defragment { is_urgent } => self.defragment_in_background(is_urgent),
            Step::RaiseAlarm => self.propose_alarm(AlarmAction::Activate, self.identity.member_id, now),
            Step::Disarm { .. } if !self.config.quota_compaction => {}
            Step::Disarm { member_id } => self.propose_alarm(AlarmAction::Deactivate, member_id, now),
            Step::Refuse(refused) => self.refuse(refused),
            Step::ReportAlarmWithoutCause => self.outputs.push_back(Output::Space(SpaceEvent::AlarmWithoutCause)),
        }
    }

    /// Runs before the first write. Without the file, the member only has to count again.
    pub(super) fn restore_refusals(&mut self) {
        let content = self.disk.read_file(&self.config.refused_prefixes());
        let event = match content.and_then(refusals::decode) {
            Ok(refused) if refused.is_empty() => return,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return,
            Err(error) => SpaceEvent::RefusalsFileFailed(error.to_string()),
            Ok(refused) => {
                self.space.floods.refused = refused;
                SpaceEvent::Refused(self.space.floods.refused.keys().cloned().collect())
            }
        };
        self.outputs.push_back(Output::Space(event));
    }

    fn refuse(&mut self, refused: Refusals) {
        let prefixes = refused.keys().cloned().collect();
        self.outputs.push_back(Output::Space(SpaceEvent::Refused(prefixes)));
        let (path, content) = (self.config.refused_prefixes(), refusals::encode(refused));
        self.start_database_job(JobKind::StoreRefusals(self.disk.clone(), path, content));
    }

    fn propose_cut(&mut self, revision: i64, now: Uptime) {
        if self.is_recent(self.space_work.cut_proposed_at, now) {
            return;
        }
        let request = InternalRaftRequest {
            compaction: Some(CompactionRequest {
                revision,
                physical: false,
            }),
            ..Default::default()
        };
        self.outputs.push_back(Output::Space(SpaceEvent::CutProposed));
        self.propose_internal(InternalProposal::QuotaCompaction { revision }, request, now);
        self.space_work.cut_proposed_at = Some(now);
    }

    /// It fails if another compaction was first.
    pub(super) fn quota_compaction_applied(&mut self, revision: i64, is_accepted: bool) {
        self.space_work.cut_proposed_at = None;
        if is_accepted {
            self.outputs
                .push_back(Output::Space(SpaceEvent::HistoryCut { revision }));
        }
    }

    fn propose_alarm(&mut self, action: AlarmAction, member_id: u64, now: Uptime) {
        if self.is_recent(self.space_work.alarm_proposed_at, now) {
            return;
        }
        let request = InternalRaftRequest {
            alarm: Some(AlarmRequest {
                action: action as i32,
                member_id,
                alarm: AlarmType::Nospace as i32,
            }),
            ..Default::default()
        };
        self.propose_internal(InternalProposal::NoSpaceAlarm, request, now);
        self.space_work.alarm_proposed_at = Some(now);
    }
}
