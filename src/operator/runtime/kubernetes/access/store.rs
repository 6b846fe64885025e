//! The Secrets with the passwords, the client CA and the record of certificates, for the code that both runtimes share.

use super::CredentialManager;
use crate::api::keys::GENERATE_PASSWORD;
use crate::certificates::{CertificateAuthority, Issued};
use crate::etcd_client::login::Password;
use crate::operator::reconciler::access::AccessSync;
use crate::operator::reconciler::certificates::CLIENT;
use crate::operator::reconciler::credential_store::CredentialStore;
use crate::operator::reconciler::kept::Kept;
use crate::operator::reconciler::passwords::{self, Entries, Place, SecretReader};
use crate::operator::reconciler::runtime::Error;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::objects::quota;
use crate::operator::runtime::kubernetes::observation::observer::KubernetesObserver;
use crate::operator::runtime::kubernetes::observation::secrets::entries;
use crate::planner::access::SecretKey;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::Patch;
use serde_json::json;
use std::collections::BTreeMap;

const BASIC_AUTH: &str = "kubernetes.io/basic-auth";

impl SecretReader for CredentialManager<'_> {
    async fn entries(&mut self, place: Place<'_>) -> Result<Option<Entries>, passwords::Error> {
        match place {
            Place::Client(client) => entries(self.published_for(client).await),
            Place::User(_) | Place::Login | Place::Root => self.observer.entries(place).await,
        }
    }
}

impl CredentialStore for CredentialManager<'_> {
    type Cluster = KubernetesObserver;

    fn cluster(&self) -> &KubernetesObserver {
        self.observer
    }

    fn access_sync(&mut self) -> &mut AccessSync {
        &mut self.state.access
    }

    async fn put_login(&mut self, entries: Entries) -> Result<(), Error> {
        let name = self.observer.render.names.login_secret();
        self.put_entries(&name, "Opaque", entries).await
    }

    async fn put_root(&mut self, entries: Entries) -> Result<(), Error> {
        let name = self.observer.render.names.root_secret();
        self.put_entries(&name, BASIC_AUTH, entries).await
    }

    /// The Secret asks by an annotation. A chart cannot generate the password for GitOps tools, which would get another
    /// one each time. If a tool removes the entry, the same password returns.
    async fn fill_requested_password(&mut self, reference: &SecretKey, password: &Password) -> Result<(), Error> {
        let is_requested = |secret: &Secret| {
            let has_entry = secret.data.iter().any(|data| data.contains_key(&reference.key));
            !has_entry && secret.annotations().get(GENERATE_PASSWORD) == Some(&reference.key)
        };
        let Some(secret) = self.observer.secret(&reference.name).await?.filter(is_requested) else {
            return Ok(());
        };

        let patch = json!({
            "metadata": {"resourceVersion": secret.resource_version()},
            "data": {&reference.key: ByteString(password.expose().into())},
        });
        let secrets = self.writer.api::<Secret>();
        let patched = secrets
            .patch(&reference.name, &apply::merge(), &Patch::Merge(patch))
            .await?;
        self.remember_secret(patched);
        Ok(())
    }

    async fn issued(&mut self) -> Result<Option<Issued>, Error> {
        Ok(self.stored_issued().await?)
    }

    async fn put_issued(&mut self, issued: &Issued) -> Result<(), Error> {
        self.store_issued(issued).await.map_err(write_error)
    }

    async fn client_ca(&mut self) -> Result<Option<CertificateAuthority>, Error> {
        let name = self.observer.render.names.ca(CLIENT.name);
        let secret = self.observer.secret(&name).await?;
        Ok(secret.map(|secret| self.stored_ca(&secret)).transpose()?)
    }

    async fn put_client_ca(&mut self, ca: &CertificateAuthority) -> Result<(), Error> {
        self.put_ca(CLIENT, ca).await.map_err(write_error)
    }

    async fn copies(&mut self) -> Result<BTreeMap<String, Kept>, Error> {
        Ok(self.read_kept().await?)
    }

    async fn put_copy(&mut self, name: &str, copy: &Kept) -> Result<(), Error> {
        self.write_kept(name, copy).await.map_err(write_error)
    }

    async fn delete_copy(&mut self, name: &str) -> Result<(), Error> {
        Ok(self.delete_kept(name).await?)
    }
}

impl CredentialManager<'_> {
    /// Replaces the Secret if it has a resource version, and creates it otherwise. Both fail after a concurrent write.
    pub(super) async fn create_or_replace(&self, secret: &Secret) -> Result<(), Failure> {
        let secrets = self.writer.api::<Secret>();
        match secret.resource_version() {
            Some(_) => secrets.replace(&secret.name_any(), &apply::post(), secret).await?,
            None => secrets.create(&apply::post(), secret).await?,
        };
        Ok(())
    }

    async fn put_entries(&mut self, name: &str, kind: &str, entries: Entries) -> Result<(), Error> {
        let data = entries
            .into_iter()
            .map(|(key, text)| (key, ByteString(text.into_bytes())));
        self.put_secret(name, kind, data.collect()).await.map_err(write_error)
    }
}

fn write_error(failure: Failure) -> Error {
    match &failure {
        Failure::Api(error) if quota::is_exceeded(error) => Error::QuotaExceeded(failure.to_string()),
        _ => failure.into(),
    }
}
