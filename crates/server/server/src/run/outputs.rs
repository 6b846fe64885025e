//! Handles the replica's outputs and publishes its state.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use disk::RealDisk;
use mutant::failpoint::{self, Point};
use proto::etcdserverpb::Member;
use replica::state_machine::membership;
use replica::{Input, Output};

use super::{RunLoop, log_messages};
use crate::error::Error;
use crate::handle::{Command, Leadership, Membership, OutgoingSnapshot};

/// A removed member stops after this time, so that it can still inform the others of its removal.
const REMOVED_DELAY: Duration = Duration::from_secs(1);
/// Size of the chunks in which a database is sent to a peer.
const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;

impl RunLoop {
    pub(super) fn handle_output(&mut self, output: Output<RealDisk>) {
        log_messages::output(&output, &self.replica);
        // A single member has no messages. It is at the same step when it passes its entries to the log.
        match (&output, self.replica.is_leader()) {
            (Output::Send(_) | Output::Persist(_), true) => failpoint::reach(Point::BeforeLeaderSend),
            (Output::Send(_), false) => failpoint::reach(Point::BeforeFollowerSend),
            _ => {}
        }

        match output {
            // If a worker thread has ended, its error is waiting in the command queue.
            Output::Persist(job) => {
                self.log.send(job).ok();
            }
            Output::Database(job) => {
                self.database_jobs.fetch_add(1, Ordering::Relaxed);
                self.database.send(job).ok();
            }
            Output::Prefetch(job) => {
                let commands = self.sender.clone();
                self.runtime.spawn_blocking(move || {
                    job.run();
                    commands.send(Command::Feed(Input::Prefetched)).ok();
                });
            }
            Output::Send(messages) => {
                // Lease lookups wait for this index, so it must cover everything that a follower may have applied.
                self.shared
                    .status
                    .commit
                    .store(self.replica.node().committed(), Ordering::Release);
                self.peers.send(messages);
            }
            Output::SendSnapshot {
                message,
                database,
                entry_bytes,
            } => {
                let size = database.size();
                let chunks = database.stream(SNAPSHOT_CHUNK_BYTES);
                self.peers.send_snapshot(OutgoingSnapshot {
                    message,
                    size,
                    entry_bytes,
                    database: Box::new(chunks.map(|chunk| chunk.map_err(io::Error::other))),
                });
            }
            Output::SnapshotTaken(view) => self.waiters.snapshot_taken(&view),
            Output::Defragmented(result) => self.waiters.defragmented(&result.map_err(Error::Internal)),
            Output::Applied(results) => {
                for (id, result) in results {
                    self.waiters.proposal_applied(id, result);
                }
            }
            Output::OutcomeUnknown(ids) => self.waiters.fail_lost(&ids),
            Output::Configured { id, result } => {
                self.waiters
                    .conf_change_applied(id, result.map(|members| to_proto(&members)));
            }
            Output::ReadsReady(number) => self.waiters.reads_ready(number),
            Output::LeadershipConfirmed(time) => self.waiters.leadership_confirmed(time),
            Output::Leader { leader, term } => self.publish_leader(leader, term),
            Output::ClusterChanged => self.publish_membership(),
            Output::Compacted(revision) => self.waiters.compacted(revision),
            Output::Space(event) => self.report_space_event(event),
            Output::EntriesUnavailable(reason) => {
                tracing::warn!(
                    reason,
                    "cannot send entries from the log; the member that lacks them gets a snapshot"
                );
            }
            Output::OtherOrigin(peer) => tracing::warn!(
                remote_peer_id = format!("{peer:x}"),
                "a peer has started from other data, and the members wait for a majority with the same data: start the \
                 remaining members, or restore all members from one snapshot"
            ),
            Output::UncheckedOrigin => self.shared.status.has_unchecked_origin.store(true, Ordering::Release),
            Output::MixedOrigins => self.shared.status.has_mixed_origins.store(true, Ordering::Release),
            Output::Published => self.shared.status.published.store(true, Ordering::Release),
            Output::Restored => {
                // No output follows for a compaction that is already complete in the received database.
                let store = self.replica.state().store();
                if !store.is_compacting() {
                    self.waiters.compacted(store.compact_revision());
                }
                tracing::info!(applied = self.replica.applied(), "applied snapshot from leader");
            }
            Output::Removed => {
                tracing::warn!("this member was removed from the cluster; its data directory must not be used again");
                // This is when the run loop will end. Until then, the member can inform the others of its removal.
                self.removed_at.get_or_insert(Instant::now() + REMOVED_DELAY);
            }
        }
    }

    fn publish_leader(&mut self, leader: u64, term: u64) {
        let status = &self.shared.status;
        status.term.store(term, Ordering::Relaxed);
        let previous = status.leader.swap(leader, Ordering::AcqRel);
        if leader == previous {
            return;
        }
        if leader != 0 {
            status.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
        log_messages::leader_changed(self.shared.member_id, previous, leader, term);
        self.shared.leadership.send_replace(Leadership {
            leader,
            term,
            since: Instant::now(),
        });
    }

    pub(super) fn publish_membership(&mut self) {
        let state = self.replica.state();
        let cluster = state.membership();
        let membership = Arc::new(Membership {
            members: to_proto(&self.replica.members()),
            removed: cluster.removed().collect(),
            cluster_version: cluster.version().map(ToString::to_string),
            downgrade_target: Some(cluster.downgrade())
                .filter(|downgrade| downgrade.enabled)
                .map(|downgrade| downgrade.target_version),
            alarms: state.alarms().list(0),
        });
        self.peers.set_peers(&membership.members, &membership.removed);
        let previous = {
            let mut shared = self.shared.membership.write();
            std::mem::replace(&mut *shared, membership.clone())
        };
        log_messages::membership_changed(&self.replica, &previous, &membership);
    }

    /// Runs after every round.
    pub(super) fn publish_status(&mut self) {
        let (status, replica) = (&self.shared.status, &self.replica);
        let (applied, revision) = (replica.applied(), replica.state().store().current_revision());
        status.term.store(replica.term(), Ordering::Relaxed);
        status.commit.store(replica.node().committed(), Ordering::Relaxed);
        status.applied.store(applied, Ordering::Release);
        status.revision.store(revision, Ordering::Relaxed);
        status
            .unchecked_bytes
            .store(replica.unchecked_bytes(), Ordering::Relaxed);
        status.is_learner.store(replica.node().is_learner(), Ordering::Relaxed);
        status
            .proposals_pending
            .store(self.waiters.pending_proposals() as u64, Ordering::Relaxed);
        self.waiters.applied(applied);
    }
}

fn to_proto(members: &[membership::Member]) -> Vec<Member> {
    let members = members.iter().map(|member| Member {
        id: member.id,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.is_learner,
    });
    members.collect()
}
