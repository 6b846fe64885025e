//! Whether a cluster has recovered from its faults.

use replica::state_machine::membership::Member as ClusterMember;

use super::World;
use crate::client::REPLIES_AFTER_FAULTS;

impl World {
    /// Returns what keeps the cluster from being healthy, if anything.
    pub(super) fn unhealthy_reason(&self) -> Option<String> {
        let members = self.cluster_members();
        if members.len() != self.desired_members() || members.iter().any(|member| member.is_learner) {
            return Some(format!(
                "{} members, {} expected",
                members.len(),
                self.desired_members()
            ));
        }
        if let Some(member) = members.iter().find(|member| self.liveness.retired.contains(&member.id)) {
            return Some(format!("{} is still a member", self.name(member.id)));
        }
        if !self.oracle.model.full.is_empty() {
            return Some("the cluster is out of space".into());
        }

        let mut leader = None;
        for member in &self.serving_members() {
            let name = || self.name(member.id);
            let Some(process) = self.members.get(&member.id).and_then(|member| member.process.as_ref()) else {
                return Some(format!("{} is not running", name()));
            };
            let replica = &process.replica;
            if replica.leader() == 0 {
                return Some(format!("{} has no leader", name()));
            }
            if let Some(stall) = replica.backlogs().stall() {
                return Some(format!("{} reports a stall: {stall:?}", name()));
            }
            if *leader.get_or_insert(replica.leader()) != replica.leader() {
                return Some("members follow different leaders".into());
            }
            if replica.applied() < self.oracle.last_index() {
                return Some(format!(
                    "{} has applied {} of {} entries",
                    name(),
                    replica.applied(),
                    self.oracle.last_index()
                ));
            }
        }

        for (n, client) in self.clients.iter().enumerate() {
            if client.replies_after_faults < REPLIES_AFTER_FAULTS {
                return Some(format!("client {n} gets no replies"));
            }
        }
        self.watchers
            .iter()
            .find_map(|watcher| watcher.behind_reason(&self.oracle.model))
    }

    /// Whether elections may fail forever, as in etcd, because a voter does not know of a promotion.
    ///
    /// If it is its own, it does not campaign, but may have entries that the others lack. If it is another member's, it
    /// does not request that member's vote, and without pre-vote each of the two may campaign in terms that the other
    /// never hears of.
    pub(super) fn cannot_elect(&self) -> bool {
        let members = self.cluster_members();
        let voters = || members.iter().filter(|member| !member.is_learner);
        let is_unaware = |member: &ClusterMember| {
            let process = self.members.get(&member.id).and_then(|member| member.process.as_ref());
            process.is_some_and(|process| {
                let known = process.replica.node().conf_state().voters;
                voters().any(|other| (other.id == member.id || !self.config.pre_vote) && !known.contains(&other.id))
            })
        };
        self.leader().is_none() && voters().any(is_unaware)
    }
}
