//! The NetworkPolicies of members, job pods and recorders. Pure. docs/network.md lists the flows.
//!
//! Invariants:
//! 1. Every connection between the operator, members and job pods is admitted at its destination.
//! 2. Egress is restricted only on request, because the connections of sidecars are unknown.

use super::render::Render;
use crate::api::etcd_cluster::{ClientSelector, Egress, EgressTarget};
use crate::api::keys::BACKUP_LABEL;
use crate::backup::continuous::report::REPORT_PORT;
use crate::operator::runtime::kubernetes::names::{CLIENT_PORT, FENCE_PORT, JOB_OF, METRICS_PORT, PEER_PORT};
use crate::planner::access::SecretFormat;
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort,
    NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use std::collections::{BTreeMap, BTreeSet};

/// Istio's ambient mode tunnels the traffic for all ports of a pod through this one.
const HBONE_PORT: i32 = 15008;
/// Policies apply behind a Service, and the DNS pods of OpenShift listen on 5353.
const DNS_PORTS: [i32; 2] = [53, 5353];
const HTTPS_PORT: i32 = 443;

fn port(port: i32) -> NetworkPolicyPort {
    NetworkPolicyPort {
        port: Some(IntOrString::Int(port)),
        protocol: Some("TCP".into()),
        end_port: None,
    }
}

fn labeled(key: &str, value: &str) -> LabelSelector {
    LabelSelector {
        match_labels: Some(BTreeMap::from([(key.to_owned(), value.to_owned())])),
        match_expressions: None,
    }
}

fn pods(selector: LabelSelector) -> NetworkPolicyPeer {
    NetworkPolicyPeer {
        pod_selector: Some(selector),
        ..NetworkPolicyPeer::default()
    }
}

fn namespace(name: &str) -> NetworkPolicyPeer {
    NetworkPolicyPeer {
        namespace_selector: Some(labeled("kubernetes.io/metadata.name", name)),
        ..NetworkPolicyPeer::default()
    }
}

/// Admits the operator to the recorder of a backup policy. An operator outside Kubernetes matches no selector.
pub fn for_recorder(policy: &str, operator_namespace: Option<&str>) -> NetworkPolicySpec {
    NetworkPolicySpec {
        pod_selector: Some(labeled(BACKUP_LABEL, policy)),
        policy_types: Some(vec!["Ingress".into()]),
        ingress: Some(vec![NetworkPolicyIngressRule {
            // A recorder has no other port that the tunnel could expose.
            ports: Some(vec![port(REPORT_PORT.into()), port(HBONE_PORT)]),
            from: operator_namespace.map(|name| vec![namespace(name)]),
        }]),
        egress: None,
    }
}

fn to_store(store: &EgressTarget) -> NetworkPolicyEgressRule {
    let range = NetworkPolicyPeer {
        ip_block: store.cidr.clone().map(|cidr| IPBlock { cidr, except: None }),
        ..NetworkPolicyPeer::default()
    };
    let selected = NetworkPolicyPeer {
        namespace_selector: store.namespace_selector.clone(),
        pod_selector: store.pod_selector.clone(),
        ip_block: None,
    };
    let mut to = vec![range, selected];
    to.retain(|peer| *peer != NetworkPolicyPeer::default());
    NetworkPolicyEgressRule {
        ports: Some(vec![port(store.port)]),
        to: (!to.is_empty()).then_some(to),
    }
}

impl Render {
    /// Who may connect to members. `external_peers`: external members, whose addresses are unknown.
    pub fn network_policy(&self, external_peers: bool) -> NetworkPolicy {
        self.network_policy_for(&self.spec().network_policy.client_selectors, external_peers)
    }

    /// The members' NetworkPolicy. It admits clients from the cluster's namespace, the operator's, those with a
    /// client's Secret, and `others`, which takes the place of the spec's `clientSelectors`. `external_peers` is
    /// whether the cluster has members that the operator does not run.
    pub(crate) fn network_policy_for(&self, others: &[ClientSelector], external_peers: bool) -> NetworkPolicy {
        let operator = self.settings.operator_namespace.as_deref().map(namespace);
        let mut clients = vec![pods(LabelSelector::default())];
        clients.extend(operator.clone());
        let mut readers = vec![pods(labeled(JOB_OF, &self.desired.name))];
        readers.extend(operator.clone());
        let mut peers = vec![pods(self.selector())];
        // The operator connects to the peer port to verify the rotation of its CA.
        peers.extend(operator);

        // Clients behind a node port or load balancer match no selector. Certificates protect the port.
        let inside = self.desired.client_service.kind == "ClusterIP";
        let rule = |ports: Vec<NetworkPolicyPort>, from: Option<Vec<NetworkPolicyPeer>>| NetworkPolicyIngressRule {
            ports: Some(ports),
            from,
        };

        let with_secret = self
            .desired
            .clients
            .iter()
            .filter_map(|client| client.secret.namespace.as_deref());
        clients.extend(with_secret.collect::<BTreeSet<_>>().into_iter().map(namespace));
        // Explicit selectors replace the default rules for platforms.
        if others.is_empty() {
            let is_used = |format: &SecretFormat| {
                self.desired
                    .clients
                    .iter()
                    .any(|client| client.secret.format == *format)
            };
            // These platforms run their API servers outside of the namespace of their Secret.
            let formats = [SecretFormat::HyperShift, SecretFormat::Kamaji];
            clients.extend(formats.into_iter().filter(is_used).filter_map(api_servers));
        }
        clients.extend(others.iter().map(|client| NetworkPolicyPeer {
            namespace_selector: Some(client.namespace_selector.clone()),
            pod_selector: client.pod_selector.clone(),
            ip_block: None,
        }));

        // Istio's ambient mode tunnels client and peer traffic through this port. `clients` includes all of `peers`.
        let tunnel = rule(vec![port(HBONE_PORT)], Some(clients.clone()));
        let mut ingress = vec![
            rule(vec![port(CLIENT_PORT)], inside.then_some(clients)),
            // External members connect from anywhere.
            rule(vec![port(PEER_PORT)], (!external_peers).then_some(peers)),
            rule(vec![port(METRICS_PORT)], None),
        ];
        ingress.extend(
            self.desired
                .deleting
                .map(|_| rule(vec![port(FENCE_PORT)], Some(readers))),
        );
        ingress.extend(self.spec().network_policy.istio_ambient.then_some(tunnel));

        let egress = self
            .egress()
            .map(|_| self.to_members(vec![port(PEER_PORT)], external_peers));
        let mut policy_types = vec!["Ingress".into()];
        policy_types.extend(egress.is_some().then(|| "Egress".into()));

        NetworkPolicy {
            metadata: self.meta(self.names.own()),
            spec: Some(NetworkPolicySpec {
                pod_selector: Some(self.selector()),
                policy_types: Some(policy_types),
                ingress: Some(ingress),
                egress,
            }),
        }
    }

    /// Where the pods of backups, recorders, surveys and restores may connect. `None` if egress is not restricted.
    pub fn jobs_policy(&self, external_peers: bool) -> Option<NetworkPolicy> {
        let default = [EgressTarget {
            port: HTTPS_PORT,
            ..EgressTarget::default()
        }];
        let stores = self.egress()?.stores.as_deref().unwrap_or(&default);
        let mut ports = vec![port(CLIENT_PORT)];
        ports.extend(self.desired.deleting.map(|_| port(FENCE_PORT)));
        let mut egress = self.to_members(ports, external_peers);
        egress.extend(stores.iter().map(to_store));
        Some(NetworkPolicy {
            metadata: self.meta(&self.names.jobs_policy()),
            spec: Some(NetworkPolicySpec {
                pod_selector: Some(labeled(JOB_OF, &self.desired.name)),
                policy_types: Some(vec!["Egress".into()]),
                ingress: None,
                egress: Some(egress),
            }),
        })
    }

    fn egress(&self) -> Option<&Egress> {
        self.spec()
            .network_policy
            .egress
            .as_ref()
            .filter(|egress| egress.enabled)
    }

    /// The rules for resolving the members' names, and for connecting to some of their ports.
    fn to_members(&self, mut ports: Vec<NetworkPolicyPort>, external_peers: bool) -> Vec<NetworkPolicyEgressRule> {
        // External members can have any address and any port.
        if external_peers {
            return vec![NetworkPolicyEgressRule::default()];
        }
        let udp = |number| NetworkPolicyPort {
            protocol: Some("UDP".into()),
            ..port(number)
        };
        // The resolver may be a pod in any namespace, a cache on the node, or a service of the cloud.
        let dns = NetworkPolicyEgressRule {
            ports: Some([DNS_PORTS.map(udp), DNS_PORTS.map(port)].concat()),
            to: None,
        };
        ports.extend(self.spec().network_policy.istio_ambient.then(|| port(HBONE_PORT)));
        let members = NetworkPolicyEgressRule {
            ports: Some(ports),
            to: Some(vec![pods(self.selector())]),
        };
        vec![dns, members]
    }
}

/// Selects the API servers of a platform that runs them outside of the namespace of its Secret.
fn api_servers(format: SecretFormat) -> Option<NetworkPolicyPeer> {
    let with_label = |key: &str| LabelSelector {
        match_expressions: Some(vec![LabelSelectorRequirement {
            key: key.to_owned(),
            operator: "Exists".into(),
            values: None,
        }]),
        match_labels: None,
    };
    let (namespaces, pods) = match format {
        // Each HostedCluster has a namespace for its control plane. The spec does not name the HostedCluster.
        SecretFormat::HyperShift => (with_label("hypershift.openshift.io/hosted-control-plane"), None),
        // A TenantControlPlane can be in any namespace.
        SecretFormat::Kamaji => (LabelSelector::default(), Some(with_label("kamaji.clastix.io/name"))),
        SecretFormat::Plain | SecretFormat::KubeApiServer | SecretFormat::ClusterApi => return None,
    };
    Some(NetworkPolicyPeer {
        namespace_selector: Some(namespaces),
        pod_selector: pods,
        ip_block: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{EtcdCluster, convert};
    use crate::planner::Timestamp;
    use serde_json::json;
    use std::sync::Arc;

    fn render(spec: &str) -> Render {
        let object = EtcdCluster::new("c", serde_yaml::from_str(spec).expect("a spec"));
        let desired = convert::cluster_spec(&object, &[], Timestamp::default()).expect("is valid");
        Render::new(desired, Arc::new(object), Arc::default())
    }

    fn rules(spec: &str) -> Vec<NetworkPolicyIngressRule> {
        render(spec).network_policy(false).spec.unwrap().ingress.unwrap()
    }

    #[test]
    fn egress_is_restricted_only_on_request() {
        for render in ["{}", "networkPolicy: {egress: {enabled: false}}"].map(render) {
            assert_eq!(
                render.network_policy(false).spec.unwrap().policy_types.unwrap(),
                ["Ingress"]
            );
            assert_eq!(render.jobs_policy(false), None);
        }
    }

    #[test]
    fn egress_rules_do_not_cut_off_external_members() {
        let render = render("networkPolicy: {egress: {enabled: true}}");
        for external in [false, true] {
            for policy in [render.network_policy(external), render.jobs_policy(external).unwrap()] {
                let rules = policy.spec.unwrap().egress.unwrap();
                assert_eq!(rules.contains(&NetworkPolicyEgressRule::default()), external);
            }
        }
    }

    #[test]
    fn listed_stores_replace_the_default() {
        let rules = |stores: &str| {
            let render = render(&format!(
                "networkPolicy: {{egress: {{enabled: true, stores: {stores}}}}}"
            ));
            json!(render.jobs_policy(false).unwrap().spec.unwrap().egress.unwrap()[2..])
        };
        assert_eq!(rules("null"), json!([{"ports": [port(443)]}]));
        assert_eq!(rules("[]"), json!([]));
        let peers = json!([{"ipBlock": {"cidr": "fd00::/64"}}, {"podSelector": {}}]);
        assert_eq!(
            rules("[{port: 90, cidr: 'fd00::/64', podSelector: {}}]"),
            json!([{"ports": [port(90)], "to": peers}])
        );
    }

    #[test]
    fn invalid_stores_are_rejected_with_field_and_remedy() {
        for (store, expected) in [
            ("port: 0", "stores[0].port: must be between 1 and 65535"),
            ("port: 1, cidr: s3.example.org", "is not an address range"),
            ("port: 1, cidr: 192.0.2.7/24", "use 192.0.2.0/24"),
        ] {
            let spec = format!("networkPolicy: {{egress: {{enabled: true, stores: [{{{store}}}]}}}}");
            let errors = convert::check_cluster(&EtcdCluster::new("c", serde_yaml::from_str(&spec).unwrap()));
            assert!(errors[0].to_string().contains(expected), "{errors:?}");
        }
    }

    /// The peers that may connect to the client port. `None`: all.
    fn clients(spec: &str) -> Option<Vec<NetworkPolicyPeer>> {
        rules(spec).remove(0).from
    }

    #[test]
    fn the_port_of_istio_is_opened_only_on_request_and_only_for_clients() {
        let (plain, mut ambient) = (rules("{}"), rules("{networkPolicy: {istioAmbient: true}}"));
        let tunnel = ambient.pop().unwrap();
        assert_eq!(tunnel.ports.unwrap()[0].port, Some(IntOrString::Int(15008)));
        assert_eq!((&tunnel.from, &ambient), (&plain[0].from, &plain));
    }

    fn labels(peer: &NetworkPolicyPeer) -> BTreeMap<String, String> {
        let selector = peer.namespace_selector.clone().expect("selects namespaces");
        selector.match_labels.unwrap_or_default()
    }

    #[test]
    fn network_policy_admits_the_configured_clients() {
        let selectors = "networkPolicy: {clientSelectors: [{namespaceSelector: {matchLabels: {a: b}}}]}";
        let named = clients(&format!("{{{selectors}}}")).unwrap();
        assert_eq!(named.len(), 2, "pods of the namespace, and those");
        assert_eq!(labels(&named[1])["a"], "b");
        assert_eq!(
            clients(&format!("{{{selectors}, service: {{client: {{type: LoadBalancer}}}}}}")),
            None
        );
    }

    #[test]
    fn network_policy_admits_the_namespaces_of_clients() {
        let tenants = "[{name: a, secret: {namespace: tenant}}, {name: b, secret: {namespace: tenant}}, {name: c}]";
        let named = clients(&format!("{{clients: {tenants}}}")).unwrap();
        assert_eq!(named.len(), 2, "pods of the namespace, and those with the Secrets");
        assert_eq!(labels(&named[1])["kubernetes.io/metadata.name"], "tenant");
    }

    #[test]
    fn network_policy_admits_the_api_servers_of_platforms() {
        let key = |selector: &Option<LabelSelector>| Some(selector.clone()?.match_expressions?.remove(0).key);
        let platforms = "clients: [{name: a, secret: {format: Kamaji}}, {name: b, secret: {format: HyperShift}}]";
        let [_, hypershift, kamaji] = &clients(&format!("{{{platforms}}}")).unwrap()[..] else {
            panic!("not one peer for each platform");
        };
        assert_eq!(
            key(&hypershift.namespace_selector).unwrap(),
            "hypershift.openshift.io/hosted-control-plane"
        );
        assert_eq!(kamaji.namespace_selector, Some(LabelSelector::default()));
        assert_eq!(key(&kamaji.pod_selector).unwrap(), "kamaji.clastix.io/name");

        let selectors = "networkPolicy: {clientSelectors: [{namespaceSelector: {matchLabels: {a: b}}}]}";
        let narrowed = clients(&format!("{{{platforms}, {selectors}}}")).unwrap();
        assert_eq!(narrowed.len(), 2, "selectors replace the defaults");
    }
}
