//! Users, roles and permissions in etcd, kept as the spec says.
//!
//! Invariants:
//! 1. Authentication is enabled only if the operator has root's password or certificate: it would lock itself out.
//! 2. Reads of users write log entries too, so that nothing is read again before [`RESYNC_INTERVAL`] while nothing
//!    changes.

use super::credential_store::CredentialStore;
use super::passwords::clients::{self, ClientPasswords};
use super::runtime::{Error, Observer};
use super::{etcd, passwords};
use crate::certificates::{Issued, common_name_of};
use crate::etcd_client::key_space::KeySpace;
use crate::etcd_client::login::Password;
use crate::etcd_client::{self, Connections, Member, ServerError};
use crate::planner::ClusterId;
use crate::planner::access::PasswordState;
use crate::planner::access::{self, Access, AccessChange, AccessState, Client, Permission, ROOT, User};
use crate::planner::credentials::{Unpublished, Withdrawals};
use crate::system::clock::{self, Instant};
use ::etcd_client::{Permission as Granted, PermissionType, RoleRevokePermissionOptions, UserAddOptions};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Changes by others are noticed after this long.
const RESYNC_INTERVAL: Duration = Duration::from_secs(600);

/// The desired users of a cluster.
#[derive(Debug, Clone, PartialEq)]
struct Users {
    /// Whether authentication is enabled.
    enabled: bool,
    clients: Vec<User>,
    /// By user.
    passwords: BTreeMap<String, Password>,
    /// Clients are identified by their certificates.
    with_certificates: bool,
    cluster: ClusterId,
}

/// Gives etcd the users, roles and passwords of the spec, and enables or disables authentication.
pub async fn ensure(
    store: &mut impl CredentialStore,
    enabled: bool,
    clients: &[Client],
    cluster: ClusterId,
) -> Result<(), Error> {
    let spec = store.cluster().desired();
    let login = clients::update(store).await?.into_login();
    // A password that cannot be read is left out. Publishing the client's Secret reports it.
    let mut known = BTreeMap::new();
    if spec.passwords.is_some() {
        let stored = login.as_ref().ok_or(passwords::Error::RootNotStored)?;
        let root = stored.login.passwords.first().ok_or(passwords::Error::RootNotStored)?;
        known.insert(ROOT.to_owned(), root.clone());
        known.extend(
            clients
                .iter()
                .filter_map(|client| Some((client.name.clone(), stored.record.password(&client.name)?))),
        );
    }

    let (clients, waiting) = admitted(clients, &store.issued().await?.unwrap_or_default());
    let users = Users {
        enabled,
        clients,
        passwords: known,
        with_certificates: spec.issues_client_certificates(),
        cluster,
    };
    let (connections, endpoints) = (store.cluster().connections(), store.cluster().endpoints().clone());
    let sync = store.access_sync();
    sync.ensure(&connections, endpoints.values(), users).await?;
    sync.withdrawals = login.map(|stored| stored.record.withdrawals).unwrap_or_default();

    if enabled && let Some(settings) = &spec.passwords {
        passwords::forget_previous(store, settings).await?;
    }
    waiting
}

/// The clients whose users may exist, and the error to report about the others. A user would also admit a removed client
/// of the same name, so it waits until every member refuses that client's certificates.
fn admitted(clients: &[Client], issued: &Issued) -> (Vec<User>, Result<(), Error>) {
    let is_admitted = |user: &User| !issued.pending().contains_key(&user.name);
    let (admitted, waiting): (Vec<_>, Vec<_>) = clients.iter().map(Client::user).partition(is_admitted);
    let Some(first) = waiting.first() else {
        return (admitted, Ok(()));
    };
    let message = format!(
        "client {} gets its user once every member refuses the removed client of that name",
        first.name
    );
    (admitted, Err(Error::refused(message)))
}

/// The result of writing the clients' Secrets.
#[derive(Default)]
pub struct Publication<'a> {
    pub published: Vec<&'a Client>,
    pub unpublished: Vec<Unpublished>,
}

impl Publication<'_> {
    /// See [`Unpublished::is_refused`].
    pub fn note_failure(&mut self, client: &Client, cause: &dyn std::fmt::Display, is_refused: bool) {
        self.unpublished.push(Unpublished {
            client: client.name.clone(),
            message: format!("spec.clients {}: {cause}", client.name),
            is_refused,
        });
    }

    /// Records which Secrets have their credentials, and revokes the certificates that these Secrets have made
    /// unnecessary. Returns the problems to report.
    pub async fn finish(
        self,
        store: &mut impl CredentialStore,
        passwords: &ClientPasswords,
    ) -> Result<Vec<String>, Error> {
        let problems = Vec::from_iter(self.unpublished.iter().map(|client| client.message.clone()));
        store.access_sync().unpublished = Some(self.unpublished);

        // From now on, the deletion of such a Secret asks for a new password.
        if self.published.iter().any(|client| passwords.awaits_publication(client)) {
            clients::update(store).await?;
        }

        if !self.published.is_empty()
            && let Some(before) = store.issued().await?
        {
            let mut issued = before.clone();
            for client in self.published {
                issued.note_published(&client.name);
                if client.has_only_password_access() {
                    issued.require_password(&client.name);
                }
            }
            if issued != before {
                store.put_issued(&issued).await?;
            }
        }
        Ok(problems)
    }
}

/// Whether a client may get its first certificate now. One that relies on the passwords in the data would have full
/// access if the data had no authentication, so it waits until a leader shows that.
pub async fn may_issue<'a>(
    connections: &Arc<Connections>,
    endpoints: impl Iterator<Item = &'a String>,
    client: &Client,
) -> Result<bool, Error> {
    if !client.requires_password || client.password.is_some() {
        return Ok(true);
    }
    let Ok((member, _)) = etcd::leader(connections, endpoints).await else {
        return Ok(false);
    };
    if KeySpace::new(&member)?.auth_status().await?.enabled {
        Ok(true)
    } else {
        Err(Error::refused(
            "password.required needs authentication, and the data has none: set auth.enabled",
        ))
    }
}

/// What was last written to etcd and to the clients' Secrets.
#[derive(Debug, Default)]
pub struct AccessSync {
    done: Option<(Users, Instant)>,
    /// Those of passwords that have reached etcd.
    pub(super) withdrawals: Withdrawals,
    /// Those of passwords that the stored login has.
    pub(super) recorded_withdrawals: Withdrawals,
    pub(super) unpublished: Option<Vec<Unpublished>>,
}

impl AccessSync {
    /// Enables authentication with these users, or disables it.
    async fn ensure<'a>(
        &mut self,
        connections: &Arc<Connections>,
        endpoints: impl Iterator<Item = &'a String>,
        users: Users,
    ) -> Result<(), Error> {
        // Even reading users writes log entries, so an unchanged spec is checked only periodically.
        if let Some((known, at)) = &self.done
            && *known == users
            && clock::since(*at) < RESYNC_INTERVAL
        {
            return Ok(());
        }

        self.done = None;
        let (member, _) = etcd::leader(connections, endpoints).await?;
        if !users.enabled {
            apply(&member, AccessChange::Disable, &users).await?;
        } else {
            // With neither root's password nor its certificate, the operator would lock itself out.
            if !users.passwords.contains_key(ROOT) {
                check_identity(connections)?;
            }

            let mut state = converge(&member, &users).await?;
            // `converge` returns the state from before its changes. Passwords are checked by logging in, so they are
            // unknown if authentication was still disabled. It is enabled now, and a second round can check them.
            if state
                .passwords
                .values()
                .any(|password| *password == PasswordState::Unknown)
            {
                state = converge(&member, &users).await?;
            }

            if state.passwords.get(ROOT) == Some(&PasswordState::Impossible) {
                return Err(Error::refused(
                    "auth: the user root was created without a password, and etcd cannot add one: set auth.enabled to \
                     false, run `etcdctl user delete root`, and set auth.enabled to true again",
                ));
            }
        }

        self.done = Some((users, clock::now()));
        Ok(())
    }
}

/// Applies all changes. Returns the state before them.
async fn converge(member: &Member, users: &Users) -> Result<AccessState, etcd_client::Error> {
    let state = read(member, users).await?;
    for change in access::changes(&users.clients, users.with_certificates, &state) {
        apply(member, change, users).await?;
    }
    Ok(state)
}

async fn check_password(member: &Member, user: &str, password: &Password) -> Result<PasswordState, etcd_client::Error> {
    let (user, password) = (user.to_owned(), password.expose().to_owned());
    let login = member.auth(
        "login",
        |mut auth| async move { auth.authenticate(user, password).await },
    );
    match login.await {
        Ok(_) => Ok(PasswordState::Current),
        Err(error) if error.is(ServerError::NoPasswordUser) => Ok(PasswordState::Impossible),
        Err(error) if error.is(ServerError::AuthFailed) => Ok(PasswordState::Outdated),
        Err(error) if error.is(ServerError::AuthDisabled) => Ok(PasswordState::Unknown),
        Err(error) => Err(error),
    }
}

fn check_identity(connections: &Connections) -> Result<(), Error> {
    let certificate = connections.access().map(|access| access.identity.certificate);
    let user = match &certificate {
        Some(certificate) => common_name_of(certificate, "the operator").map_err(Error::runtime)?,
        None => String::new(),
    };
    if user == ROOT {
        return Ok(());
    }
    Err(Error::refused(format!(
        "auth.enabled: the issuer gave the operator a certificate for {user:?} instead of {ROOT:?}, so authentication \
         would lock it out: use an issuer that keeps the common name"
    )))
}

/// Reads the current state for a comparison with `desired`. Only the desired users and roles are read in detail,
/// because all others are either deleted or left alone.
async fn read(member: &Member, desired: &Users) -> Result<AccessState, etcd_client::Error> {
    let clients = &desired.clients;
    let names = member
        .auth("user list", |mut auth| async move { auth.user_list().await })
        .await?;
    let desired_users = access::users(clients, desired.with_certificates);
    let mut users = BTreeMap::new();
    for name in names.users() {
        let mut roles = Vec::new();
        if desired_users.contains_key(name) {
            let requested = name.clone();
            let user = member
                .auth("user get", |mut auth| async move { auth.user_get(requested).await })
                .await?;
            roles = user.roles().to_vec();
        }
        users.insert(name.clone(), roles);
    }

    let names = member
        .auth("role list", |mut auth| async move { auth.role_list().await })
        .await?;
    let mut roles = BTreeMap::new();
    for name in names.roles() {
        let mut permissions = Vec::new();
        if clients.iter().any(|client| access::role_of(&client.name) == *name) {
            let requested = name.clone();
            let role = member
                .auth("role get", |mut auth| async move { auth.role_get(requested).await })
                .await?;
            permissions = role.permissions().iter().map(permission).collect();
        }
        roles.insert(name.clone(), permissions);
    }

    let mut passwords = BTreeMap::new();
    for (user, password) in desired.passwords.iter().filter(|(user, _)| users.contains_key(*user)) {
        passwords.insert(user.clone(), check_password(member, user, password).await?);
    }

    Ok(AccessState {
        users,
        roles,
        passwords,
    })
}

fn permission(granted: &Granted) -> Permission {
    let is = |kind: PermissionType| granted.get_type() == i32::from(kind);
    Permission {
        access: match () {
            () if is(PermissionType::Read) => Access::Read,
            () if is(PermissionType::Write) => Access::Write,
            () => Access::ReadWrite,
        },
        key: granted.key().to_vec(),
        range_end: granted.range_end().to_vec(),
    }
}

async fn apply(member: &Member, change: AccessChange, users: &Users) -> Result<(), etcd_client::Error> {
    // etcd cannot add a password to a user that was created without one. If the password is not known yet, the user
    // gets a random one, which can be changed later.
    let password_of = |user: &str| {
        users
            .passwords
            .get(user)
            .cloned()
            .unwrap_or_else(Password::random)
            .expose()
            .to_owned()
    };

    match change {
        AccessChange::AddRole(role) => {
            member
                .auth(
                    "role add",
                    |mut auth| async move { auth.role_add(role).await.map(drop) },
                )
                .await
        }
        AccessChange::Grant { role, permission } => {
            let kind = match permission.access {
                Access::Read => PermissionType::Read,
                Access::Write => PermissionType::Write,
                Access::ReadWrite => PermissionType::Readwrite,
            };
            let granted = Granted::new(kind, permission.key).with_range_end(permission.range_end);
            member
                .auth("role grant permission", |mut auth| async move {
                    auth.role_grant_permission(role, granted).await.map(drop)
                })
                .await
        }
        AccessChange::Revoke { role, permission } => {
            let options = RoleRevokePermissionOptions::new().with_range_end(permission.range_end);
            member
                .auth("role revoke permission", |mut auth| async move {
                    let revoked = auth.role_revoke_permission(role, permission.key, Some(options));
                    revoked.await.map(drop)
                })
                .await
        }
        AccessChange::AddUser(user) => {
            let has_password = user == ROOT
                || users
                    .clients
                    .iter()
                    .any(|client| client.name == user && client.has_password);
            let (password, options) = if has_password {
                (password_of(&user), None)
            } else {
                (String::new(), Some(UserAddOptions::new().with_no_pwd()))
            };
            member
                .auth("user add", |mut auth| async move {
                    auth.user_add(user, password, options).await.map(drop)
                })
                .await
        }
        AccessChange::SetPassword(user) => {
            let password = password_of(&user);
            member
                .auth("user change password", |mut auth| async move {
                    auth.user_change_password(user, password).await.map(drop)
                })
                .await
        }
        AccessChange::GrantRole { user, role } => {
            member
                .auth("user grant role", |mut auth| async move {
                    auth.user_grant_role(user, role).await.map(drop)
                })
                .await
        }
        AccessChange::RevokeRole { user, role } => {
            member
                .auth("user revoke role", |mut auth| async move {
                    auth.user_revoke_role(user, role).await.map(drop)
                })
                .await
        }
        AccessChange::Enable => {
            member
                .auth(
                    "auth enable",
                    |mut auth| async move { auth.auth_enable().await.map(drop) },
                )
                .await
        }
        AccessChange::Disable => {
            member
                .auth(
                    "auth disable",
                    |mut auth| async move { auth.auth_disable().await.map(drop) },
                )
                .await
        }
        AccessChange::DeleteUser(user) => {
            member
                .auth("user delete", |mut auth| async move {
                    auth.user_delete(user).await.map(drop)
                })
                .await
        }
        AccessChange::DeleteRole(role) => {
            member
                .auth("role delete", |mut auth| async move {
                    auth.role_delete(role).await.map(drop)
                })
                .await
        }
    }
}
