//! The auth layer: permission checks, and requests that change users and roles (etcd server/etcdserver/apply/auth.go).
//!
//! Invariant: permissions are checked when a request is applied, even if they were checked before it was proposed.

use disk::Disk;
use proto::etcdserverpb as pb;
use proto::raftpb::Entry;

use super::request::encoded_user_options;
use super::{Action, EntryError, Request, Response};
use crate::auth::{Auth, AuthInfo, AuthTable};
use crate::error::Error;
use crate::lease::Uptime;
use crate::machine::StateMachine;

/// Checks that the user may make this request.
pub(super) fn check(auth: &Auth, info: &AuthInfo, request: &Request) -> Result<(), Error> {
    match request {
        Request::Put(put) => auth.check_put(info, put),
        Request::Range(range) => auth.check_range(info, range),
        Request::DeleteRange(delete) => auth.check_delete(info, delete),
        Request::Txn(txn) => auth.check_txn(info, txn),
        Request::LeaseRevoke(revoke) => auth.check_lease(info, revoke.id),
        Request::AuthEnable(_)
        | Request::AuthDisable(_)
        | Request::AuthUserAdd(_)
        | Request::AuthUserDelete(_)
        | Request::AuthUserChangePassword(_)
        | Request::AuthUserGrantRole(_)
        | Request::AuthUserRevokeRole(_)
        | Request::AuthUserList(_)
        | Request::AuthRoleAdd(_)
        | Request::AuthRoleGrantPermission(_)
        | Request::AuthRoleRevokePermission(_)
        | Request::AuthRoleDelete(_)
        | Request::AuthRoleList(_) => auth.check_admin(info),
        // Users may read their own entry and their own roles.
        Request::AuthUserGet(get) if get.name == info.username => Ok(()),
        Request::AuthRoleGet(get) if auth.read().has_role(&info.username, &get.role) => Ok(()),
        Request::AuthUserGet(_) | Request::AuthRoleGet(_) => auth.check_admin(info),
        // These are checked before they are proposed; the log stores them without a user.
        Request::Compaction(_)
        | Request::LeaseGrant(_)
        | Request::LeaseCheckpoint(_)
        | Request::Alarm(_)
        | Request::Authenticate(_)
        | Request::AuthStatus(_)
        | Request::ClusterVersionSet(_)
        | Request::ClusterMemberAttrSet(_)
        | Request::DowngradeInfoSet(_)
        | Request::DowngradeVersionTest(_) => Ok(()),
    }
}

/// Rejects passwords in clear text, found in logs before 3.5: each member would hash them with a different random salt.
pub(super) fn check_passwords(request: &Request) -> Result<(), EntryError> {
    let plain = |password: &str, hashed: &str| !password.is_empty() && hashed.is_empty();
    let is_plain = match request {
        Request::AuthUserAdd(add) => {
            let without = add.options.as_ref().is_some_and(|options| options.no_password);
            !without && plain(&add.password, &add.hashed_password)
        }
        Request::AuthUserChangePassword(change) => plain(&change.password, &change.hashed_password),
        _ => false,
    };
    if is_plain {
        Err(EntryError::PlainPassword)
    } else {
        Ok(())
    }
}

/// Whether a request needs the auth tables; others must not wait for their lock.
fn is_about_auth(request: &Request) -> bool {
    !matches!(
        request,
        Request::Put(_)
            | Request::Range(_)
            | Request::DeleteRange(_)
            | Request::Txn(_)
            | Request::Compaction(_)
            | Request::LeaseGrant(_)
            | Request::LeaseRevoke(_)
            | Request::LeaseCheckpoint(_)
    )
}

/// The users who may lose a permission or their login by a request that has not been executed yet.
fn restricted_users(table: &AuthTable, request: &Request) -> Vec<String> {
    match request {
        Request::AuthUserDelete(delete) => vec![delete.name.clone()],
        Request::AuthUserChangePassword(change) => vec![change.name.clone()],
        Request::AuthUserRevokeRole(revoke) => vec![revoke.name.clone()],
        Request::AuthRoleDelete(delete) => table.holders_of(&delete.role),
        Request::AuthRoleRevokePermission(revoke) => table.holders_of(&revoke.role),
        // A granted permission may replace a wider one for the same keys.
        Request::AuthRoleGrantPermission(grant) => table.holders_of(&grant.name),
        _ => Vec::new(),
    }
}

impl<D: Disk> StateMachine<D> {
    /// Executes requests about users, roles and tokens; returns `None` for all others.
    pub(super) fn execute_auth(
        &mut self,
        request: &Request,
        entry: &Entry,
        now: Uptime,
        actions: &mut Vec<Action>,
    ) -> Option<Result<Response, Error>> {
        if !is_about_auth(request) {
            return None;
        }

        let token_suffix = self.applied().index;
        let header = || Some(self.header(entry.term));
        let auth = self.auth.clone();
        let mut table = auth.write();
        let (was_enabled, previous_revision) = (table.is_enabled(), table.revision());
        let restricted_users = restricted_users(&table, request);
        let mut writes = Vec::new();
        let sink = &mut |bucket, key, value| writes.push((bucket, key, value));

        // Most responses are only a header.
        macro_rules! respond {
            ($kind:ident($response:ident), $result:expr) => {
                $result.map(|()| Response::$kind(pb::$response { header: header() }))
            };
        }

        let result = match request {
            Request::Authenticate(request) => table
                .authenticate(&request.name, &request.simple_token, token_suffix, now)
                .map(|token| {
                    Response::Authenticate(pb::AuthenticateResponse {
                        header: header(),
                        token,
                    })
                }),
            Request::AuthEnable(_) => respond!(AuthEnable(AuthEnableResponse), table.enable(sink)),
            Request::AuthDisable(_) => {
                table.disable(sink);
                Ok(Response::AuthDisable(pb::AuthDisableResponse { header: header() }))
            }
            Request::AuthStatus(_) => Ok(Response::AuthStatus(pb::AuthStatusResponse {
                header: header(),
                enabled: table.is_enabled(),
                auth_revision: table.revision(),
            })),
            Request::AuthUserAdd(add) => {
                // The options are taken from the entry, because decoding has dropped their unknown fields.
                let result = table.user_add(add, encoded_user_options(&entry.data), sink);
                respond!(AuthUserAdd(AuthUserAddResponse), result)
            }
            Request::AuthUserDelete(delete) => {
                respond!(AuthUserDelete(AuthUserDeleteResponse), table.user_delete(delete, sink))
            }
            Request::AuthUserChangePassword(change) => {
                let result = table.user_change_password(change, sink);
                respond!(AuthUserChangePassword(AuthUserChangePasswordResponse), result)
            }
            Request::AuthUserGrantRole(grant) => {
                respond!(
                    AuthUserGrantRole(AuthUserGrantRoleResponse),
                    table.user_grant_role(grant, sink)
                )
            }
            Request::AuthUserRevokeRole(revoke) => {
                respond!(
                    AuthUserRevokeRole(AuthUserRevokeRoleResponse),
                    table.user_revoke_role(revoke, sink)
                )
            }
            Request::AuthUserGet(get) => table.user(&get.name).ok_or(Error::UserNotFound).map(|user| {
                Response::AuthUserGet(pb::AuthUserGetResponse {
                    header: header(),
                    roles: user.roles.clone(),
                })
            }),
            Request::AuthUserList(_) => Ok(Response::AuthUserList(pb::AuthUserListResponse {
                header: header(),
                users: table.user_names(),
            })),
            Request::AuthRoleAdd(add) => respond!(AuthRoleAdd(AuthRoleAddResponse), table.role_add(add, sink)),
            Request::AuthRoleDelete(delete) => {
                respond!(AuthRoleDelete(AuthRoleDeleteResponse), table.role_delete(delete, sink))
            }
            Request::AuthRoleGet(get) => table
                .role_permissions(&get.role)
                .map(|perm| Response::AuthRoleGet(pb::AuthRoleGetResponse { header: header(), perm })),
            Request::AuthRoleList(_) => Ok(Response::AuthRoleList(pb::AuthRoleListResponse {
                header: header(),
                roles: table.role_names(),
            })),
            Request::AuthRoleGrantPermission(grant) => {
                let result = table.role_grant_permission(grant, sink);
                respond!(AuthRoleGrantPermission(AuthRoleGrantPermissionResponse), result)
            }
            Request::AuthRoleRevokePermission(revoke) => {
                let result = table.role_revoke_permission(revoke, sink);
                respond!(AuthRoleRevokePermission(AuthRoleRevokePermissionResponse), result)
            }
            _ => return None,
        };

        if (was_enabled, previous_revision) != (table.is_enabled(), table.revision()) {
            actions.push(Action::AuthChanged);
            // Watch streams check their permissions before each delivery. Idle ones must do so now if they may lose some.
            match (was_enabled, table.is_enabled()) {
                (false, true) => self.store.watch_hub().wake_consumers(),
                (true, true) => self.store.watch_hub().wake_consumers_of(restricted_users),
                (_, false) => {}
            }
        }
        drop(table);

        for (bucket, key, value) in writes {
            match value {
                Some(value) => self.backend.put(bucket, key, value),
                None => self.backend.delete(bucket, key),
            }
        }
        Some(result)
    }
}
