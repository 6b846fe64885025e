//! The resources that the simulated API server serves, and how request paths address them.

#[derive(Debug, PartialEq, Eq)]
pub struct Kind {
    /// As in paths.
    pub plural: &'static str,
    /// Group and version.
    pub api_version: &'static str,
    pub kind: &'static str,
    pub namespaced: bool,
    /// Has a status subresource.
    pub status: bool,
}

const fn kind(plural: &'static str, api_version: &'static str, kind: &'static str, ns: bool, status: bool) -> Kind {
    Kind {
        plural,
        api_version,
        kind,
        namespaced: ns,
        status,
    }
}

pub const KINDS: &[Kind] = &[
    kind("namespaces", "v1", "Namespace", false, true),
    kind("nodes", "v1", "Node", false, true),
    kind("persistentvolumes", "v1", "PersistentVolume", false, true),
    kind("persistentvolumeclaims", "v1", "PersistentVolumeClaim", true, true),
    kind("pods", "v1", "Pod", true, true),
    kind("secrets", "v1", "Secret", true, false),
    kind("configmaps", "v1", "ConfigMap", true, false),
    kind("services", "v1", "Service", true, true),
    kind("limitranges", "v1", "LimitRange", true, false),
    kind("resourcequotas", "v1", "ResourceQuota", true, true),
    kind("serviceaccounts", "v1", "ServiceAccount", true, false),
    kind("events", "events.k8s.io/v1", "Event", true, false),
    kind("endpointslices", "discovery.k8s.io/v1", "EndpointSlice", true, false),
    kind("leases", "coordination.k8s.io/v1", "Lease", true, false),
    kind("poddisruptionbudgets", "policy/v1", "PodDisruptionBudget", true, true),
    kind("networkpolicies", "networking.k8s.io/v1", "NetworkPolicy", true, false),
    kind("etcdclusters", "quorate.dev/v1alpha1", "EtcdCluster", true, true),
    kind("etcdbackups", "quorate.dev/v1alpha1", "EtcdBackup", true, true),
];

impl Kind {
    pub fn from_plural(plural: &str) -> Option<&'static Kind> {
        KINDS.iter().find(|kind| kind.plural == plural)
    }
}

/// A parsed request path, of a served resource or any other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourcePath {
    /// Group and version.
    pub api_version: String,
    pub plural: String,
    /// `None` for cluster-scoped resources and requests across namespaces.
    pub namespace: Option<String>,
    /// `None` for collections.
    pub name: Option<String>,
    /// Such as `status`.
    pub subresource: Option<String>,
}

impl ResourcePath {
    pub fn parse(path: &str) -> Option<ResourcePath> {
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        let (api_version, rest) = match parts.as_slice() {
            ["api", version, rest @ ..] => ((*version).to_owned(), rest),
            ["apis", group, version, rest @ ..] => (format!("{group}/{version}"), rest),
            _ => return None,
        };
        let (namespace, rest) = match rest {
            ["namespaces", namespace, rest @ ..] if !rest.is_empty() && *rest != ["status"] => {
                (Some((*namespace).to_owned()), rest)
            }
            rest => (None, rest),
        };
        let part = |index: usize| rest.get(index).map(|part| (*part).to_owned());
        Some(ResourcePath {
            api_version,
            plural: part(0)?,
            namespace,
            name: part(1),
            subresource: part(2),
        })
    }

    /// The kind, if the simulated server serves it.
    pub fn kind(&self) -> Option<&'static Kind> {
        Kind::from_plural(&self.plural).filter(|kind| kind.api_version == self.api_version)
    }
}
