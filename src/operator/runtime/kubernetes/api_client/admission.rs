//! Creates pods, also on platforms that assign users.
//!
//! Invariants:
//! 1. A security context from `podTemplate` is never changed.
//! 2. The ids of the namespace are used only if the default ones are rejected. They are no part of a member's template,
//!    so no member is restarted because of them.

use super::apply;
use crate::operator::runtime::kubernetes::manifests::pod_security::{assigned_context, default_context};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::{Api, PostParams};
use kube::{Client, ResourceExt};

/// Creates a pod. If admission rejects it and its namespace assigns ids, creates it with those.
pub async fn create_pod(client: &Client, params: &PostParams, pod: &Pod) -> kube::Result<Pod> {
    let namespace = pod.namespace().unwrap_or_default();
    let pods: Api<Pod> = Api::namespaced(client.clone(), &namespace);
    let result = apply::create(&pods, params, pod).await;
    let is_forbidden = matches!(&result, Err(kube::Error::Api(status)) if status.code == 403);
    let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    if !is_forbidden || context != Some(&default_context()) {
        return result;
    }
    let namespace = match Api::<Namespace>::all(client.clone()).get_metadata(&namespace).await {
        Ok(namespace) => namespace,
        // The rejection of the pod explains more than that of this request.
        Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => return result,
        Err(error) => return Err(error),
    };
    let Some(assigned) = assigned_context(namespace.annotations()) else {
        return result;
    };
    let mut pod = pod.clone();
    pod.spec.get_or_insert_default().security_context = Some(assigned);
    apply::create(&pods, params, &pod).await
}
