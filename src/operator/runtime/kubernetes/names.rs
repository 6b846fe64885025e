//! Names, labels and annotations of the objects of a cluster. Pure.
//!
//! Invariants:
//! 1. Names contain a hash of the cluster's uid, except for those that users rely on. So two clusters never conflict,
//!    nor does a cluster that is created again under the same name.
//! 2. Member names are never reused: they end in random characters.
//! 3. Labels are for people and selectors. Ownership is decided by the uid of the owner reference or, for volumes, by
//!    the cluster's record.

pub use crate::api::keys::{
    CLUSTER, CLUSTER_UID, DATA_FINALIZER, FENCED, INITIAL_CLUSTER, INITIAL_STATE, JOB_OF, MEMBER, RELEASE,
    REQUESTED_CLASS, RESIZED, RETIRED, ROLE, SHAPE, SUSPENDED, TEMPLATE, TRIAL_IMAGE, VOLUME, WORK_GATE,
};
use crate::operator::reconciler::certificates::{PEER, Side};
use crate::operator::reconciler::member_names::suffix;
use crate::planner::ClusterSpec;
use crate::planner::resources::short_hash;
use kube::api::ListParams;
use std::collections::BTreeMap;

/// The field manager of everything that the operator writes.
pub const FIELD_MANAGER: &str = "quorate";
/// The default ServiceAccount of pods that access backup stores.
pub(crate) const BACKUP_ACCOUNT: &str = "quorate-backup";

// The well-known labels of nodes.
pub(crate) const HOSTNAME: &str = "kubernetes.io/hostname";
pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";

/// Label: instance of an application. Argo CD takes every object without an owner that has it for its own, and prunes
/// it.
pub const INSTANCE: &str = "app.kubernetes.io/instance";

/// The role of a pod that works on a member's volume, or on a store.
pub const WORK: &str = "volume-work";

pub const CLIENT_PORT: i32 = 2379;
pub const PEER_PORT: i32 = 2380;
/// Serves metrics and health, no data.
pub const METRICS_PORT: i32 = 2381;
/// Takes the place of the client port while a cluster is being deleted. Only the operator and its jobs use it.
pub const FENCE_PORT: i32 = 2382;

/// The key of a CA in its Secret.
pub const TRUST: &str = "trust.json";

fn hash_suffix(text: &str) -> String {
    let hash = u64::from_str_radix(&short_hash(text), 16).unwrap_or_default();
    suffix(hash)
}

/// Names of the objects of one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Names {
    namespace: String,
    cluster: String,
    own: String,
    domain: String,
}

impl Names {
    pub fn new(desired: &ClusterSpec, domain: &str) -> Names {
        Names {
            namespace: desired.namespace.clone(),
            cluster: desired.name.clone(),
            own: format!("{}-{}", desired.name, hash_suffix(&desired.uid)),
            domain: domain.to_owned(),
        }
    }

    /// The name of a new member, from a random number.
    pub fn member(&self, random: u64) -> String {
        format!("{}-{}", self.own, suffix(random))
    }

    /// The Service for clients, named as the cluster.
    pub fn client_service(&self) -> &str {
        &self.cluster
    }

    /// The user's headless Service, in which the operator publishes ordinal names.
    pub fn headless_service(&self) -> String {
        format!("{}-headless", self.cluster)
    }

    /// Subject alternative names for that Service and its ordinal names.
    pub fn headless_names(&self) -> Vec<String> {
        let short = self.headless_service();
        let service = format!("{short}.{}.svc", self.namespace);
        let full = format!("{service}.{}", self.domain);
        vec![format!("*.{service}"), format!("*.{full}"), short, service, full]
    }

    /// The headless Service of the members.
    pub fn peer_service(&self) -> String {
        format!("{}-peers", self.own)
    }

    /// The PodDisruptionBudget and the NetworkPolicy.
    pub fn own(&self) -> &str {
        &self.own
    }

    /// The NetworkPolicy of the job pods.
    pub fn jobs_policy(&self) -> String {
        format!("{}-jobs", self.own)
    }

    /// The ConfigMap with the record of the cluster.
    pub fn record(&self) -> String {
        format!("{}-record", self.own)
    }

    /// The Secret of the CA for clients or peers.
    pub fn ca(&self, side: &str) -> String {
        format!("{}-{side}-ca", self.own)
    }

    /// The Secret with the record of the certificates of `spec.clients`, and the list of those that are revoked.
    pub fn issued_secret(&self) -> String {
        format!("{}-revoked", self.own)
    }

    /// The Secret with a copy of that record, if the CA belongs to cert-manager. It outlives the cluster, as the CA does.
    pub fn issuer_record(&self) -> String {
        format!("{}-issued-certificates", self.cluster)
    }

    /// The Secret with the operator's client certificate.
    pub fn operator_secret(&self) -> String {
        format!("{}-operator", self.own)
    }

    /// The Secret with the operator's login: the root password and the token keys.
    pub fn login_secret(&self) -> String {
        format!("{}-login", self.own)
    }

    /// The Secret with a generated root password.
    pub fn root_secret(&self) -> String {
        format!("{}-root", self.cluster)
    }

    /// The Secret for clients.
    pub fn client_secret(&self) -> String {
        format!("{}-client", self.cluster)
    }

    /// The Secret for a kube-apiserver, with the file names of kubeadm.
    pub fn apiserver_secret(&self) -> String {
        format!("{}-apiserver", self.cluster)
    }

    /// The Secret with a member's certificates.
    pub fn member_secret(member: &str) -> String {
        format!("{member}-tls")
    }

    /// The pod that works on the volume of a stopped member.
    pub fn work_pod(member: &str, work: &str) -> String {
        format!("{member}-{work}")
    }

    /// The pod that searches a store. `what` identifies the search.
    pub fn search_pod(&self, what: &str) -> String {
        format!("{}-search-{}", self.own, hash_suffix(what))
    }

    /// A member's fully qualified DNS name.
    pub fn member_host(&self, member: &str) -> String {
        format!(
            "{member}.{}.{}.svc.{}",
            self.peer_service(),
            self.namespace,
            self.domain
        )
    }

    /// A name below the peer Service that no member has as its own, and that the certificates of all can share.
    pub fn peer_name(&self) -> String {
        self.member_host("peer")
    }

    /// The DNS name of the client Service.
    pub fn client_host(&self) -> String {
        format!("{}.{}.svc", self.cluster, self.namespace)
    }

    /// The cert-manager Certificate and its Secret for a client in the spec.
    pub fn client_certificate(&self, client: &str) -> String {
        format!("{}-issued-client-{client}", self.own)
    }

    /// All DNS names of a Service in the cluster's namespace.
    pub fn service_hosts(&self, service: &str) -> [String; 4] {
        let namespace = &self.namespace;
        [
            service.to_owned(),
            format!("{service}.{namespace}"),
            format!("{service}.{namespace}.svc"),
            format!("{service}.{namespace}.svc.{}", self.domain),
        ]
    }

    /// Subject alternative names of a member's certificate. `external` are those for clients outside.
    pub fn alternative_names(&self, side: Side, member: &str, external: &[String]) -> Vec<String> {
        let namespace = &self.namespace;
        let short = format!("{member}.{}.{namespace}.svc", self.peer_service());
        let mut names = vec![self.member_host(member), short];
        if side == PEER {
            // No addresses: etcd would compare them with the caller's.
            return names;
        }
        names.extend(self.service_hosts(&self.cluster));
        names.extend(["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()]);
        for name in external {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        names
    }

    /// Labels of every object of the cluster.
    pub fn labels(&self) -> BTreeMap<String, String> {
        [
            ("app.kubernetes.io/name", "etcd"),
            (INSTANCE, self.cluster.as_str()),
            ("app.kubernetes.io/managed-by", "quorate"),
            (CLUSTER, self.cluster.as_str()),
        ]
        .into_iter()
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
    }

    /// Labels of objects that the cluster does not own, such as volumes, or not from the start.
    pub fn labels_without_owner(&self) -> BTreeMap<String, String> {
        let mut labels = self.labels();
        labels.remove(INSTANCE);
        labels
    }

    /// Labels that select the members' pods.
    pub fn selector(&self) -> BTreeMap<String, String> {
        [(CLUSTER, self.cluster.as_str()), (ROLE, "member")]
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect()
    }

    /// Selects all objects of the cluster.
    pub fn list_params(&self) -> ListParams {
        ListParams::default().labels(&format!("{CLUSTER}={}", self.cluster))
    }

    /// The selector as text, for `status.selector`.
    pub fn selector_text(&self) -> String {
        format!("{CLUSTER}={},{ROLE}=member", self.cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(namespace: &str, name: &str, uid: &str) -> Names {
        let mut desired = ClusterSpec::new(name, uid, 3);
        desired.namespace = namespace.into();
        Names::new(&desired, "cluster.local")
    }

    #[test]
    fn names_of_two_clusters_never_conflict() {
        let (a, b) = (names("c", "a-b", "1"), names("b-c", "a", "2"));
        assert_ne!(a.peer_service(), b.peer_service());
        let recreated = names("c", "a-b", "3");
        assert_ne!(a.record(), recreated.record());
        assert_ne!(a.member(7), recreated.member(7));
    }

    #[test]
    fn long_names_fit() {
        let longest = names("n", &"x".repeat(40), "0b0f9a3c-1f0c-4f5a-9d7e-1a2b3c4d5e6f");
        let member = longest.member(u64::MAX);
        assert!(member.len() <= 63, "{member}");
        assert!(longest.peer_service().len() <= 63);
        assert!(Names::work_pod(&member, "recover").len() <= 63);
        assert!(longest.search_pod("a").len() <= 63);
        // The limit of a common name in a certificate.
        assert!(member.len() <= 64);
    }
}
