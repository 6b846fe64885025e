//! Reads and generates the passwords and the token key of a cluster, for every runtime.
//!
//! Invariants:
//! 1. A root password is stored before it is set in etcd, and the previous ones are kept until then: the operator can
//!    always log in. With simple tokens they are kept for longer, because a restored backup accepts only the password
//!    that it contains.
//! 2. A password in a user's Secret is read, never changed.
//! 3. An error names the Secret and its key, never the content.
//! 4. A client's generated password counts only if its Secret names the last revocation. So a Secret that cannot be
//!    written does not delay a revocation, and never brings back a revoked password.

use crate::etcd_client::login::{Login, PASSWORD, Password, REVOCATION, TokenKey, USERNAME};
use crate::planner::ClusterSpec;
use crate::planner::access::{Client, PasswordSource, Passwords, ROOT, SecretKey};
use std::collections::BTreeMap;
use std::future::Future;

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
        Ok(login) => login,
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

/// The stored login with the desired root password and token key. Those that are missing are generated.
pub async fn desired_login(secrets: &mut impl SecretReader, settings: &Passwords) -> Result<Login, Error> {
    let mut login = stored(secrets).await?.unwrap_or_else(Login::root);
    let current = login.passwords.first().cloned();
    login.set_password(match &settings.root {
        PasswordSource::Unchanged => current.unwrap_or_else(Password::random),
        PasswordSource::Secret(reference) => password(secrets, reference, ROOT_FIELD).await?,
        PasswordSource::Generated => match secrets.entries(Place::Root).await? {
            // Its owner may have edited it.
            Some(entries) => Password::new(entries.get(PASSWORD).map_or("", String::as_str))
                .map_err(|why| Error::UnusableRoot { why })?,
            None => Password::random(),
        },
    });
    let Some(tokens) = &settings.tokens else {
        return Ok(login);
    };
    match &tokens.key {
        Some(reference) => {
            let key = TokenKey::new(tokens.method, entry(secrets, reference, KEY_FIELD).await?);
            login.set_key(key.map_err(|why| unusable(reference, KEY_FIELD, &why.to_string()))?);
        }
        None if login.keys.iter().any(|key| key.method() == tokens.method) => {}
        None => login.set_key(TokenKey::generate().map_err(Error::KeyGeneration)?),
    }
    Ok(login)
}

/// The desired login, with a new root password and token key unless the user provides them.
pub async fn revoked_login(secrets: &mut impl SecretReader, settings: &Passwords, token: &str) -> Result<Login, Error> {
    let mut login = desired_login(secrets, settings).await?;
    login.revocation = Some(token.to_owned());
    if !matches!(settings.root, PasswordSource::Secret(_)) {
        login.set_password(Password::random());
    }
    if settings.tokens.as_ref().is_some_and(|tokens| tokens.key.is_none()) {
        login.set_key(TokenKey::generate().map_err(Error::KeyGeneration)?);
    }
    Ok(login)
}

/// The entries of [`Place::Root`]; `None` if the user provides the password.
pub fn root_entries(settings: &Passwords, login: &Login) -> Option<Entries> {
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

/// The passwords of the clients in the spec.
#[derive(Debug, Default)]
pub struct ClientPasswords {
    /// Generated ones that are not published yet. They are set in etcd first.
    unpublished: BTreeMap<String, Password>,
}

impl ClientPasswords {
    /// The entries for a client's Secret; `None` if it has only a certificate.
    pub async fn entries(
        &mut self,
        secrets: &mut impl SecretReader,
        client: &Client,
    ) -> Result<Option<Entries>, Error> {
        let Some(source) = &client.password else {
            return Ok(None);
        };
        let revocation = stored(secrets).await?.and_then(|login| login.revocation);
        let password = self.of(secrets, client, source, revocation.as_ref()).await?;
        let mut entries = user_entries(&client.name, &password);
        entries.extend(revocation.map(|token| (REVOCATION.to_owned(), token)));
        Ok(Some(entries))
    }

    async fn of(
        &mut self,
        secrets: &mut impl SecretReader,
        client: &Client,
        source: &PasswordSource,
        revocation: Option<&String>,
    ) -> Result<Password, Error> {
        if let PasswordSource::Secret(reference) = source {
            return password(secrets, reference, "password.secretRef").await;
        }
        let Some(password) = published(secrets, client, revocation).await? else {
            return Ok(self.generate(client));
        };
        self.note_published(client);
        Ok(password)
    }

    fn generate(&mut self, client: &Client) -> Password {
        self.unpublished
            .entry(client.name.clone())
            .or_insert_with(Password::random)
            .clone()
    }

    /// Call it when a client's Secret was written, so that its deletion leads to a new password.
    pub fn note_published(&mut self, client: &Client) {
        self.unpublished.remove(&client.name);
    }

    /// The passwords by user, with that of root. One that cannot be read is left out, and publishing the client's
    /// Secret reports it. During a revocation, a generated one is replaced instead.
    pub async fn all(
        &mut self,
        secrets: &mut impl SecretReader,
        spec: &ClusterSpec,
        is_revoking: bool,
    ) -> Result<BTreeMap<String, Password>, Error> {
        let mut all = BTreeMap::new();
        if spec.passwords.is_none() {
            return Ok(all);
        }
        let login = stored(secrets).await?.ok_or(Error::RootNotStored)?;
        all.insert(
            ROOT.to_owned(),
            login.passwords.into_iter().next().ok_or(Error::RootNotStored)?,
        );
        for client in &spec.clients {
            let Some(source) = &client.password else {
                continue;
            };
            let password = match self.of(secrets, client, source, login.revocation.as_ref()).await {
                Ok(password) => password,
                Err(_) if is_revoking && *source == PasswordSource::Generated => self.generate(client),
                Err(_) => continue,
            };
            all.insert(client.name.clone(), password);
        }
        Ok(all)
    }
}

/// The stored login without its previous passwords, if it has any. Store it once etcd has the desired password.
pub async fn without_previous(secrets: &mut impl SecretReader, settings: &Passwords) -> Result<Option<Login>, Error> {
    if settings.tokens.is_none() {
        return Ok(None);
    }
    let login = stored(secrets).await?.filter(|login| login.passwords.len() > 1);
    Ok(login.map(|mut login| {
        login.passwords.truncate(1);
        login
    }))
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
pub async fn stored(secrets: &mut impl SecretReader) -> Result<Option<Login>, Error> {
    let entries = secrets.entries(Place::Login).await?.unwrap_or_default();
    Ok(Login::from_entries(|name| entries.get(name).cloned()))
}

async fn published(
    secrets: &mut impl SecretReader,
    client: &Client,
    revocation: Option<&String>,
) -> Result<Option<Password>, Error> {
    let entries = secrets.entries(Place::Client(client)).await?.unwrap_or_default();
    if revocation.is_some() && entries.get(REVOCATION) != revocation {
        return Ok(None);
    }
    Ok(entries.get(PASSWORD).and_then(|text| Password::new(text).ok()))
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
