//! Users, roles and permissions in etcd for the clients in the spec.
//!
//! etcd does not show who has a password, so the empty role `PASSWORD_ROLE` marks clients with one from the operator.
//!
//! Invariants:
//! - Users and roles of others are left alone: only a user `NAME` with a role `quorate:NAME` is deleted.
//! - Authentication is enabled last: by then root, which the operator itself is, can do everything.
//! - A password is set only if etcd has another one: the change ends the user's sessions.
//! - Permissions are granted before others are revoked, so that a client never loses a key that it keeps.

use crate::prelude::*;
use alloc::collections::BTreeMap;
use core::fmt;
use core::time::Duration;

/// The role that may do everything, and the user that must have it.
pub const ROOT: &str = "root";
/// Common names of the certificates in the namespace of the cluster: the operator's and those for users. They keep full
/// access.
pub const ADMINISTRATORS: [&str; 3] = [ROOT, "client", "kube-apiserver-etcd-client"];
/// Prefix of the operator's roles. The rest is the name of the client.
const ROLE_PREFIX: &str = "quorate:";

/// A role without permissions. It marks the clients that have a password from the operator, which etcd does not show
/// otherwise.
const PASSWORD_ROLE: &str = "quorate-password";

/// An entry of a Secret in the namespace of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SecretKey {
    pub name: String,
    pub key: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PasswordSource {
    Generated,
    Secret(SecretKey),
    /// The root password that the operator has stored. The spec no longer names its source.
    Unchanged,
}

/// The settings of a cluster whose users log in with passwords.
#[derive(Clone, Debug, PartialEq)]
pub struct Passwords {
    pub root: PasswordSource,
    /// `None`: etcd's simple tokens, which a member forgets when it restarts.
    pub tokens: Option<SignedTokens>,
    /// Clients are identified by their certificates too.
    pub with_certificates: bool,
}

/// JSON Web Tokens, which every member accepts because all have the same key.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SignedTokens {
    pub method: SignMethod,
    /// `None`: generated.
    pub key: Option<SecretKey>,
    pub ttl: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub enum SignMethod {
    ES256,
    RS256,
    RS384,
    RS512,
}

impl SignMethod {
    pub const ALL: [SignMethod; 4] = [
        SignMethod::ES256,
        SignMethod::RS256,
        SignMethod::RS384,
        SignMethod::RS512,
    ];

    /// Each method has a file of its own, so that a member with outdated flags still finds its key.
    pub fn key_file(self) -> String {
        format!("token-{self}.key")
    }
}

impl fmt::Display for SignMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl SignedTokens {
    /// The argument of a member that has the key in `directory`.
    pub fn flag(&self, directory: &str) -> String {
        let (method, ttl) = (self.method, self.ttl.as_secs());
        format!(
            "--auth-token=jwt,priv-key={directory}/{},sign-method={method},ttl={ttl}s",
            method.key_file()
        )
    }
}

/// A client with its own credentials.
#[derive(Clone, Debug, PartialEq)]
pub struct Client {
    /// Common name and user.
    pub name: String,
    pub permissions: Vec<Permission>,
    /// `None`: it has only a certificate.
    pub password: Option<PasswordSource>,
    /// Its certificate names no user.
    pub requires_password: bool,
    /// Despite that, a published certificate that names its user is kept and renewed.
    pub keeps_named_certificate: bool,
    pub secret: ClientSecret,
    /// `None`: that of all certificates.
    pub certificate_validity: Option<Duration>,
    pub limits: Option<super::limits::Limits>,
}

/// What etcd stores of a client.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct User {
    pub name: String,
    pub permissions: Vec<Permission>,
    pub has_password: bool,
    pub is_administrator: bool,
}

impl Client {
    /// Whether no certificate of it may work without its password.
    pub fn has_only_password_access(&self) -> bool {
        self.requires_password && !self.keeps_named_certificate
    }

    pub fn user(&self) -> User {
        User {
            name: self.name.clone(),
            permissions: self.permissions.clone(),
            has_password: self.password.is_some(),
            // Kamaji adds users and roles for its tenants.
            is_administrator: self.secret.format == SecretFormat::Kamaji,
        }
    }

    /// The lifetime of its certificate and the remaining lifetime at which that is renewed, if they differ from the
    /// cluster's.
    pub fn certificate_lifetimes(&self) -> Option<(Duration, Duration)> {
        self.certificate_validity.map(|validity| (validity, validity / 2))
    }
}

/// Access to the keys of `[key, range_end)`, as etcd stores it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Permission {
    pub access: Access,
    pub key: Vec<u8>,
    pub range_end: Vec<u8>,
}

/// The first key with `prefix`, and the end of the range of such keys. In both, a single zero byte means that there is
/// no bound.
pub fn prefix_range(prefix: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let from = if prefix.is_empty() { vec![0] } else { prefix.to_vec() };
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
    (
        from,
        last.map_or(vec![0], |last| [&prefix[..last], &[prefix[last] + 1]].concat()),
    )
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Access {
    Read,
    Write,
    ReadWrite,
}

/// Where the credentials of a client are published.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientSecret {
    pub name: String,
    /// `None`: the namespace of the cluster.
    pub namespace: Option<String>,
    pub format: SecretFormat,
    /// The client does not follow updates of the Secret.
    pub copied: bool,
}

/// The platform that reads a Secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretFormat {
    Plain,
    KubeApiServer,
    ClusterApi,
    HyperShift,
    Kamaji,
}

/// Users and roles in etcd.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AccessState {
    /// All users. The roles of those in [`users`] are known.
    pub users: BTreeMap<String, Vec<String>>,
    /// All roles. The permissions of those of [`role_of`] a client are known.
    pub roles: BTreeMap<String, Vec<Permission>>,
    /// The existing users that must have a password.
    pub passwords: BTreeMap<String, PasswordState>,
}

/// The result of a login with a user's desired password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PasswordState {
    Current,
    Outdated,
    /// The user was created without a password, and etcd ignores a new one.
    Impossible,
    /// Authentication is disabled, so etcd accepts no login.
    Unknown,
}

#[derive(Clone, Debug, PartialEq)]
pub enum AccessChange {
    AddRole(String),
    Grant {
        role: String,
        permission: Permission,
    },
    Revoke {
        role: String,
        permission: Permission,
    },
    /// With its password, if it has one.
    AddUser(String),
    SetPassword(String),
    GrantRole {
        user: String,
        role: String,
    },
    RevokeRole {
        user: String,
        role: String,
    },
    Enable,
    Disable,
    DeleteUser(String),
    DeleteRole(String),
}

/// The role with the permissions of a client.
pub fn role_of(client: &str) -> String {
    format!("{ROLE_PREFIX}{client}")
}

/// The users that must exist, with their roles. Without client certificates, root is the only administrator.
pub fn users(clients: &[User], with_certificates: bool) -> BTreeMap<String, Vec<String>> {
    let administrators = ADMINISTRATORS
        .into_iter()
        .filter(|name| with_certificates || *name == ROOT);
    let administrators = administrators.map(|name| (name.to_owned(), vec![ROOT.to_owned()]));
    let own = clients.iter().map(|client| {
        let mut roles = vec![role_of(&client.name)];
        if client.is_administrator {
            roles.push(ROOT.to_owned());
        }
        if client.has_password {
            roles.push(PASSWORD_ROLE.to_owned());
        }
        (client.name.clone(), roles)
    });
    administrators.chain(own).collect()
}

/// What must change so that etcd admits these clients, each to its own keys.
pub fn changes(clients: &[User], with_certificates: bool, state: &AccessState) -> Vec<AccessChange> {
    let mut changes = Vec::new();
    let has_passwords = clients.iter().any(|client| client.has_password);
    if has_passwords && !state.roles.contains_key(PASSWORD_ROLE) {
        changes.push(AccessChange::AddRole(PASSWORD_ROLE.to_owned()));
    }

    for client in clients {
        update_role(client, state, &mut changes);
    }
    for (user, roles) in users(clients, with_certificates) {
        update_user(user, &roles, state, &mut changes);
    }

    // Authentication is enabled only now that root, which the operator itself is, can do everything.
    changes.push(AccessChange::Enable);

    for role in state.roles.keys() {
        let client = role.strip_prefix(ROLE_PREFIX);
        let Some(gone) = client.filter(|name| !clients.iter().any(|client| client.name == **name)) else {
            continue;
        };
        if state.users.contains_key(gone) && !ADMINISTRATORS.contains(&gone) {
            changes.push(AccessChange::DeleteUser(gone.to_owned()));
        }
        changes.push(AccessChange::DeleteRole(role.clone()));
    }
    if !has_passwords && state.roles.contains_key(PASSWORD_ROLE) {
        changes.push(AccessChange::DeleteRole(PASSWORD_ROLE.to_owned()));
    }
    changes
}

/// Adds the changes that give a client's role exactly the client's permissions.
fn update_role(client: &User, state: &AccessState, changes: &mut Vec<AccessChange>) {
    let role = role_of(&client.name);
    let existing = state.roles.get(&role);
    if existing.is_none() {
        changes.push(AccessChange::AddRole(role.clone()));
    }
    let existing = existing.map(Vec::as_slice).unwrap_or_default();

    // Grants come before revocations, so that a client never loses a key that it keeps.
    for permission in client.permissions.iter().filter(|desired| !existing.contains(desired)) {
        changes.push(AccessChange::Grant {
            role: role.clone(),
            permission: permission.clone(),
        });
    }
    // Another access to the same keys was replaced by the grant.
    let same_keys = |a: &Permission, b: &Permission| a.key == b.key && a.range_end == b.range_end;
    for permission in existing {
        if !client.permissions.iter().any(|desired| same_keys(desired, permission)) {
            changes.push(AccessChange::Revoke {
                role: role.clone(),
                permission: permission.clone(),
            });
        }
    }
}

/// Adds the changes that give a user its password and its roles.
fn update_user(user: String, roles: &[String], state: &AccessState, changes: &mut Vec<AccessChange>) {
    let mut existing = state.users.get(&user);
    let password = state.passwords.get(&user).copied();
    let is_marked = |roles: &[String]| roles.iter().any(|role| role == PASSWORD_ROLE);
    let loses_password = existing.is_some_and(|existing| is_marked(existing)) && !is_marked(roles);
    // etcd decides at a user's creation whether it can have a password. The user is therefore recreated to remove its
    // password, or to give it a first one (`Impossible`). Root cannot be deleted.
    if user != ROOT && (loses_password || password == Some(PasswordState::Impossible)) {
        changes.push(AccessChange::DeleteUser(user.clone()));
        existing = None;
    }
    if existing.is_none() {
        changes.push(AccessChange::AddUser(user.clone()));
    } else if matches!(password, Some(PasswordState::Outdated | PasswordState::Unknown)) {
        changes.push(AccessChange::SetPassword(user.clone()));
    }

    let existing = existing.map(Vec::as_slice).unwrap_or_default();
    for role in roles.iter().filter(|role| !existing.contains(role)) {
        changes.push(AccessChange::GrantRole {
            user: user.clone(),
            role: role.clone(),
        });
    }
    let was_administrator = existing.iter().any(|role| role == ROOT) && !roles.iter().any(|role| role == ROOT);
    if was_administrator {
        changes.push(AccessChange::RevokeRole {
            user,
            role: ROOT.to_owned(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permission(access: Access, prefix: &str) -> Permission {
        let mut range_end = prefix.as_bytes().to_vec();
        *range_end.last_mut().expect("a prefix") += 1;
        Permission {
            access,
            key: prefix.into(),
            range_end,
        }
    }

    fn client(name: &str, format: SecretFormat, permissions: Vec<Permission>) -> User {
        let client = Client {
            name: name.into(),
            permissions,
            certificate_validity: None,
            keeps_named_certificate: false,
            requires_password: false,
            limits: None,
            password: None,
            secret: ClientSecret {
                copied: false,
                name: name.into(),
                namespace: None,
                format,
            },
        };
        client.user()
    }

    /// Carries out changes as etcd does.
    fn apply(state: &mut AccessState, changes: &[AccessChange]) -> bool {
        let mut enabled = false;
        for change in changes {
            match change.clone() {
                AccessChange::AddRole(role) => assert!(state.roles.insert(role, Vec::new()).is_none()),
                AccessChange::Grant { role, permission } => {
                    let granted = state.roles.get_mut(&role).expect("the role exists");
                    granted.retain(|other| other.key != permission.key || other.range_end != permission.range_end);
                    granted.push(permission);
                }
                AccessChange::Revoke { role, permission } => {
                    let granted = state.roles.get_mut(&role).expect("the role exists");
                    assert!(granted.contains(&permission));
                    granted.retain(|other| *other != permission);
                }
                AccessChange::AddUser(user) => assert!(state.users.insert(user, Vec::new()).is_none()),
                AccessChange::SetPassword(user) => assert!(state.users.contains_key(&user)),
                AccessChange::GrantRole { user, role } => {
                    assert!(role == ROOT || state.roles.contains_key(&role));
                    state.users.get_mut(&user).expect("the user exists").push(role);
                }
                AccessChange::RevokeRole { user, role } => {
                    state
                        .users
                        .get_mut(&user)
                        .expect("the user exists")
                        .retain(|other| *other != role);
                }
                AccessChange::Enable => {
                    assert!(
                        state.users[ROOT].contains(&ROOT.to_owned()),
                        "the operator is locked out"
                    );
                    enabled = true;
                }
                AccessChange::Disable => enabled = false,
                AccessChange::DeleteUser(user) => assert!(state.users.remove(&user).is_some()),
                AccessChange::DeleteRole(role) => {
                    assert!(state.roles.remove(&role).is_some());
                    state
                        .users
                        .values_mut()
                        .for_each(|roles| roles.retain(|other| *other != role));
                }
            }
        }
        enabled
    }

    #[test]
    fn users_and_roles_follow_the_spec() {
        let mut state = AccessState::default();
        // Somebody else's.
        state.users.insert("alice".into(), vec!["audit".into()]);
        state.roles.insert("audit".into(), Vec::new());
        let a = |access| client("a", SecretFormat::Plain, vec![permission(access, "/a/")]);
        let kamaji = client("kamaji", SecretFormat::Kamaji, Vec::new());

        assert!(
            apply(&mut state.clone(), &changes(&[], true, &state)),
            "without clients too"
        );
        let clients = [a(Access::ReadWrite), kamaji.clone()];
        let first = changes(&clients, true, &state);
        assert!(apply(&mut state, &first));
        assert_eq!(state.roles["quorate:a"], [permission(Access::ReadWrite, "/a/")]);
        assert_eq!(state.users["a"], ["quorate:a"]);
        assert!(state.users["kamaji"].contains(&ROOT.to_owned()));
        assert_eq!(
            changes(&clients, true, &state),
            [AccessChange::Enable],
            "nothing is left to do"
        );

        // The permissions of one client change, and the other becomes an ordinary one.
        let moved = client("a", SecretFormat::Plain, vec![permission(Access::Read, "/b/")]);
        let ordinary = client("kamaji", SecretFormat::Plain, vec![permission(Access::Read, "/k/")]);
        let second = changes(&[moved, ordinary], true, &state);
        apply(&mut state, &second);
        assert_eq!(state.roles["quorate:a"], [permission(Access::Read, "/b/")]);
        assert_eq!(state.users["kamaji"], ["quorate:kamaji"]);
        let narrowed = client("a", SecretFormat::Plain, vec![permission(Access::Write, "/b/")]);
        let third = changes(&[narrowed], true, &state);
        apply(&mut state, &third);
        assert_eq!(state.roles["quorate:a"], [permission(Access::Write, "/b/")]);
        assert!(!state.users.contains_key("kamaji"), "deleted with its client");

        let last = changes(&[], true, &state);
        apply(&mut state, &last);
        let left: Vec<&String> = state.users.keys().collect();
        assert_eq!(left, ["alice", "client", "kube-apiserver-etcd-client", "root"]);
        assert_eq!(state.roles.keys().collect::<Vec<_>>(), ["audit"]);
    }

    #[test]
    fn passwords_follow_the_spec() {
        let certified = [client("a", SecretFormat::Plain, vec![permission(Access::Read, "/a/")])];
        let mut with_password = certified.clone();
        with_password[0].has_password = true;
        let mut state = AccessState::default();
        let step = |state: &mut AccessState, clients: &[User], password: Option<PasswordState>| {
            state.passwords = password
                .map(|password| ("a".to_owned(), password))
                .into_iter()
                .collect();
            let changes = changes(clients, false, state);
            apply(state, &changes);
            changes
        };
        let (deleted, set) = (
            AccessChange::DeleteUser("a".into()),
            AccessChange::SetPassword("a".into()),
        );

        step(&mut state, &certified, None);
        assert_eq!(state.users.keys().collect::<Vec<_>>(), ["a", "root"]);
        assert!(step(&mut state, &with_password, Some(PasswordState::Impossible)).contains(&deleted));
        assert_eq!(state.users["a"], ["quorate:a", PASSWORD_ROLE]);
        assert_eq!(
            step(&mut state, &with_password, Some(PasswordState::Current)),
            [AccessChange::Enable]
        );
        assert_eq!(
            step(&mut state, &with_password, Some(PasswordState::Outdated)),
            [set, AccessChange::Enable]
        );
        assert!(
            step(&mut state, &certified, None).contains(&deleted),
            "the password ends"
        );
        assert_eq!(state.users["a"], ["quorate:a"]);
        assert!(!state.roles.contains_key(PASSWORD_ROLE));
    }
}
