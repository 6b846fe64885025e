//! The nodes, PersistentVolumes and StorageClasses that a cluster uses. They change rarely, so live reads are reused
//! for a while.
//!
//! Invariant: without permission to read them nothing is assumed lost, and the status says what is missing.

use super::admitted::Additions;
use super::observer::KubernetesObserver;
use crate::api::parts::PodSpec;
use crate::operator::reconciler::runtime::Observer;
use crate::operator::runtime::kubernetes::api_client::cache::Key;
use crate::operator::runtime::kubernetes::api_client::watched::trim_node;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::{HOSTNAME, ZONE};
use crate::operator::runtime::kubernetes::objects::pods::{creation_time, timestamp};
use crate::operator::runtime::kubernetes::objects::scheduling;
use crate::planner::Timestamp;
use crate::planner::state::{self, Member, NodeState, Scheduling, Topology};
use crate::planner::step::StartMode;
use crate::system::clock::{self, Instant};
use k8s_openapi::api::core::v1::{
    Node, NodeCondition, NodeSelectorRequirement, PersistentVolume, PersistentVolumeClaim, Pod, Toleration,
};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt;
use kube::api::ListParams;
use kube::core::PartialObjectMeta;
use mutant::Bug;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The state of a node, and a StorageClass that does not exist, are read again after this long.
const NODE_INTERVAL: Duration = Duration::from_secs(3);
/// Without a watch, the nodes are listed again after this long, unless a member has to leave its node.
const LIST_INTERVAL: Duration = Duration::from_secs(60);
/// An administrator's statement that all pods of a node are stopped.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

type Selector = BTreeMap<String, String>;

#[derive(Debug, Default)]
pub struct NodeCache {
    nodes: BTreeMap<String, (state::Node, Instant)>,
    /// States that the current observation took from the watch cache.
    pub(crate) unconfirmed: BTreeMap<String, state::Node>,
    /// By the name of the PersistentVolume.
    bindings: BTreeMap<String, Binding>,
    /// The last list of all nodes and its time, if they are not watched.
    listed: Option<(Option<Vec<Arc<Node>>>, Instant)>,
    /// Whether a StorageClass exists, and when it was read.
    classes: BTreeMap<String, (bool, Instant)>,
    /// As of the last observation.
    pub(super) admitted: Additions,
    /// What a dry run has last shown, and when.
    present_selector: Option<(Option<Selector>, Instant)>,
    /// Why something cannot be read.
    pub error: Option<ReadError>,
}

/// Where a volume can be used.
#[derive(Debug, Clone, Default)]
pub(crate) struct Binding {
    pub topology: Topology,
    /// Its only node, if it has one.
    pub host: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("cannot read Node {name}, so lost nodes cannot be detected: {source}")]
    Node { name: String, source: Failure },
    #[error("cannot read PersistentVolume {name} and its nodes, so volumes on lost nodes cannot be detected: {source}")]
    Volume { name: String, source: Failure },
}

impl KubernetesObserver {
    /// Why a claim cannot be bound, if its owner must act. The scheduler does not report it.
    pub(crate) async fn why_unbound(&mut self, claim: &PersistentVolumeClaim) -> Option<String> {
        let class = claim.spec.as_ref()?.storage_class_name.clone();
        let Some(class) = class.filter(|class| !class.is_empty()) else {
            return Some("there is no default StorageClass: name one in spec.storage.storageClassName".to_owned());
        };
        let exists = match self.nodes.classes.get(&class) {
            Some((exists, read)) if *exists || clock::since(*read) < NODE_INTERVAL => *exists,
            _ => {
                let found = self.reader.all::<StorageClass>().get_metadata_opt(&class).await;
                let found = found.inspect_err(|error| tracing::debug!(class, %error, "cannot read a StorageClass"));
                let exists = found.ok()?.is_some();
                self.nodes.classes.insert(class.clone(), (exists, clock::now()));
                exists
            }
        };
        (!exists).then(|| {
            format!(
                "StorageClass {class:?} does not exist: create it, or name another in spec.storage.storageClassName"
            )
        })
    }

    /// Returns where a claim's PersistentVolume can be used: anywhere (the default, also while there is no volume), in
    /// one zone, or on one node.
    pub(crate) async fn binding(&mut self, claim: &PersistentVolumeClaim) -> Binding {
        let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.clone());
        let Some(name) = name.filter(|name| !name.is_empty()) else {
            return Binding::default();
        };
        if let Some(known) = self.nodes.bindings.get(&name) {
            return known.clone();
        }

        match self.read_binding(&name).await {
            Ok(Some(binding)) => {
                self.nodes.error = None;
                self.nodes.bindings.insert(name, binding.clone());
                binding
            }
            Ok(None) => Binding::default(),
            Err(error) => {
                // The planner blocks drains while the topology is `Unknown`, because the data might be on the node. A
                // missing permission is not transient, so it would block them forever.
                let is_forbidden = matches!(&error, kube::Error::Api(status) if status.code == 403);
                self.nodes.error = Some(ReadError::Volume {
                    name,
                    source: error.into(),
                });
                Binding {
                    topology: if is_forbidden {
                        Topology::Anywhere
                    } else {
                        Topology::Unknown
                    },
                    host: None,
                }
            }
        }
    }

    /// `None` if there is no such volume.
    async fn read_binding(&self, name: &str) -> Result<Option<Binding>, kube::Error> {
        let volumes = self.reader.all::<PersistentVolume>();
        let Some(volume) = volumes.get_opt(name).await? else {
            return Ok(None);
        };
        let nodes = self.reader.all::<Node>();
        for (key, value) in required_labels(&volume) {
            if ["metadata.name", HOSTNAME].contains(&key.as_str())
                || names_nodes(
                    &key,
                    &nodes.list_metadata(&ListParams::default().labels(&key)).await?.items,
                )
            {
                return Ok(Some(Binding {
                    topology: Topology::Node,
                    host: Some(value),
                }));
            }
        }
        let affinity = volume.spec.and_then(|spec| spec.node_affinity?.required);
        Ok(Some(Binding {
            topology: affinity.map_or(Topology::Anywhere, |_| Topology::Zone),
            host: None,
        }))
    }

    /// What a pod of a recovery must tolerate to reach the node of a member's volume. Nothing if drains do not wait for
    /// such volumes, because the node is then meant to be left alone until it returns.
    pub(crate) async fn tolerations_for_recovery(&self, member: &str) -> Result<Vec<Toleration>, Failure> {
        if !self.holds_drains() {
            return Ok(Vec::new());
        }
        match self.bound_node(member).await? {
            Some(node) => self.tolerations_to_return(&node).await,
            None => Ok(Vec::new()),
        }
    }

    /// What a member must tolerate to return to its node, whatever its volume is.
    async fn tolerations_for_fence(&self, member: &str) -> Result<Vec<Toleration>, Failure> {
        let last_node = self.recorded_volume(member).and_then(|volume| volume.node.clone());
        let Some(node) = self.bound_node(member).await?.or(last_node) else {
            return Ok(Vec::new());
        };
        match self.tolerations_to_return(&node).await {
            // An operator that is limited to some namespaces may not read nodes.
            Err(Failure::Api(kube::Error::Api(status))) if status.code == 403 => Ok(Vec::new()),
            result => result,
        }
    }

    /// The next pod of a member. It may return to a node that was cordoned or tainted since, if it has the data of a
    /// recovery, or if a deletion restarts it to close it to clients, or to open it again.
    pub(crate) async fn next_pod(&self, member: &str, start: &StartMode) -> Result<Pod, Failure> {
        let volume = self.recorded_volume(member);
        let has_fence = self
            .record
            .as_ref()
            .is_some_and(|record| record.journal.fence.is_some());
        let tolerations = if *start == StartMode::Fenced || has_fence {
            self.tolerations_for_fence(member).await?
        } else if volume.is_some_and(|volume| volume.state.recovering.is_some()) {
            self.tolerations_for_recovery(member).await?
        } else {
            Vec::new()
        };

        let mut pod = self.render.pod(member, start);
        let spec = pod.spec.get_or_insert_default();
        spec.tolerations.get_or_insert_default().extend(tolerations);
        Ok(pod)
    }

    /// Whether the members' pods keep a drain from removing a node with its volumes.
    pub(crate) fn holds_drains(&self) -> bool {
        let desired = &self.render.desired;
        desired.disruption_budget && desired.repair.leaves_cordoned_nodes
    }

    /// The only node on which a member's volume can be used, as of the last observation.
    async fn bound_node(&self, member: &str) -> Result<Option<String>, Failure> {
        let claim = self.api::<PersistentVolumeClaim>().get_opt(member).await?;
        let volume = claim.and_then(|claim| claim.spec?.volume_name);
        Ok(volume.and_then(|name| self.nodes.bindings.get(&name)?.host.clone()))
    }

    async fn tolerations_to_return(&self, node: &str) -> Result<Vec<Toleration>, Failure> {
        let node = self.node(node).await?;
        Ok(node.as_ref().map(scheduling::tolerations_to_return).unwrap_or_default())
    }

    /// The template by which nodes are judged: that of the spec, with the tolerations that admission adds.
    fn placement(&self) -> PodSpec {
        let mut template = self.render.pod_template().spec.unwrap_or_default();
        if !mutant::planted(Bug::JudgeNodesByTemplate) {
            template.tolerations.extend_from_slice(&self.nodes.admitted.tolerations);
        }
        template
    }

    /// Whether no kubelet on this node would confirm the end of a pod.
    pub(crate) async fn is_silent(&mut self, node: &str) -> bool {
        let at = self.now();
        !node.is_empty() && self.observe_node(node, at).await.state != NodeState::Ready
    }

    /// Lists the nodes that the spec allows for members, including those that are down, cordoned or full. Returns
    /// `None` if they cannot be listed, or if no member has a reason to move.
    pub(crate) async fn eligible_nodes(&mut self, members: &[Member]) -> Option<Vec<state::Node>> {
        let placed = || {
            members
                .iter()
                .map(|member| &member.node)
                .filter(|node| !node.name.is_empty())
        };
        let domains: BTreeSet<&String> = placed().map(|node| node.zone.as_ref().unwrap_or(&node.name)).collect();
        let may_have_to_leave = placed().any(|node| node.scheduling != Scheduling::Allowed);
        // Other nodes matter only if members share a zone or a node, or if one has to leave its node.
        if domains.len() == placed().count() && !may_have_to_leave {
            return None;
        }

        // A drain waits only briefly for room, so it needs a more recent list.
        let max_age = if may_have_to_leave {
            NODE_INTERVAL
        } else {
            LIST_INTERVAL
        };
        let nodes = self.all_nodes(max_age).await?;

        let nodes = || nodes.iter().map(Arc::as_ref);
        let is_occupied = |node: &&Node| placed().any(|own| Some(&own.name) == node.metadata.name.as_ref());
        let occupied: Vec<&Node> = nodes().filter(is_occupied).collect();
        let at = self.now();
        let eligible = |template: &PodSpec| -> Vec<state::Node> {
            let eligible = nodes().filter(|node| scheduling::is_eligible(node, template, &occupied));
            let described = eligible.map(|node| {
                let mut described = describe(&node.name_any(), Some(node), template, at);
                // A taint such as that for disk pressure keeps new pods away too.
                if !scheduling::admits(node, template) {
                    described.scheduling = Scheduling::Cordoned;
                }
                described
            });
            described.collect()
        };

        // An added selector is no evidence against a member's own node, but a new member is likely to get it too.
        let mut template = self.placement();
        let selector = std::mem::replace(&mut template.node_selector, self.nodes.admitted.node_selector.clone());
        template.node_selector.extend(selector);
        let selected = eligible(&template);

        // Admission may select other nodes by now, and a drain must not evict a member that could have a successor.
        let is_free = |node: &state::Node| node.is_usable() && placed().all(|own| own.name != node.name);
        if may_have_to_leave
            && !selected.iter().any(is_free)
            && let Some(selector) = self.present_selector(&members.first()?.name).await
        {
            template.node_selector = selector;
            return Some(eligible(&template));
        }
        Some(selected)
    }

    /// The node selector that a pod of this member would get now. `None` if admission has added none to the pods, or
    /// if a dry run fails.
    async fn present_selector(&mut self, member: &str) -> Option<Selector> {
        if self.nodes.admitted.node_selector.is_empty() {
            return None;
        }
        if let Some((selector, read)) = &self.nodes.present_selector
            && clock::since(*read) < LIST_INTERVAL
        {
            return selector.clone();
        }

        let mut probe = self.render.pod(member, &StartMode::Resume);
        probe.metadata.name = Some(format!("{member}-probe"));
        let admitted = self.reader.admitted(&probe).await;
        let admitted = admitted.inspect_err(|error| tracing::debug!(%error, "cannot create a pod in a dry run"));
        let selector = admitted
            .ok()
            .map(|pod| pod.spec.and_then(|spec| spec.node_selector).unwrap_or_default());
        self.nodes.present_selector = Some((selector.clone(), clock::now()));
        selector
    }

    /// All nodes, from the watch cache if there is one. `None` if they cannot be listed.
    pub(crate) async fn all_nodes(&mut self, max_age: Duration) -> Option<Vec<Arc<Node>>> {
        if self.watched.nodes.is_synced() {
            self.nodes.listed = None;
            return Some(self.watched.nodes.all());
        }
        if let Some((nodes, at)) = &self.nodes.listed
            && clock::since(*at) < max_age
        {
            return nodes.clone();
        }
        let listed = self.reader.all::<Node>().list(&ListParams::default()).await;
        let listed = listed
            .inspect_err(|error| tracing::debug!(%error, "cannot list nodes"))
            .ok();
        let nodes = listed.map(|nodes| nodes.into_iter().map(trim_node).map(Arc::new).collect());
        self.nodes.listed = Some((nodes.clone(), clock::now()));
        nodes
    }

    fn uses_cached_nodes(&self) -> bool {
        self.source.is_cached() && self.watched.nodes.is_synced()
    }

    /// Whether the API server reports the states that the last observation took from the watch cache.
    pub(crate) async fn confirm_nodes(&mut self) -> bool {
        let at = self.now();
        for (name, cached) in std::mem::take(&mut self.nodes.unconfirmed) {
            if self.observe_node(&name, at).await != cached {
                return false;
            }
        }
        true
    }

    /// What is known of the node with this name. One that cannot be read counts as ready.
    pub(crate) async fn observe_node(&mut self, name: &str, at: Timestamp) -> state::Node {
        if name.is_empty() {
            return state::Node::default();
        }

        let template = self.placement();
        let describe = |node: Option<&Node>| describe(name, node, &template, at);
        if self.uses_cached_nodes() {
            let node = describe(self.cached_node(name).as_deref());
            // `confirm_nodes` compares this state with the API server's before anything is changed.
            self.nodes.unconfirmed.insert(name.to_owned(), node.clone());
            // Nodes are readable again. An error about a PersistentVolume may still apply.
            self.nodes
                .error
                .take_if(|error| matches!(error, ReadError::Node { .. }));
            return node;
        }

        // A recent live read is reused unless the watch cache contradicts it.
        if let Some((node, seen)) = self.nodes.nodes.get(name)
            && clock::since(*seen) < NODE_INTERVAL
            && (!self.watched.nodes.is_synced() || describe(self.cached_node(name).as_deref()) == *node)
        {
            return node.clone();
        }

        let node = match self.node(name).await {
            Ok(found) => {
                self.nodes.error = None;
                describe(found.as_ref())
            }
            Err(error) => {
                self.nodes.error = Some(ReadError::Node {
                    name: name.to_owned(),
                    source: error.into(),
                });
                state::Node {
                    name: name.to_owned(),
                    ..state::Node::default()
                }
            }
        };
        self.nodes.nodes.insert(name.to_owned(), (node.clone(), clock::now()));
        node
    }

    /// The node with this name or, as volumes name them, with this host name.
    pub(crate) async fn node(&self, name: &str) -> Result<Option<Node>, kube::Error> {
        let nodes = self.reader.all::<Node>();
        if let Some(node) = nodes.get_opt(name).await? {
            return Ok(Some(node));
        }
        let by_host = ListParams::default().labels(&format!("{HOSTNAME}={name}"));
        Ok(nodes.list(&by_host).await?.into_iter().next())
    }

    /// As [`KubernetesObserver::node`], from the watch cache.
    fn cached_node(&self, name: &str) -> Option<Arc<Node>> {
        let nodes = &self.watched.nodes;
        let has_host_name = |node: &Node| node.labels().get(HOSTNAME).is_some_and(|host| host == name);
        (nodes.get(&Key::new("", name))).or_else(|| nodes.filter(None, has_host_name).into_iter().next())
    }
}

/// The labels that a node must have to use the volume, where one value is possible.
fn required_labels(volume: &PersistentVolume) -> BTreeMap<String, String> {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref());
    let Some(required) = affinity.and_then(|affinity| affinity.required.as_ref()) else {
        return BTreeMap::new();
    };
    // A node has to match one of the terms: only what all of them require is required.
    let terms = required.node_selector_terms.iter().map(|term| {
        let all = term.match_fields.iter().chain(&term.match_expressions).flatten();
        let only = |one: &NodeSelectorRequirement| match one.values.as_deref() {
            Some([value]) if one.operator == "In" => Some((one.key.clone(), value.clone())),
            _ => None,
        };
        all.filter_map(only).collect::<BTreeSet<_>>()
    });
    let common = terms.reduce(|a, b| a.intersection(&b).cloned().collect());
    common.unwrap_or_default().into_iter().collect()
}

/// Whether a label identifies nodes, as those of many drivers for local volumes do. A label of zones does not, even if
/// each has one node.
fn names_nodes(key: &str, labelled: &[PartialObjectMeta<Node>]) -> bool {
    let is_name = |node: &PartialObjectMeta<Node>| {
        let value = node.labels().get(key);
        value == Some(&node.name_any()) || value == node.labels().get(HOSTNAME)
    };
    !labelled.is_empty() && labelled.iter().all(is_name)
}

fn describe(name: &str, node: Option<&Node>, template: &PodSpec, at: Timestamp) -> state::Node {
    let ready_since = node.and_then(|node| ready_condition(node)?.last_transition_time.as_ref());
    state::Node {
        name: name.to_owned(),
        zone: node
            .and_then(|node| node.labels().get(ZONE))
            .filter(|zone| !zone.is_empty())
            .cloned(),
        state: node.map_or(NodeState::Deleted, |node| state_of(node, at)),
        ready_since: ready_since.map(timestamp).unwrap_or_default(),
        scheduling: node.map_or(Scheduling::Allowed, |node| scheduling::of_node(node, template)),
    }
}

fn ready_condition(node: &Node) -> Option<&NodeCondition> {
    let mut conditions = node.status.as_ref()?.conditions.iter().flatten();
    conditions.find(|condition| condition.type_ == "Ready")
}

pub(crate) fn is_ready(node: &Node, at: Timestamp) -> bool {
    state_of(node, at) == NodeState::Ready
}

pub(super) fn state_of(node: &Node, at: Timestamp) -> NodeState {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    match ready_condition(node) {
        // Its kubelet runs, so its pods may too, whatever a taint says.
        Some(ready) if ready.status == "True" => NodeState::Ready,
        _ if taints.any(|taint| taint.key == OUT_OF_SERVICE) => NodeState::OutOfService,
        Some(ready) => NodeState::NotReady(ready.last_transition_time.as_ref().map_or(at, timestamp)),
        None => NodeState::NotReady(creation_time(node)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_what_binds_a_volume_to_a_node() {
        let labels = |terms: &str| {
            let text = format!("spec: {{nodeAffinity: {{required: {{nodeSelectorTerms: {terms}}}}}}}");
            let volume: PersistentVolume = serde_yaml::from_str(&text).unwrap();
            let labels = required_labels(&volume).into_iter();
            labels.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>()
        };
        let n1 = "{key: kubernetes.io/hostname, operator: In, values: [n1]}";
        assert_eq!(
            labels(&format!("[{{matchExpressions: [{n1}]}}]")),
            ["kubernetes.io/hostname=n1"]
        );
        assert!(labels(&format!("[{{matchExpressions: [{n1}]}}, {{matchExpressions: []}}]")).is_empty());
        assert!(labels("[{matchExpressions: [{key: a, operator: In, values: [b, c]}]}]").is_empty());
        assert!(required_labels(&PersistentVolume::default()).is_empty());
    }

    #[test]
    fn zones_are_not_nodes() {
        let nodes: Vec<PartialObjectMeta<Node>> = ["n1", "n2"]
            .map(|name| {
                let text =
                    format!("metadata: {{name: {name}, labels: {{topology.topolvm.io/node: {name}, zone: z-{name}}}}}");
                serde_yaml::from_str(&text).unwrap()
            })
            .into();
        assert!(names_nodes("topology.topolvm.io/node", &nodes));
        assert!(!names_nodes("zone", &nodes));
        assert!(!names_nodes("zone", &[]));
    }
}
