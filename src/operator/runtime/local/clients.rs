//! Credentials of the clients in the spec: `clients/<secret>/` has the files that the Secret would have on Kubernetes.

use super::LocalRuntime;
use super::secure::{Error, pair};
use crate::certificates::{CertificateAuthority, Identity, Issued, Signer, Usage};
use crate::operator::reconciler::access::{Publication, may_issue};
use crate::operator::reconciler::certificates::{CLIENT, policy};
use crate::operator::reconciler::client_secret::{self, Credentials};
use crate::operator::reconciler::passwords::Entries;
use crate::operator::reconciler::passwords::clients::ClientPasswords;
use crate::operator::reconciler::runtime;
use crate::planner::access::{Client, SecretFormat};
use crate::system::files;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::SystemTime;

impl LocalRuntime {
    /// Writes the credentials of `clients`, and deletes those of others. One client never delays another.
    pub(super) async fn publish_clients(&mut self, clients: &[Client]) -> Result<(), runtime::Error> {
        // A new password can revoke certificates, so it precedes the reading of their record.
        let passwords = ClientPasswords::update(self).await;
        // A removed client loses its files only once its certificates are revoked.
        let mut issued = self
            .revoke_removed_clients()
            .map_err(runtime::Error::runtime)?
            .unwrap_or_default();

        let (mut kept, mut publication) = (BTreeSet::new(), Publication::default());
        for client in clients {
            match self.try_to_publish(client, &passwords, &mut issued).await {
                Ok(written) => {
                    publication.published.extend((!written.is_empty()).then_some(client));
                    kept.extend(written);
                }
                Err(error) => publication.note_failure(client, &error, false),
            }
        }
        let problems = publication.finish(self, &passwords).await?;

        // The credentials of a client with a problem may still be in use.
        if problems.is_empty() {
            Ok(delete_others(&self.observer.layout.file("clients"), &kept)?)
        } else {
            Err(runtime::Error::runtime(problems.join("; ")))
        }
    }

    /// As [`LocalRuntime::publish_client`], unless the client must wait for its first certificate.
    async fn try_to_publish(
        &self,
        client: &Client,
        passwords: &ClientPasswords,
        issued: &mut Issued,
    ) -> Result<Vec<String>, runtime::Error> {
        let observer = &self.observer;
        let is_new = !observer.layout.file("clients").join(&client.secret.name).exists();
        if is_new && !may_issue(&observer.connections, observer.endpoints.values(), client).await? {
            return Ok(Vec::new());
        }
        let written = self.publish_client(client, passwords.entries(client)?, issued);
        written.map_err(runtime::Error::runtime)
    }

    /// Writes a client's credentials, with a certificate if the operator issues them. Returns the names of the
    /// directories that it wrote, one for each Secret.
    fn publish_client(
        &self,
        client: &Client,
        password: Option<Entries>,
        issued: &mut Issued,
    ) -> Result<Vec<String>, Error> {
        let (layout, desired) = (&self.observer.layout, &self.observer.desired);
        let directory = layout.file("clients");
        let mut credentials = Credentials {
            identity: Identity::default(),
            ca_bundle: self
                .observer
                .connections
                .access()
                .map(|own| own.ca_bundle)
                .unwrap_or_default(),
            ca_key: None,
            endpoints: self.client_endpoints(),
            external_endpoints: Vec::new(),
        };

        if let Some(side) = desired.tls.client.as_ref()
            && desired.issues_client_certificates()
        {
            // Nothing can be issued until `Ensure::Certificates` has created the CA.
            let Some(ca) = files::read_json::<CertificateAuthority>(&super::secure::ca_file(layout, CLIENT))? else {
                return Ok(Vec::new());
            };
            let signer = Signer {
                ca,
                policy: policy(CLIENT, side),
                now: SystemTime::now(),
            };
            let (name, certificate, key) = client_secret::identity_keys(client.secret.format, &client.secret.name);
            let own = directory.join(name);
            let old = pair(&own.join(certificate), &own.join(key))?.or_else(|| issued.inherited(&client.name));
            let old = old.filter(|old| !issued.is_revoked(old));
            credentials.identity = client_secret::identity(&signer, client, old.clone())?;
            let gets_ca_key = client.secret.format == SecretFormat::Kamaji;
            issued.record(&client.name, &credentials.identity, old.as_ref(), gets_ca_key);
            super::removed_clients::store(layout, issued)?;

            credentials.ca_bundle = signer.ca.bundle();
            credentials.ca_key = Some(signer.ca.signing(Usage::Client).key.clone());
        }

        let mut written = Vec::new();
        for content in client_secret::of_client(client, &credentials, password) {
            let own = directory.join(&content.name);
            for (file, text) in &content.data {
                files::write(&own.join(file), text.as_bytes())?;
            }
            delete_others(&own, &content.data.into_keys().collect())?;
            written.push(content.name);
        }
        Ok(written)
    }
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
