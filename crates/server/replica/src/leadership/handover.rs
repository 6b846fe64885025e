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

use crate::backlogs::Backlogs;
use crate::config::Config;
use crate::error::Fatal;
use crate::node::{Node, ignore_rejection};

/// The pause between transfers for a hanging database starts at two election timeouts, and doubles up to this power.
const DOUBLINGS_MAX: usize = 6;
/// Election timeouts for which a leader that has stepped down does not campaign.
const ABSTENTION: u64 = 5;
const _: () = assert!(ABSTENTION > 2, "the others need up to two timeouts to miss the leader");

/// What keeps a leader from working.
pub(crate) struct Obstacles<'a> {
    pub backlogs: &'a Backlogs,
    pub is_commit_overdue: bool,
    /// Proposals or a membership change wait for this member's disks.
    pub holds_back: bool,
    /// Whether the last snapshot for a follower has failed.
    pub has_snapshot_failed: &'a dyn Fn(u64) -> bool,
}

#[derive(Debug, Default)]
pub(super) struct Handover {
    /// The last index half an election timeout into a stall of the log, and of the quorum. A follower shows that its log
    /// works by storing that entry. Earlier entries prove nothing, because its disk may have stopped a moment later.
    log_mark: u64,
    quorum_mark: u64,
    /// Ticks for which this leader has been yielding.
    yielding: u64,
    /// Ticks until this member may campaign again, unless there is a new leader before.
    pub abstention: u64,
    /// Transfers since the database last made progress, and the ticks until the next one.
    database_transfers: usize,
    database_pause: u64,
}

/// The other voters, counted by what this leader knows about them. Those whose logs hang are not counted.
#[derive(Debug, Default)]
struct Tally {
    quorum: usize,
    /// They have stored the marked entry.
    storing: usize,
    /// They wait for a snapshot or for entries from this leader's disk.
    receiving: usize,
    /// They do not respond, or their snapshot has failed. Another leader may have more success.
    unknown: usize,
}

impl Tally {
    fn of<D: Disk>(mark: u64, obstacles: &Obstacles, node: &Node<D>, now: Uptime) -> Tally {
        let (tally, quorum) = (Tally::default(), node.voting_followers().count().div_ceil(2) + 1);
        let mut tally = Tally { quorum, ..tally };
        for (id, progress) in node.voting_followers() {
            if progress.matched >= mark {
                tally.storing += 1;
            } else if node.silence(id, now) > node.election_timeout || (obstacles.has_snapshot_failed)(id) {
                tally.unknown += 1;
            } else if waits_for_disk(progress, node) {
                tally.receiving += 1;
            }
        }
        tally
    }

    fn demands_handover(&self, config: &Config, log_ticks: u64, quorum_ticks: u64) -> bool {
        let (working, patience) = (self.storing + self.receiving, config.request_timeout_ticks());
        let may_elect = working + self.unknown >= self.quorum;
        if log_ticks < config.election_ticks {
            quorum_ticks >= patience && working + 1 < self.quorum && may_elect
        } else if mutant::planted(Bug::LeadUnlessOthersCommit) {
            self.storing >= self.quorum
        } else {
            working >= self.quorum || (log_ticks >= patience && may_elect)
        }
    }
}

impl Handover {
    pub fn tick<D: Disk>(&mut self, obstacles: &Obstacles, node: &mut Node<D>, now: Uptime) -> Result<(), Fatal> {
        let (Backlogs { log, apply, quorum, .. }, config) = (obstacles.backlogs, &obstacles.backlogs.config);
        let timeout = config.election_ticks;
        if log.ticks <= timeout / 2 {
            self.log_mark = node.last_index();
        }
        if quorum.ticks <= timeout / 2 {
            self.quorum_mark = node.last_index();
        }
        if apply.ticks == 0 && !obstacles.is_commit_overdue {
            (self.database_transfers, self.database_pause) = (0, 0);
        }
        self.abstention = match node.leader() {
            raft::NONE => self.abstention.saturating_sub(1),
            _ => 0,
        };

        let yielding_ticks = std::mem::take(&mut self.yielding);
        if !node.is_leader() || mutant::planted(Bug::LeadWithHangingDisk) {
            return Ok(());
        }

        let log_hangs = obstacles.backlogs.log_hangs();
        let mark = if log_hangs {
            self.log_mark.max(node.durable_index() + 1)
        } else {
            self.quorum_mark
        };
        let is_disk_awaited = node.progress().any(|(_, progress)| waits_for_disk(progress, node));
        let blocks_follower =
            obstacles.is_commit_overdue && is_disk_awaited && !mutant::planted(Bug::LeadWhileSnapshotHangs);
        if Tally::of(mark, obstacles, node, now).demands_handover(config, log.ticks, quorum.ticks) {
            self.yielding = yielding_ticks + 1;
            let best = successors(node, now).max_by_key(|(_, matched)| *matched);
            if let Some((id, _)) = best.filter(|_| yielding_ticks == 0) {
                node.transfer_leader(id)?;
            } else if yielding_ticks > timeout {
                // The transfer has failed for an election timeout, so the others get to campaign first.
                node.step_down();
                self.abstention = ABSTENTION * timeout;
            }
        } else if log_hangs {
            // The followers need an entry with which to show that their logs work.
            if (obstacles.holds_back || is_disk_awaited) && node.last_index() == node.durable_index() {
                ignore_rejection(node.propose(Bytes::new()))?;
            }
        } else if apply.ticks >= timeout || blocks_follower {
            self.transfer_in_turn(timeout, node, now)?;
        }
        Ok(())
    }

    /// Whether this leader is yielding because something hangs.
    pub fn is_due(&self) -> bool {
        self.yielding > 0 || self.database_transfers > 0
    }

    fn transfer_in_turn<D: Disk>(&mut self, timeout: u64, node: &mut Node<D>, now: Uptime) -> Result<(), Fatal> {
        let current = successors(node, now).filter(|(_, matched)| *matched >= node.committed());
        let successors: Vec<u64> = current.map(|(id, _)| id).collect();
        self.database_pause = self.database_pause.saturating_sub(1);
        if self.database_pause > 0 || successors.is_empty() {
            return Ok(());
        }
        let next = successors[self.database_transfers % successors.len()];
        self.database_transfers += 1;
        self.database_pause = timeout << self.database_transfers.min(DOUBLINGS_MAX);
        Ok(node.transfer_leader(next)?)
    }
}

/// Whether a follower has acknowledged all that it was sent, and the rest must come from this leader's disk.
fn waits_for_disk<D: Disk>(progress: &Progress, node: &Node<D>) -> bool {
    match progress.state {
        ProgressState::Snapshot => true,
        ProgressState::Replicate => progress.next == progress.matched + 1 && node.storage().must_read(progress.next),
        ProgressState::Probe => false,
    }
}

/// The voters that respond and receive entries, with their match indexes.
fn successors<D: Disk>(node: &Node<D>, now: Uptime) -> impl Iterator<Item = (u64, u64)> {
    node.voting_followers()
        .filter(move |(id, progress)| {
            progress.state == ProgressState::Replicate && node.silence(*id, now) <= node.election_timeout
        })
        .map(|(id, progress)| (id, progress.matched))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_yields_only_if_the_others_may_do_better() {
        // Three members. An election timeout has 10 ticks, and the request timeout 70.
        for (log_ticks, quorum_ticks, (storing, receiving, unknown), yields) in [
            (9, 0, (2, 0, 0), false),
            (10, 0, (2, 0, 0), true),
            (10, 0, (1, 1, 0), true),
            (10, 0, (1, 0, 1), false),
            (70, 0, (1, 0, 1), true),
            (70, 70, (1, 0, 0), false),
            (0, 69, (0, 0, 2), false),
            (0, 70, (0, 0, 2), true),
            (0, 70, (0, 0, 1), false),
            (0, 70, (0, 1, 1), false),
        ] {
            let tally = Tally {
                quorum: 2,
                storing,
                receiving,
                unknown,
            };
            let found = tally.demands_handover(&Config::default(), log_ticks, quorum_ticks);
            assert_eq!(found, yields, "{log_ticks} and {quorum_ticks} ticks, {tally:?}");
        }
    }
}
