//! Reads which peers the NetworkPolicy of a cluster admits to the client port.

use crate::api::EtcdCluster;
use crate::api::etcd_cluster::ClientSelector;
use crate::operator::runtime::kubernetes::names::{CLIENT_PORT, Names};
use crate::planner::ClusterSpec;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::Selector;
use kube::{Api, Client, ResourceExt};

/// Who can connect to the client port of a cluster's members. On Kubernetes, that is what its NetworkPolicy admits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientPort {
    /// The members of a local cluster.
    Loopback,
    /// The policy admits only selected pods, including those that the spec selects.
    Selected,
    /// The policy admits only selected pods, but lacks a selector of the spec.
    OutdatedPolicy,
    /// The policy admits all addresses.
    Everyone,
    NoPolicy,
    /// Why the policy could not be read.
    Unseen(String),
}

pub async fn read(client: &Client, namespace: &str, cluster: &EtcdCluster) -> kube::Result<ClientPort> {
    let spec = ClusterSpec::new(&cluster.name_any(), &cluster.uid().unwrap_or_default(), 1);
    let policies: Api<NetworkPolicy> = Api::namespaced(client.clone(), namespace);
    let Some(policy) = policies.get_opt(Names::new(&spec, "").own()).await? else {
        return Ok(ClientPort::NoPolicy);
    };
    let rules = policy.spec.and_then(|spec| spec.ingress).unwrap_or_default();
    let selectors = &cluster.spec.network_policy.client_selectors;
    Ok(classify(&rules, selectors))
}

fn classify(rules: &[NetworkPolicyIngressRule], selectors: &[ClientSelector]) -> ClientPort {
    let mut admitted = Vec::new();
    for rule in rules {
        // An empty list of ports or peers matches all of them.
        let ports = rule.ports.as_deref().unwrap_or_default();
        if ports.is_empty() || ports.iter().any(covers_client_port) {
            match rule.from.as_deref().unwrap_or_default() {
                [] => return ClientPort::Everyone,
                peers => admitted.extend(peers),
            }
        }
    }
    let is_admitted = |client: &ClientSelector| admitted.iter().any(|peer| selects_same_pods(peer, client));
    if selectors.iter().all(is_admitted) {
        ClientPort::Selected
    } else {
        ClientPort::OutdatedPolicy
    }
}

fn covers_client_port(entry: &NetworkPolicyPort) -> bool {
    match &entry.port {
        Some(IntOrString::Int(first)) => (*first..=entry.end_port.unwrap_or(*first)).contains(&CLIENT_PORT),
        // The operator writes only numbers. A name may stand for any port.
        Some(IntOrString::String(_)) | None => true,
    }
}

fn selects_same_pods(peer: &NetworkPolicyPeer, client: &ClientSelector) -> bool {
    // The API server drops empty maps and lists, so the selectors are compared by their requirements.
    let parse = |selector: Option<&LabelSelector>| Selector::try_from(selector.cloned().unwrap_or_default()).ok();
    peer.namespace_selector.is_some()
        && parse(peer.namespace_selector.as_ref()) == parse(Some(&client.namespace_selector))
        && parse(peer.pod_selector.as_ref()) == parse(client.pod_selector.as_ref())
}
