//! The evidence that a leader still leads, for the decisions that it takes without the log: renewing and expiring
//! leases.
//!
//! Invariants:
//! - Evidence never depends on this member's disk, or on how many entries it has applied.
//! - Followers may replace a leader early, so it assumes that it may have been replaced right after a quorum last
//!   responded.
//! - After a pause of the process, only a new confirmation counts: the responses that it reads then may be old.

use std::collections::BTreeMap;

use disk::Disk;
use mutant::Bug;
use proto::raftpb::{Message, MessageType};
use state_machine::Uptime;
use state_machine::lease::Leadership;

use super::Replica;
use crate::error::Fatal;
use crate::io::Output;
use crate::reads::Reads;

/// A longer time between two ticks is a pause of the process (etcd server/etcdserver/server.go, ensureLeadership).
const PAUSE_TICKS: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// When each follower last responded to a heartbeat of this leader.
    pub responded_at: BTreeMap<u64, Uptime>,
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
    /// Requests a confirmation that this member still leads after this time.
    pub fn request_confirmation(&mut self, time: Uptime) {
        // Reads are numbered from 1.
        self.confirmations.add(time.as_nanos() as u64 + 1);
    }

    /// Whether a quorum has confirmed the leadership since the last pause.
    pub fn is_current(&self) -> bool {
        self.confirmed_at >= self.paused_at
    }
}

impl<D: Disk> Replica<D> {
    /// Runs on every tick.
    pub(super) fn detect_pause(&mut self, now: Uptime) {
        let evidence = &mut self.evidence;
        let pause = now.saturating_sub(evidence.last_tick.replace(now).unwrap_or(now));
        let is_pause = pause > PAUSE_TICKS * self.config.tick && !mutant::planted(Bug::RevokeLeasesAfterPause);
        let is_long = is_pause && pause >= self.config.election_timeout();
        if is_pause {
            evidence.paused_at = Some(now);
            evidence.request_confirmation(now);
        }
        if is_long {
            evidence.long_pause_at = Some(now);
        }
        evidence.has_just_resumed = is_long && !evidence.has_just_resumed;
        evidence.confirmations.tick(now);
    }

    /// Whether proposals must wait because of a long pause. A leader may have been replaced, so they would be lost.
    /// Every member also waits for a tick, in which it reads the cancellations that its clients have sent meanwhile.
    pub(super) fn is_resuming(&self) -> bool {
        let evidence = &self.evidence;
        evidence.has_just_resumed || (self.is_leader() && evidence.confirmed_at < evidence.long_pause_at)
    }

    pub(super) fn is_confirmation_due(&self) -> bool {
        self.is_leader() && self.evidence.confirmations.has_request()
    }

    pub(super) fn send_confirmation_request(&mut self, now: Uptime) -> Result<(), Fatal> {
        if self.is_leader()
            && let Some(context) = self.evidence.confirmations.next_request(now, || self.ids.next())
        {
            self.raft.read_index(context)?;
        }
        Ok(())
    }

    /// Takes a new confirmation or the start of a transfer into account, before messages are sent.
    pub(super) fn update_evidence(&mut self, now: Uptime) {
        let applied = if mutant::planted(Bug::RenewOnlyAfterAllEntries) {
            self.applied()
        } else {
            u64::MAX
        };
        let confirmed = self.evidence.confirmations.ready(applied);
        if let Some(number) = confirmed {
            let time = Uptime::from_nanos(number - 1);
            self.evidence.confirmed_at = Some(time);
            self.outputs.push_back(Output::LeadershipConfirmed(time));
        }
        if confirmed.is_some() || self.raft.is_transferring() != self.evidence.was_transferring {
            self.publish_evidence(now);
        }
    }

    /// Passes the evidence to the lessor, which other threads use for renewals.
    pub(super) fn publish_evidence(&mut self, now: Uptime) {
        self.evidence.was_transferring = self.raft.is_transferring();
        let leadership = if !self.is_leader() {
            None
        } else if self.raft.has_committed_in_term() {
            Some(Leadership {
                confirmed_at: self.evidence.confirmed_at,
                trusted_until: self.trusts_heartbeats_until(now).unwrap_or_default(),
            })
        } else {
            // The next leader may still commit a revocation that this one has never seen.
            Some(Leadership::default())
        };
        self.state.leases().set_leadership(leadership);
    }

    pub(super) fn record_response(&mut self, message: &Message, now: Uptime) {
        let is_response = message.r#type() == MessageType::MsgHeartbeatResp && message.term == self.term();
        if is_response && self.match_index(message.from).is_some() {
            self.evidence.responded_at.insert(message.from, now);
            self.record_announcement(message);
        }
    }

    /// Until when this leader may renew leases without confirming its leadership. A successor extends all leases by an
    /// election timeout, which covers these renewals. Half of that time is a margin for delayed responses.
    fn trusts_heartbeats_until(&self, now: Uptime) -> Option<Uptime> {
        let may_trust = self.config.fast_renewals && self.evidence.is_current() && !self.raft.is_transferring();
        if !may_trust || mutant::planted(Bug::RenewOnlyAfterAllEntries) {
            return None;
        }
        let voters = self.raft.progress().filter(|(_, progress)| !progress.is_learner);
        let responded_at = |id| {
            if id == self.identity.member_id {
                Some(now)
            } else {
                self.evidence.responded_at.get(&id).copied()
            }
        };
        let mut times: Vec<_> = voters.map(|(id, _)| responded_at(id)).collect();
        times.sort_unstable();
        let quorum_responded_at = (*times.iter().rev().nth(times.len() / 2)?)?;
        let next_pause = self.evidence.last_tick? + PAUSE_TICKS * self.config.tick;
        Some(next_pause.min(quorum_responded_at + self.config.election_timeout() / 2))
    }
}
