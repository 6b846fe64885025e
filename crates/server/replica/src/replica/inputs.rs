//! Routes each input to the parts that it concerns.

use disk::Disk;
use mutant::Bug;
use proto::raftpb::{Message, MessageType};
use state_machine::Uptime;

use super::Replica;
use crate::applier::Batch;
use crate::database::snapshot_of;
use crate::error::Fatal;
use crate::extensions::MSG_BOUND_PROPOSAL;
use crate::io::{DatabaseReport, Input, Output};
use crate::leadership::{Obstacles, Progress};
use crate::writer::PersistJob;

impl<D: Disk> Replica<D> {
    /// Accepts an input. What follows from it comes out of [`Replica::poll`].
    ///
    /// # Errors
    /// [`Fatal`]: stop the member. The replica must not be used after one, except for [`crate::Node::resign`].
    pub fn feed(&mut self, input: Input<D>, now: Uptime) -> Result<(), Fatal> {
        let Self { node, state, out, .. } = self;
        self.round.is_due |= !matches!(input, Input::Message(_) | Input::Propose(_) | Input::Read(_));
        match input {
            Input::Tick => self.tick(now)?,
            Input::Message(message) => self.receive(message, now)?,
            Input::Propose(proposal) => self.proposer.queue_for_client(proposal, now),
            Input::Cancel(id) => self.proposer.proposals.cancel(id),
            Input::ProposeConfChange(change) => self.proposer.proposals.push_change(change),
            Input::Read(number) => self.applier.reads.add(number),
            Input::ConfirmLeadership(time) => self.leadership.evidence.request_confirmation(time),
            Input::Persisted(report) => {
                self.durability.accept(report, node)?;
                self.finish_log_jobs(now)?;
                self.durability.release_changes(&mut self.node, &mut self.out)?;
            }
            Input::Database(report) => self.finish_database_job(report, now)?,
            Input::Prefetched => (self.applier.is_prefetching, self.backlogs.apply.ticks) = (false, 0),
            Input::Unreachable(id) => node.report_unreachable(id)?,
            Input::PeerGone(id) => self.leadership.peer_gone(id, &self.backlogs, node)?,
            Input::SnapshotSent { member_id, ok } => self.followers.snapshot_sent(member_id, ok, node, now)?,
            Input::SnapshotReceived { message, path } => {
                // Raft decides whether to use it.
                self.database.receive(&message, &path, node.committed())?;
                node.deliver(*message)?;
            }
            Input::TakeSnapshot => self.database.snapshots.is_requested = true,
            Input::Defragment => self.database.defragmentation.request_for_client(),
            Input::DiskFull(is_full) => self.database.quota.is_disk_full = is_full,
            Input::TransferLeader(id) => node.transfer_leader(id)?,
            Input::Leaving(is_leaving) => self.leadership.health.is_leaving = is_leaving,
            Input::Clients(ids) => self.leadership.health.set_clients(ids),
            Input::Versions(servers) if node.is_leader() => self.duties.update_version(&servers, state, out, now),
            Input::Versions(_) => {}
            // The limit lets the election timer expire at most once.
            Input::AdvanceTicks(ticks) => {
                (0..ticks.min(2 * self.config.election_ticks - 1)).try_for_each(|_| node.tick())?
            }
        }
        self.queue_own_requests(now);
        self.leadership.retry_split_vote(&self.backlogs, &mut self.node)
    }

    fn tick(&mut self, now: Uptime) -> Result<(), Fatal> {
        let (node, state, out, backlogs) = (&mut self.node, &mut self.state, &mut self.out, &mut self.backlogs);
        // Reads, watchers, snapshots and the scrub find damage on other threads.
        state.backend().ensure_intact()?;
        backlogs.tick(self.durability.queue(), self.applier.is_prefetching, node, state);
        self.database.measure_commit(state);

        let obstacles = Obstacles {
            backlogs,
            is_commit_overdue: self.database.commits.is_overdue(),
            holds_back: self.durability.withheld_change(node).is_some() || backlogs.holds_proposals(node, state),
            has_snapshot_failed: &|id| self.followers.transfers.has_failed(id),
        };
        self.leadership.tick(&obstacles, node, state, now)?;
        self.followers.retry_snapshots(node, now)?;

        let progress = Progress {
            committed: node.committed(),
            applied: state.applied().index,
            has_leader: node.leader() != raft::NONE,
            is_busy: state.is_applying() || self.database.is_copying(state),
        };
        let has_alarm = state.alarms().list(0).iter().any(|alarm| alarm.member_id == node.id());
        let is_unfit = has_alarm || backlogs.log_hangs() || state.backend().db().damage().is_some();
        self.leadership.health.tick(progress, is_unfit, node, out, now)?;

        self.applier.reads.tick(now);
        self.round.acks.tick(node.term(), &mut out.messages);
        self.round.has_watchers = state.store().watch_hub().has_watchers();
        self.proposer.tick(state.applied().term, node, out, now);
        let has_room = !self.database.quota.is_disk_full;
        let hold = self.followers.hold(node, state, now).filter(|_| has_room);
        self.durability.tick(hold, out);

        self.database.tick(node, state, out, now);
        let is_confirmed = self.leadership.evidence.is_current(now);
        self.duties.tick(node.is_leader(), is_confirmed, state, out, now);
        self.publish(now);
        Ok(())
    }

    fn receive(&mut self, message: Message, now: Uptime) -> Result<(), Fatal> {
        self.leadership.heard_of(message.from);
        self.leadership.health.receive(&message, &self.node, &mut self.out, now);
        self.leadership.succession.receive(&message);
        let (kind, is_bound) = (message.r#type(), message.r#type == MSG_BOUND_PROPOSAL);
        // Peers send snapshots with their database. Storage messages are local, and so are types that raft does not know.
        if !is_bound && (kind == MessageType::MsgSnap || raft::is_local(kind) || raft::is_local_target(message.from)) {
            return Ok(());
        }
        if is_bound || (kind == MessageType::MsgProp && message.entries.iter().all(|entry| entry.r#type == 0)) {
            if !self.is_overloaded() {
                self.proposer.queue_forwarded(message, now);
            }
            return Ok(());
        }

        let Self { node, state, out, .. } = self;
        self.followers.observe(&message, node, now);
        self.proposer.observe(&message);
        self.origins.record(&message, node.term(), state, out);
        self.database.quota.observe(&message);
        let lacks_memory = self.backlogs.ignores(&message, node.term(), self.durability.queue());
        if lacks_memory || self.origins.refuses(&message, state) {
            return Ok(());
        }
        node.deliver(message)
    }

    fn finish_log_jobs(&mut self, now: Uptime) -> Result<(), Fatal> {
        while let Some(snapshot) = self.durability.finish_jobs(&mut self.node, &mut self.out)? {
            // Entries committed before the snapshot come first.
            let (batch, is_forced) = (Batch::default(), true);
            self.apply_entries(Batch { is_forced, ..batch }, now)?;
            self.database.load(&snapshot, &self.state)?;
        }
        Ok(())
    }

    fn finish_database_job(&mut self, report: DatabaseReport<D>, now: Uptime) -> Result<(), Fatal> {
        let Self { node, state, out, .. } = self;
        let Some(snapshot_index) = self.database.finish(report, node, state, out, now)? else {
            return self.follow_commit();
        };
        self.followers.memory_index = snapshot_index;
        self.leadership.succession.loaded_index = snapshot_index;
        self.origins.inherit();
        // The snapshot may contain the last attempt, whose result then never arrives.
        self.duties.publish_proposed = None;
        self.publish(now);
        self.out.outputs.extend([Output::Restored, Output::ClusterChanged]);
        self.durability.snapshot_loaded(&mut self.node)?;
        self.finish_log_jobs(now)
    }

    /// Sends and records a snapshot whose database is durable.
    pub(super) fn follow_commit(&mut self) -> Result<(), Fatal> {
        let Self { node, state, out, .. } = self;
        let Some(taken) = self.database.take_durable(state, out) else {
            return Ok(());
        };
        for message in taken.to_send {
            let mislabelled = mutant::planted(Bug::MislabelSnapshotIndex).then(|| snapshot_of(node, state));
            let snapshot = mislabelled.unwrap_or_else(|| taken.snapshot.clone());
            self.followers.send_snapshot((message, snapshot), node, state, out)?;
        }
        if taken.is_recorded {
            let (job, own) = (PersistJob::default(), Some(taken.snapshot));
            self.durability.create_job(PersistJob { own, ..job }, out);
        }
        Ok(())
    }
}
