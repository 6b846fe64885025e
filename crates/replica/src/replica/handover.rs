//! A leader that cannot make progress yields to members that may.
//!
//! Heartbeats do not wait for a disk, so neither the followers' election timers nor raft's quorum check notice a hang.
//!
//! Invariants:
//! - A leader whose log hangs yields after an election timeout if a quorum of the others can work without it.
//! - A leader that cannot commit yields after the request timeout if members that it does not reach may form a quorum.
//! - To yield, a leader transfers its leadership. If that fails for an election timeout, it steps down, and lets
//!   the others campaign first.
//! - A leader stays if so many logs hang that no election can succeed, because it can still renew leases.
//! - A leader whose database hangs cannot observe the other databases. It tries each follower in turn, with backoff.

use bytes::Bytes;
use disk::Disk;
use mutant::Bug;
use raft::tracker::{Progress, ProgressState};
use state_machine::Uptime;

use super::{Replica, ignore_rejection};
use crate::error::Fatal;

/// The pause between transfers for a hanging database starts at two election timeouts, and doubles up to this power.
const DOUBLINGS_MAX: usize = 6;
/// Election timeouts for which a leader that has stepped down does not campaign. The others need up to two to miss it.
const ABSTENTION: u64 = 5;

#[derive(Debug, Default)]
pub(super) struct Handover {
    /// The last index half an election timeout into a stall of the log, and of the quorum. Earlier entries prove
    /// nothing about a follower, whose disk may have stopped a moment later.
    log_mark: u64,
    quorum_mark: u64,
    /// Ticks for which this leader has been yielding.
    yielding: u64,
    /// Ticks until this member may campaign again.
    pub abstention: u64,
    /// Transfers since the database last made progress, and the ticks until the next one.
    database_transfers: usize,
    database_pause: u64,
}

/// The other voters, counted by what this leader knows about them. Those whose logs hang are not counted.
#[derive(Debug, Default)]
struct Followers {
    quorum: usize,
    /// They have stored the marked entry.
    storing: usize,
    /// They wait for a snapshot or for entries from this leader's disk.
    receiving: usize,
    /// They do not respond, or their snapshot has failed. Another leader may have more success.
    unknown: usize,
}

impl Followers {
    fn working(&self) -> usize {
        self.storing + self.receiving
    }

    fn may_elect(&self) -> bool {
        self.working() + self.unknown >= self.quorum
    }
}

impl<D: Disk> Replica<D> {
    /// Runs on every tick.
    pub(super) fn hand_over_if_stalled(&mut self, now: Uptime) -> Result<(), Fatal> {
        let timeout = self.config.election_ticks;
        // A follower shows that its log works by storing the entry at a mark. The marks follow the last index until
        // half an election timeout into a stall. Earlier entries prove nothing about a follower, whose disk may have
        // stopped a moment later.
        if self.stalls.log.ticks <= timeout / 2 {
            self.handover.log_mark = self.last_index();
        }
        if self.stalls.quorum.ticks <= timeout / 2 {
            self.handover.quorum_mark = self.last_index();
        }
        // The backoff between transfers is reset once the database makes progress.
        if self.stalls.apply.ticks == 0 && !self.is_database_commit_overdue() {
            (self.handover.database_transfers, self.handover.database_pause) = (0, 0);
        }

        // After stepping down, this member does not campaign for this many ticks, or until there is a new leader.
        self.handover.abstention = match self.leader() {
            raft::NONE => self.handover.abstention.saturating_sub(1),
            _ => 0,
        };

        let yielding_ticks = std::mem::take(&mut self.handover.yielding);
        if !self.is_leader() || mutant::planted(Bug::LeadWithHangingDisk) {
            return Ok(());
        }

        if self.must_yield(now) {
            self.handover.yielding = yielding_ticks + 1;
            if yielding_ticks == 0 {
                let best = self.successors(now).max_by_key(|(_, progress)| progress.matched);
                self.transfer_to(best.map(|(id, _)| id))?;
            } else if yielding_ticks > timeout {
                // The transfer has failed for an election timeout, so the others get to campaign first.
                self.raft.step_down();
                self.handover.abstention = ABSTENTION * timeout;
            }
        } else if self.stalls.log.ticks >= timeout {
            // This log hangs, but the leader yields only once the followers have shown that their logs work.
            self.probe_followers()?;
        } else if self.is_blocked_by_database() {
            self.transfer_in_turn(now)?;
        }
        Ok(())
    }

    fn must_yield(&self, now: Uptime) -> bool {
        let patience = self.request_timeout_ticks();
        if self.stalls.log.ticks >= self.config.election_ticks {
            let followers = self.followers(self.handover.log_mark.max(self.durable_index() + 1), now);
            if mutant::planted(Bug::LeadUnlessOthersCommit) {
                return followers.storing >= followers.quorum;
            }
            followers.working() >= followers.quorum || (self.stalls.log.ticks >= patience && followers.may_elect())
        } else if self.stalls.quorum.ticks >= patience {
            let followers = self.followers(self.handover.quorum_mark, now);
            followers.working() + 1 < followers.quorum && followers.may_elect()
        } else {
            false
        }
    }

    fn followers(&self, mark: u64, now: Uptime) -> Followers {
        let mut followers = Followers {
            quorum: self.other_voters().count().div_ceil(2) + 1,
            ..Followers::default()
        };
        for (id, progress) in self.other_voters() {
            if progress.matched >= mark {
                followers.storing += 1;
            } else if !self.responds(id, now) || self.transfers.has_failed(id) {
                followers.unknown += 1;
            } else if self.waits_for_disk(progress) {
                followers.receiving += 1;
            }
        }
        followers
    }

    /// Appends an empty entry if the followers have no other entry with which to show that their logs work.
    fn probe_followers(&mut self) -> Result<(), Fatal> {
        let blocks_others = self.withheld_change().is_some() || self.holds_proposals() || self.is_disk_awaited();
        if blocks_others && self.last_index() == self.durable_index() {
            ignore_rejection(self.raft.propose(Bytes::new()))?;
        }
        Ok(())
    }

    fn is_blocked_by_database(&self) -> bool {
        let blocks_follower = self.is_database_commit_overdue() && self.is_disk_awaited();
        self.stalls.apply.ticks >= self.config.election_ticks
            || (blocks_follower && !mutant::planted(Bug::LeadWhileSnapshotHangs))
    }

    fn is_disk_awaited(&self) -> bool {
        self.raft.progress().any(|(_, progress)| self.waits_for_disk(progress))
    }

    /// Whether a follower has acknowledged all that it was sent, and the rest must come from this leader's disk.
    fn waits_for_disk(&self, progress: &Progress) -> bool {
        match progress.state {
            ProgressState::Snapshot => true,
            ProgressState::Replicate => {
                progress.next == progress.matched + 1 && self.raft.storage().must_read(progress.next)
            }
            ProgressState::Probe => false,
        }
    }

    fn transfer_in_turn(&mut self, now: Uptime) -> Result<(), Fatal> {
        let current = self
            .successors(now)
            .filter(|(_, progress)| progress.matched >= self.committed());
        let successors: Vec<u64> = current.map(|(id, _)| id).collect();
        let handover = &mut self.handover;
        handover.database_pause = handover.database_pause.saturating_sub(1);
        if handover.database_pause > 0 || successors.is_empty() {
            return Ok(());
        }
        let next = successors[handover.database_transfers % successors.len()];
        handover.database_transfers += 1;
        handover.database_pause = self.config.election_ticks << handover.database_transfers.min(DOUBLINGS_MAX);
        self.transfer_to(Some(next))
    }

    fn transfer_to(&mut self, successor: Option<u64>) -> Result<(), Fatal> {
        Ok(successor.map_or(Ok(()), |id| self.raft.transfer_leader(id))?)
    }

    fn successors(&self, now: Uptime) -> impl Iterator<Item = (u64, &Progress)> {
        self.other_voters()
            .filter(move |(id, progress)| progress.state == ProgressState::Replicate && self.responds(*id, now))
    }

    fn other_voters(&self) -> impl Iterator<Item = (u64, &Progress)> {
        self.raft
            .progress()
            .filter(|(id, progress)| *id != self.identity.member_id && !progress.is_learner)
    }

    fn responds(&self, id: u64, now: Uptime) -> bool {
        let responded_at = self.evidence.responded_at.get(&id);
        responded_at.is_some_and(|at| now.saturating_sub(*at) <= self.config.election_timeout())
    }
}
