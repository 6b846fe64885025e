//! What a member does and proposes by itself: it publishes its attributes and, while it leads, revokes leases, updates
//! the cluster version and compacts the history.
//!
//! Invariants:
//! - These decisions take effect only as entries of the log. A lost proposal is made again.
//! - Only a leader revokes expired leases, changes the cluster version and starts the compactions of its schedule.

mod compactor;
mod versions;

use std::sync::Arc;

use disk::Disk;
use mutant::Bug;
use proto::etcdserverpb::{CompactionRequest, LeaseCheckpointRequest, LeaseRevokeRequest, RequestHeader};
use proto::membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest, DowngradeInfoSetRequest};
use state_machine::auth::ROOT;
use state_machine::{StateMachine, Uptime};

use self::compactor::Compactor;
use crate::config::Config;
use crate::io::{Outbox, Output, Purpose};
use crate::node::Node;

/// Leases revoked at a time, which is as many as another write may have to wait for. The next batch follows once this one
/// is applied, or with the next tick.
const REVOCATIONS_MAX: usize = 64;

/// Checkpoints in one proposal (etcd server/lease/lessor.go, maxLeaseCheckpointBatchSize).
const CHECKPOINTS_MAX: usize = 1000;

#[derive(Debug, Default)]
pub(crate) struct Duties {
    config: Arc<Config>,
    compactor: Option<Compactor>,
    is_published: bool,
    /// When these were proposed, until they are applied.
    pub publish_proposed: Option<Uptime>,
    pub version_proposed: Option<Uptime>,
    /// The number of the last batch of revocations.
    revocations: u64,
}

impl Duties {
    pub fn new(config: Arc<Config>, now: Uptime) -> Duties {
        let compactor = config.auto_compaction.map(|mode| Compactor::new(mode, now));
        Duties {
            config,
            compactor,
            ..Duties::default()
        }
    }

    /// `is_confirmed` unless the process has paused since a quorum last confirmed this member's leadership.
    pub fn tick<D: Disk>(
        &mut self,
        is_leader: bool,
        is_confirmed: bool,
        state: &mut StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) {
        let current = state.store().current_revision();
        if let Some(revision) = self
            .compactor
            .as_mut()
            .and_then(|compactor| compactor.tick(now, current, is_leader))
        {
            let physical = false;
            out.propose(Purpose::Duty).compaction = Some(CompactionRequest { revision, physical });
        }

        let revokes_leases = is_confirmed && (is_leader || mutant::planted(Bug::RevokeLeasesAfterStepDown));
        if revokes_leases {
            self.revoke_expired_leases(state, out, now);
            for checkpoints in state.due_checkpoints(now).chunks(CHECKPOINTS_MAX) {
                let checkpoints = checkpoints.to_vec();
                out.propose(Purpose::Duty).lease_checkpoint = Some(LeaseCheckpointRequest { checkpoints });
            }
        }
    }

    /// Only the newest batch has a successor, so that those of ticks do not multiply.
    pub fn revocations_applied<D: Disk>(
        &mut self,
        batch: u64,
        state: &mut StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) {
        if batch == self.revocations {
            self.revoke_expired_leases(state, out, now);
        }
    }

    fn revoke_expired_leases<D: Disk>(&mut self, state: &mut StateMachine<D>, out: &mut Outbox<D>, now: Uptime) {
        let expired = state.expired_leases(now, REVOCATIONS_MAX);
        if let Some(observer) = self.config.observer.as_ref().filter(|_| !expired.is_empty()) {
            observer.leases_expired(expired.len());
        }
        self.revocations += u64::from(!expired.is_empty());
        for id in expired.iter().copied() {
            let last = (expired.last() == Some(&id)).then_some(Purpose::Revocations(self.revocations));
            let request = out.propose(last.unwrap_or(Purpose::Duty));
            request.lease_revoke = Some(LeaseRevokeRequest { id });
            // Revoking a lease requires permission to write its keys: the leader does it as root (etcd
            // server/auth/store.go, WithRoot).
            request.header = state.auth().is_enabled().then(|| RequestHeader {
                id: 0,
                username: ROOT.to_owned(),
                auth_revision: state.auth().revision(),
            });
        }
    }

    /// Publishes this member's name and client URLs until they are applied.
    pub fn publish<D: Disk>(&mut self, node: &Node<D>, out: &mut Outbox<D>, now: Uptime) {
        if self.is_published || self.in_progress(self.publish_proposed, now) || node.leader() == raft::NONE {
            return;
        }
        self.publish_proposed = Some(now);
        let (name, client_urls) = (self.config.name.clone(), self.config.client_urls.clone());
        out.propose(Purpose::Publish).cluster_member_attr_set = Some(ClusterMemberAttrSetRequest {
            member_id: node.id(),
            member_attributes: Some(Attributes { name, client_urls }),
        });
    }

    pub fn publication_applied<D: Disk>(&mut self, is_accepted: bool, out: &mut Outbox<D>) {
        self.publish_proposed = None;
        if is_accepted && !std::mem::replace(&mut self.is_published, true) {
            out.push(Output::Published);
        }
    }

    /// For the leader. `servers` has the version of each member.
    pub fn update_version<D: Disk>(
        &mut self,
        servers: &[(u64, Option<String>)],
        state: &StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) {
        if self.in_progress(self.version_proposed, now) {
            return;
        }
        let downgrade = state.membership().downgrade();
        if let Some(version) = versions::next_cluster_version(state.membership().version(), servers, &downgrade) {
            let ver = version.to_string();
            out.propose(Purpose::Duty).cluster_version_set = Some(ClusterVersionSetRequest { ver });
        } else if downgrade.enabled && versions::all_run(servers, &downgrade.target_version) {
            out.propose(Purpose::Duty).downgrade_info_set = Some(DowngradeInfoSetRequest::default());
        } else {
            return;
        }
        self.version_proposed = Some(now);
    }

    /// Whether the result of a proposal made at this time can still arrive.
    fn in_progress(&self, proposed: Option<Uptime>, now: Uptime) -> bool {
        proposed.is_some_and(|at| now.saturating_sub(at) < self.config.request_timeout())
    }
}
