//! Decodes objects from the API server one by one.
//!
//! The API server may hold values that our types cannot represent: it accepted them under an older or a newer CRD, or
//! it does not enforce a format. One such value must not fail a whole list or watch.
//!
//! Invariants:
//! 1. Every object is decoded, so none is mistaken for a deleted one. Fields that cannot be decoded are left out, and
//!    [`errors`] names them.
//! 2. [`super::convert`] rejects a spec with such a field, so its default is never acted on.

use std::borrow::Cow;

use kube::core::ObjectMeta;
use kube::{Resource, ResourceExt};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use serde_path_to_error::Segment;

use super::convert::FieldError;

/// Carries the errors with the object. It exists only in memory.
const ERRORS_ANNOTATION: &str = "quorate.dev/decoding-errors";
/// After this many errors, whole fields of the spec or status are left out. Each error costs a pass over the object.
const PRECISE_ERRORS_MAX: usize = 8;
/// An error may quote a value of any length.
const CAUSE_LENGTH_MAX: usize = 200;

/// Use `Api<Decoded<K>>` instead of `Api<K>` wherever the API server returns objects that users have written.
#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
pub struct Decoded<K>(pub K);

/// The fields that were left out of an object.
pub fn errors(object: &impl ResourceExt) -> Vec<FieldError> {
    let errors = object.annotations().get(ERRORS_ANNOTATION);
    errors
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

/// The fields that were left out at or below a path, such as `spec`.
pub fn errors_in(object: &impl ResourceExt, path: &str) -> Vec<FieldError> {
    let mut errors = errors(object);
    errors.retain(|error| error.path.starts_with(path));
    errors
}

/// All errors as one message, if there are any.
pub fn describe_errors(object: &impl ResourceExt) -> Option<String> {
    let errors: Vec<String> = errors(object).iter().map(ToString::to_string).collect();
    (!errors.is_empty()).then(|| errors.join("; "))
}

/// Call it after replacing the spec of an object.
pub fn clear_errors(object: &mut impl Resource) {
    if let Some(annotations) = &mut object.meta_mut().annotations {
        annotations.remove(ERRORS_ANNOTATION);
    }
}

impl<'de, K: Resource + DeserializeOwned> Deserialize<'de> for Decoded<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        decode(Value::deserialize(deserializer)?)
            .map(Decoded)
            .map_err(D::Error::custom)
    }
}

/// Fails only for a value that is not a Kubernetes object at all.
fn decode<K: Resource + DeserializeOwned>(mut value: Value) -> serde_json::Result<K> {
    let mut errors = Vec::new();
    let mut is_spec_replaced = false;
    let mut object: K = loop {
        let error = match serde_path_to_error::deserialize(&value) {
            Ok(object) => break object,
            Err(error) => error,
        };

        // Drop the field that failed and try again, so that the object is never mistaken for a deleted one.
        // Each error costs a pass, so after many of them a whole field such as `spec.storage` is dropped at once.
        let depth = if errors.len() < PRECISE_ERRORS_MAX {
            usize::MAX
        } else {
            2
        };
        let path: Vec<&Segment> = error.path().iter().take(depth).collect();
        if remove(&mut value, &path) {
            let cause: String = error.inner().to_string().chars().take(CAUSE_LENGTH_MAX).collect();
            errors.push(FieldError {
                path: error.path().to_string(),
                problem: format!("cannot be decoded ({cause}): correct or remove it"),
            });
        } else if !is_spec_replaced && value["metadata"]["name"].is_string() {
            // No field can be dropped, but the name shows that this is a Kubernetes object. It may lack the spec that
            // both of our kinds require, so retry once with the smallest spec that both can decode.
            value["spec"] = json!({ "destination": {} });
            is_spec_replaced = true;
            errors.push(FieldError {
                path: "spec".to_owned(),
                problem: "is missing or incomplete: apply a complete manifest".to_owned(),
            });
        } else {
            return Err(error.into_inner());
        }
    };

    // The annotation must list only the errors found here, even if the stored object has one.
    clear_errors(&mut object);
    if !errors.is_empty() {
        object
            .annotations_mut()
            .insert(ERRORS_ANNOTATION.to_owned(), serde_json::to_string(&errors)?);
    }
    Ok(object)
}

/// Removes the innermost field on a path. Returns whether there is one. A list is never shortened, which would shift
/// its indexes.
fn remove(value: &mut Value, path: &[&Segment]) -> bool {
    match (value, path) {
        (Value::Object(fields), [Segment::Map { key }, rest @ ..]) => {
            fields.get_mut(key).is_some_and(|field| remove(field, rest)) || fields.remove(key).is_some()
        }
        (Value::Array(items), [Segment::Seq { index }, rest @ ..]) => {
            items.get_mut(*index).is_some_and(|item| remove(item, rest))
        }
        _ => false,
    }
}

impl<K: Resource> Resource for Decoded<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(dynamic_type: &Self::DynamicType) -> Cow<'_, str> {
        K::kind(dynamic_type)
    }

    fn group(dynamic_type: &Self::DynamicType) -> Cow<'_, str> {
        K::group(dynamic_type)
    }

    fn version(dynamic_type: &Self::DynamicType) -> Cow<'_, str> {
        K::version(dynamic_type)
    }

    fn plural(dynamic_type: &Self::DynamicType) -> Cow<'_, str> {
        K::plural(dynamic_type)
    }

    fn metadata_api() -> bool {
        K::metadata_api()
    }

    fn meta(&self) -> &ObjectMeta {
        self.0.meta()
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.0.meta_mut()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::{Accepted, check_backup, check_cluster};
    use crate::{EtcdBackup, EtcdCluster};
    use k8s_openapi::api::core::v1::Node;

    fn object<K: Resource + DeserializeOwned>(spec: Value) -> K {
        decode(json!({ "metadata": { "name": "db" }, "spec": spec })).unwrap()
    }

    fn paths(errors: Vec<FieldError>) -> Vec<String> {
        errors.into_iter().map(|error| error.path).collect()
    }

    #[test]
    fn rejects_an_undecodable_field_and_keeps_the_others() {
        let cluster: EtcdCluster = object(json!({ "replicas": 5, "options": { "maxConcurrentStreams": u32::MAX } }));
        assert_eq!(cluster.spec.replicas, 5);
        assert_eq!(paths(check_cluster(&cluster)), ["spec.options.maxConcurrentStreams"]);
    }

    #[test]
    fn the_accepted_spec_replaces_undecodable_fields_instead_of_their_defaults() {
        let before: EtcdCluster = object(json!({ "deletionPolicy": "Delete", "recovery": { "mode": "Manual" } }));
        let now: EtcdCluster = object(json!({ "deletionPolicy": "Archive", "recovery": { "mode": "Never" } }));
        let used = Accepted::of(&before).apply_to(&now);
        assert_eq!(check_cluster(&used), []);
        assert_eq!(used.spec.recovery, before.spec.recovery);
        assert_eq!(
            json!(used.spec.deletion_policy),
            "Retain",
            "an unknown policy must not delete data"
        );
    }

    #[test]
    fn decodes_an_object_without_its_required_fields() {
        for spec in [json!({ "destination": 7 }), json!({}), json!([]), Value::Null] {
            let backup: EtcdBackup = object(spec);
            assert_eq!(backup.name_any(), "db");
            assert!(check_backup(&backup).starts_with(&errors(&backup)) && !errors(&backup).is_empty());
        }
        assert!(decode::<EtcdBackup>(json!("text")).is_err());
    }

    #[test]
    fn the_number_of_errors_is_bounded() {
        let constraints = vec![json!({ "maxSkew": u32::MAX }); 10_000];
        let cluster: EtcdCluster =
            object(json!({ "podTemplate": { "spec": { "topologySpreadConstraints": constraints } } }));
        assert_eq!(errors(&cluster).len(), PRECISE_ERRORS_MAX + 1);
    }

    #[test]
    fn an_undecodable_status_does_not_reject_the_spec() {
        let value = json!({ "metadata": { "name": "db" }, "spec": {}, "status": { "replicas": u32::MAX } });
        let cluster: EtcdCluster = decode(value).unwrap();
        assert_eq!(paths(errors(&cluster)), ["status.replicas"]);
        assert_eq!(check_cluster(&cluster), []);
    }

    #[test]
    fn decodes_built_in_kinds() {
        let node: Node = object(json!({ "taints": [{ "key": "k", "timeAdded": "9999-12-31T23:59:59Z" }] }));
        assert_eq!(paths(errors(&node)), ["spec.taints[0].timeAdded"]);
        assert_eq!(node.spec.unwrap().taints.unwrap()[0].key, "k");
    }
}
