//! Connects to members from outside the pod network, with port forwards and the credentials in Secrets.

use super::forward;
use crate::api::external::External;
use crate::cli::backend::{KnownCluster, MemberConnections, MemberEndpoint};
use crate::etcd_client::Access;
use crate::etcd_client::login::Login;
use crate::operator::reconciler::passwords::{self, Entries};
use crate::operator::runtime::kubernetes::names::{CLIENT_PORT, CLUSTER, MEMBER, Names, ROLE};
use crate::planner::ClusterSpec;
use crate::planner::access::ROOT;
use crate::system::address;
use anyhow::{Context, bail};
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

/// Names of a cluster's objects. The names that are used here do not contain the cluster domain.
pub fn names(namespace: &str, known: &KnownCluster) -> anyhow::Result<Names> {
    let object = known.require_object()?;
    let mut spec = ClusterSpec::new(&known.name, &object.uid().unwrap_or_default(), 1);
    spec.namespace = namespace.to_owned();
    Ok(Names::new(&spec, ""))
}

pub async fn connect(client: &Client, namespace: &str, known: &KnownCluster) -> anyhow::Result<MemberConnections> {
    let object = known.require_object()?;
    if let Some(external) = &object.spec.external {
        return connect_external(client, namespace, known, external).await;
    }

    let names = names(namespace, known)?;
    let access = if object.spec.tls.insecure {
        None
    } else {
        Some(secret_access(client, namespace, &names.operator_secret()).await?)
    };

    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    forward::check_permission(&pods).await?;
    let selector = format!("{CLUSTER}={},{ROLE}=member", known.name);
    let list = pods
        .list(&ListParams::default().labels(&selector))
        .await
        .context("listing the members' pods")?;

    let scheme = if access.is_some() { "https" } else { "http" };
    let (mut endpoints, mut forwards) = (Vec::new(), Vec::new());
    for pod in list {
        let runs = pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Running");
        if !runs {
            continue;
        }
        let Some(member) = pod.labels().get(MEMBER).cloned() else {
            continue;
        };
        let forward = forward::open(pods.clone(), pod.name_any(), u16::try_from(CLIENT_PORT)?).await?;
        endpoints.push(MemberEndpoint {
            url: format!("{scheme}://{}", forward.address),
            // TLS verifies this name instead of the forward's address. Every member's certificate has it, whichever CA
            // has issued the certificate.
            host: Some(names.client_host()),
            name: member,
        });
        forwards.push(forward);
    }
    if endpoints.is_empty() {
        bail!("{} has no running member", known.name);
    }

    let mut login = None;
    if object.spec.auth.is_some() {
        // The operator creates this Secret, and may not have done so yet.
        let entries = secret_entries(client, namespace, &names.login_secret())
            .await?
            .unwrap_or_default();
        login = Login::from_entries(|name| entries.get(name).cloned());
    }
    Ok(MemberConnections::new(endpoints, access, login, forwards))
}

async fn secret_entries(client: &Client, namespace: &str, name: &str) -> anyhow::Result<Option<Entries>> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let secret = secrets.get_opt(name).await;
    let secret = secret.with_context(|| format!("reading the credentials in Secret {namespace}/{name}"))?;
    Ok(secret
        .map(|secret| passwords::text_entries(secret.data.into_iter().flatten().map(|(key, bytes)| (key, bytes.0)))))
}

/// The CA in a Secret, with its client certificate if it has one.
async fn secret_access(client: &Client, namespace: &str, name: &str) -> anyhow::Result<Access> {
    let entries = secret_entries(client, namespace, name).await?;
    let entries =
        entries.with_context(|| format!("Secret {namespace}/{name} with the client certificate does not exist"))?;
    Access::from_entries(|key| entries.get(key).cloned()).map_err(|why| anyhow::anyhow!("Secret {name} {why}"))
}

/// Connects to external members: through the API server if they are pods of a kubeadm control plane, which a user's
/// machine may not reach, and otherwise at their client URLs.
async fn connect_external(
    client: &Client,
    namespace: &str,
    known: &KnownCluster,
    external: &External,
) -> anyhow::Result<MemberConnections> {
    let access = match &external.client_tls_secret_ref {
        Some(secret) => Some(secret_access(client, namespace, &secret.name).await?),
        None => None,
    };
    let mut login = None;
    if let Some(reference) = &external.password_secret_ref {
        let entries = secret_entries(client, namespace, &reference.name).await?;
        let password = passwords::password_in(entries, &reference.into(), "spec.external.passwordSecretRef");
        login = Some(Login::new(external.user.as_deref().unwrap_or(ROOT), password?));
    }

    // The endpoints in the spec are used only while the status has no client URLs of members.
    let written = external.endpoints.iter().map(|url| MemberEndpoint {
        name: url.clone(),
        url: url.clone(),
        host: None,
    });
    let mut endpoints: Vec<MemberEndpoint> = known.external_endpoints().collect();
    if endpoints.is_empty() {
        endpoints = written.collect();
    }

    let pods: Api<Pod> = Api::namespaced(client.clone(), "kube-system");
    let static_pods = pods.list(&ListParams::default().labels("component=etcd")).await;
    // The user may have no access to kube-system. The members are then contacted at their client URLs.
    let static_pods = static_pods.map(|list| list.items).unwrap_or_default();
    let mut forwards = Vec::new();
    for endpoint in &mut endpoints {
        let Some((scheme, _)) = endpoint.url.split_once("://") else {
            continue;
        };
        let host = address::host(&endpoint.url).to_owned();
        let runs_there = |pod: &&Pod| pod.status.as_ref().and_then(|status| status.pod_ip.as_ref()) == Some(&host);
        if let Some(pod) = static_pods.iter().find(runs_there) {
            // Static pods share their node's network, where another etcd may have the usual port.
            let forward = forward::open(pods.clone(), pod.name_any(), client_port(&endpoint.url)?).await?;
            endpoint.url = format!("{scheme}://{}", forward.address);
            endpoint.host = Some(host);
            forwards.push(forward);
        }
    }

    Ok(MemberConnections::new(endpoints, access, login, forwards))
}

fn client_port(url: &str) -> anyhow::Result<u16> {
    let uri: http::Uri = url.parse().with_context(|| format!("{url} is not a URL"))?;
    Ok(uri.port_u16().unwrap_or(u16::try_from(CLIENT_PORT)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_external_member_keeps_its_port() {
        let urls = ["https://10.0.0.1:4002", "https://[fd00::1]:4002/", "https://[fd00::1]"];
        assert_eq!(urls.map(|url| client_port(url).unwrap()), [4002, 4002, 2379]);
    }
}
