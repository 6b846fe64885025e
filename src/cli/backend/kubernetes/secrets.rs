//! Describes the Secrets that the operator publishes for a cluster's clients.

use crate::api::{EtcdCluster, convert};
use crate::operator::reconciler::client_secret::identity_keys;
use crate::operator::runtime::kubernetes::names::Names;
use crate::planner::access::PasswordSource;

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
