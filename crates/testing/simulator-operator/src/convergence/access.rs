//! Whether the members have the users, passwords, permissions and limits that the spec and the Secrets promise.

use crate::api::object::{Key, secret_data, text};
use crate::etcd::auth::{AuthStore, ROOT};
use crate::etcd::data::DataDir;
use crate::world::State;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Describes the first difference.
pub fn pending(state: &State, cluster: &Value, data: &DataDir) -> Option<String> {
    let (spec, store) = (&cluster["spec"], data.auth());
    pending_limits(state, spec, data).or_else(|| match spec["auth"]["enabled"].as_bool()? {
        enabled if enabled != store.enabled => Some(format!("auth.enabled is not {enabled} in etcd")),
        true => pending_permissions(spec, &store).or_else(|| pending_passwords(state, cluster, &store)),
        false => None,
    })
}

fn pending_limits(state: &State, spec: &Value, data: &DataDir) -> Option<String> {
    let desired: BTreeMap<&str, u64> = items(&spec["clients"])
        .filter(|client| client["limits"].is_object())
        .map(|client| {
            (
                text(client, "/name"),
                client["limits"]["writesPerSecond"].as_u64().unwrap_or(0),
            )
        })
        .collect();
    state.etcd.processes_of(data.cluster_id).find_map(|(_, process, _)| {
        let limits = state.etcd.volumes.get(&process.volume)?.limits.clients.iter();
        let actual: BTreeMap<&str, u64> = limits.map(|client| (&*client.name, client.writes_per_second)).collect();
        (actual != desired).then(|| format!("{} has the limits {actual:?} instead of {desired:?}", process.name))
    })
}

fn pending_permissions(spec: &Value, store: &AuthStore) -> Option<String> {
    let mut desired = BTreeSet::new();
    for client in items(&spec["clients"]) {
        let prefixes = items(&client["permissions"]).map(|permission| text(permission, "/prefix"));
        desired.extend(prefixes.map(|prefix| format!("{}: {prefix}", text(client, "/name"))));
    }
    let mut actual = BTreeSet::new();
    for (name, user) in &store.users {
        let permissions = user.roles.iter().filter_map(|role| store.roles.get(role)).flatten();
        actual.extend(permissions.map(|permission| format!("{name}: {}", permission.key.escape_ascii())));
    }
    (actual != desired).then(|| format!("the permissions are {actual:?} instead of {desired:?}"))
}

fn pending_passwords(state: &State, cluster: &Value, store: &AuthStore) -> Option<String> {
    let compare = |user: &str, secret: &str, key: &str| {
        let object = state
            .store
            .get(&Key::new("secrets", text(cluster, "/metadata/namespace"), secret));
        let published = object.and_then(|object| secret_data(&object)?.remove(key));
        let actual = store.users.get(user).and_then(|user| user.password.clone());
        (published.is_none() || published != actual).then(|| format!("{user} cannot log in with Secret {secret}"))
    };
    let mut clients = items(&cluster["spec"]["clients"]).filter(|client| client["password"].is_object());
    let client = clients.find_map(|client| compare(text(client, "/name"), text(client, "/name"), "password"));
    client.or_else(|| {
        let reference = cluster.pointer("/spec/auth/rootPasswordSecretRef")?;
        compare(ROOT, text(reference, "/name"), text(reference, "/key"))
    })
}
