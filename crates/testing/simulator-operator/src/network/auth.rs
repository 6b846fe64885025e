//! Logins, tokens, users and roles of a simulated member. Errors have etcd's texts.
//!
//! A simple token is lost when the member restarts or the user's password changes. A JWT survives both. Tokens do not expire, and
//! signatures are not verified.

use super::calls::{Context, Method, timed_out};
use crate::etcd::auth::{AuthStore, ROOT, SimpleToken, User};
use crate::etcd::data::EntryKind;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message;
use proto::etcdserverpb as pb;
use quorate::certificates::common_name_of;
use quorate::etcd_client::Access;
use quorate::system::clock;
use serde_json::{Value, json};
use std::sync::Arc;
use tonic::Status;

const NO_SUCH_USER: &str = "user name not found";
const NO_SUCH_ROLE: &str = "role name not found";

/// What a call requires while authentication is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    Open,
    Root,
    /// As `Root`, and a JWT must name the current revision of the users and roles.
    Keys,
}

fn refusal(message: &str) -> Status {
    Status::failed_precondition(format!("etcdserver: {message}"))
}

struct Caller {
    user: String,
    auth_revision: u64,
}

fn identify(context: &Context<'_>, store: &AuthStore, token: &str) -> Option<Caller> {
    if context.process.signs_tokens {
        let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()?;
        return Some(Caller {
            user: claims["username"].as_str()?.to_owned(),
            auth_revision: claims["revision"].as_u64()?,
        });
    }
    let token = context.state.etcd.tokens.get(token)?;
    let is_valid = token.issued >= context.process.started
        && store.users.get(&token.user)?.password.as_ref() == Some(&token.password);
    is_valid.then(|| Caller {
        user: token.user.clone(),
        auth_revision: store.revision,
    })
}

pub fn authorize(
    context: &Context<'_>,
    rule: Rule,
    token: Option<&str>,
    access: Option<&Access>,
) -> Result<(), Status> {
    let store = context.data.auth();
    if !store.enabled || rule == Rule::Open {
        return Ok(());
    }
    let caller = match token {
        Some(token) => identify(context, &store, token).ok_or_else(|| refusal("invalid auth token"))?,
        None => {
            let user = access.and_then(|access| common_name_of(&access.identity.certificate, "the client").ok());
            Caller {
                user: user.ok_or_else(|| refusal("user name is empty"))?,
                auth_revision: store.revision,
            }
        }
    };
    if rule == Rule::Keys && caller.auth_revision != store.revision {
        return Err(refusal("revision of auth store is old"));
    }
    require(store.is_root(&caller.user), "permission denied").map_err(refusal)
}

fn require(condition: bool, error: &'static str) -> Result<(), &'static str> {
    condition.then_some(()).ok_or(error)
}

/// The leader's users and roles. Even reads of them go through the log.
fn committed(context: &Context<'_>) -> Result<Arc<AuthStore>, Status> {
    require(!context.is_learner(), "rpc not supported for learner").map_err(refusal)?;
    let etcd = &context.state.etcd;
    let leader = context
        .leader()
        .and_then(|_| etcd.pod_data(etcd.leader(context.data.cluster_id)?));
    Ok(leader
        .ok_or_else(|| Status::unavailable("etcdserver: no leader"))?
        .auth())
}

fn authenticate(
    context: &mut Context<'_>,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse, Status> {
    let store = committed(context)?;
    require(store.enabled, "authentication is not enabled").map_err(refusal)?;
    match store.users.get(&request.name).map(|user| &user.password) {
        Some(Some(password)) if *password == request.password => {}
        Some(None) => {
            return Err(refusal(
                "authentication failed, password was given for no password user",
            ));
        }
        _ => return Err(refusal("authentication failed, invalid user ID or password")),
    }
    let token = if context.process.signs_tokens {
        let claims = json!({"username": request.name, "revision": store.revision});
        format!("header.{}.signature", URL_SAFE_NO_PAD.encode(claims.to_string()))
    } else {
        let tokens = &mut context.state.etcd.tokens;
        let text = format!("simple.{}", tokens.len());
        tokens.insert(
            text.clone(),
            SimpleToken {
                user: request.name,
                password: request.password,
                issued: clock::now(),
            },
        );
        text
    };
    Ok(pb::AuthenticateResponse { header: None, token })
}

fn query<Q: Message + Default + 'static, R: Message + 'static>(
    read: fn(&AuthStore, Q) -> Result<R, &'static str>,
) -> Method {
    Method::read(move |context, request| read(&*committed(context)?, request).map_err(refusal))
}

fn change<Q: Message + Default + 'static>(apply: fn(&mut AuthStore, Q) -> Result<(), &'static str>) -> Method {
    Method::write(move |context, request| {
        let before = committed(context)?;
        let mut store = AuthStore::clone(&before);
        apply(&mut store, request).map_err(refusal)?;
        require(
            !store.enabled || store.is_root(ROOT),
            "root user does not have root role",
        )
        .map_err(refusal)?;
        store.revision += u64::from(store != *before);
        let is_committed = context
            .state
            .etcd
            .append(context.data.cluster_id, EntryKind::Auth(Arc::new(store)));
        is_committed.then_some(()).ok_or_else(timed_out)
    })
}

pub fn find(name: &str) -> Option<Method> {
    Some(match name {
        "Authenticate" => Method {
            rule: Rule::Open,
            ..Method::read(authenticate)
        },
        "AuthStatus" => query(|store, ()| {
            Ok(pb::AuthStatusResponse {
                header: None,
                enabled: store.enabled,
                auth_revision: store.revision,
            })
        }),
        "AuthEnable" => change(|store, ()| {
            store.enabled = true;
            Ok(())
        }),
        "AuthDisable" => change(|store, ()| {
            store.enabled = false;
            Ok(())
        }),
        _ => return find_for_users(name).or_else(|| find_for_roles(name)),
    })
}

fn find_for_users(name: &str) -> Option<Method> {
    Some(match name {
        "UserList" => query(|store, ()| {
            let users = store.users.keys().cloned().collect();
            Ok(pb::AuthUserListResponse { header: None, users })
        }),
        "UserGet" => query(|store, request: pb::AuthUserGetRequest| {
            let user = store.users.get(&request.name).ok_or(NO_SUCH_USER)?;
            let roles = user.roles.iter().cloned().collect();
            Ok(pb::AuthUserGetResponse { header: None, roles })
        }),
        "UserAdd" => change(|store, request: pb::AuthUserAddRequest| {
            let has_password = request.options.is_none_or(|options| !options.no_password);
            let user = User {
                password: has_password.then_some(request.password),
                ..User::default()
            };
            require(
                store.users.insert(request.name, user).is_none(),
                "user name already exists",
            )
        }),
        "UserDelete" => change(|store, request: pb::AuthUserDeleteRequest| {
            require(store.users.remove(&request.name).is_some(), NO_SUCH_USER)
        }),
        "UserChangePassword" => change(|store, request: pb::AuthUserChangePasswordRequest| {
            if let Some(password) = &mut store.users.get_mut(&request.name).ok_or(NO_SUCH_USER)?.password {
                *password = request.password;
            }
            Ok(())
        }),
        "UserGrantRole" => change(|store, request: pb::AuthUserGrantRoleRequest| {
            require(
                request.role == ROOT || store.roles.contains_key(&request.role),
                NO_SUCH_ROLE,
            )?;
            let user = store.users.get_mut(&request.user).ok_or(NO_SUCH_USER)?;
            user.roles.insert(request.role);
            Ok(())
        }),
        "UserRevokeRole" => change(|store, request: pb::AuthUserRevokeRoleRequest| {
            let user = store.users.get_mut(&request.name).ok_or(NO_SUCH_USER)?;
            require(user.roles.remove(&request.role), "role is not granted to the user")
        }),
        _ => return None,
    })
}

fn find_for_roles(name: &str) -> Option<Method> {
    Some(match name {
        "RoleList" => query(|store, ()| {
            let roles = store.roles.keys().cloned().collect();
            Ok(pb::AuthRoleListResponse { header: None, roles })
        }),
        "RoleGet" => query(|store, request: pb::AuthRoleGetRequest| {
            let perm = store.roles.get(&request.role).ok_or(NO_SUCH_ROLE)?.clone();
            Ok(pb::AuthRoleGetResponse { header: None, perm })
        }),
        "RoleAdd" => change(|store, request: pb::AuthRoleAddRequest| {
            require(
                store.roles.insert(request.name, Vec::new()).is_none(),
                "role name already exists",
            )
        }),
        "RoleDelete" => change(|store, request: pb::AuthRoleDeleteRequest| {
            for user in store.users.values_mut() {
                user.roles.remove(&request.role);
            }
            require(store.roles.remove(&request.role).is_some(), NO_SUCH_ROLE)
        }),
        "RoleGrantPermission" => change(|store, request: pb::AuthRoleGrantPermissionRequest| {
            let granted = request.perm.ok_or("permission not given")?;
            let permissions = store.roles.get_mut(&request.name).ok_or(NO_SUCH_ROLE)?;
            permissions.retain(|known| known.key != granted.key || known.range_end != granted.range_end);
            permissions.push(granted);
            Ok(())
        }),
        "RoleRevokePermission" => change(|store, request: pb::AuthRoleRevokePermissionRequest| {
            let permissions = store.roles.get_mut(&request.role).ok_or(NO_SUCH_ROLE)?;
            let count = permissions.len();
            permissions.retain(|known| known.key != request.key || known.range_end != request.range_end);
            require(permissions.len() < count, "permission is not granted to the role")
        }),
        _ => return None,
    })
}
