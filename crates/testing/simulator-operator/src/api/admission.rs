//! Admission of pods and claims, as service meshes, quotas, StorageClasses, GKE and OpenShift configure it.

use super::object::{field, text};
use super::store::ApiError;
use quorate::api::quantity::Quantity;
use serde_json::{Value, json};

/// Name of the injected container. It never exits.
pub const SIDECAR: &str = "proxy";

/// What happens when a claim requests more storage.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Expansion {
    #[default]
    Online,
    Refused,
    /// The request is accepted, and has no effect.
    Hangs,
    /// The file system grows when a pod mounts it.
    Offline,
}

/// What happens when the image of a pod is changed.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum ImageChange {
    #[default]
    Allowed,
    /// With this status code.
    Rejected(u16),
    /// The request succeeds, but a webhook writes the previous image back.
    Reverted,
    /// The next change is allowed, and all later ones are rejected.
    AllowedOnce,
}

#[derive(Debug, Default)]
pub struct Admission {
    pub expansion: Expansion,
    pub image_change: ImageChange,
    /// Every new pod tolerates the taint with this key.
    pub toleration: Option<String>,
    /// Every new pod selects the nodes on which this label is `true`.
    pub selector: Option<String>,
    /// The resource and the quantity of a limit that every container gets unless it has one.
    pub default_limit: Option<(String, String)>,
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
        self.add_placement(&mut pod["spec"]);
        self.add_limits(&mut pod["spec"])
    }

    fn add_placement(&self, spec: &mut Value) {
        if let Some(key) = &self.toleration {
            let own = spec["tolerations"].as_array().into_iter().flatten().cloned();
            spec["tolerations"] = own.chain([json!({"key": key, "operator": "Exists"})]).collect();
        }
        if let Some(key) = &self.selector {
            spec["nodeSelector"][key] = json!("true");
        }
    }

    /// The API server validates a pod after it has added the defaults.
    fn add_limits(&self, spec: &mut Value) -> Result<(), ApiError> {
        let Some((resource, default)) = &self.default_limit else {
            return Ok(());
        };
        let bytes = |quantity: &Value| Quantity::from(quantity.as_str()?).bytes().ok();
        for container in spec["containers"].as_array_mut().into_iter().flatten() {
            let resources = &mut container["resources"];
            if resources["limits"][resource].is_null() {
                resources["limits"][resource] = json!(default);
            }
            if bytes(&resources["requests"][resource]) > bytes(&resources["limits"][resource]) {
                let message =
                    format!("resources.requests: must be less than or equal to {resource} limit of {default}");
                return Err(ApiError::new(422, "Invalid", message));
            }
        }
        Ok(())
    }

    /// Whether a patch that changes an image has that effect.
    pub fn admit_image_change(&mut self) -> Result<bool, ApiError> {
        match self.image_change {
            ImageChange::Allowed => Ok(true),
            ImageChange::Reverted => Ok(false),
            ImageChange::Rejected(code) => Err(ApiError::new(code, "Denied", "the image is no valid reference")),
            ImageChange::AllowedOnce => {
                self.image_change = ImageChange::Rejected(403);
                Ok(true)
            }
        }
    }

    /// Rejects a patch of a claim that requests an expansion, if the StorageClass forbids that.
    pub fn admit_claim_patch(&self, patch: &Value) -> Result<(), ApiError> {
        if self.expansion == Expansion::Refused && field(patch, "/spec/resources").is_some() {
            let message = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc \
                must support resize";
            return Err(ApiError::new(403, "Forbidden", message));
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
