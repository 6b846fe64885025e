//! Gathers the facts for the decision about space, and carries out its steps.
//!
//! Invariants:
//! - A cut needs evidence that the history is disposable. An earlier compaction or a restore is none.
//! - The proposals are ordinary compactions and alarms, which etcd applies too.

use disk::Disk;
use mutant::Bug;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest};
use proto::raftpb::{Message, MessageType};
use state_machine::mvcc::KeyRange;
use state_machine::{StateMachine, Uptime};

use super::Database;
use crate::io::{JobResult, Outbox, Output, Purpose, SpaceEvent};
use crate::node::Node;
use crate::space::{Facts, File, Owner, Source, Space, Step, is_compacted_by_kubernetes, refusals};

/// What the work on the database needs from the rest of the server.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pressure {
    /// Writes wait while readers pin pages.
    pub needs_pinned_pages: bool,
    /// Snapshots for clients must end, because the alarm would otherwise stop all writes.
    pub evicts_readers: bool,
    /// This member compacts the history when it is short of room.
    pub compacts_for_room: bool,
    /// The jobs of the database pause after each wait for the disk ([`crate::pace::pause_after`]).
    pub leaves_disk_to_log: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Quota {
    pub space: Space,
    /// After every tick and every commit.
    pub(super) is_measurement_due: bool,
    pub is_disk_full: bool,
    /// The member is catching up until it has applied this entry.
    backlog_end: u64,
    cut_proposed_at: Option<Uptime>,
    alarm_proposed_at: Option<Uptime>,
}

impl Quota {
    /// A leader that has committed more than it sends has gone on without this member.
    pub fn observe(&mut self, message: &Message) {
        let last_sent = message.index.saturating_add(message.entries.len() as u64);
        if message.r#type() == MessageType::MsgApp && message.commit > last_sent {
            self.backlog_end = message.commit;
        }
    }

    pub fn proposal_applied<D: Disk>(&mut self, purpose: Purpose, is_accepted: bool, out: &mut Outbox<D>) {
        let Purpose::Cut(revision) = purpose else {
            self.alarm_proposed_at = None;
            return;
        };
        self.cut_proposed_at = None;
        // It fails if another compaction was first.
        if is_accepted {
            out.push(Output::Space(SpaceEvent::HistoryCut { revision }));
        }
    }
}

impl<D: Disk> Database<D> {
    pub fn pressure(&self, state: &StateMachine<D>) -> Pressure {
        Pressure {
            needs_pinned_pages: self.quota.space.needs_pinned_pages(&File::of(state)),
            evicts_readers: self.quota.space.evicts_readers(),
            compacts_for_room: self.may_cut(state),
            leaves_disk_to_log: self
                .defragmentation
                .leaves_disk_to_log(self.beside_defragmentation(state)),
        }
    }

    fn may_cut(&self, state: &StateMachine<D>) -> bool {
        let is_disposable = || {
            self.config.auto_compaction.is_some()
                || is_compacted_by_kubernetes(&state.reader())
                || mutant::planted(Bug::CompactWithoutEvidence)
        };
        // Under CORRUPT, the log rejects compactions.
        self.config.quota_compaction && !state.alarms().is_active(AlarmType::Corrupt) && is_disposable()
    }

    pub fn facts(&self, node: &Node<D>, state: &StateMachine<D>) -> Facts {
        // All members are short at the same time, and each compaction reads every record. So the leader goes first, and
        // the others follow by their ids, and usually find that it is done.
        let members = state.membership().members();
        let followers = members.filter(|member| member.id != node.leader() && member.id <= node.id());
        let turn = if node.is_leader() { 0 } else { followers.count() as u32 };

        Facts {
            file: File::of(state),
            records: state.reader().totals(KeyRange::From(b"")),
            compacted: state.store().compact_revision(),
            may_cut: self.may_cut(state),
            turn: (!node.is_learner()).then(|| self.config.election_timeout() * turn),
            refuses_floods: self.config.quota_compaction,
            auto_defrag: self.config.auto_defrag,
            is_defragmenting: self.defragmentation.is_under_way(),
            is_compacting: self.commits.is_compacting(state),
            has_snapshot: state.backend().db().has_open_stream(),
            is_disk_full: self.quota.is_disk_full,
            is_commit_overdue: self.commits.is_overdue(),
            is_catching_up: state.applied().index < self.quota.backlog_end,
            has_alarm: state.alarms().is_active(AlarmType::Nospace),
        }
    }

    /// Runs before the first write. Without the file of refusals, the member only has to count again.
    pub fn resume_quota(&mut self, node: &Node<D>, state: &StateMachine<D>, out: &mut Outbox<D>, now: Uptime) {
        self.quota.backlog_end = node.storage().recent.hard_state().commit;
        let content = self.disk.read_file(&self.config.refused_prefixes());
        match content.and_then(refusals::decode) {
            Ok(refused) if refused.is_empty() => {}
            Ok(refused) => {
                out.push(Output::Space(SpaceEvent::Refused(refused.keys().cloned().collect())));
                self.quota.space.floods.refused = refused;
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => out.push(Output::Space(SpaceEvent::RefusalsFileFailed(error.to_string()))),
        }

        let removed = state.membership().removed().collect();
        let source = if node.has_run() {
            Source::Database { removed }
        } else {
            Source::Restore
        };
        let steps = self.alarm_steps(source, node.id(), state, now);
        self.take_steps(steps, node.id(), state, out, now);
    }

    /// Runs on every tick, and after every measurement.
    pub(super) fn manage_space(&mut self, node: &Node<D>, state: &StateMachine<D>, out: &mut Outbox<D>, now: Uptime) {
        if !self.is_loading() {
            let mut steps = self.quota.space.decide(&self.facts(node, state), &state.reader(), now);
            steps.extend(self.alarm_steps(Source::Log, node.id(), state, now));
            self.take_steps(steps, node.id(), state, out, now);
            self.claim_pages_from_watchers(state);
        }
    }

    pub(super) fn alarm_steps(
        &mut self,
        source: Source,
        own_id: u64,
        state: &StateMachine<D>,
        now: Uptime,
    ) -> Vec<Step> {
        let with_owner = |id| match state.membership().member(id) {
            _ if id == own_id => (id, Owner::This),
            Some(_) => (id, Owner::Peer),
            None => (id, Owner::Absent),
        };
        let alarms = state.alarms().list(AlarmType::Nospace as i32);
        let raised: Vec<_> = alarms.iter().map(|alarm| with_owner(alarm.member_id)).collect();
        self.quota.space.alarms.observe(&raised, source, &File::of(state), now)
    }

    /// Watchers that are behind keep pages that a compaction has freed, unless writes or a defragmentation need them.
    pub(super) fn claim_pages_from_watchers(&self, state: &StateMachine<D>) {
        let lacks_room = self.quota.space.is_short(&File::of(state)) || self.quota.space.unfit_bytes().is_some();
        state
            .store()
            .watch_hub()
            .set_needs_pages(lacks_room || self.defragmentation.is_awaited());
    }

    pub(super) fn take_steps(
        &mut self,
        steps: Vec<Step>,
        id: u64,
        state: &StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) {
        // Writes depend on these proposals, so they are retried soon.
        let retry_after = 2 * self.config.election_timeout();
        let is_recent = |proposed: Option<Uptime>| proposed.is_some_and(|at| now.saturating_sub(at) <= retry_after);
        let alarm = |action: AlarmAction, member_id, out: &mut Outbox<D>| {
            let request = out.propose(Purpose::Alarm).alarm.insert(AlarmRequest::default());
            (request.action, request.member_id, request.alarm) = (action as i32, member_id, AlarmType::Nospace as i32);
            Some(now)
        };

        for step in steps {
            match step {
                Step::ChooseCut { kept_bytes } => {
                    let reader = state.reader();
                    self.waiting
                        .requested
                        .push_back(Box::new(move || Ok(JobResult::Cut(reader.cut(kept_bytes)))));
                }
                Step::Compact { .. } if is_recent(self.quota.cut_proposed_at) => {}
                Step::Compact { revision } => {
                    out.push(Output::Space(SpaceEvent::CutProposed));
                    let physical = false;
                    out.propose(Purpose::Cut(revision)).compaction = Some(CompactionRequest { revision, physical });
                    self.quota.cut_proposed_at = Some(now);
                }
                Step::Defragment { is_urgent } if self.defragmentation.request_own(is_urgent) => {
                    out.push(Output::Space(SpaceEvent::DefragmentationStarted))
                }
                Step::Defragment { .. } => {}
                Step::RaiseAlarm | Step::Disarm { .. } if is_recent(self.quota.alarm_proposed_at) => {}
                Step::RaiseAlarm => self.quota.alarm_proposed_at = alarm(AlarmAction::Activate, id, out),
                Step::Disarm { .. } if !self.config.quota_compaction => {}
                Step::Disarm { member_id } => {
                    self.quota.alarm_proposed_at = alarm(AlarmAction::Deactivate, member_id, out)
                }
                Step::Refuse(refused) => {
                    out.push(Output::Space(SpaceEvent::Refused(refused.keys().cloned().collect())));
                    let (disk, path, content) = (
                        self.disk.clone(),
                        self.config.refused_prefixes(),
                        refusals::encode(refused),
                    );
                    let store = move || Ok(JobResult::RefusalsStored(disk.replace_file(&path, &content)));
                    self.waiting.requested.push_back(Box::new(store));
                }
                Step::ReportAlarmWithoutCause => out.push(Output::Space(SpaceEvent::AlarmWithoutCause)),
            }
        }
    }
}
