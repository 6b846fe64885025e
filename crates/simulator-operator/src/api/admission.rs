//! Admission of pods, as service meshes, quotas and OpenShift configure it.

use super::object::{field, text};
use super::store::ApiError;
use serde_json::{Value, json};

/// Name of the injected container. It never exits.
pub const SIDECAR: &str = "proxy";

#[derive(Debug, Default)]
pub struct Admission {
    /// Every new pod gets a sidecar as its first container.
    pub injects_sidecars: bool,
    /// A validating webhook for pods does not respond.
    pub is_webhook_down: bool,
    /// A quota rejects the pods whose names contain this text.
    pub rejected: Option<String>,
}

impl Admission {
    /// Changes a new pod. Rejects it if its namespace assigns a range of users and the pod has another user.
    pub fn admit(&self, pod: &mut Value, namespace: &Value) -> Result<(), ApiError> {
        if self.is_webhook_down {
            let message = "Internal error occurred: failed calling webhook \"policy.example.org\": connection refused";
            return Err(ApiError::new(500, "InternalError", message));
        }
        if self
            .rejected
            .as_ref()
            .is_some_and(|part| text(pod, "/metadata/name").contains(part))
        {
            return Err(ApiError::new(403, "Forbidden", "exceeded quota: full"));
        }
        let range = text(namespace, "/metadata/annotations/openshift.io~1sa.scc.uid-range").split_once('/');
        let range = range.and_then(|(first, count)| first.parse::<u64>().ok().zip(count.parse::<u64>().ok()));
        if let Some((first, count)) = range {
            let context = &pod["spec"]["securityContext"];
            let mut ids = ["runAsUser", "fsGroup"]
                .into_iter()
                .filter_map(|id| context[id].as_u64());
            if ids.any(|id| !(first..first + count).contains(&id)) {
                let message = "unable to validate against any security context constraint";
                return Err(ApiError::new(403, "Forbidden", message));
            }
        }
        if let Some(containers) = pod["spec"]["containers"]
            .as_array_mut()
            .filter(|_| self.injects_sidecars)
        {
            let sidecar = json!({"name": SIDECAR, "image": "proxy:v1", "args": ["proxy"], "resources": {"requests": {"cpu": "10m"}}});
            containers.insert(0, sidecar);
        }
        Ok(())
    }
}

/// The container that the operator has defined in the list at `path`; null if there is none.
pub fn own_container<'a>(pod: &'a Value, path: &str) -> &'a Value {
    let containers = field(pod, path).and_then(Value::as_array);
    let own = containers
        .into_iter()
        .flatten()
        .find(|container| container["name"] != SIDECAR);
    own.unwrap_or(&Value::Null)
}
