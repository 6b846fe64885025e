//! ResourceQuotas on the number of pods, claims, Secrets and Services, and on CPU requests.

use super::object::{Key, is_deleting, text, timestamp};
use super::store::{ApiError, Store};
use serde_json::{Value, json};

/// A CPU quantity, which is a whole number or ends with `m`.
pub fn millicores(quantity: &Value) -> u64 {
    let quantity = quantity.as_str().unwrap_or_default();
    match quantity.strip_suffix('m') {
        Some(millicores) => millicores.parse().unwrap_or(0),
        None => quantity.parse().map_or(0, |cores: u64| cores * 1000),
    }
}

/// The CPU requests of a pod that has not ended, in millicores.
pub fn cpu_requests(pod: &Value) -> u64 {
    let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
    let running = containers.filter(|_| !has_ended(pod));
    running
        .map(|container| millicores(&container["resources"]["requests"]["cpu"]))
        .sum()
}

fn has_ended(pod: &Value) -> bool {
    matches!(text(pod, "/status/phase"), "Failed" | "Succeeded")
}

/// What an object uses of a resource, in thousandths.
fn usage(plural: &str, object: &Value, resource: &str) -> u64 {
    match (plural, resource) {
        ("pods", "pods" | "count/pods")
        | ("services", "services")
        | ("persistentvolumeclaims", "persistentvolumeclaims")
        | ("secrets", "secrets") => 1000,
        ("pods", "requests.cpu") => cpu_requests(object),
        _ => 0,
    }
}

/// A pod is not charged once it has ended, or its grace period has, except as an object.
fn used(store: &Store, namespace: &str, resource: &str) -> u64 {
    let now = timestamp(store.now());
    let is_charged = |(key, object): &(Key, std::sync::Arc<Value>)| {
        let is_overdue = is_deleting(object) && *text(object, "/metadata/deletionTimestamp") < *now;
        key.plural != "pods" || resource == "count/pods" || !(has_ended(object) || is_overdue)
    };
    let objects =
        ["pods", "persistentvolumeclaims", "secrets", "services"].map(|plural| store.list(plural, Some(namespace)));
    let charged = objects.into_iter().flatten().filter(is_charged);
    charged.map(|(key, object)| usage(key.plural, &object, resource)).sum()
}

fn limits(quota: &Value) -> impl Iterator<Item = (&String, &Value)> {
    quota["spec"]["hard"].as_object().into_iter().flatten()
}

/// Rejects a new object for which a quota has no room.
pub fn admit(store: &Store, key: &Key, object: &Value) -> Result<(), ApiError> {
    for (quota_key, quota) in store.list("resourcequotas", Some(&key.namespace)) {
        for (resource, hard) in limits(&quota) {
            let needed = usage(key.plural, object, resource);
            if needed > 0 && used(store, &key.namespace, resource) + needed > millicores(hard) {
                let message = format!(
                    "{key} is forbidden: exceeded quota: {}, limited: {resource}={hard}",
                    quota_key.name
                );
                return Err(ApiError::new(403, "Forbidden", message));
            }
        }
    }
    Ok(())
}

/// Publishes the use of all quotas.
pub fn update(store: &mut Store) {
    for (key, quota) in store.list("resourcequotas", None) {
        let amount = |resource| json!(format!("{}m", used(store, &key.namespace, resource)));
        let used: Value = limits(&quota)
            .map(|(resource, _)| (resource.clone(), amount(resource)))
            .collect();
        store.edit(&key, |edited| {
            edited["status"] = json!({"hard": quota["spec"]["hard"], "used": used})
        });
    }
}
