//! Requests and limits as the API server and kubelets write them, which differs from the manifest: quantities have
//! another notation, requests are filled from limits, and a LimitRange adds defaults.
//!
//! Invariant: resources are compared by value, never as text.

use super::containers;
use crate::api::quantity::Quantity;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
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

/// In thousandths of its unit. One that cannot be read counts as unlimited.
pub(crate) fn amount(quantity: &ApiQuantity) -> u128 {
    let quantity = Quantity(quantity.0.clone());
    let thousandths = quantity.thousandths().map(u128::from);
    let large = || quantity.bytes().ok().map(|bytes| u128::from(bytes) * 1000);
    thousandths.or_else(large).unwrap_or(u128::from(u64::MAX) * 1000)
}

/// Requests default to the limits.
pub(crate) fn with_defaults(mut resources: ResourceRequirements) -> ResourceRequirements {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn resources(text: &str) -> ResourceRequirements {
        serde_yaml::from_str(text).unwrap()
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
