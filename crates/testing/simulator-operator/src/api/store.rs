//! Objects, their history, and the rules for changing them.
//!
//! Invariants:
//! 1. Every change has its own revision, and the state at any past revision can be reconstructed.
//! 2. A write whose resource version or uid does not match changes nothing.
//! 3. Deleting an object with finalizers, or a running pod, only sets its deletion timestamp.

use super::admission::Admission;
use super::managed_fields::{self, Managers};
use super::object::{Key, has_finalizers, is_deleting, resource_version, text, timestamp, uid};
use super::resources::Kind;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Metadata that a write cannot change.
const IMMUTABLE_METADATA: [&str; 7] = [
    "uid",
    "creationTimestamp",
    "generation",
    "namespace",
    "name",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
];

/// An error response, worded as the API server words it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
    pub code: u16,
    pub reason: &'static str,
    pub message: String,
}

impl ApiError {
    pub fn new(code: u16, reason: &'static str, message: impl Into<String>) -> ApiError {
        ApiError {
            code,
            reason,
            message: message.into(),
        }
    }

    pub fn not_found(key: &Key) -> ApiError {
        ApiError::new(404, "NotFound", format!("{} \"{}\" not found", key.plural, key.name))
    }

    fn conflict(key: &Key, cause: &str) -> ApiError {
        let message = format!(
            "Operation cannot be fulfilled on {} \"{}\": {cause}",
            key.plural, key.name
        );
        ApiError::new(409, "Conflict", message)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventType {
    Added,
    Modified,
    Deleted,
}

impl EventType {
    /// As in watch events.
    pub fn as_str(self) -> &'static str {
        match self {
            EventType::Added => "ADDED",
            EventType::Modified => "MODIFIED",
            EventType::Deleted => "DELETED",
        }
    }
}

#[derive(Debug, Clone)]
pub struct Change {
    pub revision: u64,
    pub key: Key,
    pub event: EventType,
    /// After the change; for a deletion, the last state.
    pub object: Arc<Value>,
    pub before: Option<Arc<Value>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// Precondition.
    pub uid: Option<String>,
    /// Precondition.
    pub resource_version: Option<String>,
    pub grace_period_seconds: Option<i64>,
}

#[derive(Debug)]
pub struct Store {
    now: SystemTime,
    created: u64,
    /// Of the latest change.
    pub revision: u64,
    /// Watches cannot start before this revision.
    pub compacted: u64,
    /// Lists of this resource time out.
    pub unlistable: Option<String>,
    objects: BTreeMap<Key, (Arc<Value>, Managers)>,
    pub history: Vec<Change>,
    pub admission: Admission,
}

fn bump_generation(object: &mut Value) {
    let generation = object["metadata"]["generation"].as_i64().unwrap_or(0);
    object["metadata"]["generation"] = json!(generation + 1);
}

/// Sets a field, or removes it for `None`.
fn set_field(object: &mut Value, name: &str, value: Option<&Value>) {
    if let Some(value) = value {
        object[name] = value.clone();
    } else if let Some(map) = object.as_object_mut() {
        map.remove(name);
    }
}

/// An empty list of finalizers is stored as none.
fn drop_empty_finalizers(object: &mut Value) {
    if !has_finalizers(object) && object["metadata"]["finalizers"].is_array() {
        set_field(&mut object["metadata"], "finalizers", None);
    }
}

/// Whether an object whose last finalizer is removed goes with it. Pods and namespaces wait for their kubelet or controller.
fn is_finalized(key: &Key, object: &Value) -> bool {
    !has_finalizers(object) && is_deleting(object) && !matches!(key.plural, "pods" | "namespaces")
}

/// What the generation counts changes of.
fn without_metadata_and_status(object: &Value) -> Value {
    let mut object = object.clone();
    set_field(&mut object, "metadata", None);
    set_field(&mut object, "status", None);
    object
}

impl Store {
    pub fn new(now: SystemTime) -> Store {
        Store {
            now,
            created: 0,
            revision: 100,
            compacted: 0,
            unlistable: None,
            objects: BTreeMap::new(),
            history: Vec::new(),
            admission: Admission::default(),
        }
    }

    pub fn set_now(&mut self, now: SystemTime) {
        self.now = now;
    }

    pub fn now(&self) -> SystemTime {
        self.now
    }

    pub fn get(&self, key: &Key) -> Option<Arc<Value>> {
        self.objects.get(key).map(|(object, _)| Arc::clone(object))
    }

    /// `namespace`: `None` for all.
    pub fn list(&self, plural: &'static str, namespace: Option<&str>) -> Vec<(Key, Arc<Value>)> {
        let from = Key::new(plural, namespace.unwrap_or_default(), "");
        self.objects
            .range(from..)
            .take_while(|(key, _)| key.plural == plural && namespace.is_none_or(|desired| key.namespace == desired))
            .map(|(key, (object, _))| (key.clone(), Arc::clone(object)))
            .collect()
    }

    /// Objects as of a past revision.
    pub fn list_at(&self, plural: &'static str, namespace: Option<&str>, revision: u64) -> Vec<(Key, Arc<Value>)> {
        let mut objects: BTreeMap<Key, Arc<Value>> = self.list(plural, namespace).into_iter().collect();
        let newer = self.history.iter().rev();
        for change in newer.take_while(|change| change.revision > revision) {
            if change.key.plural != plural || namespace.is_some_and(|desired| change.key.namespace != desired) {
                continue;
            }
            match &change.before {
                Some(before) => objects.insert(change.key.clone(), Arc::clone(before)),
                None => objects.remove(&change.key),
            };
        }
        objects.into_iter().collect()
    }

    fn get_with_managers(&self, key: &Key) -> Result<(Arc<Value>, Managers), ApiError> {
        self.objects.get(key).cloned().ok_or_else(|| ApiError::not_found(key))
    }

    fn commit(&mut self, key: &Key, event: EventType, mut object: Value, managers: Managers) -> Arc<Value> {
        self.revision += 1;
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        let object = Arc::new(object);
        let before = match event {
            EventType::Deleted => self.objects.remove(key),
            EventType::Added | EventType::Modified => self.objects.insert(key.clone(), (Arc::clone(&object), managers)),
        };
        self.history.push(Change {
            revision: self.revision,
            key: key.clone(),
            event,
            object: Arc::clone(&object),
            before: before.map(|(before, _)| before),
        });
        object
    }

    /// Fails when the namespace of a new object is missing or terminating.
    pub fn check_namespace(&self, kind: &'static Kind, namespace: &str, name: &str) -> Result<(), ApiError> {
        if !kind.namespaced {
            return Ok(());
        }
        let key = Key::new("namespaces", "", namespace);
        let found = self.get(&key).ok_or_else(|| ApiError::not_found(&key))?;
        if is_deleting(&found) && kind.plural != "events" {
            let message = format!(
                "{} \"{name}\" is forbidden: unable to create new content in namespace {namespace} because it is being \
                 terminated",
                kind.plural
            );
            return Err(ApiError::new(403, "Forbidden", message));
        }
        Ok(())
    }

    /// Creates an object, ignoring its status if that is a subresource.
    pub fn create(
        &mut self,
        kind: &'static Kind,
        namespace: &str,
        object: Value,
        manager: &str,
    ) -> Result<Arc<Value>, ApiError> {
        let owned = managed_fields::fields(&object, false);
        let managers = BTreeMap::from([(format!("{manager}/update"), owned)]);
        self.create_with_managers(kind, namespace, object, managers)
    }

    fn create_with_managers(
        &mut self,
        kind: &'static Kind,
        namespace: &str,
        mut object: Value,
        managers: Managers,
    ) -> Result<Arc<Value>, ApiError> {
        let name = text(&object, "/metadata/name").to_owned();
        if name.is_empty() {
            let message = "metadata.name: Required value: name or generateName is required";
            return Err(ApiError::new(422, "Invalid", message));
        }
        let key = Key::new(kind.plural, namespace, &name);
        self.check_namespace(kind, namespace, &name)?;
        if !resource_version(&object).is_empty() {
            let message = "resourceVersion should not be set on objects to be created";
            return Err(ApiError::new(400, "BadRequest", message));
        }
        if self.objects.contains_key(&key) {
            let message = format!("{} \"{name}\" already exists", kind.plural);
            return Err(ApiError::new(409, "AlreadyExists", message));
        }
        self.created += 1;
        object["apiVersion"] = json!(kind.api_version);
        object["kind"] = json!(kind.kind);
        let metadata = &mut object["metadata"];
        metadata["uid"] = json!(format!("00000000-0000-4000-8000-{:012x}", self.created));
        metadata["creationTimestamp"] = json!(timestamp(self.now));
        metadata["generation"] = json!(1);
        if kind.namespaced {
            metadata["namespace"] = json!(namespace);
        }
        drop_empty_finalizers(&mut object);
        if kind.status {
            set_field(&mut object, "status", None);
        }
        match kind.plural {
            "pods" => object["status"] = json!({"phase": "Pending"}),
            "persistentvolumeclaims" => {
                object["status"] = json!({"phase": "Pending"});
                object["metadata"]["finalizers"] = json!(["kubernetes.io/pvc-protection"]);
            }
            "namespaces" => object["status"] = json!({"phase": "Active"}),
            _ => {}
        }
        Ok(self.commit(&key, EventType::Added, object, managers))
    }

    /// Replaces `before` by `after`, except for its immutable fields. A write without a difference is no change.
    fn write(
        &mut self,
        kind: &'static Kind,
        key: &Key,
        before: &Value,
        mut after: Value,
        managers: Managers,
        subresource: Option<&str>,
    ) -> Result<Arc<Value>, ApiError> {
        let expected = resource_version(&after);
        if !expected.is_empty() && expected != resource_version(before) {
            return Err(ApiError::conflict(
                key,
                "the object has been modified; please apply your changes to the latest version and try again",
            ));
        }
        // The API server ignores the uid in a status write.
        let expected = uid(&after);
        if !expected.is_empty() && expected != uid(before) && subresource != Some("status") {
            let message = format!(
                "{} \"{}\" is invalid: metadata.uid: Invalid value: \"{expected}\": field is immutable",
                kind.kind, key.name
            );
            return Err(ApiError::new(422, "Invalid", message));
        }
        if subresource == Some("status") {
            let status = after.get("status").cloned();
            after = before.clone();
            set_field(&mut after, "status", status.as_ref());
        } else {
            if kind.status {
                set_field(&mut after, "status", before.get("status"));
            }
            for field in IMMUTABLE_METADATA {
                set_field(&mut after["metadata"], field, before["metadata"].get(field));
            }
            if without_metadata_and_status(&after) != without_metadata_and_status(before) {
                bump_generation(&mut after);
            }
        }
        after["metadata"]["resourceVersion"] = before["metadata"]["resourceVersion"].clone();
        set_field(&mut after["metadata"], "managedFields", None);
        drop_empty_finalizers(&mut after);
        if after == *before {
            if let Some((_, current)) = self.objects.get_mut(key) {
                *current = managers;
            }
            return Ok(Arc::new(after));
        }
        let event = if is_finalized(key, &after) {
            EventType::Deleted
        } else {
            EventType::Modified
        };
        Ok(self.commit(key, event, after, managers))
    }

    /// Replaces an object, or its status.
    pub fn replace(
        &mut self,
        kind: &'static Kind,
        key: &Key,
        object: Value,
        manager: &str,
        subresource: Option<&str>,
    ) -> Result<Arc<Value>, ApiError> {
        let (before, mut managers) = self.get_with_managers(key)?;
        let manager = format!("{manager}/update");
        managed_fields::update(&mut managers, &manager, &before, &object, subresource == Some("status"));
        self.write(kind, key, &before, object, managers, subresource)
    }

    /// Applies a merge patch to an object, or to its status.
    pub fn patch(
        &mut self,
        kind: &'static Kind,
        key: &Key,
        patch: &Value,
        manager: &str,
        subresource: Option<&str>,
    ) -> Result<Arc<Value>, ApiError> {
        let mut object = self.get_with_managers(key)?.0.as_ref().clone();
        managed_fields::merge_patch(&mut object, patch);
        self.replace(kind, key, object, manager, subresource)
    }

    /// Server-side apply.
    pub fn apply(
        &mut self,
        kind: &'static Kind,
        key: &Key,
        config: &Value,
        manager: &str,
        force: bool,
        subresource: Option<&str>,
    ) -> Result<Arc<Value>, ApiError> {
        let status = subresource == Some("status");
        let manager = format!("{manager}/apply{}", if status { "/status" } else { "" });
        let Some((before, managers)) = self.objects.get(key).cloned() else {
            if status {
                return Err(ApiError::not_found(key));
            }
            if !uid(config).is_empty() {
                let cause = format!(
                    "uid mismatch: the provided object specified uid {}, and no existing object was found",
                    uid(config)
                );
                return Err(ApiError::conflict(key, &cause));
            }
            let managers = BTreeMap::from([(manager, managed_fields::fields(config, false))]);
            return self.create_with_managers(kind, &key.namespace, config.clone(), managers);
        };
        let applied = managed_fields::apply(&before, &managers, &manager, config, status, force);
        let (mut after, managers) = applied.map_err(|conflicts| {
            let message = format!(
                "Apply failed with {} conflicts: {}",
                conflicts.len(),
                conflicts.join(", ")
            );
            ApiError::new(409, "Conflict", message)
        })?;
        for field in ["uid", "resourceVersion"] {
            if let Some(expected) = config["metadata"].get(field) {
                after["metadata"][field] = expected.clone();
            }
        }
        self.write(kind, key, &before, after, managers, subresource)
    }

    /// Deletes an object, or sets its deletion timestamp. Returns it, and whether it is gone.
    pub fn delete(&mut self, key: &Key, options: &DeleteOptions) -> Result<(Arc<Value>, bool), ApiError> {
        let (before, managers) = self.get_with_managers(key)?;
        let preconditions = [
            ("UID", &options.uid, uid(&before)),
            ("ResourceVersion", &options.resource_version, resource_version(&before)),
        ];
        for (name, expected, actual) in preconditions {
            if let Some(expected) = expected
                && expected != actual
            {
                let cause =
                    format!("Precondition failed: {name} in precondition: {expected}, {name} in object meta: {actual}");
                return Err(ApiError::conflict(key, &cause));
            }
        }
        let mut after = before.as_ref().clone();
        let running = key.plural == "pods" && !text(&before, "/spec/nodeName").is_empty();
        let grace = match text(&before, "/status/phase") {
            "Failed" | "Succeeded" => 0,
            _ => options
                .grace_period_seconds
                .or(before["spec"]["terminationGracePeriodSeconds"].as_i64())
                .unwrap_or(30),
        };
        let waits = has_finalizers(&before) || key.plural == "namespaces" || (running && grace > 0);
        if !waits {
            return Ok((self.commit(key, EventType::Deleted, after, managers), true));
        }
        if is_deleting(&before) {
            return Ok((before, false));
        }
        let grace = if running { grace } else { 0 };
        let deadline = self.now + Duration::from_secs(u64::try_from(grace).unwrap_or(0));
        after["metadata"]["deletionTimestamp"] = json!(timestamp(deadline));
        after["metadata"]["deletionGracePeriodSeconds"] = json!(grace);
        // Setting the timestamp counts as a spec change (apiserver pkg/registry/rest/delete.go).
        bump_generation(&mut after);
        if key.plural == "namespaces" {
            after["status"]["phase"] = json!("Terminating");
        }
        Ok((self.commit(key, EventType::Modified, after, managers), false))
    }

    /// Removes an object regardless of finalizers and grace periods.
    pub fn remove(&mut self, key: &Key) {
        if let Ok((before, managers)) = self.get_with_managers(key) {
            self.commit(key, EventType::Deleted, before.as_ref().clone(), managers);
        }
    }

    /// A write by Kubernetes' own controllers and kubelets, to any field.
    pub fn edit(&mut self, key: &Key, change: impl FnOnce(&mut Value)) {
        let Ok((before, mut managers)) = self.get_with_managers(key) else {
            return;
        };
        let mut after = before.as_ref().clone();
        change(&mut after);
        if after == *before {
            return;
        }
        managed_fields::update(&mut managers, "kubernetes/update", &before, &after, false);
        let event = if is_finalized(key, &after) {
            EventType::Deleted
        } else {
            EventType::Modified
        };
        if after.get("spec") != before.get("spec") {
            bump_generation(&mut after);
        }
        self.commit(key, event, after, managers);
    }
}
