//! Compares what the members do with the model and with each other.
//!
//! Invariants that are checked at every entry and every start:
//! - Every member applies the same entry at the same index, with the same effect on its database.
//! - A term has one leader, in one process. A member's term never decreases and it votes once a term, across restarts
//!   too.
//! - A candidate counts votes in a configuration that is at most one change of voters behind its log.
//! - Leases do not expire early, and a new leader leaves time for the renewals that could not reach its predecessor.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use proto::etcdserverpb::InternalRaftRequest;
use proto::raftpb::{ConfChange, ConfChangeType, Message};
use replica::state_machine::Audit;

use crate::config::WorldConfig;
use crate::impatience::WithdrawnWrites;
use crate::model::{ExpectedResult, Model};
use crate::world::{ProcessId, SECOND, Time};

/// A request that is in the log.
#[derive(Debug, Clone)]
pub struct AppliedRequest {
    pub index: u64,
    /// The store's revision after it.
    pub revision: i64,
    pub expected: ExpectedResult,
}

#[derive(Debug)]
pub struct Oracle {
    /// The result of the log.
    pub model: Model,
    log: Vec<Audit>,
    /// The store's revision after each entry.
    revisions: Vec<i64>,
    requests: BTreeMap<u64, AppliedRequest>,
    leaders: BTreeMap<u64, ProcessId>,
    /// Candidates by voter and term.
    votes: BTreeMap<(u64, u64), u64>,
    /// The last term of each member.
    terms: BTreeMap<u64, u64>,
    /// The time at which a lease may expire, according to the replies that clients got.
    lease_ends: BTreeMap<i64, Time>,
    /// The same by lease and term, according to the renewals that have reached the leader of that term.
    lease_ends_in_term: BTreeMap<(i64, u64), Time>,
    /// When the first member applied the last grant or revocation of each lease.
    lease_changed_at: BTreeMap<i64, Time>,
    pub withdrawn: WithdrawnWrites,
    /// Leases that a client has revoked.
    pub revoked_leases: BTreeSet<i64>,
    /// When each grant or revocation of a lease without a keeper was proposed, by its request ID.
    pub unkept_requests: BTreeMap<u64, Time>,
    /// When each term got its leader.
    elected_at: BTreeMap<u64, Time>,
    /// The terms whose leader, in its last round, had not heard one of the voters for an election timeout.
    pub terms_with_lost_link: BTreeSet<u64>,
    /// Error of the members' clocks, in thousandths.
    drift: u64,
    election_timeout: Time,
    has_checkpoints: bool,
}

impl Oracle {
    pub fn new(ttl_min: i64, config: &WorldConfig) -> Oracle {
        Oracle {
            model: Model::new(ttl_min),
            log: Vec::new(),
            revisions: Vec::new(),
            requests: BTreeMap::new(),
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            terms: BTreeMap::new(),
            lease_ends: BTreeMap::new(),
            lease_ends_in_term: BTreeMap::new(),
            lease_changed_at: BTreeMap::new(),
            withdrawn: WithdrawnWrites::default(),
            revoked_leases: BTreeSet::new(),
            unkept_requests: BTreeMap::new(),
            elected_at: BTreeMap::new(),
            terms_with_lost_link: BTreeSet::new(),
            drift: config.drift,
            election_timeout: config.election_timeout(),
            has_checkpoints: config.checkpoint,
        }
    }

    /// Starts the log with the entries of a restore, which add the members. The model already has the restored keys.
    pub fn restore(&mut self, members: u64) {
        for index in 1..=members {
            // No member may apply them: it would lack the keys. So they match no real entry.
            self.log.push(Audit {
                index,
                term: 1,
                kind: 0,
                data: "restored".into(),
                writes: 0,
            });
            self.revisions.push(self.model.revision);
        }
    }

    /// The last index that any member has applied.
    pub fn last_index(&self) -> u64 {
        self.log.len() as u64
    }

    /// The store's revision after an entry; `None` if no member has applied it.
    pub fn revision_at(&self, index: u64) -> Option<i64> {
        match index.checked_sub(1) {
            None => Some(1),
            Some(place) => self.revisions.get(place as usize).copied(),
        }
    }

    /// The committed entry with this index, if any member has applied it.
    pub fn entry(&self, index: u64) -> Option<&Audit> {
        self.log.get(index.checked_sub(1)? as usize)
    }

    pub fn request(&self, id: u64) -> Option<&AppliedRequest> {
        self.requests.get(&id)
    }

    /// A member has applied an entry.
    pub fn entry_applied(&mut self, member: u64, audit: Audit, now: Time) -> Result<(), String> {
        let place = audit.index as usize - 1;
        if let Some(known) = self.log.get(place) {
            if known.term != audit.term || known.data != audit.data || known.kind != audit.kind {
                return Err(format!(
                    "{member:x} applied another entry at index {}: term {}, other members term {}; a committed entry was lost",
                    audit.index, audit.term, known.term
                ));
            }
            if known.writes != audit.writes {
                let request = InternalRaftRequest::decode(audit.data.clone());
                return Err(format!(
                    "{member:x} wrote other data than other members at index {}: the state machines differ ({request:?})",
                    audit.index
                ));
            }
            return Ok(());
        }

        // This member is the first to apply the entry, which becomes the reference for the others.
        if place != self.log.len() {
            return Err(format!(
                "{member:x} applied index {}, but no member has applied {}",
                audit.index,
                self.log.len() + 1
            ));
        }

        if audit.kind == 0 && !audit.data.is_empty() {
            let request = InternalRaftRequest::decode(audit.data.clone())
                .map_err(|error| format!("index {}: {error}", audit.index))?;
            self.apply(&request, audit.term, audit.index, now)?;
        }
        self.log.push(audit);
        self.revisions.push(self.model.revision);
        Ok(())
    }

    fn apply(&mut self, request: &InternalRaftRequest, term: u64, index: u64, now: Time) -> Result<(), String> {
        let id = request.header.as_ref().map_or(request.id, |header| header.id);
        let unkept_at = self.unkept_requests.get(&id).copied();

        // A revocation that no client requested is an expiry, which must not come early.
        if let Some(revoke) = &request.lease_revoke
            && !self.revoked_leases.contains(&revoke.id)
            && unkept_at.is_none()
            && let Some(ttl) = self.model.leases.get(&revoke.id)
        {
            let end = self.lease_end(revoke.id, term).max(self.end_of_grace(*ttl, term));
            if now < end {
                return Err(format!(
                    "lease {} was revoked at index {index}, {} ms too early",
                    revoke.id,
                    (end - now) / 1000
                ));
            }
        }

        let expected = self.model.apply(request);
        if let Some(leader) = self.leaders.get(&term) {
            self.withdrawn.check_applied(id, leader.member, term, index)?;
        }

        let lease = request.lease_grant.map(|grant| grant.id);
        if let (Some(lease), Some(Ok(_))) = (lease.or(request.lease_revoke.map(|revoke| revoke.id)), &expected) {
            self.lease_changed_at.insert(lease, now);
        }

        if let (Some(grant), Some(proposed_at), Some(Ok(_))) = (request.lease_grant, unkept_at, &expected) {
            self.lease_granted(grant.id, grant.ttl, proposed_at);
        }

        let applied = AppliedRequest {
            index,
            revision: self.model.revision,
            expected,
        };
        if self.requests.insert(id, applied).is_some() {
            return Err(format!("request {id:x} was applied twice"));
        }
        Ok(())
    }

    /// Records the TTL in seconds that a client received for a lease. The lease must not expire earlier.
    pub fn lease_granted(&mut self, id: i64, ttl: i64, requested_at: Time) {
        let promised = requested_at + self.shortest_duration(ttl);
        let end = self.lease_ends.entry(id).or_default();
        *end = promised.max(*end);
    }

    /// The time in which the fastest clock counts a TTL.
    fn shortest_duration(&self, ttl: i64) -> Time {
        self.shortest(ttl.max(0) as u64 * SECOND)
    }

    fn shortest(&self, time: Time) -> Time {
        time * (1000 - self.drift.min(1000) * 2) / 1000
    }

    /// Until when the leader of a term must wait for renewals. One that was sent during the election needs time to find it.
    /// Behind a lost link, a client may have sent all of them in vain, so it needs the whole TTL.
    fn end_of_grace(&self, ttl: i64, term: u64) -> Time {
        let has_missed_renewals = self.terms_with_lost_link.contains(&(term - 1)) && !self.has_checkpoints;
        let ttl = ttl as Time * SECOND;
        // A lease that this leader has granted itself may be shorter than an election.
        let grace = if has_missed_renewals {
            ttl
        } else {
            ttl.min(self.election_timeout)
        };
        self.elected_at.get(&term).map_or(0, |at| at + self.shortest(grace))
    }

    /// The leader of a term must not revoke a lease before this time.
    fn lease_end(&self, id: i64, term: u64) -> Time {
        let end = self.lease_ends.get(&id).max(self.lease_ends_in_term.get(&(id, term)));
        end.copied().unwrap_or(0)
    }

    /// A renewal reaches the leader of a term. Returns whether it is on time, and the lease must therefore start again.
    pub fn renewal_arrives(&mut self, id: i64, ttl: i64, term: u64, now: Time) -> bool {
        let is_on_time = now < self.lease_end(id, term);
        if is_on_time {
            self.lease_ends_in_term
                .insert((id, term), now + self.shortest_duration(ttl));
        }
        is_on_time
    }

    /// Whether a lease has existed, or has been revoked, ever since a time. `None` if that has changed.
    fn has_lease_since(&self, id: i64, since: Time) -> Option<bool> {
        let is_unchanged = self.lease_changed_at.get(&id).is_some_and(|at| *at < since);
        is_unchanged.then(|| self.model.leases.contains_key(&id))
    }

    /// A leader confirms a renewal.
    pub fn lease_renewed(&mut self, id: i64, ttl: i64, requested_at: Time) -> Result<(), String> {
        if self.has_lease_since(id, requested_at) == Some(false) {
            return Err(format!("lease {id} is renewed after its revocation"));
        }
        self.lease_granted(id, ttl, requested_at);
        Ok(())
    }

    /// A leader responds to a renewal that the lease does not exist.
    pub fn lease_not_found(&self, id: i64, requested_at: Time) -> Result<(), String> {
        if self.has_lease_since(id, requested_at) == Some(true) {
            return Err(format!("lease {id} is not found, although it exists"));
        }
        Ok(())
    }

    /// The term of the last entry that any member has applied.
    pub fn last_term(&self) -> u64 {
        self.log.last().map_or(0, |audit| audit.term)
    }

    pub fn has_leader_after(&self, term: u64) -> bool {
        self.leaders.last_key_value().is_some_and(|(last, _)| *last > term)
    }

    /// A process considers itself leader. Another process of the same member would have another log.
    pub fn leads(&mut self, pid: ProcessId, term: u64, now: Time) -> Result<(), String> {
        let ProcessId { member, .. } = pid;
        self.elected_at.entry(term).or_insert(now);
        let first = *self.leaders.entry(term).or_insert(pid);
        if first == pid {
            Ok(())
        } else if first.member == member {
            Err(format!("{member:x} leads term {term} again after a restart"))
        } else {
            Err(format!("two leaders in term {term}: {:x} and {member:x}", first.member))
        }
    }

    /// A member that has applied the log up to `applied` requests a vote. Quorums that are two changes apart need not
    /// overlap, so it could win although the current voters have another leader.
    pub fn campaigns(&self, request: &Message, applied: u64) -> Result<(), String> {
        let unapplied = self.log.iter().take(request.index as usize).skip(applied as usize);
        // The candidate has every entry up to the last one that shares the term of its own last entry.
        let in_its_log = unapplied.rev().skip_while(|entry| entry.term != request.log_term);
        let changes: Vec<u64> = in_its_log
            .filter(|entry| may_change_voters(entry))
            .map(|entry| entry.index)
            .collect();
        if changes.len() > 1 {
            let candidate = request.from;
            return Err(format!(
                "{candidate:x} campaigns without applying the changes of voters {changes:?} in its log"
            ));
        }
        Ok(())
    }

    /// A member has voted.
    pub fn votes(&mut self, member: u64, term: u64, candidate: u64) -> Result<(), String> {
        match *self.votes.entry((member, term)).or_insert(candidate) {
            first if first == candidate => Ok(()),
            first => Err(format!(
                "{member:x} voted for {first:x} and for {candidate:x} in term {term}"
            )),
        }
    }

    /// A member has sent a message in this term, and must never go back to an earlier one.
    pub fn is_in_term(&mut self, member: u64, term: u64) -> Result<(), String> {
        let last = self.terms.entry(member).or_default();
        if term < *last {
            return Err(format!("{member:x} went back from term {last} to {term}"));
        }
        *last = term;
        Ok(())
    }
}

fn may_change_voters(entry: &Audit) -> bool {
    let kinds = [ConfChangeType::ConfChangeAddNode, ConfChangeType::ConfChangeRemoveNode];
    entry.kind != 0 && ConfChange::decode(entry.data.clone()).is_ok_and(|change| kinds.contains(&change.r#type()))
}
