//! Whether ResourceQuotas admit a pod in place of another one, as k8s.io/kubernetes/pkg/quota/v1/evaluator/core/pods.go
//! computes it. Pure.

use super::resources::amount;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceQuota, ScopedResourceSelectorRequirement};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt;
use std::collections::BTreeMap;

/// Whether the API server has rejected an object because a quota has no room. It checks quotas last, so everything else
/// has passed. It has no reason code for them.
pub(crate) fn is_exceeded(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 403 && status.message.contains("exceeded quota"))
}

/// The API server's message about a rejected pod. The fields that a quota requires come first, because long
/// messages are shortened. `owner` is the object whose `spec.resources` the pod has.
pub(crate) fn with_remedy(message: &str, owner: &str) -> String {
    let missing = message
        .split_once("failed quota: ")
        .and_then(|(_, rest)| rest.split_once("must specify "));
    if let Some((_, list)) = missing {
        // An entry is `RESOURCE for: CONTAINERS`. To a quota, `cpu` means `requests.cpu`.
        let field = |entry: &str| match entry.split(' ').next().unwrap_or_default() {
            name if name.contains('.') => format!("spec.resources.{name}"),
            name => format!("spec.resources.requests.{name}"),
        };
        let fields = Vec::from_iter(list.split("; ").map(field)).join(" and ");
        format!("set {fields} in {owner}, because a ResourceQuota requires that: {message}")
    } else {
        message.to_owned()
    }
}

/// Amounts in thousandths, by the name that a quota has for their resource.
type Amounts = BTreeMap<String, u128>;

/// What a rejected pod would have used of the exceeded resources. It includes whatever admission has added, such as a
/// new sidecar.
pub(crate) fn requested(rejection: &kube::Error) -> Amounts {
    match rejection {
        kube::Error::Api(status) => parse_requested(&status.message),
        _ => Amounts::new(),
    }
}

/// The format is that of k8s.io/apiserver/pkg/admission/plugin/resourcequota/controller.go.
fn parse_requested(message: &str) -> Amounts {
    let after = message.split_once(", requested: ").map_or("", |(_, after)| after);
    let list = after.split_once(", used: ").map_or("", |(list, _)| list);
    list.split(',')
        .filter_map(|entry| entry.split_once('='))
        .map(|(resource, quantity)| (resource.to_owned(), amount(&Quantity(quantity.to_owned()))))
        .collect()
}

/// What keeps `new` from being created once `old` is gone. `None` if it fits. It needs at least what is `requested`.
pub(crate) fn obstacle(quota: &ResourceQuota, old: &Pod, new: &Pod, requested: &Amounts) -> Option<String> {
    let (old, new) = (old.spec.as_ref()?, new.spec.as_ref()?);
    if !applies(quota, new) {
        return None;
    }
    let status = quota.status.as_ref()?;
    status.hard.iter().flatten().find_map(|(resource, hard)| {
        let used = status.used.as_ref().and_then(|used| used.get(resource));
        let freed = if applies(quota, old) { usage(old, resource) } else { 0 };
        let needed = usage(new, resource).max(requested.get(resource).copied().unwrap_or(0));
        let total = used.map_or(0, amount).saturating_sub(freed) + needed;
        (needed > 0 && total > amount(hard)).then(|| {
            let (name, used) = (quota.name_any(), used.map_or("0", |used| &used.0));
            format!(
                "ResourceQuota {name} has no room for its new pod ({resource}: {used} of {} used)",
                hard.0
            )
        })
    })
}

/// What a pod uses of a resource that a quota names, in thousandths.
pub(crate) fn usage(pod: &PodSpec, resource: &str) -> u128 {
    if ["pods", "count/pods"].contains(&resource) {
        return 1000;
    }
    let limited = resource.strip_prefix("limits.");
    let name = limited.or(resource.strip_prefix("requests.")).unwrap_or(resource);
    let of_container = |container: &Container| {
        let resources = container.resources.as_ref()?;
        let amounts = if limited.is_some() {
            &resources.limits
        } else {
            &resources.requests
        };
        amounts.as_ref()?.get(name).map(amount)
    };
    let init = || pod.init_containers.iter().flatten();
    let sidecars = init().filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let running: u128 = pod.containers.iter().chain(sidecars).filter_map(of_container).sum();
    let overhead = pod.overhead.as_ref().and_then(|overhead| overhead.get(name));
    running.max(init().filter_map(of_container).max().unwrap_or(0)) + overhead.map_or(0, amount)
}

/// Whether a pod is in all scopes of a quota.
fn applies(quota: &ResourceQuota, pod: &PodSpec) -> bool {
    let Some(spec) = &quota.spec else { return true };
    let named = spec
        .scopes
        .iter()
        .flatten()
        .map(|scope| ScopedResourceSelectorRequirement {
            scope_name: scope.clone(),
            operator: "Exists".to_owned(),
            values: None,
        });
    let selected = spec
        .scope_selector
        .iter()
        .flat_map(|selector| selector.match_expressions.iter().flatten());
    named.chain(selected.cloned()).all(|scope| is_in_scope(&scope, pod))
}

/// A scope that is not known here is taken to apply.
fn is_in_scope(scope: &ScopedResourceSelectorRequirement, pod: &PodSpec) -> bool {
    let is_best_effort = ["cpu", "memory", "limits.cpu", "limits.memory"]
        .iter()
        .all(|resource| usage(pod, resource) == 0);
    let class = pod.priority_class_name.as_ref().filter(|class| !class.is_empty());
    let is_listed = class.is_some_and(|class| scope.values.iter().flatten().any(|value| value == class));
    match (scope.scope_name.as_str(), scope.operator.as_str()) {
        ("Terminating", _) => pod.active_deadline_seconds.is_some(),
        ("NotTerminating", _) => pod.active_deadline_seconds.is_none(),
        ("BestEffort", _) => is_best_effort,
        ("NotBestEffort", _) => !is_best_effort,
        ("PriorityClass", "In") => is_listed,
        ("PriorityClass", "NotIn") => !is_listed,
        ("PriorityClass", "Exists") => class.is_some(),
        ("PriorityClass", "DoesNotExist") => class.is_none(),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(memory: &str) -> Pod {
        let containers = format!(
            "[{{name: etcd, resources: {{requests: {{memory: {memory}}}}}}}, {{name: proxy, resources: {{requests: \
             {{memory: 256Mi}}}}}}]"
        );
        serde_yaml::from_str(&format!("spec: {{containers: {containers}}}")).unwrap()
    }

    fn fits(quota: &str, memory: &str) -> bool {
        obstacle(
            &serde_yaml::from_str(quota).unwrap(),
            &pod("1Gi"),
            &pod(memory),
            &Amounts::new(),
        )
        .is_none()
    }

    #[test]
    fn a_new_pod_may_use_what_the_old_one_frees() {
        let full = "status: {hard: {pods: '3', requests.memory: 4Gi, services: '0'}, used: {pods: '3', \
            requests.memory: 3840Mi, services: '2'}}";
        assert!(fits(full, "1Gi") && fits(full, "1280Mi"));
        assert!(!fits(full, "1281Mi"));
    }

    #[test]
    fn what_admission_adds_counts() {
        let quota = "status: {hard: {pods: '1', limits.memory: 800Mi}, used: {pods: '1', limits.memory: '0'}}";
        let quota = serde_yaml::from_str(quota).unwrap();
        let fits = |limit: &str| {
            let message = format!(
                "pods \"db\" is forbidden: exceeded quota: room, requested: limits.memory={limit},pods=1, used: \
                 limits.memory=0,pods=1, limited: limits.memory=800Mi,pods=1"
            );
            obstacle(&quota, &pod("1Gi"), &pod("1Gi"), &parse_requested(&message)).is_none()
        };
        assert!(fits("800Mi"));
        assert!(!fits("1Gi"));
    }

    #[test]
    fn a_quota_that_was_lowered_below_its_use_admits_no_pod() {
        assert!(!fits("status: {hard: {pods: '2'}, used: {pods: '3'}}", "1Gi"));
    }

    #[test]
    fn quotas_for_other_pods_do_not_count() {
        let quota = |spec: &str| format!("{{spec: {spec}, status: {{hard: {{pods: '0'}}, used: {{pods: '0'}}}}}}");
        let critical =
            "{scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [critical]}]}}";
        assert!(fits(&quota(critical), "1Gi") && fits(&quota("{scopes: [BestEffort]}"), "1Gi"));
        assert!(!fits(&quota("{scopes: [NotTerminating]}"), "1Gi"));
    }

    #[test]
    fn rejection_by_a_quota_names_the_fields() {
        let remedy = |cause: &str| with_remedy(&format!("pods \"a\" is forbidden: {cause}"), "EtcdBackup b");
        let missing = remedy("failed quota: room: must specify limits.cpu for: search,proxy; memory for: search");
        let expected = "set spec.resources.limits.cpu and spec.resources.requests.memory in EtcdBackup b, ";
        assert!(missing.starts_with(expected), "{missing}");
        assert!(remedy("violates PodSecurity").starts_with("pods "));
    }
}
