//! Changes to users.

use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, PAD};
use bytes::Bytes;
use proto::authpb::{User, UserAddOptions};
use proto::etcdserverpb::{
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
};

use super::ROOT;
use super::table::{AuthTable, Writes, check_name_length, has_role};
use crate::error::Error;
use crate::schema::Bucket;

/// Like Go's `base64.StdEncoding`, it ignores the unused bits of the last character.
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

impl AuthTable {
    /// `encoded_options` are the request's options as they are in the log.
    ///
    /// # Errors
    /// [`Error::UserEmpty`], [`Error::NameTooLong`], [`Error::UserAlreadyExists`], [`Error::NoPasswordUser`] if the
    /// hash is not base64.
    pub(crate) fn user_add(
        &mut self,
        request: &AuthUserAddRequest,
        encoded_options: Option<&[u8]>,
        writes: Writes<'_>,
    ) -> Result<(), Error> {
        if request.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        check_name_length(&request.name)?;
        if self.users.contains_key(&request.name) {
            return Err(Error::UserAlreadyExists);
        }

        let options = request.options.unwrap_or(UserAddOptions { no_password: false });
        let password = if options.no_password {
            Bytes::new()
        } else {
            decode_hash(&request.hashed_password)?
        };

        // etcd stores unknown fields of the options, so they are part of the database's hash and must be kept.
        self.keep_unknown_options(&request.name, options, encoded_options);
        let name = Bytes::copy_from_slice(request.name.as_bytes());
        self.insert_user(
            request.name.clone(),
            User {
                name,
                password,
                roles: Vec::new(),
                options: Some(options),
            },
        );
        self.store_user(&request.name, writes);
        self.raise_revision(writes);
        Ok(())
    }

    /// # Errors
    /// [`Error::InvalidAuthManagement`] for `root` while authentication is enabled, [`Error::UserNotFound`].
    pub(crate) fn user_delete(&mut self, request: &AuthUserDeleteRequest, writes: Writes<'_>) -> Result<(), Error> {
        if self.enabled && request.name == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        let user = self.remove_user(&request.name).ok_or(Error::UserNotFound)?;
        self.encoded_options.remove(&request.name);
        writes(Bucket::AuthUsers, user.name, None);
        self.raise_revision(writes);
        self.drop_tokens_of(&request.name);
        Ok(())
    }

    /// # Errors
    /// [`Error::UserNotFound`], [`Error::NoPasswordUser`] if the hash is not base64.
    pub(crate) fn user_change_password(
        &mut self,
        request: &AuthUserChangePasswordRequest,
        writes: Writes<'_>,
    ) -> Result<(), Error> {
        let user = self.users.get_mut(&request.name).ok_or(Error::UserNotFound)?;
        let without = user.options.as_ref().is_some_and(|options| options.no_password);
        user.password = if without {
            Bytes::new()
        } else {
            decode_hash(&request.hashed_password)?
        };
        self.store_user(&request.name, writes);
        self.raise_revision(writes);
        self.drop_tokens_of(&request.name);
        Ok(())
    }

    /// Grants a role. If the user already has it, nothing changes, including the revision.
    ///
    /// # Errors
    /// [`Error::UserNotFound`], [`Error::RoleNotFound`].
    pub(crate) fn user_grant_role(
        &mut self,
        request: &AuthUserGrantRoleRequest,
        writes: Writes<'_>,
    ) -> Result<(), Error> {
        let user = self.users.get_mut(&request.user).ok_or(Error::UserNotFound)?;
        if request.role != ROOT && !self.roles.contains_key(&request.role) {
            return Err(Error::RoleNotFound);
        }
        if has_role(user, &request.role) {
            return Ok(());
        }
        user.roles.push(request.role.clone());
        user.roles.sort();
        let holders = self.holders.entry(request.role.clone()).or_default();
        holders.insert(request.user.clone());
        self.store_user(&request.user, writes);
        self.raise_revision(writes);
        Ok(())
    }

    /// # Errors
    /// [`Error::InvalidAuthManagement`] for the role of `root` while authentication is enabled,
    /// [`Error::UserNotFound`], [`Error::RoleNotGranted`].
    pub(crate) fn user_revoke_role(
        &mut self,
        request: &AuthUserRevokeRoleRequest,
        writes: Writes<'_>,
    ) -> Result<(), Error> {
        if self.enabled && request.name == ROOT && request.role == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        let user = self.users.get_mut(&request.name).ok_or(Error::UserNotFound)?;
        let before = user.roles.len();
        user.roles.retain(|role| *role != request.role);
        if user.roles.len() == before {
            return Err(Error::RoleNotGranted);
        }
        if let Some(holders) = self.holders.get_mut(&request.role) {
            holders.remove(&request.name);
        }
        self.store_user(&request.name, writes);
        self.raise_revision(writes);
        Ok(())
    }
}

/// Decodes the bcrypt hash computed by the proposer.
fn decode_hash(base64: &str) -> Result<Bytes, Error> {
    // Go's decoder ignores line breaks.
    let text: String = base64.chars().filter(|c| !matches!(c, '\r' | '\n')).collect();
    BASE64.decode(text).map(Bytes::from).map_err(|_| Error::NoPasswordUser)
}
