//! What a member does and proposes by itself: it publishes its attributes and, while it leads, revokes leases, updates
//! the cluster version and compacts the history.
//!
//! Invariants:
//! - Decisions made here take effect only through the log. A proposal that was lost is repeated.
//! - Only a leader revokes expired leases, changes the cluster version and starts the compactions of its schedule.

use std::time::Duration;

use bytes::Bytes;
use disk::Disk;
use mutant::Bug;
use prost::Message as _;
use proto::etcdserverpb::{
    CompactionRequest, InternalRaftRequest, LeaseCheckpointRequest, LeaseRevokeRequest, RequestHeader,
};
use proto::membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest, DowngradeInfoSetRequest};
use state_machine::auth::ROOT;
use state_machine::version::Version;
use state_machine::{Action, Error, Response, Uptime};

use super::Replica;
use crate::error::Fatal;
use crate::io::Output;
use crate::proposals::Scope;
use crate::space::Source;
use crate::versions;

/// Leases revoked at a time, and the time between two checks for expired ones (etcd server/lease/lessor.go).
const LEASES_MAX: usize = 500;
const LEASE_INTERVAL: Duration = Duration::from_millis(500);

/// Checkpoints in one proposal (etcd server/lease/lessor.go, maxLeaseCheckpointBatchSize).
const CHECKPOINTS_MAX: usize = 1000;

/// Proposals of this member whose results are remembered.
const INTERNAL_PROPOSALS_MAX: usize = 10_000;

/// A proposal of this member itself, by what follows when it is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InternalProposal {
    Publish,
    /// Raises or disarms this member's alarm.
    NoSpaceAlarm,
    QuotaCompaction {
        revision: i64,
    },
    /// A leader's decision. Nothing follows: if it is lost or refused, the next check proposes it again.
    Other,
}

#[derive(Debug, Default)]
pub(super) struct BackgroundTasks {
    published: bool,
    publish_proposed: Option<Uptime>,
    version_proposed: Option<Uptime>,
    leases_checked: Uptime,
    /// Compactions that are finished in memory and not durable yet.
    pub finished_compactions: Vec<i64>,
}

impl<D: Disk> Replica<D> {
    /// Runs on every tick.
    pub(super) fn run_background_tasks(&mut self, now: Uptime) -> Result<(), Fatal> {
        self.publish_if_needed(now);
        self.space.start_interval();
        self.measure_space();
        self.manage_space(now);
        self.compact_automatically(now);
        let revokes_leases = self.is_leader() || mutant::planted(Bug::RevokeLeasesAfterStepDown);
        let is_current = self.evidence.is_current();
        if revokes_leases && is_current && now.saturating_sub(self.background.leases_checked) >= LEASE_INTERVAL {
            self.background.leases_checked = now;
            self.revoke_expired_leases(now);
            self.checkpoint_leases(now);
        }
        self.pace_compaction(now);
        Ok(())
    }

    fn compact_automatically(&mut self, now: Uptime) {
        let (is_leader, revision) = (self.is_leader(), self.state.store().current_revision());
        let due = self
            .compactor
            .as_mut()
            .and_then(|compactor| compactor.tick(now, revision, is_leader));
        let Some(revision) = due else { return };
        let request = InternalRaftRequest {
            compaction: Some(CompactionRequest {
                revision,
                physical: false,
            }),
            ..Default::default()
        };
        self.propose_internal(InternalProposal::Other, request, now);
    }

    fn revoke_expired_leases(&mut self, now: Uptime) {
        let expired = self.state.expired_leases(now, LEASES_MAX);
        if let Some(observer) = self.config.observer.as_ref().filter(|_| !expired.is_empty()) {
            observer.leases_expired(expired.len());
        }
        for id in expired {
            let request = InternalRaftRequest {
                lease_revoke: Some(LeaseRevokeRequest { id }),
                ..Default::default()
            };
            self.propose_internal(InternalProposal::Other, request, now);
        }
    }

    fn checkpoint_leases(&mut self, now: Uptime) {
        for checkpoints in self.state.due_checkpoints(now).chunks(CHECKPOINTS_MAX) {
            let request = InternalRaftRequest {
                lease_checkpoint: Some(LeaseCheckpointRequest {
                    checkpoints: checkpoints.to_vec(),
                }),
                ..Default::default()
            };
            self.propose_internal(InternalProposal::Other, request, now);
        }
    }

    /// Publishes this member's name and client URLs until they are applied.
    pub(super) fn publish_if_needed(&mut self, now: Uptime) {
        let in_progress = self.in_progress(self.background.publish_proposed, now);
        // Clients and the peers' comparison of restored data must not see data that a snapshot is about to replace.
        if self.background.published || in_progress || self.leader() == raft::NONE || !self.is_established() {
            return;
        }
        self.background.publish_proposed = Some(now);
        let attributes = Attributes {
            name: self.config.name.clone(),
            client_urls: self.config.client_urls.clone(),
        };
        let request = InternalRaftRequest {
            cluster_member_attr_set: Some(ClusterMemberAttrSetRequest {
                member_id: self.identity.member_id,
                member_attributes: Some(attributes),
            }),
            ..Default::default()
        };
        self.propose_internal(InternalProposal::Publish, request, now);
    }

    /// A received snapshot may contain the last attempt, whose result then never arrives.
    pub(super) fn publish_again(&mut self, now: Uptime) {
        self.background.publish_proposed = None;
        self.publish_if_needed(now);
    }

    pub(super) fn propose_cluster_version(&mut self, servers: &[(u64, Option<String>)], now: Uptime) {
        if !self.is_leader() || self.in_progress(self.background.version_proposed, now) {
            return;
        }
        let cluster = self.state.membership();
        let downgrade = cluster.downgrade();
        let mut request = InternalRaftRequest::default();
        if let Some(version) = versions::next_cluster_version(cluster.version(), servers, &downgrade) {
            request.cluster_version_set = Some(ClusterVersionSetRequest {
                ver: version.to_string(),
            });
        } else if downgrade.enabled && all_run(servers, &downgrade.target_version) {
            request.downgrade_info_set = Some(DowngradeInfoSetRequest {
                enabled: false,
                ver: String::new(),
            });
        } else {
            return;
        }
        self.background.version_proposed = Some(now);
        self.propose_internal(InternalProposal::Other, request, now);
    }

    /// Whether the result of a proposal made at this time can still arrive.
    fn in_progress(&self, proposed: Option<Uptime>, now: Uptime) -> bool {
        proposed.is_some_and(|at| now.saturating_sub(at) < self.config.request_timeout())
    }

    /// As [`Replica::in_progress`], for a proposal that is retried soon, because writes depend on it.
    pub(super) fn is_recent(&self, proposed: Option<Uptime>, now: Uptime) -> bool {
        proposed.is_some_and(|at| now.saturating_sub(at) <= 2 * self.config.election_timeout())
    }

    pub(super) fn propose_internal(
        &mut self,
        proposal: InternalProposal,
        mut request: InternalRaftRequest,
        now: Uptime,
    ) {
        let id = self.ids.next();
        // Revoking a lease requires permission to write its keys: the leader does it as root (etcd
        // server/auth/store.go, WithRoot).
        let auth = self.state.auth();
        let as_root = request.lease_revoke.is_some() && auth.is_enabled();
        request.header = Some(RequestHeader {
            id,
            username: if as_root { ROOT.to_owned() } else { String::new() },
            auth_revision: if as_root { auth.revision() } else { 0 },
        });
        self.internal_proposals.insert(id, proposal);
        // Lost proposals are never removed otherwise.
        while self.internal_proposals.len() > INTERNAL_PROPOSALS_MAX {
            self.internal_proposals.pop_first();
        }
        let scope = match proposal {
            InternalProposal::Publish | InternalProposal::NoSpaceAlarm | InternalProposal::QuotaCompaction { .. } => {
                Scope::Awaited(id)
            }
            _ if mutant::planted(Bug::RevokeLeasesAfterPause) || mutant::planted(Bug::RevokeLeasesAfterStepDown) => {
                Scope::Unattended
            }
            // The next leader decides for itself: it may have renewed a lease that expired here (etcd #15247).
            InternalProposal::Other => Scope::Term(self.term()),
        };
        let deadline = now + self.config.request_timeout();
        self.proposals
            .push(Bytes::from(request.encode_to_vec()), scope, deadline);
    }

    pub(super) fn internal_proposal_done(&mut self, proposal: InternalProposal, result: &Result<Response, Error>) {
        match proposal {
            InternalProposal::Publish => {
                self.background.publish_proposed = None;
                if result.is_ok() && !self.background.published {
                    self.background.published = true;
                    self.outputs.push_back(Output::Published);
                }
            }
            InternalProposal::NoSpaceAlarm => self.space_work.alarm_proposed_at = None,
            InternalProposal::QuotaCompaction { revision } => self.quota_compaction_applied(revision, result.is_ok()),
            InternalProposal::Other => {}
        }
    }

    /// Follows up on an applied entry.
    pub(super) fn handle_actions(&mut self, actions: &[Action], now: Uptime) {
        for action in actions {
            match action {
                Action::BeyondQuota { cost_bytes } => self.applied_beyond_quota(*cost_bytes, now),
                Action::CompactionScheduled { is_physical, .. } => self.compaction_scheduled(*is_physical),
                Action::ClusterVersionChanged { from, to } => {
                    self.background.version_proposed = None;
                    if from.as_ref().is_some_and(|from: &Version| to < from) {
                        self.snapshots.force = true;
                    }
                    self.cluster_changed();
                }
                Action::AlarmsChanged => {
                    self.observe_alarms(Source::Log, now);
                    self.cluster_changed();
                }
                Action::DowngradeChanged | Action::MembersChanged => self.cluster_changed(),
                Action::AuthChanged => self.commits.has_cluster_change = true,
            }
        }
    }

    pub(super) fn cluster_changed(&mut self) {
        self.commits.has_cluster_change = true;
        self.outputs.push_back(Output::ClusterChanged);
    }
}

fn all_run(servers: &[(u64, Option<String>)], target: &str) -> bool {
    let Ok(target) = target.parse::<Version>() else {
        return false;
    };
    servers.iter().all(|(_, text)| {
        let version = text.as_deref().and_then(|text| text.parse::<Version>().ok());
        version.is_some_and(|version| (version.major, version.minor) == (target.major, target.minor))
    })
}
