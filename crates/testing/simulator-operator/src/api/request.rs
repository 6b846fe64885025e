//! Requests to the simulated API server, and how they change or read its objects.

use super::object::{Key, matches_selector, resource_version, text};
use super::resources::{Kind, ResourcePath};
use super::store::{ApiError, DeleteOptions};
use crate::faults::Caller;
use crate::world::State;
use http::Method;
use quorate::system::clock;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug, Clone)]
pub struct ApiRequest {
    pub caller: Caller,
    pub method: Method,
    pub kind: &'static Kind,
    pub path: ResourcePath,
    pub query: BTreeMap<String, String>,
    /// Only metadata is requested (`PartialObjectMetadata`).
    pub metadata_only: bool,
    pub content_type: String,
    pub body: Value,
}

impl ApiRequest {
    /// The object that is addressed; for a create, the one in the body. Without a name for collections.
    pub fn key(&self) -> Key {
        let name = self.path.name.as_deref();
        Key::new(
            self.kind.plural,
            self.path.namespace.as_deref().unwrap_or_default(),
            name.unwrap_or_else(|| text(&self.body, "/metadata/name")),
        )
    }

    pub fn is_read(&self) -> bool {
        self.method == Method::GET
    }

    pub fn is_apply(&self) -> bool {
        self.content_type.contains("apply")
    }

    /// About a lease or an event: frequent writes that change nothing for clusters.
    pub fn is_bookkeeping(&self) -> bool {
        matches!(self.kind.plural, "leases" | "events")
    }

    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str)
    }

    /// A read that may be answered from the API server's watch cache.
    pub fn allows_cached(&self) -> bool {
        self.parameter("resourceVersion") == Some("0")
    }

    pub fn delete_options(&self) -> DeleteOptions {
        let text = |path: &str| self.body.pointer(path).and_then(Value::as_str).map(str::to_owned);
        DeleteOptions {
            uid: text("/preconditions/uid"),
            resource_version: text("/preconditions/resourceVersion"),
            grace_period_seconds: self.body["gracePeriodSeconds"].as_i64(),
        }
    }

    pub fn execute(&self, state: &mut State) -> Result<Value, ApiError> {
        let (kind, subresource) = (self.kind, self.path.subresource.as_deref());
        let namespace = self.path.namespace.as_deref().unwrap_or_default();
        let manager = self.parameter("fieldManager").unwrap_or("unknown");
        let (key, body) = (self.key(), &self.body);
        let store = &mut state.store;
        let stored = match (&self.method, &self.path.name) {
            (&Method::GET, Some(_)) => return self.get(state),
            (&Method::GET, None) => return self.list(state),
            (&Method::DELETE, Some(_)) => {
                let (object, gone) = store.delete(&key, &self.delete_options())?;
                return Ok(if gone {
                    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success"})
                } else {
                    object.as_ref().clone()
                });
            }
            (&Method::POST, _) => {
                let mut object = body.clone();
                if kind.plural == "pods" {
                    let of_pod = store.get(&Key::new("namespaces", "", namespace)).unwrap_or_default();
                    store.admission.admit(&mut object, &of_pod)?;
                }
                super::quota::admit(store, &key, &object)?;
                if self.query.contains_key("dryRun") {
                    store.check_namespace(kind, namespace, &key.name)?;
                    return Ok(object);
                }
                store.create(kind, namespace, object, manager)?
            }
            (&Method::PUT, Some(_)) => store.replace(kind, &key, body.clone(), manager, subresource)?,
            (&Method::PATCH, Some(_)) if self.is_apply() => {
                let force = self.parameter("force") == Some("true");
                if store.get(&key).is_none() {
                    super::quota::admit(store, &key, body)?;
                }
                store.apply(kind, &key, body, manager, force, subresource)?
            }
            (&Method::PATCH, Some(_)) if subresource == Some("resize") => {
                // A strategic merge patch identifies containers by name.
                let resized = &body["spec"]["containers"][0];
                store.edit(&key, |pod| {
                    let containers = pod["spec"]["containers"].as_array_mut().into_iter().flatten();
                    for container in containers.filter(|container| container["name"] == resized["name"]) {
                        container["resources"] = resized["resources"].clone();
                    }
                });
                store.get(&key).ok_or_else(|| ApiError::not_found(&key))?
            }
            (&Method::PATCH, Some(_)) if kind.plural == "pods" && body["spec"]["containers"].is_array() => {
                let pod = store.get(&key).ok_or_else(|| ApiError::not_found(&key))?;
                let (mut patch, changed) = (body.clone(), &body["spec"]["containers"][0]);
                patch["spec"]["containers"] = pod["spec"]["containers"].clone();
                let has_effect = store.admission.admit_image_change()?;
                let containers = patch["spec"]["containers"].as_array_mut().into_iter().flatten();
                for container in containers.filter(|container| has_effect && container["name"] == changed["name"]) {
                    container["image"] = changed["image"].clone();
                }
                store.patch(kind, &key, &patch, manager, subresource)?
            }
            (&Method::PATCH, Some(_)) if kind.plural == "persistentvolumeclaims" => {
                store.admission.admit_claim_patch(body)?;
                store.patch(kind, &key, body, manager, subresource)?
            }
            (&Method::PATCH, Some(_)) => store.patch(kind, &key, body, manager, subresource)?,
            _ => {
                let message = "the server does not allow this method";
                return Err(ApiError::new(405, "MethodNotAllowed", message));
            }
        };
        debug_assert!(!resource_version(&stored).is_empty());
        Ok(stored.as_ref().clone())
    }

    /// The revision that a read is answered at: an old one for cached reads while the fault makes caches stale.
    fn read_revision(&self, state: &State) -> u64 {
        match state.faults.stale {
            Some((revision, until)) if self.allows_cached() && until > clock::now() => revision,
            _ => state.store.revision,
        }
    }

    fn get(&self, state: &State) -> Result<Value, ApiError> {
        let (key, revision) = (self.key(), self.read_revision(state));
        let found = if revision == state.store.revision {
            state.store.get(&key)
        } else {
            let objects = state
                .store
                .list_at(key.plural, self.path.namespace.as_deref(), revision);
            let mut matching = objects.into_iter().filter(|(known, _)| *known == key);
            matching.next().map(|(_, object)| object)
        };
        let found = found.ok_or_else(|| ApiError::not_found(&key))?;
        Ok(found.as_ref().clone())
    }

    fn list(&self, state: &State) -> Result<Value, ApiError> {
        if state.store.unlistable.as_deref() == Some(self.kind.plural) {
            return Err(ApiError::new(504, "Timeout", "the request did not complete in time"));
        }
        let current = self.read_revision(state);
        // A continue token holds the revision of the first page and the last object returned.
        let (revision, after) = match self.parameter("continue").and_then(|token| token.split_once('/')) {
            Some((revision, after)) => (revision.parse().unwrap_or(current), after.to_owned()),
            None => (current, String::new()),
        };
        if revision < state.store.compacted {
            let message = "The provided continue parameter is too old";
            return Err(ApiError::new(410, "Expired", message));
        }
        let selector = self.parameter("labelSelector").unwrap_or_default();
        let limit = self
            .parameter("limit")
            .and_then(|text| text.parse().ok())
            .unwrap_or(usize::MAX);
        let position = |key: &Key| format!("{}:{}", key.namespace, key.name);
        let namespace = self.path.namespace.as_deref();
        let mut objects: Vec<(Key, Arc<Value>)> = state.store.list_at(self.kind.plural, namespace, revision);
        let after = after.split_once(':').unwrap_or_default();
        objects.retain(|(key, object)| matches_selector(object, selector) && (&*key.namespace, &*key.name) > after);
        let more = objects.len() > limit;
        objects.truncate(limit);
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if more && let Some((last, _)) = objects.last() {
            metadata["continue"] = json!(format!("{revision}/{}", position(last)));
        }
        let items: Vec<Value> = objects.into_iter().map(|(_, object)| object.as_ref().clone()).collect();
        let list_kind = format!("{}List", self.kind.kind);
        let mut list = json!({"apiVersion": self.kind.api_version, "kind": list_kind, "metadata": metadata});
        list["items"] = Value::Array(items);
        Ok(list)
    }
}
