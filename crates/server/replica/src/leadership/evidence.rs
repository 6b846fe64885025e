//! The evidence that a leader still leads, for the decisions that it takes without the log: renewing and expiring
//! leases.
//!
//! Invariants:
//! - Evidence never depends on this member's disk, or on how many entries it has applied.
//! - Followers may replace a leader early, so it assumes that it may have been replaced right after a quorum last
//!   responded.
//! - After a pause of the process, only a new confirmation counts: the responses that it reads then may be old.

use std::sync::Arc;
use std::time::Duration;

use disk::Disk;
use mutant::Bug;
use state_machine::lease::{Leadership, Leases};
use state_machine::{StateMachine, Uptime};

use crate::config::Config;
use crate::io::{Outbox, Output};
use crate::node::Node;
use crate::reads::Reads;

/// A longer time between two ticks is a pause of the process (etcd server/etcdserver/server.go, ensureLeadership).
const PAUSE_TICKS: u32 = 3;

#[derive(Debug, Default)]
pub(crate) struct Evidence {
    config: Arc<Config>,
    /// Read index requests that confirm the leadership. Their numbers are the times of the requests, in nanoseconds.
    pub confirmations: Reads,
    /// A quorum has confirmed that this member still led after this time.
    confirmed_at: Option<Uptime>,
    last_tick: Option<Uptime>,
    /// The end of the last pause.
    paused_at: Option<Uptime>,
    /// The end of the last pause of at least an election timeout.
    long_pause_at: Option<Uptime>,
    /// The last tick has ended a long pause, and the one before it has not.
    has_just_resumed: bool,
    /// Whether the leadership was being transferred when the lessor last got the evidence.
    was_transferring: bool,
}

impl Evidence {
    pub fn new(config: Arc<Config>) -> Evidence {
        let evidence = Evidence::default();
        Evidence { config, ..evidence }
    }

    /// Requests a confirmation that this member still leads after this time.
    pub fn request_confirmation(&mut self, time: Uptime) {
        // Reads are numbered from 1.
        self.confirmations.add(time.as_nanos() as u64 + 1);
    }

    /// Whether a quorum has confirmed the leadership since the last pause, including one that no tick has noticed yet.
    pub fn is_current(&self, now: Uptime) -> bool {
        self.confirmed_at >= self.paused_at && !self.is_pause(now.saturating_sub(self.last_tick.unwrap_or(now)))
    }

    fn is_pause(&self, time: Duration) -> bool {
        time > PAUSE_TICKS * self.config.tick && !mutant::planted(Bug::RevokeLeasesAfterPause)
    }

    pub(super) fn detect_pause(&mut self, now: Uptime) {
        let pause = now.saturating_sub(self.last_tick.replace(now).unwrap_or(now));
        let is_pause = self.is_pause(pause);
        let is_long = is_pause && pause >= self.config.election_timeout();
        if is_pause {
            self.paused_at = Some(now);
            self.request_confirmation(now);
        }
        if is_long {
            self.long_pause_at = Some(now);
        }
        self.has_just_resumed = is_long && !self.has_just_resumed;
        self.confirmations.tick(now);
    }

    /// Whether proposals must wait because of a long pause. A leader may have been replaced, so they would be lost.
    /// Every member also waits for a tick, in which it reads the cancellations that its clients have sent meanwhile.
    pub fn is_resuming(&self, is_leader: bool) -> bool {
        self.has_just_resumed || (is_leader && self.confirmed_at < self.long_pause_at)
    }

    /// Takes a new confirmation or the start of a transfer into account, before messages are sent.
    pub fn update<D: Disk>(&mut self, node: &Node<D>, state: &StateMachine<D>, out: &mut Outbox<D>, now: Uptime) {
        let waits_for_entries = mutant::planted(Bug::RenewOnlyAfterAllEntries);
        let applied = if waits_for_entries {
            state.applied().index
        } else {
            u64::MAX
        };
        let confirmed = self.confirmations.ready(applied);
        if let Some(number) = confirmed {
            let time = Uptime::from_nanos(number - 1);
            self.confirmed_at = Some(time);
            out.push(Output::LeadershipConfirmed(time));
        }
        if confirmed.is_some() || node.is_transferring() != self.was_transferring {
            self.publish(node, state.leases(), now);
        }
    }

    /// Passes the evidence to the lessor, which other threads use for renewals.
    pub(super) fn publish<D: Disk>(&mut self, node: &Node<D>, leases: &Leases, now: Uptime) {
        self.was_transferring = node.is_transferring();
        let leadership = if !node.is_leader() {
            None
        } else if node.has_committed_in_term() {
            Some(Leadership {
                confirmed_at: self.confirmed_at,
                trusted_until: self.trusts_heartbeats_until(node, now).unwrap_or_default(),
            })
        } else {
            // The next leader may still commit a revocation that this one has never seen.
            Some(Leadership::default())
        };
        leases.set_leadership(leadership);
    }

    /// Until when this leader may renew leases without confirming its leadership. A successor extends all leases by an
    /// election timeout, which covers these renewals. Half of that time is a margin for delayed responses.
    fn trusts_heartbeats_until<D: Disk>(&self, node: &Node<D>, now: Uptime) -> Option<Uptime> {
        let may_trust = self.config.fast_renewals && self.is_current(now) && !node.is_transferring();
        if !may_trust || mutant::planted(Bug::RenewOnlyAfterAllEntries) {
            return None;
        }
        let voters = node.progress().filter(|(_, progress)| !progress.is_learner);
        let responded_at = |id| node.responded_at.get(&id).copied().or((id == node.id()).then_some(now));
        let mut times: Vec<_> = voters.map(|(id, _)| responded_at(id)).collect();
        times.sort_unstable();
        let quorum_responded_at = (*times.iter().rev().nth(times.len() / 2)?)?;
        let next_pause = self.last_tick? + PAUSE_TICKS * self.config.tick;
        Some(next_pause.min(quorum_responded_at + self.config.election_timeout() / 2))
    }
}
