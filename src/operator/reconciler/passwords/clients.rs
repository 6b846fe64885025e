//! The passwords of the clients in the spec. The operator's login has a record of them, so that a password belongs to
//! its client, and not to the name of a Secret.
//!
//! Invariants:
//! 1. A password is recorded before it is set in etcd or published.
//! 2. A generated password is replaced only if the Secret in which it was last published is gone, or by a revocation.
//! 3. A published password counts only if its Secret names the last revocation. So a Secret that cannot be written does
//!    not delay a revocation, and never brings back a revoked password.

use super::{Entries, Error, Place, SecretReader, StoredLogin, password, store_login, stored, user_entries};
use crate::etcd_client::login::{PASSWORD, Password, REVOCATION, USERNAME};
use crate::operator::reconciler::credential_store::CredentialStore;
use crate::operator::reconciler::runtime::{self, Observer};
use crate::planner::ClusterSpec;
use crate::planner::access::{Client, PasswordSource};
use crate::planner::credentials::Withdrawals;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// It has no `Debug`, because it contains passwords.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PasswordRecord {
    clients: BTreeMap<String, ClientPassword>,
    pub withdrawals: Withdrawals,
    /// Nothing has been published yet. The passwords are from the [copy](crate::operator::reconciler::kept) with this
    /// name, or new if it is empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provisional: Option<String>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ClientPassword {
    password: String,
    /// The Secret in which a generated one was last seen.
    published_in: Option<String>,
    /// The user's Secret cannot be read, and may have another one by now.
    is_unreadable: bool,
}

impl PasswordRecord {
    pub fn password(&self, client: &str) -> Option<Password> {
        let known = self.clients.get(client).filter(|known| !known.is_unreadable)?;
        Password::new(&known.password).ok()
    }

    /// Records a password that has not been published.
    pub(super) fn set(&mut self, client: &str, password: &str) {
        let unpublished = ClientPassword {
            password: password.to_owned(),
            ..ClientPassword::default()
        };
        self.clients.insert(client.to_owned(), unpublished);
    }
}

/// The passwords as they were just recorded.
pub struct ClientPasswords {
    login: Option<StoredLogin>,
    /// That of the cluster.
    namespace: String,
    /// Why a password is unknown, by client.
    problems: BTreeMap<String, String>,
}

impl ClientPasswords {
    /// Records the current passwords. A failure concerns only the clients that have one.
    pub async fn update(store: &mut impl CredentialStore) -> ClientPasswords {
        let spec = store.cluster().desired();
        update(store).await.unwrap_or_else(|error| {
            let problem = |client: &Client| (client.name.clone(), error.to_string());
            ClientPasswords {
                login: None,
                namespace: spec.namespace.clone(),
                problems: spec.clients.iter().map(problem).collect(),
            }
        })
    }

    /// The entries for a client's Secret; `None` if it has only a certificate.
    pub fn entries(&self, client: &Client) -> Result<Option<Entries>, runtime::Error> {
        if client.password.is_none() {
            return Ok(None);
        }
        if let Some(problem) = self.problems.get(&client.name) {
            return Err(runtime::Error::refused(problem));
        }
        let stored = self.login.as_ref().ok_or(Error::RootNotStored)?;
        let password = stored.record.password(&client.name).ok_or(Error::RootNotStored)?;
        let mut entries = user_entries(&client.name, &password);
        entries.extend(
            stored
                .login
                .revocation
                .clone()
                .map(|token| (REVOCATION.to_owned(), token)),
        );
        Ok(Some(entries))
    }

    /// Whether a client's generated password is not yet recorded as published in its Secret.
    pub fn awaits_publication(&self, client: &Client) -> bool {
        let known = self
            .login
            .as_ref()
            .and_then(|stored| stored.record.clients.get(&client.name));
        client.password == Some(PasswordSource::Generated)
            && known.is_some_and(|known| known.published_in != Some(secret_of(client, &self.namespace)))
    }

    pub fn into_login(self) -> Option<StoredLogin> {
        self.login
    }
}

/// Records the current passwords, if the cluster has a login.
pub async fn update(store: &mut impl CredentialStore) -> Result<ClientPasswords, runtime::Error> {
    let namespace = store.cluster().desired().namespace.clone();
    let mut login = stored(store).await?;
    let mut problems = BTreeMap::new();
    if let Some(login) = &mut login {
        let before = login.record.clone();
        problems = refresh(store, login).await?;
        if login.record != before {
            store_login(store, login).await?;
        }
        store.access_sync().recorded_withdrawals = login.record.withdrawals;
    }
    Ok(ClientPasswords {
        login,
        namespace,
        problems,
    })
}

/// Brings the record in `login` up to date. Returns why passwords are unknown, by client.
pub(super) async fn refresh(
    store: &mut impl CredentialStore,
    login: &mut StoredLogin,
) -> Result<BTreeMap<String, String>, runtime::Error> {
    let (spec, record) = (store.cluster().desired(), &mut login.record);
    let has_password = |name: &String| {
        let mut clients = spec.clients.iter();
        clients.any(|client| client.name == *name && client.password.is_some())
    };
    let removed = record.clients.extract_if(.., |name, _| !has_password(name)).count();
    record.withdrawals.removals += u64::from(removed > 0);

    let mut problems = BTreeMap::new();
    for client in spec.clients.iter().filter(|client| client.password.is_some()) {
        let known = record.clients.get_mut(&client.name);
        let current = match current(store, &spec, client, known.as_deref(), login.login.revocation.as_ref()).await {
            Ok(current) => current,
            Err(error) => {
                if let Some(known) = known {
                    known.is_unreadable = client.password != Some(PasswordSource::Generated);
                }
                problems.insert(client.name.clone(), error.to_string());
                continue;
            }
        };
        if known.is_some_and(|known| known.password != current.password) {
            // First, because nothing shows the change once it is recorded.
            revoke_passwordless(store, client).await?;
            record.withdrawals.new_passwords += 1;
        }
        record.clients.insert(client.name.clone(), current);
    }
    Ok(problems)
}

/// A new password is the whole remedy for a leaked Secret of a client that must log in. Earlier releases have not revoked
/// its certificates from before that requirement.
async fn revoke_passwordless(store: &mut impl CredentialStore, client: &Client) -> Result<(), runtime::Error> {
    if client.has_only_password_access()
        && let Some(mut issued) = store.issued().await?
    {
        issued.revoke_passwordless(&client.name);
        store.put_issued(&issued).await?;
    }
    Ok(())
}

async fn current(
    secrets: &mut impl SecretReader,
    spec: &ClusterSpec,
    client: &Client,
    known: Option<&ClientPassword>,
    revocation: Option<&String>,
) -> Result<ClientPassword, Error> {
    let with = |password: &str, published_in| ClientPassword {
        password: password.to_owned(),
        published_in,
        is_unreadable: false,
    };
    if let Some(PasswordSource::Secret(reference)) = &client.password {
        return Ok(with(
            password(secrets, reference, "password.secretRef").await?.expose(),
            None,
        ));
    }

    let secret = Some(secret_of(client, &spec.namespace));
    let published = published(secrets, client, revocation).await?;
    Ok(match (known, published) {
        // It is on its way into this Secret.
        (Some(known), published) if known.published_in != secret => {
            let has_arrived = published.is_some_and(|published| published.expose() == known.password);
            with(
                &known.password,
                if has_arrived {
                    secret
                } else {
                    known.published_in.clone()
                },
            )
        }
        // The user may have edited it.
        (_, Some(published)) => with(published.expose(), secret),
        (_, None) => with(Password::random().expose(), None),
    })
}

fn secret_of(client: &Client, own_namespace: &str) -> String {
    let namespace = client.secret.namespace.as_deref().unwrap_or(own_namespace);
    format!("{namespace}/{}", client.secret.name)
}

async fn published(
    secrets: &mut impl SecretReader,
    client: &Client,
    revocation: Option<&String>,
) -> Result<Option<Password>, Error> {
    let entries = secrets.entries(Place::Client(client)).await?.unwrap_or_default();
    let is_revoked = revocation.is_some() && entries.get(REVOCATION) != revocation;
    let is_of_another = entries.get(USERNAME).is_some_and(|user| *user != client.name);
    let password = entries.get(PASSWORD).filter(|_| !is_revoked && !is_of_another);
    Ok(password.and_then(|text| Password::new(text).ok()))
}
