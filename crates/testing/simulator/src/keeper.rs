//! Clients that renew their leases every third of the TTL, without waiting for earlier responses, and the server's part
//! of a renewal.
//!
//! Invariants that are checked:
//! - A lease does not expire while its renewals reach the leader on time.
//! - A leader that reaches a quorum responds promptly, however far its disk lags.
//! - A renewal does not succeed after the lease's revocation. Its client would hold a lock together with the next
//!   holder.
//! - No lease ends before its TTL has passed since its last acknowledged renewal, whatever a handover passes on.

use proto::etcdserverpb::{InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest};
use replica::Input;
use replica::state_machine::Uptime;
use replica::state_machine::lease::Renewal;

use crate::world::{Event, ProcessId, SECOND, Time, UNKEPT_IDS, World};

/// The longest wait of a renewal that has no reason to wait. It allows for one lost request for a confirmation.
const RESPONSE_TIME_MAX: Time = SECOND;
/// As in the server.
const REQUEST_TIMEOUT: Time = 7 * SECOND;

/// A lease and its TTL in seconds.
#[derive(Debug, Clone, Copy)]
pub struct KeptLease {
    pub id: i64,
    pub ttl: i64,
}

/// A renewal on its way to a member, or waiting there.
#[derive(Debug)]
pub struct PendingRenewal {
    lease: KeptLease,
    requested_at: Time,
    /// By the member's clock.
    arrived: Option<Uptime>,
    /// Since when nothing has given it a reason to wait.
    is_due_since: Option<Time>,
}

impl PendingRenewal {
    pub fn new(lease: KeptLease, requested_at: Time) -> PendingRenewal {
        PendingRenewal {
            lease,
            requested_at,
            arrived: None,
            is_due_since: None,
        }
    }
}

impl World {
    /// Sends a renewal to any member that considers itself leader. Some keepers continue after a revocation, and some
    /// crash.
    pub(crate) fn keep_lease(&mut self, lease: KeptLease) {
        let has_ended = !self.oracle.model.leases.contains_key(&lease.id);
        if self.faults_over || self.random.chance(if has_ended { 300 } else { 50 }) {
            return;
        }
        let interval = self.random.around(lease.ttl as Time * SECOND / 3);
        self.schedule(interval, Event::KeepLease(lease));
        self.send_renewal(lease);
    }

    pub(crate) fn send_renewal(&mut self, lease: KeptLease) {
        let mut leaders = self.running_members();
        leaders.retain(|id| self.process(*id).is_some_and(|process| process.replica.is_leader()));
        if leaders.is_empty() {
            return;
        }
        let leader = *self.random.pick(&leaders);
        let renewal = PendingRenewal::new(lease, self.now);
        let delay = self.random.around(self.config.latency);
        self.schedule(delay, Event::Renew(self.process_id(leader), Box::new(renewal)));
    }

    /// Makes one attempt to renew a lease, as the server does on arrival and on every tick.
    pub(crate) fn renew(&mut self, pid: ProcessId, mut pending: PendingRenewal) {
        let (now, KeptLease { id, ttl }) = (self.now, pending.lease);
        let is_late = self.faults_over || now > pending.requested_at + REQUEST_TIMEOUT;
        let Some(process) = self.process(pid.member).filter(|_| !is_late) else {
            return;
        };

        let (uptime, term) = (process.uptime(now), process.replica.term());
        let arrived = *pending.arrived.get_or_insert(uptime);
        let renewal = process.replica.state().leases().renew(id, arrived, uptime);
        if renewal == Renewal::NotLeader {
            return;
        }

        // A new leader starts a lease again with the TTL of its checkpoint.
        let is_on_time =
            !self.config.checkpoint && !UNKEPT_IDS.contains(&id) && self.oracle.renewal_arrives(id, ttl, term, now);
        match renewal {
            Renewal::Renewed { ttl } => {
                self.stats.keep_alives += 1;
                // Recent heartbeats are no proof: a slow network can hide the election of a successor.
                if !self.config.fast_renewals || !self.oracle.has_leader_after(term) {
                    let result = self.oracle.lease_renewed(id, ttl, pending.requested_at);
                    self.check(result);
                }
                return;
            }
            Renewal::NotFound => {
                self.stats.keep_alives += 1;
                let result = self.oracle.lease_not_found(id, pending.requested_at);
                return self.check(result);
            }
            Renewal::ConfirmLeadershipFirst => self.feed(pid, Input::ConfirmLeadership(arrived)),
            Renewal::ClearCheckpointFirst => {
                let checkpoints = vec![LeaseCheckpoint { id, remaining_ttl: 0 }];
                let request = InternalRaftRequest {
                    lease_checkpoint: Some(LeaseCheckpointRequest { checkpoints }),
                    ..InternalRaftRequest::default()
                };
                self.propose(pid.member, request);
            }
            Renewal::ApplyFirst(_) | Renewal::Expired | Renewal::NotLeader => {}
        }

        // The renewal has to wait. That is a failure only if the leader could have responded the whole time.
        if !is_on_time || !self.can_renew_promptly(pid.member, id) {
            pending.is_due_since = None;
        } else if now > *pending.is_due_since.get_or_insert(now) + RESPONSE_TIME_MAX {
            let name = self.name(pid.member);
            return self.fail(format!("{name} lets a renewal of lease {id} wait: {renewal:?}"));
        }
        self.schedule(self.config.tick, Event::Renew(pid, Box::new(pending)));
    }

    /// Whether a leader knows a lease that nobody has revoked, has committed an entry, and exchanges messages with all
    /// voters.
    fn can_renew_promptly(&mut self, leader: u64, lease: i64) -> bool {
        let Some(process) = self.process(leader) else {
            return false;
        };
        let (term, voters) = (process.replica.term(), process.replica.node().conf_state().voters);
        process.replica.state().leases().contains(lease)
            && !self.oracle.revoked_leases.contains(&lease)
            && !UNKEPT_IDS.contains(&lease)
            && self.oracle.last_term() == term
            && self.is_network_calm(&voters)
    }
}
