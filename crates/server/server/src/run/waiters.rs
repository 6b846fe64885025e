//! Pending requests and their reply channels.
//!
//! Invariants: every request is removed: with a reply, after its client has disconnected, or at the end of the run
//! loop, which drops all reply channels and thereby informs every client.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::task::Waker;
use std::time::{Duration, Instant};

use disk::RealDisk;
use proto::etcdserverpb::Member;
use replica::state_machine::{self, FileView, Response, Uptime};

use crate::clients::audit::Ticket;
use crate::error::Error;
use crate::handle::{Done, Reply};

#[derive(Default)]
pub(super) struct Waiters {
    proposals: HashMap<u64, Reply<Response>>,
    /// Proposals for the audit log, and since when they wait. They outlive their clients.
    tickets: HashMap<u64, (Ticket, Instant)>,
    proposals_created: u64,
    conf_changes: HashMap<u64, Done<Vec<Member>>>,
    reads: VecDeque<(u64, Reply<()>)>,
    reads_created: u64,
    /// The newest read at the last call of [`Waiters::time_out`].
    reads_timing_out: u64,
    indexes: BTreeMap<u64, Vec<Done>>,
    /// By revision.
    compactions: BTreeMap<i64, Vec<Done>>,
    /// The last compaction that is durable.
    compacted: i64,
    /// By the time after which the leadership must be confirmed.
    confirmations: BTreeMap<Uptime, Vec<Done>>,
    /// The time of the last confirmation.
    confirmed: Option<Uptime>,
    pub snapshots: Vec<Done<FileView<RealDisk>>>,
    pub defragmentations: Vec<Done>,
    /// Connections with new results.
    woken: Vec<Waker>,
}

impl Waiters {
    /// Sends a result. Connections are woken later, by [`Waiters::wake`].
    pub fn reply<T>(&mut self, reply: Reply<T>, result: Result<T, Error>) {
        self.woken.extend(reply.send(result));
    }

    /// Wakes the connections, each once for all its results.
    pub fn wake(&mut self) {
        self.woken.drain(..).for_each(Waker::wake);
    }

    pub fn add_proposal(&mut self, id: u64, reply: Reply<Response>, ticket: Option<Ticket>) {
        self.proposals_created += 1;
        self.proposals.insert(id, reply);
        self.tickets.extend(ticket.map(|ticket| (id, (ticket, Instant::now()))));
    }

    /// The ticket stays, because the proposal may still be applied.
    pub fn cancel_proposal(&mut self, id: u64) {
        self.proposals.remove(&id);
        self.conf_changes.remove(&id);
    }

    pub fn pending_proposals(&self) -> usize {
        self.proposals.len()
    }

    pub fn proposal_applied(&mut self, id: u64, result: Result<Response, state_machine::Error>) {
        if !self.tickets.is_empty()
            && let Some((ticket, _)) = self.tickets.remove(&id)
        {
            ticket.applied(&result);
        }
        if let Some(reply) = self.proposals.remove(&id) {
            self.reply(reply, result.map_err(Error::Refused));
        }
    }

    /// The number of writes and reads so far, if all of them are finished.
    pub fn finished_requests(&self) -> Option<u64> {
        (self.proposals.is_empty() && self.reads.is_empty()).then_some(self.proposals_created + self.reads_created)
    }

    /// Fails proposals that were probably lost with a leader.
    pub fn fail_lost(&mut self, ids: &[u64]) {
        for id in ids {
            if let Some(reply) = self.proposals.remove(id) {
                self.reply(reply, Err(Error::TimeoutLeaderFailure));
            }
        }
    }

    pub fn add_compaction(&mut self, revision: i64, reply: Done) {
        self.compactions.entry(revision).or_default().push(reply);
        self.compacted(self.compacted);
    }

    pub fn compacted(&mut self, revision: i64) {
        self.compacted = self.compacted.max(revision);
        reply_up_to(&mut self.compactions, self.compacted);
    }

    pub fn add_conf_change(&mut self, id: u64, reply: Done<Vec<Member>>) {
        self.conf_changes.insert(id, reply);
    }

    pub fn conf_change_applied(&mut self, id: u64, result: Result<Vec<Member>, state_machine::Error>) {
        if let Some(reply) = self.conf_changes.remove(&id) {
            reply.send(result.map_err(Error::Refused)).ok();
        }
    }

    /// Returns the number of the read.
    pub fn add_read(&mut self, reply: Reply<()>) -> u64 {
        self.reads_created += 1;
        self.reads.push_back((self.reads_created, reply));
        self.reads_created
    }

    pub fn add_confirmation(&mut self, after: Uptime, reply: Done) {
        self.confirmations.entry(after).or_default().push(reply);
        if let Some(confirmed) = self.confirmed {
            reply_up_to(&mut self.confirmations, confirmed);
        }
    }

    pub fn leadership_confirmed(&mut self, time: Uptime) {
        self.confirmed = Some(time);
        reply_up_to(&mut self.confirmations, time);
    }

    /// All reads up to this number are confirmed.
    pub fn reads_ready(&mut self, up_to: u64) {
        while let Some((_, reply)) = self.reads.pop_front_if(|(number, _)| *number <= up_to) {
            self.reply(reply, Ok(()));
        }
    }

    pub fn add_index(&mut self, index: u64, reply: Done) {
        self.indexes.entry(index).or_default().push(reply);
    }

    pub fn applied(&mut self, applied: u64) {
        reply_up_to(&mut self.indexes, applied);
    }

    pub fn snapshot_taken(&mut self, view: &FileView<RealDisk>) {
        for reply in self.snapshots.drain(..) {
            reply.send(Ok(view.clone())).ok();
        }
    }

    pub fn defragmented(&mut self, result: &Result<(), Error>) {
        for reply in self.defragmentations.drain(..) {
            reply.send(result.clone()).ok();
        }
    }

    /// Fails every request that waits for a commit of the database.
    pub fn commit_failed(&mut self, error: &Error) {
        for reply in self.snapshots.drain(..) {
            reply.send(Err(error.clone())).ok();
        }
        let compactions = std::mem::take(&mut self.compactions).into_values().flatten();
        for reply in compactions.chain(self.defragmentations.drain(..)) {
            reply.send(Err(error.clone())).ok();
        }
    }

    /// While a disk hangs: fails all proposals, and the reads that were waiting at the last call already. Returns the
    /// ids of the proposals.
    pub fn time_out(&mut self) -> Vec<u64> {
        let ids = self.proposals.keys().copied().collect();
        for (_, reply) in std::mem::take(&mut self.proposals) {
            self.reply(reply, Err(Error::Timeout));
        }
        while self
            .reads
            .front()
            .is_some_and(|(number, _)| *number <= self.reads_timing_out)
        {
            if let Some((_, reply)) = self.reads.pop_front() {
                self.reply(reply, Err(Error::Timeout));
            }
        }
        self.reads_timing_out = self.reads_created;
        ids
    }

    /// Removes requests whose clients have disconnected, and tickets that have waited for `timeout`.
    pub fn remove_closed(&mut self, timeout: Duration) {
        self.tickets.retain(|_, (_, since)| since.elapsed() < timeout);
        self.conf_changes.retain(|_, reply| !reply.is_closed());
        self.reads.retain(|(_, reply)| !reply.is_closed());
        remove_closed_in(&mut self.confirmations);
        remove_closed_in(&mut self.indexes);
        remove_closed_in(&mut self.compactions);
    }
}

fn reply_up_to<K: Ord>(waiting: &mut BTreeMap<K, Vec<Done>>, reached: K) {
    while let Some(entry) = waiting.first_entry()
        && *entry.key() <= reached
    {
        for reply in entry.remove() {
            reply.send(Ok(())).ok();
        }
    }
}

fn remove_closed_in<K: Ord>(waiting: &mut BTreeMap<K, Vec<Done>>) {
    waiting.retain(|_, replies| {
        replies.retain(|reply| !reply.is_closed());
        !replies.is_empty()
    });
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::channel;

    use super::*;

    #[test]
    fn physical_compactions_wait_until_they_are_durable() {
        let mut waiters = Waiters::default();
        let (reply, mut result) = channel();
        waiters.add_compaction(7, reply);
        waiters.compacted(6);
        assert!(result.try_recv().is_err());
        waiters.compacted(7);
        assert_eq!(result.try_recv().unwrap(), Ok(()));
        let (reply, mut result) = channel();
        waiters.add_compaction(7, reply);
        assert_eq!(result.try_recv().unwrap(), Ok(()), "it was durable already");
    }

    #[test]
    fn requests_of_a_hanging_member_fail_early() {
        let mut waiters = Waiters::default();
        let ((write, mut written), (first, mut first_read)) = (channel(), channel());
        waiters.add_proposal(1, Reply::Task(write), None);
        waiters.add_read(Reply::Task(first));
        assert_eq!(waiters.time_out(), [1]);
        assert_eq!(written.try_recv().unwrap(), Err(Error::Timeout));
        assert!(first_read.try_recv().is_err(), "it may still be served from memory");
        let (second, mut second_read) = channel();
        waiters.add_read(Reply::Task(second));
        waiters.time_out();
        assert_eq!(first_read.try_recv().unwrap(), Err(Error::Timeout));
        assert!(second_read.try_recv().is_err());
    }

    #[test]
    fn proposals_to_a_lost_leader_fail() {
        let mut waiters = Waiters::default();
        let ((first, mut lost), (second, mut applied), (third, mut later)) = (channel(), channel(), channel());
        waiters.add_proposal(1, Reply::Task(first), None);
        waiters.add_proposal(2, Reply::Task(second), None);
        waiters.add_proposal(3, Reply::Task(third), None);
        waiters.proposal_applied(2, Err(state_machine::Error::NoSpace));
        waiters.fail_lost(&[1, 2]);
        assert_eq!(lost.try_recv().unwrap(), Err(Error::TimeoutLeaderFailure));
        assert_eq!(
            applied.try_recv().unwrap(),
            Err(Error::Refused(state_machine::Error::NoSpace))
        );
        assert!(later.try_recv().is_err(), "the next leader gets it");
    }

    #[test]
    fn removes_requests_of_disconnected_clients() {
        let mut waiters = Waiters::default();
        let (reply, result) = channel();
        waiters.add_read(Reply::Task(reply));
        let (reply, mut connected) = channel();
        waiters.add_read(Reply::Task(reply));
        drop(result);
        waiters.remove_closed(Duration::MAX);
        assert_eq!(waiters.reads.len(), 1);
        waiters.reads_ready(2);
        assert_eq!(connected.try_recv().unwrap(), Ok(()));
    }
}
