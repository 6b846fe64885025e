//! Who leads, and for how long: the [`evidence`] that this member still does, its [`handover`] if it cannot work, the
//! [`health`] of all members, and the replacement of a leader that is known to be gone, without waiting for the election timeout.
//!
//! Invariants:
//! - The evidence that a leader is gone only starts a pre-vote. Voters without evidence of their own ignore it, so it
//!   takes a quorum to depose a leader.
//! - A candidate starts again only if the responses show that its term has no winner. A timer would depose winners
//!   whose voters have slow disks.

mod evidence;
mod handover;
mod health;
mod succession;

use std::sync::Arc;

use disk::Disk;
use mutant::Bug;
use state_machine::{StateMachine, Uptime};

use self::evidence::Evidence;
use self::handover::Handover;
pub(crate) use self::handover::Obstacles;
use self::health::Health;
pub(crate) use self::health::Progress;
pub use self::health::{Advantage, Condition, Sickness};
use self::succession::Succession;
use crate::backlogs::Backlogs;
use crate::config::Config;
use crate::error::Fatal;
use crate::io::{Outbox, Output};
use crate::node::{Node, ignore_rejection};

/// After so many split votes, the random election timeout is the better way to end them.
const RETRIES_MAX: u32 = 3;

#[derive(Debug)]
pub(crate) struct Leadership {
    config: Arc<Config>,
    pub evidence: Evidence,
    handover: Handover,
    pub health: Health,
    pub succession: Succession,
    /// A leader whose process has exited, until it has a successor or is heard of again, and the split votes since.
    gone_leader: Option<(u64, u32)>,
    /// The leader and the term, as last reported by [`Output::Leader`].
    reported: (u64, u64),
    was_leader: bool,
}

impl Leadership {
    pub fn new<D: Disk>(config: Arc<Config>, node: &Node<D>) -> Leadership {
        let mut succession = Succession::default();
        succession.loaded_index = node.applied();
        Leadership {
            evidence: Evidence::new(config.clone()),
            handover: Handover::default(),
            health: Health::new(config.clone()),
            succession,
            gone_leader: None,
            reported: (node.leader(), node.term()),
            was_leader: false,
            config,
        }
    }

    /// Whether the leader or the term has changed since the last [`Leadership::report`].
    pub fn has_changed<D: Disk>(&self, node: &Node<D>) -> bool {
        (node.leader(), node.term()) != self.reported
    }

    /// Reports a change of the leader or the term, and then returns the previous leader.
    pub fn report<D: Disk>(
        &mut self,
        node: &mut Node<D>,
        state: &mut StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) -> Option<u64> {
        if node.is_leader() {
            let successor = node.transferee().filter(|_| self.gets_renewals(node, now));
            self.succession.prepare(successor, node, state, out, now);
        } else if self.was_leader && !mutant::planted(Bug::RevokeLeasesAfterStepDown) {
            // A pause may have come after the last round.
            if !self.evidence.is_current(now) {
                self.succession.prepare(None, node, state, out, now);
            }
            self.succession.step_down(self.reported.1, node, state, out, now);
            state.demote();
        }
        self.was_leader = node.is_leader();
        if !self.has_changed(node) {
            return None;
        }

        node.responded_at.clear();
        self.evidence.confirmations.retry();
        self.evidence.publish(node, state.leases(), now);
        let (leader, term) = (node.leader(), node.term());
        out.push(Output::Leader { leader, term });
        Some(std::mem::replace(&mut self.reported, (leader, term)).0)
    }

    pub fn tick<D: Disk>(
        &mut self,
        obstacles: &Obstacles,
        node: &mut Node<D>,
        state: &StateMachine<D>,
        now: Uptime,
    ) -> Result<(), Fatal> {
        self.handover.tick(obstacles, node, now)?;
        let backlogs = obstacles.backlogs;
        if !self.delays_election(backlogs, node) {
            node.tick()?;
        }
        // A voter has ignored the first request if it had not noticed the exit yet.
        if self.gone_leader.is_some() && !self.delays_election(backlogs, node) {
            ignore_rejection(node.repeat_vote_requests())?;
        }
        // A leader steps down when it applies its own removal.
        if state.membership().is_removed(node.leader()) {
            self.peer_gone(node.leader(), backlogs, node)?;
        }
        self.evidence.detect_pause(now);
        self.evidence.publish(node, state.leases(), now);
        Ok(())
    }

    /// Whether nothing suggests that renewals fail to reach this leader, or to get its response.
    fn gets_renewals<D: Disk>(&self, node: &Node<D>, now: Uptime) -> bool {
        let hears_all = node
            .voting_followers()
            .all(|(id, _)| node.silence(id, now) < node.election_timeout / 2);
        let is_well = self.health.is_beyond_doubt() && self.evidence.is_current(now) && !self.handover.is_due();
        (hears_all && is_well) || mutant::planted(Bug::SendDeadlinesDespiteLostLink)
    }

    /// Its vote may be the one that an election needs.
    pub fn heard_of(&mut self, id: u64) {
        self.gone_leader.take_if(|(gone, _)| *gone == id);
    }

    pub fn peer_gone<D: Disk>(&mut self, id: u64, backlogs: &Backlogs, node: &mut Node<D>) -> Result<(), Fatal> {
        // Without pre-vote, a single member's campaign would depose the leader.
        if id != node.leader() || !self.config.pre_vote {
            return Ok(());
        }
        ignore_rejection(node.forget_leader())?;
        self.gone_leader = Some((id, 0));
        self.campaign_early(backlogs, node)
    }

    /// Runs after every input.
    pub fn retry_split_vote<D: Disk>(&mut self, backlogs: &Backlogs, node: &mut Node<D>) -> Result<(), Fatal> {
        self.gone_leader.take_if(|_| node.leader() != raft::NONE);
        match &mut self.gone_leader {
            Some((id, retries)) if *retries < RETRIES_MAX && node.is_vote_split(*id) => *retries += 1,
            _ => return Ok(()),
        }
        self.campaign_early(backlogs, node)
    }

    fn campaign_early<D: Disk>(&self, backlogs: &Backlogs, node: &mut Node<D>) -> Result<(), Fatal> {
        if self.delays_election(backlogs, node) {
            return Ok(());
        }
        ignore_rejection(node.campaign())
    }

    /// A member does not campaign while its log hangs, because its own vote would have to be durable first.
    /// Neither does a leader that has just stepped down: it has the longest log, and would win again.
    fn delays_election<D: Disk>(&self, backlogs: &Backlogs, node: &Node<D>) -> bool {
        !node.is_leader() && (backlogs.log_hangs() || self.handover.abstention > 0)
    }
}
