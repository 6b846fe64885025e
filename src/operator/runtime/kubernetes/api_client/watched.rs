//! The watch caches that all clusters share, and the parts of each object that they keep.
//!
//! Invariants:
//! 1. Pods, claims and nodes are cached with the fields that an observation uses. Live reads are trimmed by the same
//!    functions, so an observation gives the same result from either source.
//! 2. Of other kinds only the resource version is cached. It shows whether a copy that a cluster has read is still
//!    current.
//! 3. Without watches, as in a preview, no cache is synced and nothing is read from them.

use super::cache::{Cache, Key};
use crate::api::status::ClusterPhase;
use crate::api::{EtcdBackup, EtcdCluster};
use crate::operator::runtime::kubernetes::names::CLUSTER;
use crate::operator::runtime::kubernetes::objects::pods;
use crate::system::clock::{self, Instant};
use k8s_openapi::api::core::v1::{
    ConfigMap, Container, Node, NodeCondition, NodeSpec, NodeStatus, PersistentVolumeClaim, Pod, PodSpec, Secret,
    Service,
};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::{Resource, ResourceExt};
use std::collections::BTreeMap;
use std::time::Duration;

/// The label of the objects that the operator creates and watches.
pub const OWNED: (&str, &str) = ("app.kubernetes.io/managed-by", "quorate");
/// An object that is not watched is read again after this long.
pub const RESYNC_INTERVAL: Duration = Duration::from_secs(300);

/// The name of the cluster in an object's label.
pub type Owner = Option<String>;

/// Clones share their content.
#[derive(Debug, Clone)]
pub struct Watched {
    pub pods: Cache<Pod>,
    pub claims: Cache<PersistentVolumeClaim>,
    pub nodes: Cache<Node>,
    /// Whether each PersistentVolume is marked for deletion.
    pub terminating_volumes: Cache<bool>,
    /// By kind.
    versions: std::sync::Arc<BTreeMap<String, Cache<Owner>>>,
}

impl Default for Watched {
    fn default() -> Watched {
        let kinds = [
            Secret::kind(&()),
            ConfigMap::kind(&()),
            Service::kind(&()),
            PodDisruptionBudget::kind(&()),
            NetworkPolicy::kind(&()),
        ];
        let versions = BTreeMap::from(kinds.map(|kind| (kind.into_owned(), Cache::default())));
        Watched {
            pods: Cache::with_owners(|pod| pod.labels().get(CLUSTER).map(String::as_str), owning_backup),
            claims: Cache::indexed(|claim| claim.labels().get(CLUSTER).map(String::as_str)),
            nodes: Cache::default(),
            terminating_volumes: Cache::default(),
            versions: versions.into(),
        }
    }
}

impl Watched {
    /// The cache with the resource versions of a kind. For a kind that is not watched, it is never synced.
    pub fn versions<K: Resource<DynamicType = ()>>(&self) -> Cache<Owner> {
        self.versions.get(K::kind(&()).as_ref()).cloned().unwrap_or_default()
    }

    /// A deletion cannot be withdrawn, so a stale cache can only miss one.
    pub(crate) fn is_volume_terminating(&self, claim: &PersistentVolumeClaim) -> bool {
        let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_ref());
        name.and_then(|name| self.terminating_volumes.get(&Key::new("", name)))
            .is_some_and(|is_terminating| *is_terminating)
    }

    /// Whether an owned object still has the resource version that was read at `read`. `None`: it did not exist.
    pub(crate) fn is_unchanged<K>(&self, key: &Key, version: Option<&str>, read: Instant) -> bool
    where
        K: Resource<DynamicType = ()>,
    {
        let versions = self.versions::<K>();
        if versions.is_synced() {
            versions.version(key).as_deref() == version
        } else {
            clock::since(read) < RESYNC_INTERVAL
        }
    }

    /// Whether a cluster that should serve has lost its quorum or a member, by its status or by changes since it was
    /// published.
    pub fn needs_repair(&self, cluster: &EtcdCluster) -> bool {
        let Some(status) = cluster.status.as_ref().filter(|status| status.cluster_id.is_some()) else {
            return false;
        };
        if matches!(
            status.phase(),
            Some(ClusterPhase::Paused | ClusterPhase::Hibernating | ClusterPhase::Deleting)
        ) {
            return false;
        }
        let namespace = cluster.namespace().unwrap_or_default();
        let serves = |member: &str| {
            let key = Key::new(&namespace, member);
            let claim = self.claims.get(&key);
            self.pods.get(&key).is_some_and(|pod| pods::in_service(&pod))
                && claim.is_some_and(|claim| claim.metadata.deletion_timestamp.is_none())
        };
        let mut own = status.members.iter().filter(|member| member.client_url.is_none());
        let desired = if cluster.spec.external.is_some() {
            1
        } else {
            cluster.spec.replicas
        };
        status.ready_replicas < status.replicas.max(desired) || own.any(|member| !serves(&member.name))
    }
}

/// The name of the `EtcdBackup` for which a pod runs a job.
pub fn owning_backup(pod: &Pod) -> Option<&str> {
    let mut owners = pod.owner_references().iter();
    Some(&owners.find(|owner| owner.kind == EtcdBackup::kind(&()))?.name)
}

/// Whether the watches select this object.
pub(crate) fn is_watched(object: &impl ResourceExt) -> bool {
    object.labels().get(OWNED.0).is_some_and(|value| value == OWNED.1)
}

/// Removes the field managers, which are often larger than the rest of an object.
pub fn trim<K: Resource>(mut object: K) -> K {
    object.meta_mut().managed_fields = None;
    object
}

/// Of the spec, keeps the node and what selects it, the deadline, the scheduling gates, which init containers are sidecars,
/// and the images of a suspended member.
pub fn trim_pod(mut pod: Pod) -> Pod {
    let init_container = |container: &Container| Container {
        name: container.name.clone(),
        restart_policy: container.restart_policy.clone(),
        ..Container::default()
    };
    let image = |container: &Container| Container {
        name: container.name.clone(),
        image: container.image.clone(),
        ..Container::default()
    };
    let needs_images = pod.annotations().contains_key(crate::api::keys::SUSPENDED);
    pod.spec = pod.spec.map(|spec| PodSpec {
        containers: spec.containers.iter().filter(|_| needs_images).map(image).collect(),
        node_name: spec.node_name,
        node_selector: spec.node_selector,
        tolerations: spec.tolerations,
        active_deadline_seconds: spec.active_deadline_seconds,
        scheduling_gates: spec.scheduling_gates,
        init_containers: spec.init_containers.map(|all| all.iter().map(init_container).collect()),
        ..PodSpec::default()
    });
    trim(pod)
}

/// Keeps labels, taints and readiness. A heartbeat changes none of them.
pub fn trim_node(mut node: Node) -> Node {
    let conditions = node.status.and_then(|status| status.conditions).unwrap_or_default();
    let ready = conditions.into_iter().find(|condition| condition.type_ == "Ready");
    let ready = ready.map(|ready| NodeCondition {
        last_heartbeat_time: None,
        ..ready
    });
    node.status = Some(NodeStatus {
        conditions: ready.map(|ready| vec![ready]),
        ..NodeStatus::default()
    });
    node.spec = node.spec.map(|spec| NodeSpec {
        taints: spec.taints,
        unschedulable: spec.unschedulable,
        ..NodeSpec::default()
    });
    node.metadata.annotations = None;
    trim(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(status: &str) -> EtcdCluster {
        let member = "{name: a, role: Voter, health: Healthy, healthSince: x, observedAt: x}";
        let yaml = format!(
            "{{apiVersion: quorate.dev/v1alpha1, kind: EtcdCluster, metadata: {{name: db, namespace: n}}, spec: \
             {{replicas: 1}}, status: {{replicas: 1, members: [{member}], {status}}}}}"
        );
        serde_yaml::from_str(&yaml).unwrap()
    }

    #[test]
    fn only_a_cluster_that_should_serve_needs_repair() {
        let watched = Watched::default();
        let metadata = "metadata: {name: a, namespace: n}";
        let pod = format!("{{{metadata}, status: {{conditions: [{{type: Ready, status: 'True'}}]}}}}");
        watched.pods.put(serde_yaml::from_str(&pod).unwrap());
        watched.claims.put(serde_yaml::from_str(metadata).unwrap());
        let healthy = cluster("phase: Running, clusterID: a1, readyReplicas: 1");
        assert!(!watched.needs_repair(&healthy));
        assert!(watched.needs_repair(&cluster("phase: QuorumLost, clusterID: a1, readyReplicas: 0")));
        assert!(!watched.needs_repair(&cluster("phase: Paused, clusterID: a1, readyReplicas: 0")));
        assert!(!watched.needs_repair(&cluster("phase: Bootstrapping, readyReplicas: 0")));
        watched.pods.remove(&Key::new("n", "a"));
        assert!(
            watched.needs_repair(&healthy),
            "the pod is gone, and the status does not show it yet"
        );
    }
}
