//! Guards against stale pods: create requests of a previous leader that reach the API server after it has lost its
//! lease.
//!
//! A create request has no precondition, so the API server cannot reject it.
//!
//! Invariants:
//! 1. A job on a volume is created with a scheduling gate. Only the current leader removes it (`jobs::gate`).
//! 2. Each observation deletes gated pods and pods of retired members.
//! 3. A pod is deleted by force only if its member is retired, its grace period has ended, and a quota refuses another
//!    member's pod. The quota `count/pods` counts it for as long as its node is down.

use super::chores::Chore;
use super::observer::KubernetesObserver;
use super::progress::Progress;
use crate::operator::reconciler::runtime::Observer;
use crate::operator::runtime::kubernetes::names::{CLUSTER_UID, MEMBER, Names};
use crate::operator::runtime::kubernetes::objects::claims::{classes, is_unbound, requested_bytes};
use crate::operator::runtime::kubernetes::objects::pods::{is_data_job, is_gated, is_member, node_name, timestamp};
use crate::operator::runtime::kubernetes::record::state_of;
use crate::planner::journal::Shortage;
use crate::planner::state::{Member, NodeState, Scheduling};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use std::collections::BTreeMap;

impl KubernetesObserver {
    pub(crate) fn find_stale_pods(&mut self, pods: &[Pod], claims: &BTreeMap<String, PersistentVolumeClaim>) {
        let shortage = self.record.as_ref().and_then(|record| record.journal.shortage());
        let lacks_pod_quota = shortage == Some(Shortage::PodQuota);
        for pod in pods {
            if !self.is_ours(pod) {
                continue;
            }
            let is_retired = self.is_of_retired_member(pod, claims);
            match &pod.metadata.deletion_timestamp {
                None if is_retired || is_gated(pod) => self.chores.push(Chore::DeletePod(Box::new(pod.clone()))),
                Some(deadline) if is_retired && lacks_pod_quota && timestamp(deadline) < self.now() => {
                    self.chores.push(Chore::ForceDeletePod(Box::new(pod.clone())));
                }
                None | Some(_) => {}
            }
        }
    }

    /// Queues the deletion of restore pods and partly restored claims that no bootstrap or recovery can use any more,
    /// and of unneeded salvage pods. None of them holds the only copy of any data.
    pub(crate) fn find_abandoned_restores(&mut self, pods: &[Pod], claims: &BTreeMap<String, PersistentVolumeClaim>) {
        // Without a stored journal, a restore that is still needed would look abandoned.
        let Some(record) = self.record.as_ref().filter(|record| !record.missing) else {
            return;
        };
        let journal = &record.journal;
        let replacement = journal
            .recovery
            .as_ref()
            .and_then(|decision| decision.from.replacement());

        // If the spec's storage class or size was corrected, the claim is deleted so that the restore starts again on a
        // new one. Unlike an expansion, that works with every class. A bound claim whose restore has not failed is
        // kept, because that attempt may still succeed.
        let storage = &self.render.desired.storage;
        let is_outdated = |claim: &PersistentVolumeClaim| {
            let is_small = requested_bytes(claim).is_some_and(|bytes| bytes < storage.size_bytes);
            let is_idle = is_unbound(claim) || journal.has_failed_to_create(&claim.name_any());
            is_idle && (is_small || !storage.accepts(&classes(claim)))
        };
        let should_continue_restore = |name: &String| {
            let is_initial = journal
                .bootstrap
                .as_ref()
                .is_some_and(|decision| decision.members.contains(name));
            (is_initial || replacement.is_some_and(|new| new.member == *name))
                && !claims.get(name).is_some_and(is_outdated)
        };

        let mut unneeded_salvage_pods = Vec::new();
        for (name, claim) in claims {
            let is_ours = claim.annotations().get(CLUSTER_UID) == Some(&self.render.desired.uid);
            let is_partial = state_of(claim).is_some_and(|state| state.is_partial_restore());
            if is_ours
                && is_partial
                && !should_continue_restore(name)
                && !record.volumes.contains_key(name)
                && claim.metadata.deletion_timestamp.is_none()
            {
                self.chores.push(Chore::DeleteClaim(Box::new(claim.clone())));
            }
            // A salvage pod finds out what can be read from data that the server has refused. It is needed only until
            // its result is recorded.
            let awaits_inspection = record
                .volumes
                .get(name)
                .is_some_and(|volume| volume.state.refused.is_some() && volume.state.salvage.is_none());
            if !awaits_inspection {
                unneeded_salvage_pods.push(Names::work_pod(name, "salvage"));
            }
        }

        for pod in pods
            .iter()
            .filter(|pod| self.is_ours(*pod) && pod.metadata.deletion_timestamp.is_none())
            .collect::<Vec<_>>()
        {
            let is_abandoned_restore = |member: &String| {
                pod.name_any() == Names::work_pod(member, "restore") && !should_continue_restore(member)
            };
            if unneeded_salvage_pods.contains(&pod.name_any())
                || pod.labels().get(MEMBER).is_some_and(is_abandoned_restore)
            {
                self.chores.push(Chore::DeletePod(Box::new(pod.clone())));
            }
        }
    }

    /// Whether a job of the cluster cannot be created or finds no node.
    pub(crate) fn lacks_room_for_job(&self, pods: &[Pod]) -> bool {
        let is_unplaced =
            |pod: &Pod| node_name(pod).is_empty() && matches!(self.job_progress(pod), Progress::Blocked(_));
        let mut jobs = pods.iter().filter(|pod| self.is_ours(*pod) && is_data_job(pod));
        !self.surveys.rejected.is_empty() || jobs.any(is_unplaced)
    }

    /// The pod of a suspended member only guards against a drain. Unless one has started, the recovery matters more.
    pub(crate) fn find_dispensable_pods(&mut self, members: &[Member], pods: &BTreeMap<String, Pod>, lacks_room: bool) {
        let is_dispensable = |member: &&Member| member.is_suspended && member.node.scheduling != Scheduling::Cordoned;
        let members = members.iter().filter(is_dispensable);
        self.dispensable_pods = members.filter_map(|member| pods.get(&member.name).cloned()).collect();
        if lacks_room {
            let pods = self.dispensable_pods.iter().cloned();
            self.chores.extend(pods.map(|pod| Chore::DeletePod(Box::new(pod))));
        }
    }

    /// Kubernetes removes the pods of a node that is out of service only once they are terminating, and a taint with
    /// the effect `NoSchedule` evicts none. The member starts again when its pod is gone.
    pub(crate) fn find_pods_out_of_service(&mut self, members: &[Member], pods: &BTreeMap<String, Pod>) {
        if self.render.desired.paused && self.render.desired.deleting.is_none() {
            return;
        }
        let stopped = members
            .iter()
            .filter(|member| member.node.state == NodeState::OutOfService);
        let pods = stopped.filter_map(|member| pods.get(&member.name));
        let left = pods.filter(|pod| pod.metadata.deletion_timestamp.is_none() && !node_name(pod).is_empty());
        self.chores
            .extend(left.map(|pod| Chore::DeletePod(Box::new(pod.clone()))));
    }

    fn is_of_retired_member(&self, pod: &Pod, claims: &BTreeMap<String, PersistentVolumeClaim>) -> bool {
        if !is_member(pod) {
            return false;
        }
        let name = pod.name_any();
        match self.recorded_volume(&name) {
            Some(volume) => volume.state.retired.is_some(),
            // A scheduled pod is kept: the record may be lost, and its claim may lack the labels.
            None => !claims.contains_key(&name) && pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_none()),
        }
    }
}
