//! The Services of an adopted cluster (`bootstrap.adopt.services`), which are pointed to the new members and back.
//!
//! Invariants:
//! 1. Only the selector and the target of the client port change. The address, the type and the owner stay.
//! 2. The previous values are stored in an annotation by the same request, so the change can always be undone.

use crate::api::keys::PREVIOUS_TARGET;
use crate::operator::runtime::kubernetes::names::CLIENT_PORT;
use crate::planner::state::Route;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

type Selector = BTreeMap<String, String>;

/// Where a Service sends clients.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Target {
    selector: Selector,
    target_port: Option<IntOrString>,
}

/// The position of the client port, and the current target.
fn target(spec: &ServiceSpec) -> Result<(usize, Target), &'static str> {
    if spec.cluster_ip.as_deref() == Some("None") {
        return Err("is headless, and the old members may need it to find each other: remove its name");
    }
    let selector = spec.selector.clone().filter(|selector| !selector.is_empty());
    let selector = selector.ok_or("has no selector: remove its name, and change its endpoints yourself")?;
    let ports = spec.ports.as_deref().unwrap_or_default();
    let is_client = |port: &ServicePort| match &port.target_port {
        _ if port.port == CLIENT_PORT || ports.len() == 1 => true,
        Some(IntOrString::Int(target)) => *target == CLIENT_PORT,
        Some(IntOrString::String(target)) => target == "client",
        None => false,
    };
    let at = ports.iter().position(is_client);
    let at = at.ok_or("has no port 2379, and none with the targetPort 2379 or client: remove its name")?;
    let target_port = ports[at].target_port.clone();
    Ok((at, Target { selector, target_port }))
}

fn new_members(selector: &Selector) -> Target {
    Target {
        selector: selector.clone(),
        target_port: Some(IntOrString::Int(CLIENT_PORT)),
    }
}

pub(crate) fn route(service: &Service, own: &Selector) -> Route {
    match target(&service.spec.clone().unwrap_or_default()) {
        Ok((_, target)) if target == new_members(own) => Route::NewMembers,
        Ok(_) => Route::OldMembers,
        Err(why) => Route::Unusable(why.into()),
    }
}

/// The merge patch that points a Service to the members with the labels `own`, or back.
pub(crate) fn patch(service: &Service, own: &Selector, to_new_members: bool) -> Result<Value, &'static str> {
    let spec = service.spec.clone().unwrap_or_default();
    let (at, current) = target(&spec)?;
    let stored = service.annotations().get(PREVIOUS_TARGET).cloned();
    let (next, annotation) = match to_new_members {
        true if current.selector == *own => (new_members(own), stored),
        true => (new_members(own), serde_json::to_string(&current).ok()),
        false => {
            let previous = stored.and_then(|text| serde_json::from_str(&text).ok());
            let previous: Target =
                previous.ok_or("has lost its annotation quorate.dev/previous-target: restore its selector yourself")?;
            (previous, None)
        }
    };
    // A merge patch removes a key only if it is set to null.
    let removed = current.selector.into_keys().map(|key| (key, None));
    let added = next.selector.into_iter().map(|(key, value)| (key, Some(value)));
    let selector: BTreeMap<String, Option<String>> = removed.chain(added).collect();
    let mut ports = spec.ports.unwrap_or_default();
    ports[at].target_port = next.target_port;
    Ok(json!({
        "metadata": { "resourceVersion": service.resource_version(), "annotations": { PREVIOUS_TARGET: annotation } },
        "spec": { "selector": selector, "ports": ports },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merge(target: &mut Value, patch: &Value) {
        let (Some(fields), Some(changes)) = (target.as_object_mut(), patch.as_object()) else {
            return *target = patch.clone();
        };
        for (key, value) in changes {
            match value {
                Value::Null => drop(fields.remove(key)),
                value => merge(fields.entry(key).or_insert(Value::Null), value),
            }
        }
    }

    fn service(spec: &Value) -> Service {
        let metadata = json!({ "name": "app-etcd", "resourceVersion": "7", "annotations": { "a": "b" } });
        serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).unwrap()
    }

    fn own() -> Selector {
        BTreeMap::from([("quorate.dev/cluster".into(), "db".into())])
    }

    #[test]
    fn service_is_switched_and_restored() {
        let original = service(&json!({
            "type": "NodePort",
            "selector": { "app.kubernetes.io/instance": "app" },
            "ports": [
                { "name": "peer", "port": 2380, "targetPort": "peer" },
                { "name": "etcd", "port": 4001, "targetPort": "client", "nodePort": 30001 },
            ],
        }));
        let patched = |service: &Service, to_new_members| -> Service {
            let mut value = serde_json::to_value(service).unwrap();
            merge(&mut value, &patch(service, &own(), to_new_members).unwrap());
            serde_json::from_value(value).unwrap()
        };
        assert_eq!(route(&original, &own()), Route::OldMembers);
        // A retry must not overwrite the stored target.
        let switched = patched(&patched(&original, true), true);
        assert_eq!(route(&switched, &own()), Route::NewMembers);
        // A later release reads this annotation, so its form must not change.
        let stored = r#"{"selector":{"app.kubernetes.io/instance":"app"},"targetPort":"client"}"#;
        assert_eq!(switched.annotations()[PREVIOUS_TARGET], stored);
        let port = &switched.spec.as_ref().unwrap().ports.as_ref().unwrap()[1];
        assert_eq!((port.port, port.node_port), (4001, Some(30001)));
        assert_eq!(patched(&switched, false), original);
    }

    #[test]
    fn services_that_cannot_be_switched_are_reported() {
        let selector = json!({ "app": "etcd" });
        for (spec, why) in [
            (json!({ "clusterIP": "None", "selector": selector }), "headless"),
            (json!({ "ports": [{ "port": 2379 }] }), "no selector"),
            (
                json!({ "selector": selector, "ports": [{ "port": 1 }, { "port": 2 }] }),
                "no port 2379",
            ),
        ] {
            let route = route(&service(&spec), &own());
            assert!(
                matches!(&route, Route::Unusable(text) if text.contains(why)),
                "{route:?}"
            );
        }
    }
}
