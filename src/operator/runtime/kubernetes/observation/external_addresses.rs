//! How clients outside of the Kubernetes cluster reach the members: at the addresses in the spec, and at that of the
//! load balancer.

use super::observer::KubernetesObserver;
use crate::operator::runtime::kubernetes::api_client::watched::trim;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::CLIENT_PORT;
use crate::planner::spec::ClientService;
use crate::system::clock::{self, Instant};
use k8s_openapi::api::core::v1::Service;
use std::net::IpAddr;

/// The client Service as it was last read.
#[derive(Debug, Default)]
pub struct ObservedService {
    service: Option<Service>,
    read: Option<Instant>,
}

/// Names and URLs for clients outside.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExternalAddresses {
    /// Alternative names for the members' certificates.
    pub names: Vec<String>,
    pub endpoints: Vec<String>,
}

impl KubernetesObserver {
    /// Reads the client Service if it may have an address or port for clients outside.
    pub(crate) async fn observe_service(&mut self) -> Result<(), Failure> {
        if self.render.desired.client_service.kind == "ClusterIP" {
            self.client_service = ObservedService::default();
            return Ok(());
        }
        let name = self.render.names.client_service();
        let known = self.client_service.service.as_ref();
        let version = known.and_then(|service| service.metadata.resource_version.as_deref());
        let is_current = |read: Instant| self.watched.is_unchanged::<Service>(&self.key(name), version, read);
        if self.client_service.read.is_some_and(is_current) {
            return Ok(());
        }
        let service = self.find::<Service>(name).await?.map(trim);
        self.client_service = ObservedService {
            service,
            read: Some(clock::now()),
        };
        Ok(())
    }

    pub(crate) fn external_addresses(&self) -> ExternalAddresses {
        let desired = &self.render.desired;
        let mut external_addresses = external_addresses(
            &desired.client_service,
            self.client_service.service.as_ref(),
            desired.tls.client.is_some(),
        );
        // Clients of an adopted Service verify its name.
        let adopted = desired.client_service.adopted.iter();
        external_addresses
            .names
            .extend(adopted.flat_map(|service| self.render.names.service_hosts(service)));
        if desired.client_service.ordinal_names {
            external_addresses.names.extend(self.render.names.headless_names());
        }
        external_addresses
    }
}

fn external_addresses(settings: &ClientService, service: Option<&Service>, tls: bool) -> ExternalAddresses {
    let ports = service.and_then(|service| service.spec.as_ref()?.ports.as_ref());
    let node_port = ports.and_then(|ports| ports.first()?.node_port);
    let default_port = match settings.kind.as_str() {
        "NodePort" => node_port.unwrap_or(CLIENT_PORT),
        _ => CLIENT_PORT,
    };

    let written = settings.external_addresses.iter().map(|address| {
        let port = address.port.map_or(default_port, i32::from);
        (address.host.clone(), port)
    });

    let status = service.and_then(|service| service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref());
    let balancer = status.into_iter().flatten().flat_map(|ingress| {
        // Addresses are normalized, because the names in certificates are compared as text.
        let ip = ingress.ip.as_ref().and_then(|ip| ip.parse::<IpAddr>().ok());
        let host = ingress.hostname.as_ref().map(|host| host.to_ascii_lowercase());
        let hosts = [ip.map(|ip| ip.to_string()), host];
        hosts.into_iter().flatten().map(|host| (host, CLIENT_PORT))
    });

    let mut external_addresses = ExternalAddresses::default();
    for (host, port) in written.chain(balancer) {
        let scheme = if tls { "https" } else { "http" };
        let endpoint = if host.contains(':') {
            format!("{scheme}://[{host}]:{port}")
        } else {
            format!("{scheme}://{host}:{port}")
        };
        if !external_addresses.endpoints.contains(&endpoint) {
            external_addresses.endpoints.push(endpoint);
        }
        if !external_addresses.names.contains(&host) {
            external_addresses.names.push(host);
        }
    }
    external_addresses
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planner::spec::ExternalAddress;

    #[test]
    fn clients_outside_get_the_address_of_the_load_balancer_and_those_of_the_spec() {
        let settings = |kind: &str| ClientService {
            kind: kind.into(),
            external_addresses: vec![
                ExternalAddress {
                    host: "etcd.example.org".into(),
                    port: None,
                },
                ExternalAddress {
                    host: "2001:db8::1".into(),
                    port: Some(443),
                },
            ],
            ..ClientService::default()
        };
        let service = |text: &str| serde_yaml::from_str::<Service>(text).unwrap();
        let balanced = service(
            "{spec: {ports: [{port: 2379, nodePort: 31000}]}, status: {loadBalancer: {ingress: [{ip: 192.0.2.7}, \
             {hostname: LB.example.net}]}}}",
        );
        let found = external_addresses(&settings("LoadBalancer"), Some(&balanced), true);
        assert_eq!(
            found.names,
            ["etcd.example.org", "2001:db8::1", "192.0.2.7", "lb.example.net"]
        );
        assert_eq!(
            found.endpoints,
            [
                "https://etcd.example.org:2379",
                "https://[2001:db8::1]:443",
                "https://192.0.2.7:2379",
                "https://lb.example.net:2379"
            ]
        );
        let node_port = service("{spec: {ports: [{port: 2379, nodePort: 31000}]}}");
        let found = external_addresses(&settings("NodePort"), Some(&node_port), false);
        assert_eq!(found.endpoints[0], "http://etcd.example.org:31000");
        assert_eq!(
            external_addresses(&ClientService::default(), None, true),
            ExternalAddresses::default()
        );
    }
}
