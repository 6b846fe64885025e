//! What a PersistentVolumeClaim shows about its volume. Pure.

use crate::api::quantity::Quantity;
use crate::operator::runtime::kubernetes::names::REQUESTED_CLASS;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use kube::ResourceExt;
use std::collections::BTreeMap;

/// Whether a claim was never bound, so that it holds no data.
pub fn is_unbound(claim: &PersistentVolumeClaim) -> bool {
    let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
    volume.is_none_or(str::is_empty) && phase.is_none_or(|phase| phase == "Pending")
}

fn storage(amounts: Option<&BTreeMap<String, ApiQuantity>>) -> Option<u64> {
    Quantity::from(amounts?.get("storage")?.0.as_str()).bytes().ok()
}

/// The size that was asked for.
pub fn requested_bytes(claim: &PersistentVolumeClaim) -> Option<u64> {
    storage(claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref())
}

/// What the volume can hold. Growing may take long, or fail for good.
pub fn usable_bytes(claim: &PersistentVolumeClaim) -> Option<u64> {
    storage(claim.status.as_ref()?.capacity.as_ref())
}

/// See [`Volume::grows_at_start`](crate::planner::state::Volume::grows_at_start).
pub(crate) fn grows_at_start(claim: &PersistentVolumeClaim) -> bool {
    let mut conditions = claim
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "FileSystemResizePending" && condition.status == "True")
}

/// See [`Volume::classes`](crate::planner::state::Volume::classes).
pub fn classes(claim: &PersistentVolumeClaim) -> Vec<String> {
    let actual = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.clone());
    let requested = claim.annotations().get(REQUESTED_CLASS).cloned();
    requested.into_iter().chain([actual.unwrap_or_default()]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_has_grown_when_its_status_says_so() {
        let size = |status: &str| {
            let text = format!("{{spec: {{resources: {{requests: {{storage: 4Gi}}}}}}, status: {status}}}");
            let claim: PersistentVolumeClaim = serde_yaml::from_str(&text).unwrap();
            (
                requested_bytes(&claim).unwrap() >> 30,
                usable_bytes(&claim).unwrap_or(0) >> 30,
            )
        };
        assert_eq!(size("{phase: Pending}"), (4, 0));
        assert_eq!(size("{capacity: {storage: 1Gi}}"), (4, 1));
        assert_eq!(size("{capacity: {storage: 4Gi}}"), (4, 4));
        let pending = "{capacity: {storage: 1Gi}, conditions: [{type: FileSystemResizePending, status: 'True'}]}";
        assert_eq!(size(pending), (4, 1), "the file system has not grown");
    }
}
