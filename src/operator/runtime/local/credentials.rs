//! Credentials on disk, for the code that both runtimes share. `login/` and `root/` have the files that the Secrets would
//! have on Kubernetes.

use super::{LocalObserver, LocalRuntime, kept, removed_clients, secure};
use crate::backup::jobs::pod::MountedSecrets;
use crate::backup::storage::location::Secrets;
use crate::certificates::{CertificateAuthority, Issued};
use crate::etcd_client::login::{Login, PASSWORD};
use crate::operator::reconciler::access::AccessSync;
use crate::operator::reconciler::certificates::CLIENT;
use crate::operator::reconciler::credential_store::CredentialStore;
use crate::operator::reconciler::data_dir::Users;
use crate::operator::reconciler::kept::Kept;
use crate::operator::reconciler::passwords::{self, Entries, Place, SecretReader};
use crate::operator::reconciler::runtime::Error;
use crate::system::files;
use std::collections::BTreeMap;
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

impl SecretReader for LocalRuntime {
    async fn entries(&mut self, place: Place<'_>) -> Result<Option<Entries>, passwords::Error> {
        self.observer.entries(place).await
    }
}

impl CredentialStore for LocalRuntime {
    type Cluster = LocalObserver;

    fn cluster(&self) -> &LocalObserver {
        &self.observer
    }

    fn access_sync(&mut self) -> &mut AccessSync {
        &mut self.access
    }

    async fn put_login(&mut self, entries: Entries) -> Result<(), Error> {
        Ok(write(&self.observer.layout.file(LOGIN), &entries)?)
    }

    async fn put_root(&mut self, entries: Entries) -> Result<(), Error> {
        Ok(write(&self.observer.layout.file(ROOT), &entries)?)
    }

    async fn issued(&mut self) -> Result<Option<Issued>, Error> {
        Ok(removed_clients::stored(&self.observer.layout)?)
    }

    async fn put_issued(&mut self, issued: &Issued) -> Result<(), Error> {
        removed_clients::store(&self.observer.layout, issued).map_err(Error::runtime)
    }

    async fn client_ca(&mut self) -> Result<Option<CertificateAuthority>, Error> {
        Ok(files::read_json(&secure::ca_file(&self.observer.layout, CLIENT))?)
    }

    async fn put_client_ca(&mut self, ca: &CertificateAuthority) -> Result<(), Error> {
        files::write_json(&secure::ca_file(&self.observer.layout, CLIENT), ca)?;
        Ok(())
    }

    async fn copies(&mut self) -> Result<BTreeMap<String, Kept>, Error> {
        Ok(kept::read(&kept::directory(&self.observer.layout))?)
    }

    /// Nothing removes credentials while the cluster is reconciled.
    async fn put_copy(&mut self, name: &str, copy: &Kept) -> Result<(), Error> {
        files::write_json(&kept::file(&kept::directory(&self.observer.layout), name), copy)?;
        Ok(())
    }

    async fn delete_copy(&mut self, name: &str) -> Result<(), Error> {
        Ok(files::remove(&kept::file(
            &kept::directory(&self.observer.layout),
            name,
        ))?)
    }
}

impl LocalRuntime {
    /// The users for restored or recovered data.
    pub(super) fn users(&self) -> Option<Users> {
        Users::of(&self.observer.desired, self.observer.layout.file(LOGIN))
    }

    /// A restore waits for root's password, as its pod does on Kubernetes.
    pub(super) fn require_login(&self) -> Result<(), Error> {
        let is_stored = Login::from_directory(&self.observer.layout.file(LOGIN)).is_some();
        if self.observer.desired.passwords.is_some() && !is_stored {
            return Err(passwords::Error::RootNotStored.into());
        }
        Ok(())
    }

    /// Stores the login of an external cluster.
    pub(super) fn store_login(&self, login: &Login) -> Result<(), files::Error> {
        write(&self.observer.layout.file(LOGIN), &login.entries())
    }
}

/// Writes in reverse order of the names, so that a crash cannot lose a password: `previous-passwords` comes before
/// `password`.
fn write(directory: &Path, entries: &Entries) -> Result<(), files::Error> {
    let mut entries = entries.iter().rev();
    entries.try_for_each(|(name, text)| files::write(&directory.join(name), text.as_bytes()).map(drop))
}
