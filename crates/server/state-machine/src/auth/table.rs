//! The tables of users, roles and simple tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use proto::authpb::{Role, User, UserAddOptions};

use super::permissions::Permissions;
use super::{AuthInfo, ROOT};
use crate::error::Error;
use crate::lease::Uptime;
use crate::schema::{self, Bucket};
use crate::wire;

/// The field `options` of `User`, which is its last.
const OPTIONS_FIELD: u32 = 4;

/// Receives changes to store; `None` deletes the key.
pub(crate) type Writes<'a> = &'a mut dyn FnMut(Bucket, Bytes, Option<Bytes>);

/// Idle timeout of simple tokens, as in etcd.
pub const TOKEN_TTL: Duration = Duration::from_secs(300);

#[derive(Debug, Clone)]
struct Token {
    username: String,
    expiry: Uptime,
}

#[derive(Debug, Clone)]
pub struct AuthTable {
    pub(super) enabled: bool,
    revision: u64,
    pub(super) users: BTreeMap<String, User>,
    pub(super) roles: BTreeMap<String, Role>,
    /// The options of the users whose options have unknown fields. etcd stores those, so they are part of the
    /// database's hash.
    pub(super) encoded_options: BTreeMap<String, Vec<u8>>,
    /// By user. They are combined from the roles when they are first needed after a change.
    permissions: BTreeMap<String, OnceLock<Permissions>>,
    /// The users of each role.
    pub(super) holders: BTreeMap<String, BTreeSet<String>>,
    tokens: BTreeMap<String, Token>,
    /// The number of tokens after expired ones were last removed.
    tokens_kept: usize,
    token_ttl: Duration,
}

impl Default for AuthTable {
    fn default() -> AuthTable {
        AuthTable::new(TOKEN_TTL)
    }
}

impl AuthTable {
    pub fn new(token_ttl: Duration) -> AuthTable {
        AuthTable {
            enabled: false,
            revision: 0,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            encoded_options: BTreeMap::new(),
            permissions: BTreeMap::new(),
            tokens: BTreeMap::new(),
            holders: BTreeMap::new(),
            tokens_kept: 0,
            token_ttl,
        }
    }

    /// Replaces users and roles with stored ones. A token remains valid if its user still has the same password.
    ///
    /// # Errors
    /// Bucket, key and error of a record that cannot be decoded.
    pub fn recover(
        &mut self,
        enabled: bool,
        revision: u64,
        users: Vec<(Bytes, Bytes)>,
        roles: Vec<(Bytes, Bytes)>,
    ) -> Result<(), (&'static str, Bytes, prost::DecodeError)> {
        let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
        let users = users.into_iter().map(|(key, value)| match User::decode(value.clone()) {
            Ok(user) => Ok((text(&key), user, value)),
            Err(error) => Err(("authUsers", key, error)),
        });
        let users = users.collect::<Result<Vec<_>, _>>()?;
        let roles = roles.into_iter().map(|(key, value)| match Role::decode(value) {
            Ok(role) => Ok((text(&key), role)),
            Err(error) => Err(("authRoles", key, error)),
        });
        let roles = roles.collect::<Result<_, _>>()?;

        let restored = AuthTable {
            enabled,
            revision,
            roles,
            ..AuthTable::new(self.token_ttl)
        };
        let previous = std::mem::replace(self, restored);

        for (name, user, record) in users {
            // etcd stores unknown fields of the options, so they are part of the database's hash and must be kept.
            let encoded = wire::find(&record, OPTIONS_FIELD.into());
            self.keep_unknown_options(&name, user.options.unwrap_or_default(), encoded);
            self.insert_user(name, user);
        }

        // The entries that a snapshot replaces would have dropped the other tokens.
        let is_valid = |token: &Token| match (previous.users.get(&token.username), self.users.get(&token.username)) {
            (Some(before), Some(after)) => enabled && before.password == after.password,
            _ => false,
        };
        self.tokens = previous
            .tokens
            .into_iter()
            .filter(|(_, token)| is_valid(token))
            .collect();
        Ok(())
    }

    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision; 1 in a new database.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// A user with its password hash.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name)
    }

    pub fn user_names(&self) -> Vec<String> {
        self.users.keys().cloned().collect()
    }

    pub fn role_names(&self) -> Vec<String> {
        self.roles.keys().cloned().collect()
    }

    /// The users who have a role.
    pub(crate) fn holders_of(&self, role: &str) -> Vec<String> {
        self.holders.get(role).into_iter().flatten().cloned().collect()
    }

    pub(super) fn permissions_of(&self, user: &str) -> Option<&Permissions> {
        let combine = || Permissions::of(self.users[user].roles.iter().filter_map(|role| self.roles.get(role)));
        Some(self.permissions.get(user)?.get_or_init(combine))
    }

    /// Enables authentication.
    ///
    /// # Errors
    /// [`Error::RootUserNotExist`], [`Error::RootRoleNotExist`].
    pub(crate) fn enable(&mut self, writes: Writes<'_>) -> Result<(), Error> {
        if self.enabled {
            return Ok(());
        }
        self.check_enable()?;
        writes(
            Bucket::Auth,
            Bytes::from_static(schema::AUTH_ENABLED),
            Some(Bytes::from_static(&[1])),
        );
        self.enabled = true;
        Ok(())
    }

    /// Checks that there is an administrator, which is required to enable authentication.
    ///
    /// # Errors
    /// [`Error::RootUserNotExist`], [`Error::RootRoleNotExist`].
    pub(crate) fn check_enable(&self) -> Result<(), Error> {
        let root = self.users.get(ROOT).ok_or(Error::RootUserNotExist)?;
        if has_role(root, ROOT) {
            Ok(())
        } else {
            Err(Error::RootRoleNotExist)
        }
    }

    /// Disables authentication and deletes all tokens.
    pub(crate) fn disable(&mut self, writes: Writes<'_>) {
        if !self.enabled {
            return;
        }
        writes(
            Bucket::Auth,
            Bytes::from_static(schema::AUTH_ENABLED),
            Some(Bytes::from_static(&[0])),
        );
        self.enabled = false;
        self.tokens.clear();
        self.raise_revision(writes);
    }

    /// Creates a token for a user whose password was checked before the entry was proposed. `index` is that of the last
    /// applied entry.
    ///
    /// # Errors
    /// [`Error::AuthNotEnabled`], [`Error::AuthFailed`].
    pub(crate) fn authenticate(
        &mut self,
        name: &str,
        token_prefix: &str,
        index: u64,
        now: Uptime,
    ) -> Result<String, Error> {
        if !self.enabled {
            return Err(Error::AuthNotEnabled);
        }
        let user = self.users.get(name).ok_or(Error::AuthFailed)?;
        if user.options.as_ref().is_some_and(|options| options.no_password) {
            return Err(Error::AuthFailed);
        }

        // Without a prefix, the responding member issues a signed token, which is not stored.
        if token_prefix.is_empty() {
            return Ok(String::new());
        }

        // Removing expired tokens only when their number has doubled keeps the average cost of a login constant.
        if self.tokens.len() >= 2 * self.tokens_kept {
            self.tokens.retain(|_, token| token.expiry > now);
            self.tokens_kept = self.tokens.len();
        }

        let token = format!("{token_prefix}.{index}");
        let expiry = now.saturating_add(self.token_ttl);
        self.tokens.insert(
            token.clone(),
            Token {
                username: name.to_owned(),
                expiry,
            },
        );
        Ok(token)
    }

    /// Returns the user of a simple token and renews the token. `None` if the token is unknown or has expired.
    pub fn token_holder(&mut self, token: &str, now: Uptime) -> Option<AuthInfo> {
        let held = self.tokens.get_mut(token).filter(|held| held.expiry > now)?;
        held.expiry = now.saturating_add(self.token_ttl);
        Some(AuthInfo {
            username: held.username.clone(),
            revision: self.revision,
        })
    }

    pub(super) fn drop_tokens_of(&mut self, user: &str) {
        self.tokens.retain(|_, token| token.username != user);
    }

    /// Stores a user who is new or was changed in place. Call [`AuthTable::raise_revision`] afterwards.
    pub(super) fn store_user(&mut self, name: &str, writes: Writes<'_>) {
        let user = &self.users[name];
        let record = match self.encoded_options.get(name) {
            None => user.encode_to_vec(),
            Some(options) => {
                let mut record = User {
                    options: None,
                    ..user.clone()
                }
                .encode_to_vec();
                prost::encoding::bytes::encode(OPTIONS_FIELD, options, &mut record);
                record
            }
        };
        writes(Bucket::AuthUsers, user.name.clone(), Some(record.into()));
        self.permissions.insert(name.to_owned(), OnceLock::new());
    }

    pub(super) fn keep_unknown_options(&mut self, user: &str, known: UserAddOptions, encoded: Option<&[u8]>) {
        if let Some(encoded) = encoded
            && encoded != known.encode_to_vec()
        {
            self.encoded_options.insert(user.to_owned(), encoded.to_vec());
        }
    }

    pub(super) fn insert_user(&mut self, name: String, user: User) {
        self.remove_user(&name);
        for role in &user.roles {
            self.holders.entry(role.clone()).or_default().insert(name.clone());
        }
        self.permissions.insert(name.clone(), OnceLock::new());
        self.users.insert(name, user);
    }

    pub(super) fn remove_user(&mut self, name: &str) -> Option<User> {
        let user = self.users.remove(name)?;
        self.permissions.remove(name);
        for role in &user.roles {
            if let Some(holders) = self.holders.get_mut(role) {
                holders.remove(name);
            }
        }
        Some(user)
    }

    pub(super) fn put_role(&mut self, role: Role, writes: Writes<'_>) {
        writes(Bucket::AuthRoles, role.name.clone(), Some(role.encode_to_vec().into()));
        let name = String::from_utf8_lossy(&role.name).into_owned();
        for user in self.holders.get(&name).into_iter().flatten() {
            self.permissions.get_mut(user).map(OnceLock::take);
        }
        self.roles.insert(name, role);
    }

    pub(super) fn raise_revision(&mut self, writes: Writes<'_>) {
        self.revision += 1;
        writes(
            Bucket::Auth,
            Bytes::from_static(schema::AUTH_REVISION),
            Some(schema::encode_u64(self.revision)),
        );
    }

    /// Sets the first revision of a new database.
    pub(crate) fn initialize(&mut self, writes: Writes<'_>) {
        if self.revision == 0 {
            self.raise_revision(writes);
        }
    }
}

/// Whether a user has a role. A user's roles are sorted.
pub(super) fn has_role(user: &User, role: &str) -> bool {
    user.roles.binary_search_by(|have| have.as_str().cmp(role)).is_ok()
}

/// Checks the name of a new user or role, which becomes a key of the database. Check it before the request is
/// proposed too, because etcd crashes on a longer one.
///
/// # Errors
/// [`Error::NameTooLong`].
pub fn check_name_length(name: &str) -> Result<(), Error> {
    if name.len() > bolt::MAX_KEY_SIZE {
        return Err(Error::NameTooLong);
    }
    Ok(())
}
