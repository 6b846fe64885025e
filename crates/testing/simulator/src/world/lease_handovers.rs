//! Handovers of the leadership, with renewals and grants at the moments at which a lease could end early.

use std::time::Duration;

use proto::etcdserverpb::{InternalRaftRequest, LeaseGrantRequest, LeaseRevokeRequest};
use replica::Input;

use super::faults::Recovery;
use super::{Event, ProcessId, SECOND, TTL_MAX, Time, World};
use crate::keeper::{KeptLease, PendingRenewal};
use crate::random::Random;

/// What happens to a lease without a keeper around a handover.
#[derive(Debug, Clone, Copy)]
pub enum LeaseStep {
    Grant,
    Renew,
    /// Revokes it, and grants its ID again.
    Revoke,
}

/// The IDs of the leases without a keeper. Those of clients are far from them.
pub(crate) const UNKEPT_IDS: std::ops::RangeInclusive<i64> = 1..=6;

impl World {
    /// Moves the leadership, sometimes twice. Around that, leases that nobody keeps are renewed once, or replaced.
    pub(crate) fn hand_over_leases(&mut self, members: &[u64], random: &mut Random) -> bool {
        let Some(leader) = self.leader().filter(|_| self.config.leases) else {
            return false;
        };
        let transfer = 4 * (self.config.latency + self.config.sync + self.config.thread_delay);
        for id in UNKEPT_IDS {
            let step = if self.oracle.model.leases.contains_key(&id) {
                *random.pick(&[LeaseStep::Renew, LeaseStep::Renew, LeaseStep::Revoke])
            } else {
                LeaseStep::Grant
            };
            if random.chance(500) {
                let latest = *random.pick(&[transfer / 4, transfer, 4 * transfer]);
                self.schedule(random.within(0, latest), Event::Lease(id, step));
            }
        }

        let successor = *random.pick(members);
        let cut_off = *random.pick(members);
        if random.chance(150) && ![leader, successor].contains(&cut_off) {
            let silence = 3 * self.config.election_timeout() / 2;
            self.block_link(cut_off, leader);
            self.schedule(2 * silence, Event::Recover(Recovery::Links));
            self.feed_soon(silence, self.process_id(leader), Input::TransferLeader(successor));
            return true;
        }

        self.feed(self.process_id(leader), Input::TransferLeader(successor));
        if random.chance(400) {
            let delay = random.within(transfer, 6 * transfer);
            self.feed_soon(delay, self.process_id(successor), Input::TransferLeader(leader));
            self.feed_soon(
                delay + 2 * transfer,
                self.process_id(leader),
                Input::TransferLeader(successor),
            );
        }
        true
    }

    pub(crate) fn take_lease_step(&mut self, id: i64, step: LeaseStep) {
        let Some(leader) = self.leader().filter(|_| !self.faults_over) else {
            return;
        };
        let (mut request, exists) = (
            InternalRaftRequest::default(),
            self.oracle.model.leases.contains_key(&id),
        );
        match step {
            LeaseStep::Renew => return self.send_renewal(KeptLease { id, ttl: TTL_MAX }),
            // Like any client, it waits for the revocation.
            LeaseStep::Grant if exists => return self.schedule(self.config.tick, Event::Lease(id, step)),
            LeaseStep::Grant => request.lease_grant = Some(LeaseGrantRequest { id, ttl: TTL_MAX }),
            LeaseStep::Revoke => {
                request.lease_revoke = Some(LeaseRevokeRequest { id });
                self.schedule(self.config.tick, Event::Lease(id, LeaseStep::Grant));
            }
        }
        if let Some(request_id) = self.propose(leader, request) {
            self.oracle.unkept_requests.insert(request_id, self.now);
        }
    }

    /// Renews a lease after the tick that has computed its checkpoint, and before the round that appends it.
    pub(super) fn renew_beside_checkpoint(&mut self, pid: ProcessId) {
        let (now, tick) = (self.now, self.config.tick);
        let due = (TTL_MAX as Time * SECOND).saturating_sub(self.config.checkpoint_interval);
        let is_possible = self.config.checkpoint && !self.faults_over;
        let Some(process) = self.process(pid.member).filter(|_| is_possible) else {
            return;
        };

        let (uptime, leases) = (process.uptime(now), process.replica.state().leases());
        let time_left = |id| Some(leases.info(id)?.expiry?.saturating_sub(uptime));
        let at_checkpoint = Duration::from_micros(due - tick)..=Duration::from_micros(due);
        let id = UNKEPT_IDS
            .into_iter()
            .find(|id| time_left(*id).is_some_and(|left| at_checkpoint.contains(&left)));
        if let Some(id) = id.filter(|_| self.random.chance(700)) {
            self.renew(pid, PendingRenewal::new(KeptLease { id, ttl: TTL_MAX }, now));
            // Only a new leader starts from the checkpoint.
            let members = Vec::from_iter(self.members.keys().copied());
            let successor = *self.random.pick(&members);
            self.feed_soon(2 * tick, pid, Input::TransferLeader(successor));
        }
    }

    /// Runs after each round.
    pub(super) fn note_lost_links(&mut self, id: u64) {
        let has_leases = self.config.leases;
        let Some(process) = self
            .process(id)
            .filter(|process| has_leases && process.replica.is_leader())
        else {
            return;
        };
        let (term, voters) = (process.replica.term(), process.replica.node().conf_state().voters);

        let is_silent = |from: &u64| {
            let delivered_at = self.delivered_at.get(&(*from, id));
            *from != id && delivered_at.is_none_or(|at| self.now > at + self.config.election_timeout())
        };
        if voters.iter().any(is_silent) {
            self.oracle.terms_with_lost_link.insert(term);
        } else {
            self.oracle.terms_with_lost_link.remove(&term);
        }
    }
}
