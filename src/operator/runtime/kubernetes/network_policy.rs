//! The NetworkPolicy of a cluster: who may connect to its members. Pure.

use super::names::{CLIENT_PORT, METRICS_PORT, PEER_PORT};
use super::render::Render;
use crate::planner::access::SecretFormat;
use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use std::collections::{BTreeMap, BTreeSet};

/// Istio's ambient mode tunnels the traffic for all ports of a pod through this one.
const HBONE_PORT: i32 = 15008;

impl Render {
    /// Who may connect to members. `external_peers`: external members, whose addresses are unknown.
    pub fn network_policy(&self, external_peers: bool) -> NetworkPolicy {
        let port = |port: i32| NetworkPolicyPort {
            port: Some(IntOrString::Int(port)),
            protocol: Some("TCP".into()),
            ..NetworkPolicyPort::default()
        };
        let pods = |selector: LabelSelector| NetworkPolicyPeer {
            pod_selector: Some(selector),
            ..NetworkPolicyPeer::default()
        };
        let namespace = |name: &String| NetworkPolicyPeer {
            namespace_selector: Some(LabelSelector {
                match_labels: Some(BTreeMap::from([(
                    "kubernetes.io/metadata.name".to_owned(),
                    name.clone(),
                )])),
                ..LabelSelector::default()
            }),
            ..NetworkPolicyPeer::default()
        };
        let mut clients = vec![pods(LabelSelector::default())];
        clients.extend(self.settings.operator_namespace.as_ref().map(namespace));
        let mut peers = vec![pods(self.selector())];
        if clients.len() > 1 {
            // The operator connects to the peer port to verify the rotation of its CA.
            peers.push(clients[1].clone());
        }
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
            .filter_map(|client| client.secret.namespace.as_ref());
        clients.extend(with_secret.collect::<BTreeSet<_>>().into_iter().map(namespace));
        let others = self.spec().network_policy.client_selectors.iter();
        if others.len() == 0 {
            let is_used = |format: &SecretFormat| {
                self.desired
                    .clients
                    .iter()
                    .any(|client| client.secret.format == *format)
            };
            let formats = [SecretFormat::HyperShift, SecretFormat::Kamaji];
            clients.extend(formats.into_iter().filter(is_used).filter_map(api_servers));
        }
        clients.extend(others.map(|client| NetworkPolicyPeer {
            namespace_selector: Some(client.namespace_selector.clone()),
            pod_selector: client.pod_selector.clone(),
            ip_block: None,
        }));
        // The clients include the members and the operator.
        let tunnel = rule(vec![port(HBONE_PORT)], Some(clients.clone()));
        let mut ingress = vec![
            rule(vec![port(CLIENT_PORT)], inside.then_some(clients)),
            rule(vec![port(PEER_PORT)], (!external_peers).then_some(peers)),
            rule(vec![port(METRICS_PORT)], None),
        ];
        ingress.extend(self.spec().network_policy.istio_ambient.then_some(tunnel));
        NetworkPolicy {
            metadata: self.meta(self.names.own()),
            spec: Some(NetworkPolicySpec {
                pod_selector: Some(self.selector()),
                policy_types: Some(vec!["Ingress".into()]),
                ingress: Some(ingress),
                ..NetworkPolicySpec::default()
            }),
        }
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
    use std::sync::Arc;

    fn rules(spec: &str) -> Vec<NetworkPolicyIngressRule> {
        let object = EtcdCluster::new("c", serde_yaml::from_str(spec).expect("a spec"));
        let desired = convert::cluster_spec(&object, &[], Timestamp::default()).expect("is valid");
        let render = Render::new(desired, Arc::new(object), Arc::default());
        render.network_policy(false).spec.unwrap().ingress.unwrap()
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
