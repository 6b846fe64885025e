//! Reads and generates the passwords and the token key of a cluster, for every runtime.
//!
//! Invariants:
//! 1. A root password is stored before it is set in etcd, and the previous ones are kept until then: the operator can
//!    always log in. With simple tokens they are kept for longer, because a restore may have read one of them.
//! 2. A password in a user's Secret is read, never changed.
//! 3. An error names the Secret and its key, never the content.

pub mod clients;

use super::credential_store::CredentialStore;
use super::runtime::{self, Observer};
use crate::etcd_client::login::{Login, PASSWORD, Password, TokenKey, USERNAME};
use crate::planner::ClusterSpec;
use crate::planner::access::{Client, PasswordSource, Passwords, ROOT, SecretKey};
use crate::planner::credentials::Withdrawals;
use clients::PasswordRecord;
use std::collections::BTreeMap;
use std::future::Future;
use std::path::Path;

/// The entry of the login with the [`PasswordRecord`].
pub const RECORD: &str = "clients.json";
const ROOT_FIELD: &str = "spec.auth.rootPasswordSecretRef";
const KEY_FIELD: &str = "spec.auth.token.keySecretRef";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{field}: Secret {} does not exist: create it with the key {}", .reference.name, .reference.key)]
    MissingSecret { field: String, reference: SecretKey },
    #[error("{field}: Secret {} has no key {}: add it, or name another key", .reference.name, .reference.key)]
    MissingKey { field: String, reference: SecretKey },
    #[error("{field}: {} in Secret {} {why}", .reference.key, .reference.name)]
    Unusable {
        field: String,
        reference: SecretKey,
        why: String,
    },
    #[error("{PASSWORD} in the Secret <cluster>-root {why}, or delete the Secret")]
    UnusableRoot { why: &'static str },
    #[error("the root password has not been stored yet")]
    RootNotStored,
    #[error("cannot generate the token key: {0}")]
    KeyGeneration(rcgen::Error),
    #[error(transparent)]
    Read(Box<dyn std::error::Error + Send + Sync>),
}

impl From<Error> for runtime::Error {
    fn from(error: Error) -> runtime::Error {
        runtime::Error::runtime(error)
    }
}

/// The content of a Secret.
pub type Entries = BTreeMap<String, String>;

/// A Secret with a password.
#[derive(Debug, Clone, Copy)]
pub enum Place<'a> {
    /// The user's Secret with this name.
    User(&'a str),
    /// The operator's [`Login`]. Backups and `kubectl quorate` use it too.
    Login,
    /// The generated root password, for users.
    Root,
    /// The published credentials of a client.
    Client(&'a Client),
}

/// Where a runtime keeps Secrets.
pub trait SecretReader: Send {
    /// `None` if the Secret does not exist.
    fn entries(&mut self, place: Place<'_>) -> impl Future<Output = Result<Option<Entries>, Error>> + Send;
}

/// The content of [`Place::Login`].
#[derive(Clone)]
pub struct StoredLogin {
    pub login: Login,
    pub record: PasswordRecord,
}

impl StoredLogin {
    fn new() -> StoredLogin {
        StoredLogin {
            login: Login::root(),
            record: PasswordRecord::default(),
        }
    }

    /// With the passwords of the kept copy that has this name. Root's `earlier` passwords stay as previous ones,
    /// because a restore may have written one of them into the data.
    pub(super) fn provisional(
        earlier: Option<StoredLogin>,
        copy: String,
        root: Option<&str>,
        clients: &BTreeMap<String, String>,
    ) -> StoredLogin {
        let mut stored = StoredLogin::new();
        stored.login.passwords = earlier.map(|earlier| earlier.login.passwords).unwrap_or_default();
        let root = root.and_then(|text| Password::new(text).ok());
        stored.login.set_password(root.unwrap_or_else(Password::random));
        for (client, password) in clients {
            stored.record.set(client, password);
        }
        stored.record.provisional = Some(copy);
        stored
    }

    /// Without a readable record, the passwords are taken from the clients' Secrets again.
    fn from_entries(entry: impl Fn(&str) -> Option<String>) -> Option<StoredLogin> {
        let record = entry(RECORD).and_then(|text| serde_json::from_str(&text).ok());
        Some(StoredLogin {
            login: Login::from_entries(entry)?,
            record: record.unwrap_or_default(),
        })
    }

    pub fn from_directory(directory: &Path) -> Option<StoredLogin> {
        StoredLogin::from_entries(|name| std::fs::read_to_string(directory.join(name)).ok())
    }

    fn set_root_password(&mut self, password: Password) {
        let is_new = self.login.passwords.first().is_some_and(|current| *current != password);
        self.record.withdrawals.new_passwords += u64::from(is_new);
        self.login.set_password(password);
    }
}

/// The login for calls to members, and why a part of it could not be read.
pub async fn observe(secrets: &mut impl SecretReader, spec: &ClusterSpec) -> (Option<Login>, Option<String>) {
    if let Some((user, reference)) = spec.external_source().and_then(|external| external.login.as_ref()) {
        return match password(secrets, reference, "spec.external.passwordSecretRef").await {
            Ok(password) => (Some(Login::new(user, password)), None),
            Err(problem) => (None, Some(problem.to_string())),
        };
    }
    if spec.auth.is_none() {
        return (None, None);
    }
    // Also if the spec no longer has passwords: members that were not restarted yet may accept nothing else.
    let login = match stored(secrets).await {
        Ok(stored) => stored.map(|stored| stored.login),
        Err(problem) => return (None, Some(problem.to_string())),
    };
    let Some(PasswordSource::Secret(reference)) = spec.passwords.as_ref().map(|passwords| &passwords.root) else {
        return (login, None);
    };
    match password(secrets, reference, ROOT_FIELD).await {
        Ok(password) => {
            let mut login = login.unwrap_or_else(Login::root);
            login.set_password(password);
            (Some(login), None)
        }
        Err(problem) => (login, Some(problem.to_string())),
    }
}

/// Stores the desired root password, token key and passwords of clients. Those that are missing are generated.
pub async fn ensure_login(store: &mut impl CredentialStore, settings: &Passwords) -> Result<(), runtime::Error> {
    let result = ensure_root(store, settings).await;
    // A job may need the clients' passwords while no quorum exists to set them, and whatever is wrong with root's.
    // No member needs them to start, so only the clients' Secrets report a failure.
    clients::ClientPasswords::update(store).await;
    result
}

async fn ensure_root(store: &mut impl CredentialStore, settings: &Passwords) -> Result<(), runtime::Error> {
    if let PasswordSource::Secret(reference) = &settings.root {
        let password = Login::password_or_random(stored(store).await?.map(|stored| stored.login));
        store.fill_requested_password(reference, &password).await?;
    }
    let desired = desired_login(store, settings).await?;
    // The Secret is only created: its owner may write another password into it.
    if let Some(entries) = root_entries(settings, &desired.login)
        && store.entries(Place::Root).await?.is_none()
    {
        store.put_root(entries).await?;
    }
    store_login(store, &desired).await
}

/// Stores a login from which nothing is published yet, with the passwords that the user's Secrets have by now.
pub(super) async fn store_provisional(
    store: &mut impl CredentialStore,
    settings: &Passwords,
    mut login: StoredLogin,
) -> Result<(), runtime::Error> {
    if let PasswordSource::Secret(reference) = &settings.root
        && let Ok(password) = password(store, reference, ROOT_FIELD).await
    {
        login.set_root_password(password);
    }
    clients::refresh(store, &mut login).await?;
    // No member has had a connection yet.
    login.record.withdrawals = Withdrawals::default();
    store_login(store, &login).await
}

/// Replaces the passwords and the token key, unless the user provides them.
pub async fn revoke(store: &mut impl CredentialStore, token: &str) -> Result<(), runtime::Error> {
    let spec = store.cluster().desired();
    let Some(settings) = &spec.passwords else {
        return Ok(());
    };
    let mut revoked = desired_login(store, settings).await?;
    revoked.login.revocation = Some(token.to_owned());
    if !matches!(settings.root, PasswordSource::Secret(_)) {
        revoked.set_root_password(Password::random());
    }
    if settings.tokens.as_ref().is_some_and(|tokens| tokens.key.is_none()) {
        revoked
            .login
            .set_key(TokenKey::generate().map_err(Error::KeyGeneration)?);
    }
    for client in &spec.clients {
        if client.password == Some(PasswordSource::Generated) {
            revoked.record.set(&client.name, Password::random().expose());
        }
    }

    if let Some(entries) = root_entries(settings, &revoked.login) {
        store.put_root(entries).await?;
    }
    store_login(store, &revoked).await
}

/// Forgets root's previous passwords. Call it once etcd has the desired one.
pub(super) async fn forget_previous(
    store: &mut impl CredentialStore,
    settings: &Passwords,
) -> Result<(), runtime::Error> {
    if settings.tokens.is_some()
        && let Some(mut stored) = stored(store).await?.filter(|stored| stored.login.passwords.len() > 1)
    {
        stored.login.passwords.truncate(1);
        store_login(store, &stored).await?;
    }
    Ok(())
}

async fn store_login(store: &mut impl CredentialStore, stored: &StoredLogin) -> Result<(), runtime::Error> {
    let mut entries = stored.login.entries();
    entries.insert(
        RECORD.to_owned(),
        serde_json::to_string(&stored.record).map_err(runtime::Error::runtime)?,
    );
    store.put_login(entries).await?;
    store.cluster().connections().log_in(Some(stored.login.clone()));
    Ok(())
}

/// The stored login with the desired root password and token key.
async fn desired_login(secrets: &mut impl SecretReader, settings: &Passwords) -> Result<StoredLogin, Error> {
    let mut desired = stored(secrets).await?.unwrap_or_else(StoredLogin::new);
    let current = desired.login.passwords.first().cloned();
    let is_unpublished = desired.record.provisional.take().is_some();
    desired.set_root_password(match &settings.root {
        PasswordSource::Unchanged => current.unwrap_or_else(Password::random),
        PasswordSource::Secret(reference) => password(secrets, reference, ROOT_FIELD).await?,
        PasswordSource::Generated => match secrets.entries(Place::Root).await? {
            // Its owner may have edited it.
            Some(entries) => Password::new(entries.get(PASSWORD).map_or("", String::as_str))
                .map_err(|why| Error::UnusableRoot { why })?,
            // The deletion of the Secret asks for a new password.
            None => current.filter(|_| is_unpublished).unwrap_or_else(Password::random),
        },
    });

    let (Some(tokens), login) = (&settings.tokens, &mut desired.login) else {
        return Ok(desired);
    };
    match &tokens.key {
        Some(reference) => {
            let key = TokenKey::new(tokens.method, entry(secrets, reference, KEY_FIELD).await?);
            login.set_key(key.map_err(|why| unusable(reference, KEY_FIELD, &why.to_string()))?);
        }
        None if login.keys.iter().any(|key| key.method() == tokens.method) => {}
        None => login.set_key(TokenKey::generate().map_err(Error::KeyGeneration)?),
    }
    Ok(desired)
}

/// The entries of [`Place::Root`]; `None` if the user provides the password.
fn root_entries(settings: &Passwords, login: &Login) -> Option<Entries> {
    if settings.root != PasswordSource::Generated {
        return None;
    }
    let password = login.passwords.first()?;
    Some(user_entries(ROOT, password))
}

/// A user and its password, as in a Secret of type `kubernetes.io/basic-auth`.
fn user_entries(user: &str, password: &Password) -> Entries {
    let entries = [(USERNAME, user), (PASSWORD, password.expose())];
    entries.map(|(key, text)| (key.to_owned(), text.to_owned())).into()
}

/// The password in a user's Secret, which `field` names.
pub async fn password(secrets: &mut impl SecretReader, reference: &SecretKey, field: &str) -> Result<Password, Error> {
    let entries = secrets.entries(Place::User(&reference.name)).await?;
    password_in(entries, reference, field)
}

/// As [`password`], for a Secret that was read.
pub fn password_in(entries: Option<Entries>, reference: &SecretKey, field: &str) -> Result<Password, Error> {
    Password::new(&entry_in(entries, reference, field)?).map_err(|why| unusable(reference, field, why))
}

/// The login that the operator has stored.
pub async fn stored(secrets: &mut impl SecretReader) -> Result<Option<StoredLogin>, Error> {
    let entries = secrets.entries(Place::Login).await?.unwrap_or_default();
    Ok(StoredLogin::from_entries(|name| entries.get(name).cloned()))
}

async fn entry(secrets: &mut impl SecretReader, reference: &SecretKey, field: &str) -> Result<String, Error> {
    entry_in(secrets.entries(Place::User(&reference.name)).await?, reference, field)
}

fn entry_in(entries: Option<Entries>, reference: &SecretKey, field: &str) -> Result<String, Error> {
    let field = field.to_owned();
    let reference = reference.clone();
    match entries {
        Some(mut entries) => entries
            .remove(&reference.key)
            .ok_or(Error::MissingKey { field, reference }),
        None => Err(Error::MissingSecret { field, reference }),
    }
}

fn unusable(reference: &SecretKey, field: &str, why: &str) -> Error {
    Error::Unusable {
        field: field.to_owned(),
        reference: reference.clone(),
        why: why.to_owned(),
    }
}

/// The entries of a Secret that are text.
pub fn text_entries(data: impl IntoIterator<Item = (String, Vec<u8>)>) -> Entries {
    let text = |(key, bytes)| Some((key, String::from_utf8(bytes).ok()?));
    data.into_iter().filter_map(text).collect()
}
