//! The keys and values that kube-apiserver stores.
//!
//! Built-in kinds are `k8s\0` and a protobuf envelope, custom resources are JSON, and encrypted values start with
//! `k8s:enc:`.

mod owners;
mod schema;

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;
use serde_json::Value;

pub use owners::with_owners;

const PROTOBUF: &[u8] = b"k8s\0";
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// Built-in resources: the plural, the short name, and the path in keys if it is not the plural.
const RESOURCES: &[(&str, &str, &str)] = &[
    ("clusterrolebindings", "", ""),
    ("clusterroles", "", ""),
    ("configmaps", "cm", ""),
    ("cronjobs", "cj", ""),
    (
        "customresourcedefinitions",
        "crd",
        "apiextensions.k8s.io/customresourcedefinitions",
    ),
    ("daemonsets", "ds", ""),
    ("deployments", "deploy", ""),
    ("endpoints", "ep", "services/endpoints"),
    ("endpointslices", "", ""),
    ("horizontalpodautoscalers", "hpa", ""),
    ("ingressclasses", "", ""),
    ("ingresses", "ing", "ingress"),
    ("jobs", "", ""),
    ("leases", "", ""),
    ("limitranges", "limits", ""),
    ("mutatingwebhookconfigurations", "", ""),
    ("namespaces", "ns", ""),
    ("networkpolicies", "netpol", ""),
    ("nodes", "no", "minions"),
    ("persistentvolumeclaims", "pvc", ""),
    ("persistentvolumes", "pv", ""),
    ("poddisruptionbudgets", "pdb", ""),
    ("pods", "po", ""),
    ("priorityclasses", "pc", ""),
    ("replicasets", "rs", ""),
    ("replicationcontrollers", "rc", "controllers"),
    ("resourcequotas", "quota", ""),
    ("rolebindings", "", ""),
    ("roles", "", ""),
    ("secrets", "", ""),
    ("serviceaccounts", "sa", ""),
    ("services", "svc", "services/specs"),
    ("statefulsets", "sts", ""),
    ("storageclasses", "sc", ""),
    ("validatingwebhookconfigurations", "", ""),
];

fn is_builtin_group(group: &str) -> bool {
    !group.contains('.') || group.ends_with(".k8s.io")
}

/// The plurals that a singular or plural may stand for.
pub(crate) fn plurals(name: &str) -> [String; 4] {
    let stem = name.strip_suffix('y').unwrap_or(name);
    [
        name.to_owned(),
        format!("{name}s"),
        format!("{name}es"),
        format!("{stem}ies"),
    ]
}

/// The path in keys of a type as kubectl accepts it.
pub(crate) fn builtin_resource(name: &str, group: Option<&str>) -> Option<&'static str> {
    let names = plurals(name);
    let matches = |(plural, short, _): &&(&str, &str, &str)| *short == name || names.iter().any(|name| name == plural);
    let (plural, _, path) = RESOURCES
        .iter()
        .find(matches)
        .filter(|_| group.is_none_or(is_builtin_group))?;
    Some(if path.is_empty() { plural } else { path })
}

/// On OpenShift, kube-apiserver has this root, and a second API server stores Routes and other objects next to it.
const OPENSHIFT_ROOTS: [&str; 2] = ["kubernetes.io/", "openshift.io/"];

/// The prefix of all objects of the control plane with this root.
fn control_plane_prefix(root: &str) -> &str {
    root.strip_suffix(OPENSHIFT_ROOTS[0]).unwrap_or(root)
}

/// The root of OpenShift's own objects, if `root` is that of its kube-apiserver.
pub(crate) fn openshift_root(root: &str) -> Option<String> {
    Some(root.strip_suffix(OPENSHIFT_ROOTS[0])?.to_owned() + OPENSHIFT_ROOTS[1])
}

/// `ROOT[GROUP/]RESOURCE/[NAMESPACE/]NAME`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectKey<'a> {
    /// With its group, if the key has one.
    pub resource: &'a str,
    pub namespace: Option<&'a str>,
    pub name: &'a str,
}

impl<'a> ObjectKey<'a> {
    pub fn parse(root: &str, key: &'a [u8]) -> Option<ObjectKey<'a>> {
        let prefix = control_plane_prefix(root);
        let mut path = std::str::from_utf8(key.strip_prefix(prefix.as_bytes())?).ok()?;
        if prefix != root {
            path = OPENSHIFT_ROOTS.iter().find_map(|root| path.strip_prefix(root))?;
        }
        let (first, rest) = path.split_once('/')?;
        let length = if first == "services" || first == "oauth" || first.contains('.') {
            first.len() + 1 + rest.find('/')?
        } else {
            first.len()
        };
        let (resource, rest) = (&path[..length], &path[length + 1..]);
        let (namespace, name) = rest
            .split_once('/')
            .map_or((None, rest), |(namespace, name)| (Some(namespace), name));
        (!name.contains('/')).then_some(ObjectKey {
            resource,
            namespace,
            name,
        })
    }

    pub fn is_namespace(&self) -> bool {
        self.resource == "namespaces" && self.namespace.is_none()
    }
}

pub fn is_encrypted(value: &[u8]) -> bool {
    value.starts_with(ENCRYPTED)
}

/// `runtime.Unknown`
#[derive(Message)]
struct Envelope {
    #[prost(message, required, tag = "1")]
    kind: TypeMeta,
    #[prost(bytes = "bytes", tag = "2")]
    raw: Bytes,
}

#[derive(Message)]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

/// The fields of any object that an undelete needs, in both encodings. Decoding only these is much faster than decoding
/// all.
#[derive(Message, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Object {
    #[prost(message, required, tag = "1")]
    metadata: ObjectMeta,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ObjectMeta {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "3")]
    namespace: String,
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(message, optional, tag = "9")]
    #[serde(deserialize_with = "is_set")]
    deletion_timestamp: Option<()>,
    #[prost(message, repeated, tag = "13")]
    owner_references: Vec<Owner>,
}

fn is_set<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<()>, D::Error> {
    Ok(Option::<serde::de::IgnoredAny>::deserialize(deserializer)?.map(drop))
}

#[derive(Message, Deserialize)]
#[serde(default)]
struct Owner {
    #[prost(string, tag = "4")]
    uid: String,
    #[prost(bool, tag = "6")]
    controller: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metadata {
    pub api_version: String,
    pub kind: String,
    pub name: String,
    /// Empty if the object is cluster-scoped.
    pub namespace: String,
    pub uid: String,
    pub is_terminating: bool,
    /// UIDs.
    pub owners: Vec<String>,
    pub is_controlled: bool,
}

impl Metadata {
    /// Whether it lacks some of these owners, and has no others.
    pub fn lacks_owners(&self, owners: &[String]) -> bool {
        self.owners.len() < owners.len() && self.owners.iter().all(|owner| owners.contains(owner))
    }

    /// The kind, unless it is that of a custom resource.
    pub fn builtin_kind(&self) -> Option<&str> {
        let group = self.api_version.split_once('/').map_or("", |(group, _)| group);
        is_builtin_group(group).then_some(&self.kind)
    }
}

fn envelope(value: &Bytes) -> Option<Envelope> {
    Envelope::decode(value.slice_ref(value.strip_prefix(PROTOBUF)?)).ok()
}

/// `None` if the value is encrypted, or is not a Kubernetes object.
pub fn metadata(value: &Bytes) -> Option<Metadata> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Json {
        api_version: String,
        kind: String,
        metadata: ObjectMeta,
    }
    let (api_version, kind, metadata) = match envelope(value) {
        Some(Envelope { kind, raw }) => (kind.api_version, kind.kind, Object::decode(raw).ok()?.metadata),
        None if value.starts_with(b"{") => {
            let object: Json = serde_json::from_slice(value).ok()?;
            (object.api_version, object.kind, object.metadata)
        }
        None => return None,
    };
    Some(Metadata {
        api_version,
        kind,
        name: metadata.name,
        namespace: metadata.namespace,
        uid: metadata.uid,
        is_terminating: metadata.deletion_timestamp.is_some(),
        is_controlled: metadata.owner_references.iter().any(|owner| owner.controller),
        owners: metadata.owner_references.into_iter().map(|owner| owner.uid).collect(),
    })
}

/// The object as the API server returns it in JSON. `None` also for a built-in kind that is newer than the schema.
pub fn object(value: &Bytes) -> Option<Value> {
    let Some(Envelope { kind, raw }) = envelope(value) else {
        return metadata(value).and_then(|_| serde_json::from_slice(value).ok());
    };
    let mut object = schema::decode(&kind.api_version, &kind.kind, raw)?;
    object.insert("apiVersion".to_owned(), kind.api_version.into());
    object.insert("kind".to_owned(), kind.kind.into());
    Some(object.into())
}
