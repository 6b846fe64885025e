//! Auth service: users, roles and login (etcd server/etcdserver/api/v3rpc/auth.go, v3_server.go).
//!
//! Invariants:
//! - A password is removed from its request before the request is proposed, and replaced by its hash if there is one.
//! - A login is valid for the auth revision at which the password was verified: if the revision changes meanwhile, it
//!   is verified again.

use std::time::Duration;

use prost::Message as _;
use proto::etcdserverpb::auth_server::Auth;
use proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
    AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest, AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse,
    AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest,
    AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, InternalAuthenticateRequest,
    InternalRaftRequest,
};
use replica::state_machine::auth::check_name_length;
use replica::state_machine::{AuthInfo, Error as Refusal};
use tonic::{Request, Response, Status};

use super::Api;
use super::barrier::Precondition;
use super::call::current_record;
use super::propose::{propose, unexpected};
use crate::auth::Caller;
use crate::clients::demand::Demand;
use crate::error::Error;
use crate::handle::Response as Applied;
use crate::method::Method;

/// A method that only proposes its request.
macro_rules! propose_request {
    ($api:expr, $request:expr, $method:ident, $kind:ident, $field:ident) => {{
        let (metadata, _, request) = $request.into_parts();
        let precondition = Precondition::EntryBytes(request.encoded_len());
        $api.unary_if(precondition, Method::$method, &metadata, |caller| async move {
            propose!($api, &caller, $kind, $field: request)
        })
        .await
    }};
}

#[tonic::async_trait]
impl Auth for Api {
    async fn auth_enable(&self, request: Request<AuthEnableRequest>) -> Result<Response<AuthEnableResponse>, Status> {
        propose_request!(self, request, AuthEnable, AuthEnable, auth_enable)
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Result<Response<AuthDisableResponse>, Status> {
        propose_request!(self, request, AuthDisable, AuthDisable, auth_disable)
    }

    async fn auth_status(&self, request: Request<AuthStatusRequest>) -> Result<Response<AuthStatusResponse>, Status> {
        propose_request!(self, request, AuthStatus, AuthStatus, auth_status)
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let log_in = |_| async move {
            self.log_in(request).await.map_err(|error| match error {
                Error::Timeout | Error::TimeoutLeaderFailure | Error::TimeoutConnectionLost => Error::TimeoutLogin,
                other => other,
            })
        };
        self.unary(Method::Authenticate, &metadata, log_in).await
    }

    async fn user_add(&self, request: Request<AuthUserAddRequest>) -> Result<Response<AuthUserAddResponse>, Status> {
        let (metadata, _, mut request) = request.into_parts();
        self.unary(Method::UserAdd, &metadata, |caller| async move {
            // Checked before hashing, which is expensive.
            self.check_admin(&caller)?;
            check_name_length(&request.name)?;
            let password = std::mem::take(&mut request.password);
            if !request.options.is_some_and(|options| options.no_password) {
                request.hashed_password = self.member.auth.passwords.hash(password).await?;
            }
            propose!(self, &caller, AuthUserAdd, auth_user_add: request)
        })
        .await
    }

    async fn user_get(&self, request: Request<AuthUserGetRequest>) -> Result<Response<AuthUserGetResponse>, Status> {
        propose_request!(self, request, UserGet, AuthUserGet, auth_user_get)
    }

    async fn user_list(&self, request: Request<AuthUserListRequest>) -> Result<Response<AuthUserListResponse>, Status> {
        propose_request!(self, request, UserList, AuthUserList, auth_user_list)
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Result<Response<AuthUserDeleteResponse>, Status> {
        propose_request!(self, request, UserDelete, AuthUserDelete, auth_user_delete)
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
        let (metadata, _, mut request) = request.into_parts();
        self.unary(Method::UserChangePassword, &metadata, |caller| async move {
            self.check_admin(&caller)?;
            let password = std::mem::take(&mut request.password);
            if !password.is_empty() {
                let (user, _) = self.member.auth.table.user(&request.name);
                let stored = user.map(|user| user.password.to_vec()).unwrap_or_default();
                request.hashed_password = self.member.auth.passwords.rehash(password, stored).await?;
            }
            propose!(self, &caller, AuthUserChangePassword, auth_user_change_password: request)
        })
        .await
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Result<Response<AuthUserGrantRoleResponse>, Status> {
        propose_request!(self, request, UserGrantRole, AuthUserGrantRole, auth_user_grant_role)
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Result<Response<AuthUserRevokeRoleResponse>, Status> {
        propose_request!(self, request, UserRevokeRole, AuthUserRevokeRole, auth_user_revoke_role)
    }

    async fn role_add(&self, request: Request<AuthRoleAddRequest>) -> Result<Response<AuthRoleAddResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        self.unary(Method::RoleAdd, &metadata, |caller| async move {
            check_name_length(&request.name)?;
            propose!(self, &caller, AuthRoleAdd, auth_role_add: request)
        })
        .await
    }

    async fn role_get(&self, request: Request<AuthRoleGetRequest>) -> Result<Response<AuthRoleGetResponse>, Status> {
        propose_request!(self, request, RoleGet, AuthRoleGet, auth_role_get)
    }

    async fn role_list(&self, request: Request<AuthRoleListRequest>) -> Result<Response<AuthRoleListResponse>, Status> {
        propose_request!(self, request, RoleList, AuthRoleList, auth_role_list)
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Result<Response<AuthRoleDeleteResponse>, Status> {
        propose_request!(self, request, RoleDelete, AuthRoleDelete, auth_role_delete)
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<AuthRoleGrantPermissionResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let precondition = Precondition::EntryBytes(request.encoded_len());
        self.unary_if(precondition, Method::RoleGrantPermission, &metadata, |caller| {
            self.grant(caller, request)
        })
        .await
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<AuthRoleRevokePermissionResponse>, Status> {
        propose_request!(
            self,
            request,
            RoleRevokePermission,
            AuthRoleRevokePermission,
            auth_role_revoke_permission
        )
    }
}

impl Api {
    pub(super) fn check_admin(&self, caller: &Caller) -> Result<(), Error> {
        Ok(self.member.auth.table.check_admin(&caller.info()?)?)
    }

    /// Grants a permission in place of the role's previous one for the same range.
    async fn grant(
        &self,
        caller: Caller,
        request: AuthRoleGrantPermissionRequest,
    ) -> Result<AuthRoleGrantPermissionResponse, Error> {
        let response = propose!(self, &caller, AuthRoleGrantPermission, auth_role_grant_permission: request.clone())?;
        let granted = request.perm.clone().unwrap_or_default();
        if !self.member.auth.table.has_wider_permission(&request.name, &granted) {
            return Ok(response);
        }

        // The entry replaces only the first permission that starts at its key, and etcd's members apply it too. A
        // revocation removes all that have the range.
        let revoke = AuthRoleRevokePermissionRequest {
            role: request.name.clone(),
            key: granted.key,
            range_end: granted.range_end,
        };
        match propose!(self, &caller, AuthRoleRevokePermission, auth_role_revoke_permission: revoke) {
            // Another call has revoked it meanwhile.
            Ok(_) | Err(Error::Refused(Refusal::PermissionNotGranted)) => {}
            Err(error) => return Err(error),
        }
        propose!(self, &caller, AuthRoleGrantPermission, auth_role_grant_permission: request)
    }

    /// Verifies a password and creates a token on all members.
    async fn log_in(&self, mut request: AuthenticateRequest) -> Result<AuthenticateResponse, Error> {
        let member = &self.member;
        let auth = &member.auth;
        current_record().set_user(&request.name);
        // The login counts against the limits of the user that it names, before the password is verified.
        let claimed = Caller::User(AuthInfo {
            username: request.name.clone(),
            revision: 0,
        });
        self.admit(&claimed, Demand::Login, Duration::MAX).await?;
        member.handle.read_barrier().await?;

        let password = std::mem::take(&mut request.password);
        loop {
            let revision = self
                .verify_password(&request.name, &password)
                .await
                .inspect_err(|error| {
                    if *error != Error::Refused(Refusal::AuthNotEnabled) {
                        tracing::warn!(user = request.name, %error, "invalid authentication was requested");
                    }
                })?;

            let entry = InternalRaftRequest {
                authenticate: Some(InternalAuthenticateRequest {
                    name: request.name.clone(),
                    simple_token: auth.tokens.new_prefix(),
                    ..InternalAuthenticateRequest::default()
                }),
                ..InternalRaftRequest::default()
            };
            // The client is not logged in yet. `AuthDisabled` only serves to propose the entry without a user.
            let mut response = match member
                .propose(
                    "Authenticate",
                    &Caller::AuthDisabled,
                    self.origin(&Caller::Anonymous),
                    entry.into(),
                )
                .await?
            {
                Applied::Authenticate(response) => response,
                other => return Err(unexpected(&other)),
            };

            // The password was verified at this auth revision, and may have changed in a later one.
            if let (Some(user), current) = auth.table.user(&request.name)
                && current == revision
            {
                response.token = auth
                    .tokens
                    .issue(&request.name, revision, &user.password, response.token)?;
                member.fill_header(&mut response.header);
                return Ok(response);
            }
            tracing::info!("revision when password checked became stale; retrying");
        }
    }

    /// Returns the auth revision at which the password was correct.
    async fn verify_password(&self, name: &str, password: &str) -> Result<u64, Error> {
        let auth = &self.member.auth;
        if !auth.table.is_enabled() {
            return Err(Error::Refused(Refusal::AuthNotEnabled));
        }
        let (user, revision) = auth.table.user(name);
        let user = user.ok_or(Error::Refused(Refusal::AuthFailed))?;
        if user.options.is_some_and(|options| options.no_password) {
            return Err(Error::Refused(Refusal::NoPasswordUser));
        }
        if auth
            .passwords
            .verify(password.to_owned(), user.password.to_vec())
            .await?
        {
            Ok(revision)
        } else {
            Err(Error::Refused(Refusal::AuthFailed))
        }
    }
}
