//! The Secrets with the root password and the token key.

use super::CredentialManager;
use crate::etcd_client::login::Login;
use crate::operator::reconciler::access::Users;
use crate::operator::reconciler::passwords::{self, Entries, Place, SecretReader};
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::observation::secrets::entries;
use crate::planner::ClusterId;
use crate::planner::access::{Client, Passwords};
use k8s_openapi::ByteString;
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
        let users = Users::new(&desired, enabled, clients, passwords?, cluster);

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
        Ok(())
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
