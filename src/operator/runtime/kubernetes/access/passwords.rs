//! The Secrets with the root password and the token key.

use super::CredentialManager;
use crate::api::keys::GENERATE_PASSWORD;
use crate::etcd_client::login::Login;
use crate::operator::reconciler::access::{Users, admitted};
use crate::operator::reconciler::passwords::{self, Entries, Place, SecretReader};
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::observation::secrets::entries;
use crate::planner::ClusterId;
use crate::planner::access::{Client, PasswordSource, Passwords, SecretKey};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::Patch;
use serde_json::json;
use std::sync::Arc;

const BASIC_AUTH: &str = "kubernetes.io/basic-auth";

impl SecretReader for CredentialManager<'_> {
    async fn entries(&mut self, place: Place<'_>) -> Result<Option<Entries>, passwords::Error> {
        match place {
            Place::Client(client) => entries(self.published_for(client).await),
            Place::User(_) | Place::Login | Place::Root => self.observer.entries(place).await,
        }
    }
}

impl CredentialManager<'_> {
    pub(crate) async fn ensure_login(&mut self, settings: &Passwords) -> Result<(), Failure> {
        if let PasswordSource::Secret(reference) = &settings.root {
            self.fill_requested_password(reference).await?;
        }
        let login = passwords::desired_login(self, settings).await?;
        let name = self.observer.render.names.root_secret();
        match passwords::root_entries(settings, &login) {
            // The Secret is only created: its owner may write another password into it.
            Some(entries) if self.observer.own_secret(&name).await?.is_none() => {
                self.put_entries(&name, BASIC_AUTH, entries).await?
            }
            Some(_) | None => {}
        }
        self.store_login(login).await
    }

    /// Adds the root password to a user's Secret that lacks it, and asks for that by an annotation. A chart cannot
    /// generate it for GitOps tools, which would get another one each time. If a tool removes the entry, the same
    /// password returns.
    async fn fill_requested_password(&mut self, reference: &SecretKey) -> Result<(), Failure> {
        let is_requested = |secret: &Secret| {
            let has_entry = secret.data.iter().any(|data| data.contains_key(&reference.key));
            !has_entry && secret.annotations().get(GENERATE_PASSWORD) == Some(&reference.key)
        };
        let Some(secret) = self.observer.secret(&reference.name).await?.filter(is_requested) else {
            return Ok(());
        };

        let password = Login::password_or_random(passwords::stored(self).await?);
        let patch = json!({
            "metadata": {"resourceVersion": secret.resource_version()},
            "stringData": {&reference.key: password.expose()},
        });
        let secrets = self.writer.api::<Secret>();
        let patched = secrets
            .patch(&reference.name, &apply::merge(), &Patch::Merge(patch))
            .await?;
        self.remember_secret(patched);
        Ok(())
    }

    pub(super) async fn revoke_login(&mut self, settings: &Passwords, token: &str) -> Result<(), Failure> {
        let login = passwords::revoked_login(self, settings, token).await?;
        if let Some(entries) = passwords::root_entries(settings, &login) {
            let name = self.observer.render.names.root_secret();
            self.put_entries(&name, BASIC_AUTH, entries).await?;
        }
        self.store_login(login).await
    }

    /// Gives etcd the users, roles and passwords of the spec, and enables or disables authentication.
    pub(crate) async fn ensure_access(
        &mut self,
        enabled: bool,
        clients: &[Client],
        cluster: ClusterId,
        is_revoking: bool,
    ) -> Result<(), Failure> {
        let desired = Arc::clone(&self.observer.render.desired);

        // The cache reads Secrets through `self`, so it is taken out meanwhile. It is put back even after an error.
        let mut cache = std::mem::take(&mut self.state.passwords);
        let passwords = cache.all(self, &desired, is_revoking).await;
        self.state.passwords = cache;
        let (clients, waiting) = admitted(clients, &self.stored_issued().await?.unwrap_or_default());
        let users = Users::new(&desired, enabled, &clients, passwords?, cluster);

        let (connections, endpoints) = (&self.observer.connections, self.observer.endpoints.values());
        let synced = self.state.access.ensure(connections, endpoints, users).await;
        synced.map_err(|error| Failure::Other(error.to_string()))?;

        // etcd has the desired root password now, so the operator no longer needs the previous ones to log in.
        if enabled
            && let Some(settings) = &desired.passwords
            && let Some(login) = passwords::without_previous(self, settings).await?
        {
            self.store_login(login).await?;
        }
        waiting.map_err(|error| Failure::Other(error.to_string()))
    }

    async fn store_login(&mut self, login: Login) -> Result<(), Failure> {
        let name = self.observer.render.names.login_secret();
        self.put_entries(&name, "Opaque", login.entries()).await?;
        self.observer.connections.log_in(Some(login));
        Ok(())
    }

    async fn put_entries(&mut self, name: &str, kind: &str, entries: Entries) -> Result<(), Failure> {
        let data = entries
            .into_iter()
            .map(|(key, text)| (key, ByteString(text.into_bytes())));
        self.put_secret(name, kind, data.collect()).await
    }
}
