//! Which keys a query concerns.

use crate::kubernetes::{ObjectKey, builtin_resource, openshift_root, plurals};
use serde::{Deserialize, Serialize};

/// The start of kube-apiserver's keys, unless `--etcd-prefix` is set.
pub const DEFAULT_ROOT: &str = "/registry/";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Filter {
    /// The key itself, and the Kubernetes object that it names if it has the form `TYPE/NAME`.
    Key {
        key: String,
        root: String,
        namespace: Option<String>,
    },
    Prefix(String),
    /// A Kubernetes namespace and the objects in it.
    Namespace {
        root: String,
        name: String,
    },
}

/// Keys that may match, as in etcd's API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Range {
    Key(String),
    Prefix(String),
}

/// Resource, group and name of `TYPE[.GROUP]/NAME`.
fn object_name(key: &str) -> Option<(String, Option<&str>, &str)> {
    let (kind, name) = key
        .split_once('/')
        .filter(|(kind, name)| !kind.is_empty() && !name.contains('/'))?;
    let (kind, group) = kind
        .split_once('.')
        .map_or((kind, None), |(kind, group)| (kind, Some(group)));
    Some((kind.to_lowercase(), group, name))
}

impl Filter {
    /// The filter for the namespace that is stored under this key.
    pub(crate) fn of_namespace(key: &[u8]) -> Option<Filter> {
        let (directory, name) = std::str::from_utf8(key).ok()?.rsplit_once('/')?;
        Some(Filter::Namespace {
            root: format!("{}/", directory.strip_suffix("/namespaces")?),
            name: name.to_owned(),
        })
    }

    pub fn matches(&self, candidate: &[u8]) -> bool {
        match self {
            Filter::Prefix(prefix) => candidate.starts_with(prefix.as_bytes()),
            Filter::Namespace { root, name } => ObjectKey::parse(root, candidate)
                .is_some_and(|object| object.namespace == Some(name) || (object.is_namespace() && object.name == name)),
            Filter::Key { key, .. } if candidate == key.as_bytes() => true,
            Filter::Key { key, root, namespace } => {
                let object = ObjectKey::parse(root, candidate).filter(|object| key.ends_with(object.name));
                let Some((object, (kind, group, name))) = object.and_then(|object| Some((object, object_name(key)?)))
                else {
                    return false;
                };
                let is_kind = match builtin_resource(&kind, group) {
                    Some(resource) => object.resource == resource,
                    None => {
                        let (stored_group, plural) = object.resource.split_once('/').unwrap_or(("", object.resource));
                        (group.is_some() || namespace.is_some())
                            && group.is_none_or(|group| group == stored_group)
                            && plurals(&kind).iter().any(|known| known == plural)
                    }
                };
                let namespace = namespace.as_deref().unwrap_or("default");
                is_kind && object.name == name && object.namespace.is_none_or(|found| found == namespace)
            }
        }
    }

    /// Ranges without overlap that contain all matching keys, except those in [`Filter::openshift_range`].
    pub fn ranges(&self) -> Vec<Range> {
        let (key, root, namespace) = match self {
            Filter::Prefix(prefix) | Filter::Namespace { root: prefix, .. } => {
                return vec![Range::Prefix(prefix.clone())];
            }
            Filter::Key { key, root, namespace } => (key, root, namespace),
        };
        let mut ranges = vec![Range::Key(key.clone())];
        if let Some((kind, group, name)) = object_name(key) {
            match (builtin_resource(&kind, group), group) {
                (Some(resource), _) => {
                    let namespace = namespace.as_deref().unwrap_or("default");
                    ranges.push(Range::Key(format!("{root}{resource}/{name}")));
                    ranges.push(Range::Key(format!("{root}{resource}/{namespace}/{name}")));
                }
                (None, Some(group)) => ranges.push(Range::Prefix(format!("{root}{group}/"))),
                (None, None) => ranges.extend(namespace.as_ref().map(|_| Range::Prefix(root.clone()))),
            }
        }
        ranges
    }

    /// The matching keys of OpenShift's second API server. They lie outside the prefix that the user has named, so a
    /// client may lack the permission to read them.
    pub fn openshift_range(&self) -> Option<Range> {
        let root = match self {
            Filter::Prefix(_) => return None,
            Filter::Namespace { root, .. } => root,
            Filter::Key { key, root, namespace } => {
                let (kind, group, _) = object_name(key)?;
                let is_searched = namespace.is_some() && group.is_none() && builtin_resource(&kind, None).is_none();
                is_searched.then_some(root)?
            }
        };
        openshift_root(root).map(Range::Prefix)
    }
}

impl std::fmt::Display for Filter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Filter::Key { key, .. } => write!(f, "{key:?}"),
            Filter::Prefix(prefix) => write!(f, "prefix {prefix:?}"),
            Filter::Namespace { name, .. } => write!(f, "namespace {name:?}"),
        }
    }
}
