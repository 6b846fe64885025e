//! Finds the members that a backup or a recorder can read from.
//!
//! Invariant: in a new pod, a member counts as down only if it is still unreachable some time after another one has
//! responded. Otherwise a backup that starts early would have no member to confirm it.

use super::witnesses::Voter;
use api::etcd_backup::Source;
use futures_util::future::join_all;
use planner::ClusterId;
use quorate_adapters::etcd_client::{Connections, Error, Member, Status};
use quorate_adapters::system::{clock, pod_network};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How long the other members may take once a voter has responded. Their nodes may admit the pod later.
const GRACE: Duration = Duration::from_secs(10);

/// The cluster to back up.
#[derive(Clone)]
pub struct SourceCluster {
    pub cluster: String,
    pub namespace: Option<String>,
    /// See [`planner::survey::Stores::site`].
    pub site: Option<String>,
    /// Members of other clusters are not used. `None`: the first member that responds decides.
    pub cluster_id: Option<ClusterId>,
    pub cluster_uid: Option<String>,
    /// See [`Manifest::parent`].
    pub parent: Option<String>,
    /// The ids of members that the operator has found to disagree. A backup is verified only if all of them confirm it.
    pub undecided: Vec<u64>,
    /// See [`Settings::encode`](crate::artifact::settings::Settings::encode).
    pub settings: Option<String>,
    /// The backups of an earlier cluster that a recent backup has found in the same directory, or an empty text if it
    /// has found none. A directory with many backups is not searched for them again.
    pub earlier_search: Option<String>,
    pub endpoints: Vec<String>,
    pub connections: Arc<Connections>,
}

#[derive(Debug, thiserror::Error)]
#[error("no member can provide a snapshot: {}", .problems.join("; "))]
pub(crate) struct NoSourceMember {
    problems: Vec<String>,
    /// No endpoint has responded, not even with a rejection.
    pub is_unreachable: bool,
}

/// Lower is better. A member whose disk is full or stalled comes last: it may give no snapshot, or a stale one.
fn rank(status: &Status, preference: Source) -> (bool, bool) {
    let leads = status.leader == status.member_id;
    let has_other_role = match preference {
        Source::Follower => leads,
        Source::Leader => !leads,
        Source::Any => false,
    };
    (status.has_disk_fault(), has_other_role)
}

impl SourceCluster {
    /// The cluster's id, and the members that respond in the order of preference.
    pub(crate) async fn members(&self, preference: Source) -> Result<(ClusterId, Vec<Voter>), NoSourceMember> {
        let (mut cluster_id, mut problems) = (self.cluster_id, Vec::new());
        let mut members: Vec<(Voter, Status)> = Vec::new();
        let voter_found = CancellationToken::new();
        let responses = join_all(self.endpoints.iter().map(|url| self.wait_for_status(url, &voter_found))).await;
        let is_silent = |response: &Result<_, Error>| response.as_ref().is_err_and(|error| !error.is_access_denied());
        let is_unreachable = !responses.is_empty() && responses.iter().all(is_silent);
        for (url, response) in self.endpoints.iter().zip(responses) {
            match response {
                Ok((_, status)) if cluster_id.is_some_and(|id| id != status.cluster_id) => {
                    problems.push(format!("{url} belongs to another cluster, {}", status.cluster_id));
                }
                // A learner may hold any part of the data.
                Ok((_, status)) if status.is_learner => {}
                // Several endpoints may lead to one member, which cannot be its own witness.
                Ok((_, status)) if members.iter().any(|(known, _)| known.id == status.member_id) => {}
                Ok((member, status)) => {
                    cluster_id = Some(status.cluster_id);
                    let id = status.member_id;
                    members.push((Voter { id, member }, status));
                }
                Err(error) => problems.push(error.to_string()),
            }
        }
        // The sort is stable: members of equal preference keep their order.
        members.sort_by_key(|(_, status)| rank(status, preference));
        match cluster_id {
            Some(id) if !members.is_empty() => Ok((id, members.into_iter().map(|(member, _)| member).collect())),
            _ => Err(NoSourceMember {
                problems,
                is_unreachable,
            }),
        }
    }

    /// Gives up [`GRACE`] after any caller has signalled `voter_found`.
    async fn wait_for_status(&self, url: &str, voter_found: &CancellationToken) -> Result<(Member, Status), Error> {
        let grace = async {
            voter_found.cancelled().await;
            clock::sleep(GRACE).await;
        };
        let (member, status) = tokio::select! {
            biased;
            response = pod_network::retry(|| self.status(url), |error| !error.is_access_denied()) => response?,
            () = grace => return Err(Error::unreachable(url, format!("no response within {GRACE:?}"))),
        };
        if !status.is_learner && self.cluster_id.is_none_or(|id| id == status.cluster_id) {
            voter_found.cancel();
        }
        Ok((member, status))
    }

    async fn status(&self, url: &str) -> Result<(Member, Status), Error> {
        let member = self.connections.member(url).await?;
        // A retry must not queue behind a connection attempt or a DNS query whose packets were dropped.
        let status = member.status().await.inspect_err(|_| self.connections.forget(url))?;
        Ok((member, status))
    }
}
