//! Handles the commands of [`Handle`](crate::handle::Handle) and the worker threads.

use replica::{Fatal, Input};

use super::RunLoop;
use crate::error::Error;
use crate::handle::Command;

/// A learner can be promoted once it has this part of the leader's log (etcd readyPercentThreshold).
const LEARNER_READY: f64 = 0.9;

impl RunLoop {
    pub(super) fn handle_command(&mut self, command: Command) -> Result<(), Fatal> {
        match command {
            Command::Feed(input) => self.feed(input)?,
            Command::Propose(proposal, reply, ticket) => {
                // While the disk hangs, a client would wait in vain for its result. Proposals that clean up after a
                // client are still accepted: nobody awaits them, and a follower can forward them without its disk.
                let error = if self.replica.backlogs().is_stalled() && proposal.is_awaited {
                    Error::Timeout
                } else if self.replica.is_overloaded() {
                    Error::TooManyRequests
                } else {
                    self.waiters.add_proposal(proposal.id, reply, ticket);
                    return self.feed(Input::Propose(proposal));
                };
                // Dropping the ticket would record an unknown result in the audit log, but nothing was proposed.
                if let Some(ticket) = ticket {
                    ticket.withdraw();
                }
                self.waiters.reply(reply, Err(error));
            }
            Command::Cancel(id) => {
                self.waiters.cancel_proposal(id);
                self.feed(Input::Cancel(id))?;
            }
            Command::WaitForRoom(cost_bytes, patience, reply) => self.wait_for_room(cost_bytes, patience, reply),
            Command::WaitCompacted(revision, reply) => self.waiters.add_compaction(revision, reply),
            Command::ProposeConfChange(change, reply) => {
                self.waiters.add_conf_change(change.id, reply);
                self.feed(Input::ProposeConfChange(change))?;
            }
            Command::ReadBarrier(reply) => {
                let number = self.waiters.add_read(reply);
                self.feed(Input::Read(number))?;
            }
            Command::WaitApplied(index, reply) => {
                self.waiters.add_index(index, reply);
                // The index may be applied already.
                self.waiters.applied(self.replica.applied());
            }
            Command::Drain(reply) => self.drain.start(reply),
            Command::SnapshotReceived(message, path, reply) => {
                self.feed(Input::SnapshotReceived { message, path })?;
                reply.send(Ok(())).ok();
            }
            Command::ConfirmLeadership(after, reply) => {
                self.waiters.add_confirmation(after, reply);
                self.feed(Input::ConfirmLeadership(after))?;
            }
            Command::CheckLearnerReady(id, reply) => drop(reply.send(self.check_learner_ready(id))),
            Command::Defragment(reply) => {
                self.waiters.defragmentations.push(reply);
                self.feed(Input::Defragment)?;
            }
            Command::Snapshot(reply) => {
                self.waiters.snapshots.push(reply);
                self.feed(Input::TakeSnapshot)?;
            }
            Command::Persisted(result) => self.feed(Input::Persisted(result?))?,
            Command::Database(result) => self.feed(Input::Database(result?))?,
            Command::DatabaseFull(cause) => self.waiters.commit_failed(&Error::DiskFull(cause)),
            // `run_round` ends the loop instead of passing this command on.
            Command::Stop => {}
        }
        Ok(())
    }

    fn check_learner_ready(&self, id: u64) -> Result<(), Error> {
        if !self.replica.is_leader() {
            return Err(Error::NotLeader);
        }
        match self.replica.node().match_index(id) {
            None => Err(Error::MemberNotFound),
            Some((matched, own)) if (matched as f64) < own as f64 * LEARNER_READY => Err(Error::LearnerNotReady),
            Some(_) => Ok(()),
        }
    }
}
