//! Collects evidence that the next pod of a member can be created and scheduled, before its current one is stopped.
//!
//! Invariant: an error is never such evidence. The member keeps running, and the failure says why.

use super::references;
use crate::api::parts;
use crate::operator::reconciler::runtime::Observer;
use crate::operator::runtime::kubernetes::api_client::writer::Writer;
use crate::operator::runtime::kubernetes::api_client::{admission, apply};
use crate::operator::runtime::kubernetes::failure::{Failure, Veto};
use crate::operator::runtime::kubernetes::objects::resources::{self, with_defaults};
use crate::operator::runtime::kubernetes::objects::{containers, pods, quota, scheduling};
use crate::operator::runtime::kubernetes::observation::nodes;
use crate::operator::runtime::kubernetes::observation::observer::KubernetesObserver;
use crate::planner::state::Topology;
use crate::planner::step::StartMode;
use k8s_openapi::api::core::v1::{
    LimitRange, Node, PersistentVolumeClaim, Pod, PodSpec, ResourceQuota, ResourceRequirements,
};
use kube::ResourceExt;
use kube::api::{ListParams, PostParams};
use mutant::Bug;

/// Of the nodes that match a pod, only this many are searched for room.
const NODES_MAX: usize = 50;

/// The next pod of a member, with what admission is known to add, such as the node selector of a RuntimeClass.
pub(crate) struct Admitted {
    /// Those of the member's container.
    pub resources: ResourceRequirements,
    pub pod: PodSpec,
    /// A new RuntimeClass whose additions are missing, because a full quota has ended the dry run.
    pub unknown_class: Option<String>,
}

/// Checks the next pods of one cluster's members. Its only writes are dry runs.
pub(crate) struct Preflight<'a> {
    pub observer: &'a mut KubernetesObserver,
    pub writer: &'a Writer,
}

impl Preflight<'_> {
    /// Checks that a running pod can be replaced.
    pub(crate) async fn check_successor(&mut self, member: &str, start: &StartMode) -> Result<(), Failure> {
        let Some(live) = self.observer.find::<Pod>(member).await? else {
            return Ok(());
        };
        let next = self.observer.next_pod(member, start).await?;
        let admitted = self.admit_successor(&live, &next).await?;
        self.check_variables(&live, &next).await?;
        self.check_nodes(member, &live, &admitted).await?;
        Ok(())
    }

    /// Creates `next` in a dry run, and returns it with the changes made by admission. Fails unless the API server
    /// would admit it once `live` is gone.
    pub(crate) async fn admit_successor(&self, live: &Pod, next: &Pod) -> Result<Admitted, Failure> {
        let mut probe = next.clone();
        probe.metadata.name = Some(format!("{}-probe", next.name_any()));
        let dry = PostParams {
            dry_run: true,
            ..apply::post()
        };

        let rendered = with_defaults(resources::of_pod(next).unwrap_or_default());
        let mut unknown_class = None;
        let (resources, pod) = match admission::create_pod(&self.writer.client, &dry, &probe).await {
            Ok(admitted) => (resources::of_pod(&admitted).map_or(rendered, with_defaults), admitted),
            Err(_) if mutant::planted(Bug::TakeDryRunErrorAsPermission) => (rendered, probe),
            // The dry run counts both pods against the quota, so check whether `next` fits without `live`.
            Err(error) if quota::is_exceeded(&error) => {
                let expected = self.with_limit_ranges(rendered.clone()).await?;
                self.check_quotas(live, &expected_pod(live, next, &expected), error)
                    .await?;
                // The rejected dry run does not show what a new RuntimeClass would add to the pod.
                let class = |pod: &Pod| pod.spec.as_ref()?.runtime_class_name.clone();
                if class(next) != class(live) {
                    unknown_class = class(next);
                }
                (rendered, probe)
            }
            Err(error) => return Err(Veto::PodRejected(error).into()),
        };

        let pod = pod.spec.unwrap_or_default();
        Ok(Admitted {
            resources,
            pod,
            unknown_class,
        })
    }

    /// Adds the defaults of the namespace. They may be newer than the pod that runs.
    async fn with_limit_ranges(&self, rendered: ResourceRequirements) -> Result<ResourceRequirements, Failure> {
        match self.writer.api::<LimitRange>().list(&ListParams::default()).await {
            Ok(ranges) => Ok(apply_defaults(rendered, &ranges.items)),
            Err(error) => Err(Veto::LimitRangesUnreadable(error).into()),
        }
    }

    /// Fails if a variable of the next pod has no source.
    pub(crate) async fn check_variables(&self, live: &Pod, next: &Pod) -> Result<(), Failure> {
        let (namespace, pod) = (
            live.namespace().unwrap_or_default(),
            next.spec.clone().unwrap_or_default(),
        );
        match references::missing_variable(&self.observer.reader, &namespace, &pod).await? {
            Some(problem) => Err(Veto::MissingVariable(problem).into()),
            None => Ok(()),
        }
    }

    async fn check_quotas(&self, live: &Pod, next: &Pod, rejection: kube::Error) -> Result<(), Failure> {
        let quotas = self.writer.api::<ResourceQuota>().list(&ListParams::default()).await;
        let quotas = quotas.map_err(Veto::QuotaUnreadable)?;
        if quotas.items.is_empty() {
            return Err(Veto::PodRejected(rejection).into());
        }

        let requested = quota::requested(&rejection);
        match quotas
            .iter()
            .find_map(|one| quota::obstacle(one, live, next, &requested))
        {
            Some(obstacle) => Err(Veto::QuotaExceeded(obstacle).into()),
            None => Ok(()),
        }
    }

    /// The only node on which the volume of a member can be used, if it is bound to one.
    pub(crate) async fn only_node(&mut self, member: &str) -> Result<Option<String>, Failure> {
        let claim = self.writer.api::<PersistentVolumeClaim>().get(member).await?;
        let binding = self.observer.binding(&claim).await;
        if binding.topology == Topology::Unknown {
            return Err(Veto::TopologyUnknown.into());
        }
        Ok(binding.host)
    }

    /// Fails unless a node could run the next pod of a member.
    pub(crate) async fn check_nodes(&mut self, member: &str, live: &Pod, next: &Admitted) -> Result<(), Failure> {
        let bound_node = self.only_node(member).await?;
        let is_deleting = self.observer.render.desired.deleting.is_some();
        let has_other_members = self.observer.render.desired.replicas > 1;
        let mut candidates: Vec<Node> = match &bound_node {
            Some(name) => self.observer.node(name).await?.into_iter().collect(),
            // The volume is not bound to one node, and other members serve meanwhile, so the pod may wait for a node.
            // An autoscaler adds one only for a pending pod. A fence has no time for that, and may need every voter.
            None if has_other_members && !is_deleting => return Ok(()),
            None => match self.observer.reader.all::<Node>().list(&ListParams::default()).await {
                // An operator that is limited to some namespaces cannot tell.
                Err(kube::Error::Api(status)) if status.code == 403 && has_other_members => return Ok(()),
                listed => listed?.items,
            },
        };
        // A quota rejected the dry run, so it is unknown what the new RuntimeClass requires of a node.
        if let Some(class) = &next.unknown_class {
            return Err(Veto::RuntimeClassUnchecked(class.clone()).into());
        }

        let template = parts::PodSpec {
            affinity: next.pod.affinity.clone(),
            node_selector: next.pod.node_selector.clone().unwrap_or_default(),
            tolerations: next.pod.tolerations.clone().unwrap_or_default(),
            ..self.observer.render.pod_template().spec.unwrap_or_default()
        };
        let now = self.observer.now();
        candidates.retain(|node| nodes::is_ready(node, now));
        let has_ready_node = !candidates.is_empty();
        // A fenced pod tolerates a cordon. Deleting the current pod would end a drain, however, and only the user can tell
        // that the node then keeps a volume that is bound to it.
        let may_return = is_deleting && (bound_node.is_none() || !self.observer.holds_drains());
        candidates.retain(|node| {
            scheduling::admits(node, &template) || (may_return && scheduling::schedules(node, &template))
        });
        let has_matching_node = !candidates.is_empty();
        candidates.retain(|node| scheduling::is_large_enough(node, &next.resources));

        // The search is limited, so the member's current node comes first.
        candidates.sort_by_key(|node| node.name_any() != pods::node_name(live));
        for node in candidates.iter().take(NODES_MAX) {
            if self.has_room(node, live, &next.pod).await? {
                return Ok(());
            }
        }

        let veto = match bound_node {
            None if has_matching_node => Veto::NoNodeWithRoom { pod: member.to_owned() },
            None => Veto::NoMatchingNode { pod: member.to_owned() },
            Some(node) if has_matching_node => Veto::BoundNodeFull { node },
            Some(node) if has_ready_node => Veto::BoundNodeExcluded { node },
            Some(node) => Veto::BoundNodeNotReady { node },
        };
        Err(veto.into())
    }

    /// Whether `next` fits beside the other pods of a node. An operator that is limited to some namespaces cannot see
    /// them.
    async fn has_room(&self, node: &Node, live: &Pod, next: &PodSpec) -> Result<bool, Failure> {
        let name = node.name_any();
        if name == pods::node_name(live)
            && live
                .spec
                .as_ref()
                .is_some_and(|live| !scheduling::needs_more(next, live))
        {
            return Ok(true);
        }
        let on_node = ListParams::default().fields(&format!("spec.nodeName={name}"));
        let mut others = match self.observer.reader.all::<Pod>().list(&on_node).await {
            Ok(listed) => listed.items,
            Err(kube::Error::Api(status)) if status.code == 403 => return Ok(true),
            Err(error) => return Err(error.into()),
        };
        others.retain(|pod| pod.uid() != live.uid() && pods::node_name(pod) == name);
        Ok(scheduling::fits_beside(node, next, &others))
    }
}

/// Fills in what a container omits, as the admission plugin LimitRanger does.
fn apply_defaults(mut resources: ResourceRequirements, ranges: &[LimitRange]) -> ResourceRequirements {
    let items = ranges
        .iter()
        .flat_map(|range| &range.spec)
        .flat_map(|spec| &spec.limits);
    for item in items.filter(|item| item.type_ == "Container") {
        for (amounts, defaults) in [
            (&mut resources.limits, &item.default),
            (&mut resources.requests, &item.default_request),
        ] {
            for (name, amount) in defaults.iter().flatten() {
                amounts
                    .get_or_insert_default()
                    .entry(name.clone())
                    .or_insert_with(|| amount.clone());
            }
        }
    }
    resources
}

/// What admission is expected to make of `next`: what it has added to `live`, and the new resources.
fn expected_pod(live: &Pod, next: &Pod, rendered: &ResourceRequirements) -> Pod {
    let mut pod = live.clone();
    let spec = pod.spec.get_or_insert_default();
    if let Some(class) = next.spec.as_ref().and_then(|spec| spec.priority_class_name.clone()) {
        spec.priority_class_name = Some(class);
    }
    for container in spec
        .containers
        .iter_mut()
        .filter(|container| container.name == containers::MEMBER)
    {
        let resources = container.resources.get_or_insert_default();
        resources
            .requests
            .get_or_insert_default()
            .extend(rendered.requests.clone().unwrap_or_default());
        resources
            .limits
            .get_or_insert_default()
            .extend(rendered.limits.clone().unwrap_or_default());
    }
    pod
}

#[test]
fn removed_limit_gets_the_default_of_the_namespace() {
    let pod = |resources: &str| -> Pod {
        serde_yaml::from_str(&format!(
            "spec: {{containers: [{{name: {}, resources: {resources}}}]}}",
            containers::MEMBER
        ))
        .unwrap()
    };
    let (live, next) = (
        pod("{requests: {memory: 64Mi}, limits: {memory: 256Mi}}"),
        pod("{requests: {memory: 64Mi}}"),
    );
    let range = "spec: {limits: [{type: Container, default: {memory: 1Gi}, defaultRequest: {memory: 8Mi}}]}";
    let resources = apply_defaults(
        resources::of_pod(&next).unwrap(),
        &[serde_yaml::from_str(range).unwrap()],
    );
    let expected = pod("{requests: {memory: 64Mi}, limits: {memory: 1Gi}}");
    assert_eq!(expected_pod(&live, &next, &resources), expected);
}
