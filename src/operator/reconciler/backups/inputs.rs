//! The cluster information that a backup job needs. Both runtimes derive it here from the published status.

use crate::api::status::{ClusterPhase, EtcdClusterStatus};
use crate::planner::backup::Provenance;
use crate::planner::resolver::{Identity, Link};
use crate::planner::{ClusterId, Timestamp};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct JobInputs {
    pub cluster_id: Option<ClusterId>,
    /// The UID and the creation of the EtcdCluster, unless the cluster's data is older than its object.
    pub cluster_uid: Option<String>,
    pub created: Option<Timestamp>,
    pub restored: Option<Provenance>,
    /// See [`crate::backup::jobs::run::SourceCluster::undecided`].
    pub undecided: Vec<u64>,
    /// The names of the members that may provide a snapshot.
    pub voters: Vec<String>,
    /// The cluster is being deleted, and waits for its last writes to be stored.
    pub is_deleting: bool,
    pub is_hibernating: bool,
    /// Those of `voters` that listen on the fence's port. Only the runtime knows them.
    pub fenced: Vec<String>,
}

impl JobInputs {
    /// `created` is [`crate::api::convert::lineage_start`] of the cluster.
    pub fn new(status: &EtcdClusterStatus, uid: &str, created: Option<Timestamp>) -> JobInputs {
        let voters = status.members.iter().filter(|member| member.is_healthy_voter());
        let undecided = status
            .disputed_members
            .iter()
            .filter_map(|id| u64::from_str_radix(id, 16).ok());
        JobInputs {
            cluster_id: status.cluster_id.as_deref().and_then(ClusterId::parse),
            cluster_uid: created.map(|_| uid.to_owned()),
            created,
            restored: status.restored.clone(),
            undecided: undecided.collect(),
            voters: voters.map(|member| member.name.clone()).collect(),
            is_deleting: status.phase == Some(ClusterPhase::Deleting.to_string()),
            is_hibernating: status.phase() == Some(ClusterPhase::Hibernating),
            fenced: Vec::new(),
        }
    }

    /// See [`crate::backup::Manifest::parent`].
    pub fn parent(&self) -> Option<String> {
        Some(self.restored.as_ref()?.parent()?.encode())
    }

    /// The status has only the last link, and not its time. The stores have the rest.
    pub fn identity(&self) -> Option<Identity> {
        let cluster_id = self.cluster_id?;
        let parent = self.restored.as_ref().and_then(Provenance::parent);
        Some(Identity {
            cluster_id,
            uid: self.cluster_uid.clone(),
            links: Vec::from_iter(parent.map(|parent| Link {
                cluster_id,
                parent,
                at: None,
            })),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disputed_members_reach_the_job_without_the_journal() {
        let status = serde_yaml::from_str("{clusterID: c1, disputedMembers: [a1, ff]}").unwrap();
        let inputs = JobInputs::new(&status, "uid", Some(Timestamp(1)));
        assert_eq!(
            (inputs.cluster_id, inputs.undecided),
            (Some(ClusterId(0xc1)), vec![0xa1, 0xff])
        );
    }
}
