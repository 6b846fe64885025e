//! Credentials of the clients in the spec: `clients/<secret>/` has the files that the Secret would have on Kubernetes.

use super::records::Layout;
use super::secure::{Error, pair};
use crate::certificates::{CertificateAuthority, Signer};
use crate::files;
use crate::planner::ClusterSpec;
use crate::planner::access::Client;
use crate::reconciler::certificates::{CLIENT, policy};
use crate::reconciler::client_secret::{self, Credentials};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::SystemTime;

/// Writes the credentials of `clients`, and deletes those of others.
pub fn publish(layout: &Layout, wanted: &ClusterSpec, clients: &[Client], endpoints: Vec<String>) -> Result<(), Error> {
    let directory = layout.file("clients");
    let mut kept = BTreeSet::new();
    let authority = super::secure::authority_file(layout, CLIENT);
    if let (Some(side), Some(authority)) = (
        &wanted.tls.client,
        files::read_json::<CertificateAuthority>(&authority)?.filter(|_| !clients.is_empty()),
    ) {
        let signer = Signer {
            authority,
            policy: policy(side),
            now: SystemTime::now(),
        };
        for client in clients {
            let (name, certificate, key) = client_secret::identity_keys(client.secret.format, &client.secret.name);
            let own = directory.join(name);
            let old = pair(&own.join(certificate), &own.join(key))?;
            let credentials = Credentials {
                identity: client_secret::identity(&signer, client, old)?,
                authorities: signer.authority.bundle(),
                authority_key: Some(signer.authority.signing().key.clone()),
                endpoints: endpoints.clone(),
                external_endpoints: Vec::new(),
            };
            for content in client_secret::secrets(client.secret.format, &client.secret.name, &credentials) {
                let own = directory.join(&content.name);
                for (file, text) in &content.data {
                    files::write(&own.join(file), text.as_bytes())?;
                }
                delete_others(&own, &content.data.into_keys().collect())?;
                kept.insert(content.name);
            }
        }
    }
    Ok(delete_others(&directory, &kept)?)
}

fn delete_others(directory: &Path, kept: &BTreeSet<String>) -> Result<(), files::Error> {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return Ok(());
    };
    for entry in entries.flatten() {
        if !kept.contains(&*entry.file_name().to_string_lossy()) {
            files::remove(&entry.path())?;
        }
    }
    Ok(())
}
