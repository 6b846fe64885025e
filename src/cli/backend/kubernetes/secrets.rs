//! Describes the Secrets that the operator publishes for a cluster's clients.

use crate::api::keys::{CLUSTER_UID, KEPT_FOR};
use crate::api::{EtcdCluster, convert};
use crate::operator::reconciler::client_secret::identity_keys;
use crate::operator::reconciler::kept::{self, Namesake};
use crate::operator::runtime::kubernetes::names::Names;
use crate::planner::access::PasswordSource;
use k8s_openapi::api::core::v1::Secret;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

/// The names of the unused kept credentials in a namespace. Their content is not read.
pub async fn unused_copies(client: &Client, namespace: &str) -> kube::Result<Vec<String>> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let copies = secrets.list_metadata(&ListParams::default().labels(KEPT_FOR)).await?;
    let clusters: Api<EtcdCluster> = Api::namespaced(client.clone(), namespace);
    let clusters = clusters.list(&ListParams::default()).await?;

    let unused = copies.iter().filter(|copy| {
        let is_named = |cluster: &&EtcdCluster| copy.labels().get(KEPT_FOR) == cluster.metadata.name.as_ref();
        let namesake = clusters.iter().find(is_named).map(|cluster| Namesake {
            uid: cluster.metadata.uid.as_deref().unwrap_or_default(),
            has_started: cluster.status.iter().any(|status| status.cluster_id.is_some()),
        });
        kept::is_unused(copy.annotations().get(CLUSTER_UID).map(String::as_str), namesake)
    });
    Ok(unused.map(ResourceExt::name_any).collect())
}

pub fn published(object: &EtcdCluster) -> Vec<String> {
    let Ok(spec) = convert::cluster_spec(object, &[], Default::default()) else {
        return vec!["every Secret of this cluster".to_owned()];
    };
    let names = Names::new(&spec, "");
    let mut own = Vec::new();
    if spec.tls.client.is_some() {
        own.extend([names.client_secret(), names.apiserver_secret()]);
    }
    if spec
        .passwords
        .as_ref()
        .is_some_and(|passwords| passwords.root == PasswordSource::Generated)
    {
        own.push(names.root_secret());
    }
    let own = own.iter().map(|name| format!("Secret {}/{name}", spec.namespace));
    let clients = spec.clients.iter().map(|client| {
        let namespace = client.secret.namespace.as_ref().unwrap_or(&spec.namespace);
        let (name, ..) = identity_keys(client.secret.format, &client.secret.name);
        let copies = if client.secret.copied {
            ", and of its copies"
        } else {
            ""
        };
        format!("Secret {namespace}/{name} (client {}){copies}", client.name)
    });
    own.chain(clients).collect()
}
