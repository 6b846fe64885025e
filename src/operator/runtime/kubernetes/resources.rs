//! Requests and limits as the API server and kubelets write them, which differs from the manifest: quantities have another notation,
//! requests are filled from limits, and a LimitRange adds defaults.
//!
//! Invariant: resources are compared by value, never as text.

use super::{Failure, KubernetesRuntime, apply, containers, pod_security};
use crate::api::quantity::Quantity;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use kube::api::PostParams;
use std::collections::BTreeMap;

type Amounts = BTreeMap<String, ApiQuantity>;

/// Whether two pods may use the same.
pub fn equal(a: &ResourceRequirements, b: &ResourceRequirements) -> bool {
    amounts_equal(a.requests.as_ref(), b.requests.as_ref()) && amounts_equal(a.limits.as_ref(), b.limits.as_ref())
}

fn amounts_equal(a: Option<&Amounts>, b: Option<&Amounts>) -> bool {
    let none = Amounts::new();
    let (a, b) = (a.unwrap_or(&none), b.unwrap_or(&none));
    let value = |amount: &ApiQuantity| Quantity(amount.0.clone()).thousandths();
    a.len() == b.len()
        && a.iter().all(|(name, amount)| {
            let other = b.get(name);
            other.is_some_and(|other| amount == other || (value(amount).is_some() && value(amount) == value(other)))
        })
}

/// Requests default to the limits.
fn with_defaults(mut resources: ResourceRequirements) -> ResourceRequirements {
    for (name, limit) in resources.limits.iter().flatten() {
        let requests = resources.requests.get_or_insert_default();
        requests.entry(name.clone()).or_insert_with(|| limit.clone());
    }
    resources
}

/// The resources of a member, without those of injected containers.
pub fn of_pod(pod: &Pod) -> Option<ResourceRequirements> {
    containers::spec(pod, containers::MEMBER)?.resources.clone()
}

/// Whether an error of a dry run also applies once the old pod is gone. A quota may only have no room for a second pod.
fn refuses_replacement(code: u16, message: &str) -> bool {
    [403, 422].contains(&code) && !message.contains("exceeded quota")
}

impl KubernetesRuntime {
    /// The resources that the API server would give a new pod. Fails if it would refuse the pod, so that a member is not stopped
    /// that could not start again.
    pub(super) async fn admitted_resources(&self, pod: &Pod) -> Result<ResourceRequirements, Failure> {
        let mut probe = pod.clone();
        let name = probe.metadata.name.take().unwrap_or_default();
        probe.metadata.name = Some(format!("{name}-probe"));
        let dry = PostParams {
            dry_run: true,
            ..apply::post()
        };

        let rendered = with_defaults(of_pod(pod).unwrap_or_default());
        match pod_security::create(&self.client, &dry, &probe).await {
            Ok(admitted) => Ok(of_pod(&admitted).map_or(rendered, with_defaults)),
            Err(kube::Error::Api(refused)) if refuses_replacement(refused.code, &refused.message) => {
                Err(Failure::Other(format!(
                    "it keeps running with its previous settings, because the API server would refuse its new pod: {}",
                    refused.message
                )))
            }
            Err(_) => Ok(rendered),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resources(text: &str) -> ResourceRequirements {
        serde_yaml::from_str(text).unwrap()
    }

    /// The messages are those of kube-apiserver's ResourceQuota admission.
    #[test]
    fn a_quota_that_requires_limits_prevents_a_restart_and_a_full_one_does_not() {
        let requires_limits = "pods \"db-probe\" is forbidden: failed quota: cpu: must specify limits.cpu for: etcd";
        let is_full =
            "pods \"db-probe\" is forbidden: exceeded quota: pods, requested: pods=1, used: pods=3, limited: pods=3";
        assert!(refuses_replacement(403, requires_limits));
        assert!(!refuses_replacement(403, is_full));
        assert!(!refuses_replacement(429, "too many requests"));
    }

    #[test]
    fn quantities_are_compared_by_value() {
        let same = [
            ("{limits: {memory: 1024Mi}}", "{limits: {memory: 1Gi}}"),
            (
                "{requests: {memory: 0.5Gi, cpu: '0.5'}}",
                "{requests: {memory: 512Mi, cpu: 500m}}",
            ),
            ("{requests: {memory: 500M}}", "{requests: {memory: '500000000'}}"),
            ("{}", "{requests: {}, limits: {}}"),
        ];
        for (a, b) in same {
            assert!(equal(&resources(a), &resources(b)), "{a} {b}");
        }
        let different = [
            ("{requests: {cpu: '1'}}", "{requests: {cpu: 1m}}"),
            ("{requests: {cpu: '1'}}", "{limits: {cpu: '1'}}"),
            ("{requests: {cpu: '1'}}", "{requests: {cpu: '1', memory: 1Gi}}"),
        ];
        for (a, b) in different {
            assert!(!equal(&resources(a), &resources(b)), "{a} {b}");
        }
    }

    #[test]
    fn requests_are_filled_from_limits() {
        let filled = with_defaults(resources("{limits: {cpu: '2', memory: 1Gi}, requests: {cpu: '1'}}"));
        assert!(equal(
            &filled,
            &resources("{limits: {cpu: '2', memory: 1Gi}, requests: {cpu: '1', memory: 1Gi}}")
        ));
    }
}
