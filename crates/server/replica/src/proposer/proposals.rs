//! Proposals from their arrival until they are committed.
//!
//! Invariants:
//! - At most one copy of a proposal can commit. It is sent again only if it was bound to a term, and every committed
//!   entry up to one of a later term was seen without it. Terms never decrease along the log, so the first copy can
//!   then never commit.
//! - Retried proposals keep their order, and later ones do not overtake them.
//! - No proposal of this member is sent, for the first time or again, after its deadline or its cancellation. Its
//!   client may have written a newer value since.
//! - This member cannot know whether the client of a forwarded proposal still waits, so it passes one on promptly or
//!   not at all.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use mutant::Bug;
use prost::Message as _;
use proto::raftpb::{ConfChange, Entry, EntryType};
use state_machine::Uptime;

/// Where a proposal may be appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// By any leader. This member awaits the result of the request with this id, and retries the proposal if that is
    /// safe.
    Awaited(u64),
    /// By any leader. Nobody waits for the result.
    Unattended,
    /// By any leader. A peer has forwarded it in etcd's way, and it arrived at this time.
    Forwarded(Uptime),
    /// Only by this member, while it leads this term.
    Term(u64),
}

#[derive(Debug)]
struct Proposal {
    data: Bytes,
    scope: Scope,
    deadline: Uptime,
    /// The order of arrival.
    number: u64,
}

/// One of this member's proposals that a leader may have received.
#[derive(Debug)]
struct InFlight {
    proposal: Proposal,
    /// The only term in which it can be appended. `None` if it must not be retried.
    bound_to: Option<u64>,
    /// This member has lost its leader since it sent the proposal.
    is_doubtful: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Proposals {
    queued: VecDeque<Proposal>,
    /// Membership changes. They wait for a leader until they are cancelled, and are sent once.
    changes: VecDeque<ConfChange>,
    /// By request id.
    in_flight: BTreeMap<u64, InFlight>,
    created: u64,
    /// The term of the last committed entry that was seen.
    committed_term: u64,
}

impl Proposals {
    pub fn push(&mut self, data: Bytes, scope: Scope, deadline: Uptime) {
        self.created += 1;
        self.queued.push_back(Proposal {
            data,
            scope,
            deadline,
            number: self.created,
        });
    }

    pub fn push_change(&mut self, change: ConfChange) {
        self.changes.push_back(change);
    }

    pub fn next_change(&self) -> Option<&ConfChange> {
        self.changes.front()
    }

    pub fn mark_change_sent(&mut self) {
        self.changes.pop_front();
    }

    pub fn queued(&self) -> impl Iterator<Item = &Bytes> {
        self.queued.iter().map(|proposal| &proposal.data)
    }

    /// Whether proposals are queued, and none of an earlier term may have to be retried before them.
    pub fn are_due(&self, term: u64) -> bool {
        let is_undecided = |sent: &InFlight| sent.bound_to.is_some_and(|bound_to| bound_to < term);
        !self.queued.is_empty() && (self.committed_term == term || !self.in_flight.values().any(is_undecided))
    }

    /// Drops the queued proposals that must not be sent now. `leads` is the term that this member leads. Forwarded
    /// proposals are passed on only within `relay_time` of their arrival.
    pub fn drop_stale(&mut self, leads: Option<u64>, relay_time: Duration, now: Uptime) {
        self.queued.retain(|proposal| {
            let is_in_scope = match proposal.scope {
                Scope::Term(term) => leads == Some(term),
                Scope::Forwarded(arrived) => leads.is_some() || now <= arrived + relay_time,
                Scope::Awaited(_) | Scope::Unattended => true,
            };
            is_in_scope && (now < proposal.deadline || mutant::planted(Bug::SendProposalsAfterDeadline))
        });
    }

    /// Forgets a proposal of this member. It may still commit if it was sent.
    pub fn cancel(&mut self, id: u64) {
        let was_sent = !mutant::planted(Bug::RetryCancelledProposals) && self.in_flight.remove(&id).is_some();
        if !was_sent {
            self.changes.retain(|change| change.id != id);
            self.queued.retain(|proposal| proposal.scope != Scope::Awaited(id));
        }
    }

    /// Records that all queued proposals were appended or sent to the leader.
    pub fn mark_sent(&mut self, bound_to: Option<u64>) {
        for proposal in self.queued.drain(..) {
            if let Scope::Awaited(id) = proposal.scope {
                let sent = InFlight {
                    proposal,
                    bound_to,
                    is_doubtful: false,
                };
                self.in_flight.insert(id, sent);
            }
        }
    }

    /// Takes the next committed entries, and queues the proposals again that they prove to be lost.
    pub fn observe_committed(&mut self, entries: &[Entry]) {
        for entry in entries.iter().filter(|entry| entry.r#type == 0) {
            if !self.in_flight.is_empty()
                && let Some(id) = request_id(entry)
            {
                self.in_flight.remove(&id);
            }
        }
        if let Some(last) = entries.last().filter(|last| last.term > self.committed_term) {
            self.committed_term = last.term;
            self.retry_before(last.term);
        }
    }

    fn retry_before(&mut self, term: u64) {
        let is_lost = |_: &u64, sent: &mut InFlight| sent.bound_to.is_some_and(|bound_to| bound_to < term);
        let lost = self.in_flight.extract_if(.., is_lost);
        self.queued.extend(lost.map(|(_, sent)| sent.proposal));
        self.queued.make_contiguous().sort_by_key(|proposal| proposal.number);
    }

    /// A snapshot replaces entries that were not seen, and any proposal in flight may be among them.
    pub fn observe_snapshot(&mut self) {
        if mutant::planted(Bug::RetryProposalsAfterSnapshot) {
            return;
        }
        for sent in self.in_flight.values_mut() {
            (sent.bound_to, sent.is_doubtful) = (None, true);
        }
    }

    pub fn observe_leader_loss(&mut self) {
        if mutant::planted(Bug::RetryProposalsBlindly) {
            self.retry_before(u64::MAX);
        }
        for sent in self.in_flight.values_mut() {
            sent.is_doubtful = true;
        }
    }

    pub fn has_doubtful(&self) -> bool {
        self.in_flight.values().any(|sent| sent.is_doubtful)
    }

    /// Stops tracking the doubtful proposals, and returns their request ids.
    pub fn abandon_doubtful(&mut self) -> Vec<u64> {
        let doubtful = self.in_flight.extract_if(.., |_, sent| sent.is_doubtful);
        doubtful.map(|(id, _)| id).collect()
    }

    /// Stops tracking the proposals in flight whose deadline has passed.
    pub fn expire(&mut self, now: Uptime) {
        self.in_flight.retain(|_, sent| now < sent.proposal.deadline);
    }
}

/// The id of an entry's request or membership change. Skips all other fields of a request.
pub fn request_id(entry: &Entry) -> Option<u64> {
    #[derive(prost::Message)]
    struct Request {
        #[prost(message, optional, tag = "100")]
        header: Option<Header>,
    }
    #[derive(prost::Message)]
    struct Header {
        #[prost(uint64, tag = "1")]
        id: u64,
    }
    match entry.r#type() {
        EntryType::EntryNormal => Some(Request::decode(&*entry.data).ok()?.header?.id),
        EntryType::EntryConfChange => Some(ConfChange::decode(&*entry.data).ok()?.id),
        EntryType::EntryConfChangeV2 => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposal_is_sent_only_within_its_scope() {
        let ms = Duration::from_millis;
        for (scope, leads, millis, is_sent) in [
            (Scope::Awaited(1), None, 6999, true),
            (Scope::Awaited(1), Some(5), 7000, false),
            (Scope::Term(5), Some(5), 0, true),
            (Scope::Term(5), Some(6), 0, false),
            (Scope::Term(5), None, 0, false),
            (Scope::Forwarded(ms(0)), None, 100, true),
            (Scope::Forwarded(ms(0)), None, 101, false),
            (Scope::Forwarded(ms(0)), Some(5), 101, true),
        ] {
            let mut proposals = Proposals::default();
            proposals.push(Bytes::new(), scope, ms(7000));
            proposals.drop_stale(leads, ms(100), ms(millis));
            assert_eq!(
                proposals.are_due(5),
                is_sent,
                "{scope:?}, leading {leads:?}, after {millis} ms"
            );
        }
    }

    #[test]
    fn proposal_is_retried_only_if_it_cannot_commit_any_more() {
        for (bound_to, had_snapshot, committed_term, is_retried) in [
            (Some(5), false, 5, false),
            (Some(5), false, 6, true),
            (Some(5), true, 6, false),
            (None, false, 6, false),
        ] {
            let mut proposals = Proposals::default();
            proposals.push(Bytes::new(), Scope::Awaited(1), Uptime::MAX);
            proposals.mark_sent(bound_to);
            if had_snapshot {
                proposals.observe_snapshot();
            }
            proposals.observe_committed(&[Entry {
                term: committed_term,
                ..Entry::default()
            }]);
            assert_eq!(
                proposals.are_due(6),
                is_retried,
                "{bound_to:?}, {had_snapshot}, {committed_term}"
            );
        }
    }
}
