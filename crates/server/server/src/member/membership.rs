//! Membership changes and the checks before they are proposed (etcd server/etcdserver/server.go, AddMember etc.).
//!
//! Invariants: with `--strict-reconfig-check`, no change is proposed that would leave fewer started or connected
//! members than a quorum of the new membership. Checks that do not depend on this member's view are repeated when the
//! change is applied.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use proto::etcdserverpb::Member as PbMember;
use proto::raftpb::{ConfChange, ConfChangeType};
use replica::state_machine::Error as Refusal;
use replica::state_machine::membership::{ChangeContext, Member as StoredMember, parse_urls};

use super::Member;
use crate::error::Error;
use crate::handle::Handle;
use crate::peer::PeerClient;

/// How long a peer must have been connected to count as healthy (etcd HealthInterval).
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

fn quorum(members: usize) -> usize {
    members / 2 + 1
}

pub fn parse_peer_urls(urls: &[String]) -> Result<Vec<String>, Error> {
    parse_urls(urls).map_err(|_| Error::Refused(Refusal::MemberBadUrls))
}

impl Member {
    /// Adds a member. Returns it and all members afterwards.
    pub async fn add_member(&self, peer_urls: &[String], learner: bool) -> Result<(PbMember, Vec<PbMember>), Error> {
        let urls = parse_peer_urls(peer_urls)?;
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        let mut member = StoredMember::new("", &urls, "", Some(now as i64));
        member.is_learner = learner;
        self.check_add(learner)?;
        let context = ChangeContext {
            member: member.clone(),
            is_promote: false,
        };
        let kind = if learner {
            ConfChangeType::ConfChangeAddLearnerNode
        } else {
            ConfChangeType::ConfChangeAddNode
        };
        let members = self.propose_change(kind, member.id, context.to_json()).await?;
        let added = PbMember {
            id: member.id,
            peer_ur_ls: member.peer_urls,
            is_learner: learner,
            ..PbMember::default()
        };
        Ok((added, members))
    }

    /// Removes a member. Returns the remaining ones.
    pub async fn remove_member(&self, id: u64) -> Result<Vec<PbMember>, Error> {
        self.check_remove(id)?;
        let drained = tokio::time::timeout(Handle::DRAIN_TIMEOUT, self.drain_member(id)).await;
        if let Err(error) = drained.unwrap_or(Err(Error::Timeout)) {
            tracing::info!(member = format!("{id:x}"), %error, "removing a member that has not drained its clients");
        }
        // Other members may have failed or been removed meanwhile.
        self.check_remove(id)?;
        // The peers may reject a removed member before it learns that its removal is committed. Their rejection proves
        // that it is.
        let mut removed = self.removed.clone();
        tokio::select! {
            biased;
            Ok(_) = removed.wait_for(|removed| *removed), if id == self.handle.member_id() => {
                Ok(self.handle.members().into_iter().filter(|member| member.id != id).collect())
            }
            members = self.propose_change(ConfChangeType::ConfChangeRemoveNode, id, String::new()) => members,
        }
    }

    /// Lets a voter finish its requests while its peers still accept its messages.
    async fn drain_member(&self, id: u64) -> Result<(), Error> {
        let voters = self.voters();
        let Some(member) = voters.iter().find(|voter| voter.id == id && voters.len() > 1) else {
            return Ok(());
        };
        let is_local = id == self.handle.member_id();
        if self.leader() == 0 || !is_local && self.handle.active_since(id).is_none() {
            return Ok(());
        }
        if is_local {
            self.handle.drain().await?
        } else {
            self.transport.client().drain(&member.peer_ur_ls, id).await?
        }
        // The leadership may have moved, and a new leader ignores membership changes until it has applied its log.
        self.handle.read_barrier().await
    }

    /// Replaces a member's peer URLs. Returns all members.
    pub async fn update_member(&self, id: u64, peer_urls: Vec<String>) -> Result<Vec<PbMember>, Error> {
        // etcd's members exit when they apply an invalid URL, also after a restart.
        parse_peer_urls(&peer_urls)?;
        let member = StoredMember {
            id,
            peer_urls: peer_urls.iter().map(|url| url.trim().to_owned()).collect(),
            ..StoredMember::default()
        };
        self.propose_change(ConfChangeType::ConfChangeUpdateNode, id, member.to_json())
            .await
    }

    /// Promotes a learner, here or on the leader. Returns all members afterwards. The caller is authorized by this
    /// member already; `token` authenticates it to the leader.
    pub async fn promote_member(&self, id: u64, token: Option<String>) -> Result<Vec<PbMember>, Error> {
        match self.promote_member_as_leader(id).await {
            Err(Error::NotLeader) => {}
            Ok(members) => {
                self.metrics.promote_successes.inc();
                return Ok(members);
            }
            Err(error) => {
                self.metrics.promote_failures.with(&[&error.to_string()]).inc();
                return Err(error);
            }
        }
        let forward = |client: PeerClient, urls: Vec<String>| {
            let token = token.clone();
            async move { client.forward_promote(&urls, id, token.as_deref()).await }
        };
        let is_final = |error: &Error| {
            matches!(
                error,
                Error::LearnerNotReady | Error::MemberNotFound | Error::MemberNotLearner
            )
        };
        self.forward_to_leader(forward, is_final).await
    }

    /// Only the leader knows whether a learner is ready; the others return [`Error::NotLeader`].
    pub(crate) async fn check_promote(&self, id: u64) -> Result<(), Error> {
        self.handle.check_learner_ready(id).await?;
        if self.config.strict_reconfig_check {
            let voters = self.voters();
            let started = voters.iter().filter(|member| is_started(member)).count();
            // The learner itself counts as started.
            if started + 1 < quorum(voters.len() + 1) {
                return Err(Error::Refused(Refusal::MemberNotEnoughStarted));
            }
        }
        Ok(())
    }

    /// Promotes a learner if this member is the leader.
    pub(super) async fn promote_member_as_leader(&self, id: u64) -> Result<Vec<PbMember>, Error> {
        self.check_promote(id).await?;
        let member = StoredMember {
            id,
            ..StoredMember::default()
        };
        let context = ChangeContext {
            member,
            is_promote: true,
        };
        self.propose_change(ConfChangeType::ConfChangeAddNode, id, context.to_json())
            .await
    }

    async fn propose_change(
        &self,
        kind: ConfChangeType,
        node_id: u64,
        context: String,
    ) -> Result<Vec<PbMember>, Error> {
        let change = ConfChange {
            r#type: kind.into(),
            node_id,
            context: context.into_bytes().into(),
            ..ConfChange::default()
        };
        let members = self.handle.propose_conf_change(change).await?;
        tracing::info!(
            kind = kind.as_str_name(),
            member = format!("{node_id:x}"),
            "applied a configuration change"
        );
        Ok(members)
    }

    fn voters(&self) -> Vec<PbMember> {
        self.handle
            .members()
            .into_iter()
            .filter(|member| !member.is_learner)
            .collect()
    }

    /// Counts this member and the voters that have been connected for [`HEALTHY_AFTER`].
    fn count_connected(&self, voters: &[PbMember]) -> usize {
        let healthy = |id: u64| {
            self.handle
                .active_since(id)
                .is_some_and(|since| since + HEALTHY_AFTER < Instant::now())
        };
        voters
            .iter()
            .filter(|member| member.id == self.handle.member_id() || healthy(member.id))
            .count()
    }

    pub(crate) fn check_add(&self, learner: bool) -> Result<(), Error> {
        if !self.config.strict_reconfig_check {
            return Ok(());
        }
        let voters = self.voters();
        let started = voters.iter().filter(|member| is_started(member)).count();
        let is_single = started == 1 && voters.len() == 1;
        if !learner && !is_single && started < quorum(voters.len() + 1) {
            tracing::warn!(started, "rejecting member add request; not enough healthy members");
            return Err(Error::Refused(Refusal::MemberNotEnoughStarted));
        }
        // The new member counts as disconnected.
        if voters.len() > 1 && self.count_connected(&voters) < quorum(voters.len() + 1) {
            tracing::warn!(
                "rejecting member add request; local member has not been connected to majority peers, reconfigure \
                 breaks active quorum"
            );
            return Err(Error::Refused(Refusal::Unhealthy));
        }
        Ok(())
    }

    pub(crate) fn check_remove(&self, id: u64) -> Result<(), Error> {
        let is_learner = || {
            let members = self.handle.members();
            members.iter().any(|member| member.id == id && member.is_learner)
        };
        let voters = self.voters();
        let remaining: Vec<_> = voters.iter().filter(|member| member.id != id).collect();
        // Without a voter, the cluster could never start again, so no flag allows that.
        if is_learner() || !(self.config.strict_reconfig_check || remaining.is_empty()) {
            return Ok(());
        }

        let started = remaining.iter().filter(|member| is_started(member)).count();
        if started < quorum(remaining.len()) {
            tracing::warn!(started, "rejecting member remove request; not enough healthy members");
            return Err(Error::Refused(Refusal::MemberNotEnoughStarted));
        }

        // A disconnected member is not part of the active quorum.
        if id != self.handle.member_id() && self.handle.active_since(id).is_none() {
            return Ok(());
        }
        let connected_afterwards = self.count_connected(&voters).saturating_sub(1);
        if connected_afterwards < quorum(voters.len().saturating_sub(1)) {
            tracing::warn!(
                "rejecting member remove request; local member has not been connected to all peers, reconfigure \
                 breaks active quorum"
            );
            return Err(Error::Refused(Refusal::Unhealthy));
        }
        Ok(())
    }
}

/// A member publishes its name on its first start.
fn is_started(member: &PbMember) -> bool {
    !member.name.is_empty()
}
