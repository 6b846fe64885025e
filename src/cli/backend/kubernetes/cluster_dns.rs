//! Finds the pod behind an address or DNS name of a Kubernetes cluster, for a command that runs outside of it.

use anyhow::Context;
use k8s_openapi::api::core::v1::{Pod, Service, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use kube::api::{Api, ListParams};
use std::net::IpAddr;

/// A port of a pod.
pub struct Backend {
    pub pods: Api<Pod>,
    pub pod: String,
    pub port: u16,
}

/// `[HOST.]SERVICE.NAMESPACE.svc[.DOMAIN]`
#[derive(Debug, PartialEq, Eq)]
struct ServiceName<'a> {
    host: Option<&'a str>,
    service: &'a str,
    namespace: &'a str,
}

fn parse(name: &str) -> Option<ServiceName<'_>> {
    let labels: Vec<&str> = name.split('.').collect();
    let (host, service, namespace) = match labels[..] {
        [host, service, namespace, "svc", ..] => (Some(host), service, namespace),
        [service, namespace, "svc", ..] => (None, service, namespace),
        _ => return None,
    };
    Some(ServiceName {
        host,
        service,
        namespace,
    })
}

/// The pod that serves a port of `host`. `None` for a host that may be outside of the cluster.
/// Addresses are looked up in `pods`.
pub async fn resolve(pods: &Api<Pod>, host: &str, port: u16) -> anyhow::Result<Option<Backend>> {
    let host = host.trim_matches(['[', ']']);
    if host.parse::<IpAddr>().is_ok() {
        let by_address = ListParams::default().fields(&format!("status.podIP={host}"));
        let found = pods.list(&by_address).await.context("listing pods")?;
        return Ok(found.items.first().map(|pod| Backend {
            pods: pods.clone(),
            pod: pod.name_any(),
            port,
        }));
    }

    let Some(name) = parse(host) else { return Ok(None) };
    let client = pods.clone().into_client();
    let service = Api::<Service>::namespaced(client.clone(), name.namespace)
        .get(name.service)
        .await;
    let spec = service
        .with_context(|| format!("reading the Service for {host}"))?
        .spec
        .unwrap_or_default();

    let labels = spec
        .selector
        .iter()
        .flatten()
        .map(|(key, value)| format!("{key}={value}"));
    let selector = labels.collect::<Vec<_>>().join(",");
    anyhow::ensure!(!selector.is_empty(), "the Service for {host} does not select any pods");
    let pods = Api::<Pod>::namespaced(client, name.namespace);
    let running = ListParams::default().labels(&selector).fields("status.phase=Running");
    let selected = pods.list(&running).await.context("listing pods")?;
    // `HOST.SERVICE.NAMESPACE.svc` names one pod. Without `HOST`, any pod of the Service will do.
    let hostname = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.hostname.clone());
    let pod = (selected.iter())
        .find(|pod| name.host.is_none() || hostname(pod).as_deref() == name.host)
        .with_context(|| format!("no running pod has the name {host}"))?;

    Ok(Some(Backend {
        pod: pod.name_any(),
        port: target_port(&spec, pod, port),
        pods,
    }))
}

/// Returns the port of the pod to which a Service sends the traffic for `port`.
fn target_port(spec: &ServiceSpec, pod: &Pod, port: u16) -> u16 {
    // A headless Service does not translate ports.
    let is_headless = spec.cluster_ip.as_deref() == Some("None");
    let ports = if is_headless { &None } else { &spec.ports };
    let mut ports = ports.iter().flatten();
    let target =
        ports
            .find(|known| known.port == i32::from(port))
            .and_then(|known| match known.target_port.as_ref()? {
                IntOrString::Int(number) => Some(*number),
                IntOrString::String(name) => {
                    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
                    let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
                    Some(ports.find(|port| port.name.as_ref() == Some(name))?.container_port)
                }
            });
    target.and_then(|target| u16::try_from(target).ok()).unwrap_or(port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_names_of_services_and_their_pods() {
        let name = |host| {
            Some(ServiceName {
                host,
                service: "etcd",
                namespace: "app",
            })
        };
        assert_eq!(parse("etcd.app.svc"), name(None));
        assert_eq!(parse("etcd.app.svc.cluster.local"), name(None));
        assert_eq!(parse("etcd-0.etcd.app.svc.cluster.local"), name(Some("etcd-0")));
        assert_eq!(parse("etcd.example.org"), None);
    }
}
