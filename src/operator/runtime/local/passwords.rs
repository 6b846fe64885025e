//! Passwords and the token key on disk: `login/` and `root/` have the files that the Secrets would have on Kubernetes.

use super::{LocalObserver, LocalRuntime};
use crate::backup::jobs::pod::MountedSecrets;
use crate::backup::storage::location::Secrets;
use crate::etcd_client::login::{Login, PASSWORD, Password};
use crate::operator::reconciler::access::{Users, admitted};
use crate::operator::reconciler::passwords::{self, Entries, Place, SecretReader};
use crate::operator::reconciler::runtime::Error;
use crate::planner::ClusterId;
use crate::planner::access::{Client, Passwords};
use crate::system::files;
use std::path::Path;
use std::sync::Arc;

/// The directory with the operator's login.
pub const LOGIN: &str = "login";
/// The directory with a generated root password.
const ROOT: &str = "root";

impl SecretReader for LocalObserver {
    async fn entries(&mut self, place: Place<'_>) -> Result<Option<Entries>, passwords::Error> {
        let directories = |parent: &Path| MountedSecrets(parent.to_owned());
        let data = match place {
            Place::User(name) => self.manifests.entries(name),
            Place::Login => directories(self.layout.root()).entries(LOGIN),
            Place::Root => directories(self.layout.root()).entries(ROOT),
            Place::Client(client) => directories(&self.layout.file("clients")).entries(&client.secret.name),
        };
        let data = data.map_err(|error| passwords::Error::Read(error.into()))?;
        // Files are written one at a time, so a published directory may not have its password yet.
        Ok(data
            .filter(|data| data.contains_key(PASSWORD) || matches!(place, Place::User(_) | Place::Login))
            .map(passwords::text_entries))
    }
}

impl LocalObserver {
    /// Uses the current login for connections to members. Returns why a part of it could not be read.
    pub(super) async fn load_login(&mut self) -> Option<String> {
        let desired = Arc::clone(&self.desired);
        let (login, problem) = passwords::observe(self, &desired).await;
        self.connections.log_in(login);
        problem
    }
}

impl LocalRuntime {
    pub(super) async fn ensure_login(&mut self, settings: &Passwords) -> Result<(), Error> {
        let login = passwords::desired_login(&mut self.observer, settings)
            .await
            .map_err(Error::runtime)?;
        self.store_root(settings, login)
    }

    /// `None` unless the cluster demands authentication.
    pub(super) fn root_password_for_restore(&self) -> Result<Option<Password>, Error> {
        let desired = &self.observer.desired;
        let login = Login::from_directory(&self.observer.layout.file(LOGIN));
        if desired.passwords.is_some() && login.is_none() {
            return Err(Error::runtime(passwords::Error::RootNotStored));
        }
        Ok((desired.auth == Some(true)).then(|| Login::password_or_random(login)))
    }

    pub(super) async fn revoke_passwords(&mut self, token: &str) -> Result<(), Error> {
        let desired = Arc::clone(&self.observer.desired);
        let Some(settings) = &desired.passwords else {
            return Ok(());
        };
        let login = passwords::revoked_login(&mut self.observer, settings, token).await;
        self.store_root(settings, login.map_err(Error::runtime)?)
    }

    fn store_root(&self, settings: &Passwords, login: Login) -> Result<(), Error> {
        if let Some(entries) = passwords::root_entries(settings, &login) {
            write(&self.observer.layout.file(ROOT), &entries)?;
        }
        Ok(self.store_login(login)?)
    }

    /// Gives etcd the users, roles and passwords of the spec, and enables or disables authentication.
    pub(super) async fn ensure_access(
        &mut self,
        enabled: bool,
        clients: &[Client],
        cluster: ClusterId,
        is_revoking: bool,
    ) -> Result<(), Error> {
        let desired = Arc::clone(&self.observer.desired);
        let passwords = self.passwords.all(&mut self.observer, &desired, is_revoking).await;
        let issued = super::removed_clients::stored(&self.observer.layout)?;
        let (clients, waiting) = admitted(clients, &issued.unwrap_or_default());
        let users = Users::new(&desired, enabled, &clients, passwords.map_err(Error::runtime)?, cluster);

        let (connections, endpoints) = (&self.observer.connections, self.observer.endpoints.values());
        self.access.ensure(connections, endpoints, users).await?;

        // etcd has the desired root password now, so the operator no longer needs the previous ones to log in.
        if enabled
            && let Some(settings) = &desired.passwords
            && let Some(login) = passwords::without_previous(&mut self.observer, settings)
                .await
                .map_err(Error::runtime)?
        {
            self.store_login(login)?;
        }
        waiting
    }

    pub(super) fn store_login(&self, login: Login) -> Result<(), files::Error> {
        write(&self.observer.layout.file(LOGIN), &login.entries())?;
        self.observer.connections.log_in(Some(login));
        Ok(())
    }
}

/// Writes in reverse order of the names, so that a crash cannot lose a password: `previous-passwords` comes before
/// `password`.
fn write(directory: &Path, entries: &Entries) -> Result<(), files::Error> {
    let mut entries = entries.iter().rev();
    entries.try_for_each(|(name, text)| files::write(&directory.join(name), text.as_bytes()).map(drop))
}
