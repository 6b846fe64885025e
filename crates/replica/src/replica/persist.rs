//! What raft wants to store, as jobs for the log writer, and what may happen once they are durable.

use disk::Disk;
use mutant::failpoint::{self, Point};
use proto::raftpb::{HardState, Message, Snapshot};
use state_machine::Uptime;

use super::Replica;
use super::snapshots::Loading;
use crate::error::Fatal;
use crate::io::Output;
use crate::writer::{PersistJob, PersistReport};

impl<D: Disk> Replica<D> {
    /// Turns raft's storage message into a job for the log writer.
    pub(super) fn persist(&mut self, message: Message) -> Result<(), Fatal> {
        let hard_state = HardState {
            term: message.term,
            vote: message.vote,
            commit: message.commit,
        };
        let Message {
            entries,
            snapshot: received,
            responses,
            ..
        } = message;

        // Raft leaves the hard state empty if it has not changed.
        let same_vote = hard_state == HardState::default() || (hard_state.term, hard_state.vote) == self.last_vote;
        if same_vote && entries.is_empty() && received.is_none() {
            // At most the commit index has changed. It need not be durable, so it is written with the next job or tick.
            // If it commits a membership change, `sync_committed_change` creates that job at once.
            if hard_state != HardState::default() {
                self.deferred_commit = Some(hard_state);
            }
            if responses.is_empty() {
                return Ok(());
            }

            // Responses may acknowledge what earlier jobs store, so they must not overtake those jobs.
            let delays_jobs = |loading: &Loading| !loading.delayed_jobs.is_empty();
            if self.jobs_persisted == self.jobs_created && !self.snapshots.loading.as_ref().is_some_and(delays_jobs) {
                return self.respond(responses);
            }
        }

        self.create_job(PersistJob {
            received,
            hard_state,
            entries,
            responses,
            ..PersistJob::default()
        });
        Ok(())
    }

    /// Records a snapshot of this member's own state in the log.
    pub(super) fn persist_own_snapshot(&mut self, snapshot: Snapshot) {
        self.create_job(PersistJob {
            own: Some(snapshot),
            ..PersistJob::default()
        });
    }

    pub(super) fn create_job(&mut self, mut job: PersistJob) {
        self.jobs_created += 1;
        (job.number, job.hold) = (self.jobs_created, self.hold);
        self.overload.unpersisted += job.size() as u64;
        let deferred = self.deferred_commit.take();
        if job.hard_state == HardState::default() {
            job.hard_state = deferred.unwrap_or_default();
        }
        if job.hard_state != HardState::default() {
            self.last_vote = (job.hard_state.term, job.hard_state.vote);
        }
        self.outputs.push_back(Output::Persist(job));
    }

    /// Delivers raft's responses to itself and to peers, once everything before them is durable.
    pub(super) fn respond(&mut self, responses: Vec<Message>) -> Result<(), Fatal> {
        for response in responses {
            if response.to != self.identity.member_id {
                self.messages.push(response);
            } else if let Some(loading) = &mut self.snapshots.loading {
                loading.responses.push(response);
            } else {
                self.step_raft(response)?;
            }
        }
        Ok(())
    }

    pub(super) fn persisted(&mut self, report: PersistReport, now: Uptime) -> Result<(), Fatal> {
        for change in report.changes {
            self.raft.storage_mut().stored.apply(change);
        }
        for job in report.jobs {
            if job.number != self.jobs_persisted + 1 {
                return Err(Fatal::OutOfOrder {
                    expected: self.jobs_persisted + 1,
                    found: job.number,
                });
            }
            self.jobs_persisted += 1;
            self.overload.unpersisted -= job.size() as u64;
            self.finish_job(job, now)?;
        }
        self.release_synced_changes()
    }

    /// Continues with what a job made durable.
    pub(super) fn finish_job(&mut self, job: PersistJob, now: Uptime) -> Result<(), Fatal> {
        if let Some(loading) = &mut self.snapshots.loading
            && (job.received.is_some() || !loading.delayed_jobs.is_empty())
        {
            loading.delayed_jobs.push(job);
            return Ok(());
        }
        let storage = self.raft.storage_mut();
        if let Some(snapshot) = &job.received {
            failpoint::reach(Point::BeforeApplySnapshot);
            storage.apply_snapshot(snapshot.clone()).map_err(raft::Error::from)?;
            failpoint::reach(Point::AfterApplySnapshot);
        }
        storage.recent.append(&job.entries).map_err(raft::Error::from)?;
        if job.hard_state != HardState::default() {
            storage.recent.set_hard_state(job.hard_state);
        }
        if let Some(snapshot) = job.received {
            // Entries committed before the snapshot come first.
            self.apply_entries(usize::MAX, now)?;
            self.load(&snapshot)?;
        }
        self.respond(job.responses)
    }
}
