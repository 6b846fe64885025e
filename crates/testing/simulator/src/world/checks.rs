//! Compares members with the model and with each other.

use std::path::Path;

use disk::Disk;
use proto::etcdserverpb::RangeRequest;
use proto::raftpb::{Message, MessageType};
use replica::state_machine::Error;

use super::World;
use super::member::DiskProgress;

/// Files that may accumulate in the snapshot directory. `.snap` files are removed once there are more than twice
/// `snapshots_max`, and a crash can come before that.
const SNAP_FILES_MAX: usize = 12;
const RECEIVED_DATABASES_MAX: usize = 3;
/// Entries that a member may add to full queues: changes of members, and the empty entries of new leaders.
const UNLIMITED_ENTRIES_BYTES: u64 = 5_000;
/// Changes that are not limited: those of one entry and one compaction step, and of entries that must be applied at
/// once.
const UNLIMITED_CHANGES_BYTES: usize = 400_000;

/// All keys at the newest revision.
pub(super) fn everything() -> RangeRequest {
    RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    }
}

impl World {
    /// Checks after each tick that a process whose disks hang neither keeps leading nor collects more and more data.
    pub(super) fn check_disk_progress(&mut self, id: u64) {
        let (name, ticks_max) = (self.name(id), 2 * self.config.election_ticks + 5);
        let changes_max = self.config.batch_bytes as usize + UNLIMITED_CHANGES_BYTES;
        // A leader that does not hear from a follower yields only after the request timeout.
        let has_all_links = !self.faults_over || self.blocked_links.iter().all(|(from, to)| *from != id && *to != id);
        let Some(process) = self.process(id) else {
            return;
        };

        let (replica, before) = (&process.replica, process.at_last_tick);
        let leads_in_vain = replica.is_leader()
            && has_all_links
            && replica.node().committed() > replica.node().durable_index()
            && process.log_busy
            && process.log_reports == before.log_reports;
        // The others may hang later too, and then the leader is right to stay.
        let others_keep_up = replica.node().committed() >= before.last_index;
        let now = DiskProgress {
            log_reports: process.log_reports,
            leads_in_vain: if leads_in_vain {
                before.leads_in_vain + u64::from(others_keep_up)
            } else {
                0
            },
            unapplied: (replica.unapplied_bytes(), replica.backlogs().is_full()),
            last_index: replica.node().last_index(),
        };

        // The size alone also grows by entries that were accepted before the last tick, because only the next round
        // counts them.
        let accepts_entries =
            now.last_index != before.last_index && now.unapplied.0 > before.unapplied.0 + UNLIMITED_ENTRIES_BYTES;
        let changes = replica.state().backend().pending_bytes();
        process.at_last_tick = now;

        if now.leads_in_vain > ticks_max {
            self.fail(format!(
                "{name} leads, although its log has been hanging for {ticks_max} ticks"
            ));
        } else if before.unapplied.1 && accepts_entries {
            self.fail(format!(
                "{name} has {} bytes of entries in memory and accepts more: {} bytes",
                before.unapplied.0, now.unapplied.0
            ));
        } else if changes > changes_max {
            self.fail(format!(
                "{name} has {changes} bytes of changes in memory, expected at most {changes_max}"
            ));
        }
    }

    pub(super) fn compare_members_with_raft(&mut self, id: u64) {
        let Some(process) = self.process(id) else {
            return;
        };
        let raft = process.replica.node().conf_state();
        let cluster = process.replica.state().membership();
        let ids = |is_learner: bool| -> Vec<u64> {
            let members = cluster.members().filter(|member| member.is_learner == is_learner);
            members.map(|member| member.id).collect()
        };
        let (voters, learners) = (ids(false), ids(true));
        let sorted = |mut ids: Vec<u64>| {
            ids.sort_unstable();
            ids
        };
        let is_same = sorted(raft.voters.clone()) == sorted(voters.clone())
            && sorted(raft.learners.clone()) == sorted(learners.clone());
        // The first entries add the initial members one by one.
        if !is_same && !voters.is_empty() && process.replica.applied() > 5 && !process.replica.node().awaits_snapshot()
        {
            let name = self.name(id);
            self.fail(format!(
                "{name}: raft has voters {:x?} and learners {:x?}, the state has {voters:x?} and {learners:x?}",
                raft.voters, raft.learners
            ));
        }
    }

    /// Compares a member's keys, and its leases if it has applied all entries.
    pub(crate) fn compare_with_model(&mut self, id: u64) {
        let Some(process) = self.process(id) else {
            return;
        };
        let state = process.replica.state();
        let view = state.reader().view();
        let revision = view.current_revision();
        let found = view.range(&everything());
        let mut leases = state.leases().ids_by_expiry();
        leases.sort_unstable();
        let applied = state.applied().index;
        drop(view);
        if self.has_other_data(id, applied) {
            return;
        }

        self.stats.comparisons += 1;
        let name = self.name(id);
        let expected = self.oracle.model.range_at(b"\0", b"\0", revision);
        match found {
            Ok(found) if found.kvs == expected => {}
            Ok(found) => {
                let difference = found
                    .kvs
                    .iter()
                    .zip(&expected)
                    .find(|(found, expected)| found != expected);
                return self.fail(format!(
                    "{name} has {} keys at revision {revision}, expected {}; {difference:?}",
                    found.kvs.len(),
                    expected.len()
                ));
            }
            Err(Error::StorageCorrupt(reason)) => return self.check_damage_report(id, &reason),
            Err(error) => return self.fail(format!("{name} cannot be read: {error}")),
        }

        let expected: Vec<i64> = self.oracle.model.leases.keys().copied().collect();
        if applied == self.oracle.last_index() && leases != expected {
            self.fail(format!("{name} has leases {leases:?}, expected {expected:?}"));
        }
    }

    /// At the end of a world all members must have the same state, and must have deleted obsolete files.
    pub(super) fn compare_all_members(&mut self) -> Result<(), String> {
        let ids: Vec<u64> = self.cluster_members().iter().map(|member| member.id).collect();
        let mut first: Option<(u64, _)> = None;
        for id in ids {
            self.compare_with_model(id);
            self.compare_members_with_raft(id);
            if let Some(reason) = self.failure.take() {
                return Err(reason);
            }

            let name = self.name(id);
            let Some(process) = self.members.get(&id).and_then(|member| member.process.as_ref()) else {
                continue;
            };
            let state = process.replica.state();
            let compacted = state.reader().compact_revision();
            if compacted != self.oracle.model.compacted {
                return Err(format!(
                    "{name} is compacted to {compacted}, expected {}",
                    self.oracle.model.compacted
                ));
            }

            let hash = state.reader().view().hash_kv(0).map_err(|error| error.to_string())?;
            // Without live keys, etcd's hash includes records that a compaction has not removed yet.
            let hash = (state.reader().live_keys() > 0).then_some(hash);
            let members: Vec<_> = state.membership().members().cloned().collect();
            let summary = (state.applied(), hash, members, state.alarms().list(0));
            match &first {
                None => first = Some((id, summary)),
                Some((other, expected)) if *expected != summary => {
                    return Err(format!("{other:x} and {id:x} differ: {expected:?} and {summary:?}"));
                }
                Some(_) => {}
            }

            let watches = process.watch_hub.stats();
            if watches.slow_watchers > watches.watchers {
                return Err(format!("{name} has watchers of closed streams: {watches:?}"));
            }
            self.check_obsolete_files(id, &name)?;
        }
        Ok(())
    }

    fn check_obsolete_files(&self, id: u64, name: &str) -> Result<(), String> {
        let files = |dir: &str, suffix: &str| -> Vec<String> {
            let disk = self.members.get(&id).map(|member| &member.disk);
            let names = disk.and_then(|disk| disk.list(Path::new(dir)).ok()).unwrap_or_default();
            names.into_iter().filter(|name| name.ends_with(suffix)).collect()
        };
        let snapshots = files("/data/member/snap", ".snap").len();
        let received = files("/data/member/snap", ".snap.db");
        if snapshots > SNAP_FILES_MAX || received.len() > RECEIVED_DATABASES_MAX {
            return Err(format!("{name} keeps {snapshots} .snap files and {received:?}"));
        }
        let segments = files("/data/member/wal", ".wal").len() as u64;
        let entries = self.config.snapshot_count * 2 + 1000;
        let segments_max = 12 + entries * 4096 / self.config.segment_bytes;
        if segments > segments_max {
            return Err(format!(
                "{name} keeps {segments} log segments, expected at most {segments_max}"
            ));
        }
        Ok(())
    }

    /// Checks the vote and the term that a member commits itself to by sending a message.
    pub(super) fn check_promises(&mut self, message: &Message) {
        let kind = message.r#type();
        let vote = match kind {
            MessageType::MsgVoteResp if !message.reject => self.oracle.votes(message.from, message.term, message.to),
            MessageType::MsgVote => self.oracle.votes(message.from, message.term, message.from),
            _ => Ok(()),
        };
        self.check(vote);
        if matches!(kind, MessageType::MsgPreVote | MessageType::MsgVote)
            && let Some(applied) = self.process(message.from).map(|process| process.replica.applied())
        {
            let campaign = self.oracle.campaigns(message, applied);
            self.check(campaign);
        }
        let is_promise = matches!(
            kind,
            MessageType::MsgAppResp | MessageType::MsgVoteResp | MessageType::MsgVote
        );
        if is_promise && !message.reject {
            let term = self.oracle.is_in_term(message.from, message.term);
            self.check(term);
        }
    }
}
