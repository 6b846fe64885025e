//! Finds the Secrets and ConfigMaps that a kubelet would wait for before it starts a pod. Admission does not check
//! them.

use crate::operator::runtime::kubernetes::api_client::reader::Reader;
use k8s_openapi::api::core::v1::{ConfigMap, PodSpec, Secret};

/// The first required variable of a pod whose source does not exist, with the remedy.
pub async fn missing_variable(reader: &Reader, namespace: &str, pod: &PodSpec) -> kube::Result<Option<String>> {
    let variables = pod
        .containers
        .iter()
        .flat_map(|container| container.env.iter().flatten());
    for source in variables.filter_map(|variable| variable.value_from.as_ref()) {
        let (kind, name, key, has_key) = match (&source.secret_key_ref, &source.config_map_key_ref) {
            (Some(needed), _) if needed.optional != Some(true) => {
                let secret = reader.namespaced::<Secret>(namespace).get_opt(&needed.name).await?;
                let has_key = secret.map(|secret| secret.data.unwrap_or_default().contains_key(&needed.key));
                ("Secret", &needed.name, &needed.key, has_key)
            }
            (_, Some(needed)) if needed.optional != Some(true) => {
                let map = reader.namespaced::<ConfigMap>(namespace).get_opt(&needed.name).await?;
                let has_key = map.map(|map| map.data.unwrap_or_default().contains_key(&needed.key));
                ("ConfigMap", &needed.name, &needed.key, has_key)
            }
            _ => continue,
        };
        let problem = match has_key {
            Some(true) => continue,
            Some(false) => format!("has no key {key:?}: add it"),
            None => "does not exist in this namespace: create it".to_owned(),
        };
        return Ok(Some(format!("spec.podTemplate.spec.env: {kind} {name:?} {problem}")));
    }
    Ok(None)
}
