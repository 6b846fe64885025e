//! Tests of users, roles and permission checks.

use std::time::Duration;

use bytes::Bytes;
use proto::authpb::permission::Type;
use proto::authpb::{Permission, UserAddOptions};
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest,
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use super::table::TOKEN_TTL;
use super::*;
use crate::error::Error;
use crate::lease::{LeaseConfig, Lessor};
use crate::schema::{AUTH_ENABLED, AUTH_REVISION, Bucket, encode_u64};

/// An auth table and the records that it stored.
#[derive(Default)]
struct Fixture {
    table: AuthTable,
    stored: std::collections::BTreeMap<(Bucket, Bytes), Bytes>,
}

/// Calls a method that changes the table and stores its writes.
macro_rules! change {
    ($fixture:expr, $method:ident $(, $request:expr $(, $argument:expr)?)?) => {{
        let stored = &mut $fixture.stored;
        $fixture.table.$method($(&$request, $($argument,)?)? &mut |bucket, key, value| {
            match value {
                Some(value) => stored.insert((bucket, key), value),
                None => stored.remove(&(bucket, key)),
            };
        })
    }};
}

impl Fixture {
    fn new() -> Fixture {
        let mut fixture = Fixture::default();
        change!(fixture, initialize);
        fixture
    }

    fn user(&mut self, name: &str, roles: &[&str]) {
        // "aGFzaA==" is "hash".
        let request = AuthUserAddRequest {
            name: name.into(),
            hashed_password: "aGFzaA==".into(),
            ..Default::default()
        };
        change!(self, user_add, request, None).unwrap();
        for role in roles {
            let request = AuthUserGrantRoleRequest {
                user: name.into(),
                role: (*role).into(),
            };
            change!(self, user_grant_role, request).unwrap();
        }
    }

    fn role(&mut self, name: &str, permissions: &[(Type, &str, &str)]) {
        change!(self, role_add, AuthRoleAddRequest { name: name.into() }).unwrap();
        for permission in permissions {
            self.grant(name, permission).unwrap();
        }
    }

    fn grant(&mut self, name: &str, (kind, key, end): &(Type, &str, &str)) -> Result<(), Error> {
        let perm = Some(Permission {
            perm_type: *kind as i32,
            key: Bytes::copy_from_slice(key.as_bytes()),
            range_end: Bytes::copy_from_slice(end.as_bytes()),
        });
        change!(
            self,
            role_grant_permission,
            AuthRoleGrantPermissionRequest {
                name: name.into(),
                perm
            }
        )
    }

    /// Creates the users `root` and `u`, who reads [a, m) and writes [a, f), and enables authentication.
    fn enabled() -> Fixture {
        let mut fixture = Fixture::new();
        fixture.role("r", &[(Type::Read, "a", "m"), (Type::Write, "a", "f")]);
        fixture.user("root", &["root"]);
        fixture.user("u", &["r"]);
        change!(fixture, enable).unwrap();
        fixture
    }

    fn info(&self, name: &str) -> AuthInfo {
        AuthInfo {
            username: name.into(),
            revision: self.table.revision(),
        }
    }
}

fn put(key: &str, lease: i64, prev_kv: bool) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        lease,
        prev_kv,
        ..Default::default()
    }
}

#[test]
fn enabling_requires_root_user_with_root_role() {
    let mut fixture = Fixture::new();
    assert_eq!(
        fixture.stored[&(Bucket::Auth, Bytes::from_static(AUTH_REVISION))],
        encode_u64(1)
    );
    assert_eq!(change!(fixture, enable), Err(Error::RootUserNotExist));
    fixture.user("root", &[]);
    assert_eq!(change!(fixture, enable), Err(Error::RootRoleNotExist));
    // The role can be granted without being created.
    change!(
        fixture,
        user_grant_role,
        AuthUserGrantRoleRequest {
            user: "root".into(),
            role: "root".into()
        }
    )
    .unwrap();
    let revision = fixture.table.revision();
    change!(fixture, enable).unwrap();
    assert_eq!(
        fixture.table.revision(),
        revision,
        "enabling must not change the revision"
    );
    assert_eq!(
        fixture.stored[&(Bucket::Auth, Bytes::from_static(AUTH_ENABLED))][..],
        [1]
    );
    for refused in [
        change!(fixture, user_delete, AuthUserDeleteRequest { name: "root".into() }),
        change!(
            fixture,
            user_revoke_role,
            AuthUserRevokeRoleRequest {
                name: "root".into(),
                role: "root".into()
            }
        ),
        change!(fixture, role_delete, AuthRoleDeleteRequest { role: "root".into() }),
    ] {
        assert_eq!(refused, Err(Error::InvalidAuthManagement));
    }
    change!(fixture, disable);
    assert_eq!(fixture.table.revision(), revision + 1);
    change!(fixture, user_delete, AuthUserDeleteRequest { name: "root".into() }).unwrap();
}

#[test]
fn requests_without_effect_keep_the_revision() {
    let mut fixture = Fixture::enabled();
    let revision = fixture.table.revision();
    let stored = fixture.stored.clone();
    let again = AuthUserGrantRoleRequest {
        user: "u".into(),
        role: "r".into(),
    };
    change!(fixture, user_grant_role, again).unwrap();
    let user = |name: &str| AuthUserAddRequest {
        name: name.into(),
        hashed_password: "!".into(),
        ..Default::default()
    };
    assert_eq!(change!(fixture, user_add, user(""), None), Err(Error::UserEmpty));
    assert_eq!(
        change!(fixture, user_add, user("u"), None),
        Err(Error::UserAlreadyExists)
    );
    assert_eq!(
        change!(fixture, user_add, user("v"), None),
        Err(Error::NoPasswordUser),
        "the hash is not valid base64"
    );
    assert_eq!(
        change!(fixture, role_add, AuthRoleAddRequest { name: "".into() }),
        Err(Error::RoleEmpty)
    );
    assert_eq!(
        change!(fixture, role_add, AuthRoleAddRequest { name: "r".into() }),
        Err(Error::RoleAlreadyExists)
    );
    let no_user = AuthUserGrantRoleRequest {
        user: "x".into(),
        role: "r".into(),
    };
    assert_eq!(change!(fixture, user_grant_role, no_user), Err(Error::UserNotFound));
    let no_role = AuthUserGrantRoleRequest {
        user: "u".into(),
        role: "x".into(),
    };
    assert_eq!(change!(fixture, user_grant_role, no_role), Err(Error::RoleNotFound));
    let not_granted = AuthUserRevokeRoleRequest {
        name: "u".into(),
        role: "x".into(),
    };
    assert_eq!(
        change!(fixture, user_revoke_role, not_granted),
        Err(Error::RoleNotGranted)
    );
    let no_permission = AuthRoleGrantPermissionRequest {
        name: "r".into(),
        perm: None,
    };
    assert_eq!(
        change!(fixture, role_grant_permission, no_permission),
        Err(Error::PermissionNotGiven)
    );
    assert_eq!(
        fixture.grant("r", &(Type::Read, "b", "a")),
        Err(Error::InvalidAuthManagement)
    );
    let other = AuthRoleRevokePermissionRequest {
        role: "r".into(),
        key: "a".into(),
        range_end: "b".into(),
    };
    assert_eq!(
        change!(fixture, role_revoke_permission, other),
        Err(Error::PermissionNotGranted)
    );
    assert_eq!((fixture.table.revision(), fixture.stored), (revision, stored));
}

#[test]
fn checks_every_part_of_a_request() {
    let fixture = Fixture::enabled();
    let mut leases = Lessor::new(LeaseConfig::default());
    for (id, key) in [(1, "b"), (2, "k")] {
        leases.grant(id, 60, "", Duration::ZERO).unwrap();
        leases.attach(id, key.into()).unwrap();
    }
    let info = fixture.info("u");
    let put = |key, lease, prev_kv| fixture.table.check_put(&info, &leases, &put(key, lease, prev_kv));
    assert_eq!(put("a", 0, true), Ok(()));
    assert_eq!(put("g", 0, false), Err(Error::PermissionDenied));
    assert_eq!(put("a", 1, false), Ok(()));
    assert_eq!(
        put("a", 2, false),
        Err(Error::PermissionDenied),
        "the lease has a key that the user may not write"
    );
    assert_eq!(put("a", 99, false), Ok(()), "a missing lease is not a permission error");
    let range = |key: &str, end: &str| {
        let request = RangeRequest {
            key: key.to_owned().into(),
            range_end: end.to_owned().into(),
            ..Default::default()
        };
        fixture.table.check_range(&info, &request)
    };
    assert_eq!(range("a", "m"), Ok(()));
    assert_eq!(range("a", "\0"), Err(Error::PermissionDenied));
    let delete = |key: &str, end: &str| {
        let range_end = end.to_owned().into();
        let request = DeleteRangeRequest {
            key: key.to_owned().into(),
            range_end,
            prev_kv: true,
        };
        fixture.table.check_delete(&info, &request)
    };
    assert_eq!(delete("a", "f"), Ok(()));
    assert_eq!(delete("a", "g"), Err(Error::PermissionDenied));
    // Both branches and nested transactions are checked (CVE-2026-33343).
    let op = |op| RequestOp { request: Some(op) };
    let forbidden = op(Op::RequestPut(super::tests::put("z", 0, false)));
    let mut txn = TxnRequest {
        failure: vec![forbidden],
        ..Default::default()
    };
    for _ in 0..3 {
        assert_eq!(
            fixture.table.check_txn(&info, &leases, &txn),
            Err(Error::PermissionDenied)
        );
        assert_eq!(fixture.table.check_txn(&fixture.info("root"), &leases, &txn), Ok(()));
        txn = TxnRequest {
            success: vec![op(Op::RequestTxn(txn))],
            ..Default::default()
        };
    }
    let compare = |key: &str| Compare {
        key: key.to_owned().into(),
        ..Default::default()
    };
    let reads = TxnRequest {
        compare: vec![compare("a"), compare("z")],
        ..Default::default()
    };
    assert_eq!(
        fixture.table.check_txn(&info, &leases, &reads),
        Err(Error::PermissionDenied)
    );
}

#[test]
fn rejects_outdated_auth_revisions() {
    let mut fixture = Fixture::enabled();
    let info = fixture.info("u");
    let read = |fixture: &Fixture, info: &AuthInfo| fixture.table.check_read(info, b"a", b"");
    assert_eq!(read(&fixture, &info), Ok(()));
    assert_eq!(read(&fixture, &AuthInfo::default()), Err(Error::UserEmpty));
    assert_eq!(read(&fixture, &fixture.info("x")), Err(Error::PermissionDenied));
    let revoke = AuthRoleRevokePermissionRequest {
        role: "r".into(),
        key: "a".into(),
        range_end: "m".into(),
    };
    change!(fixture, role_revoke_permission, revoke).unwrap();
    assert_eq!(read(&fixture, &info), Err(Error::AuthOldRevision));
    assert_eq!(read(&fixture, &fixture.info("u")), Err(Error::PermissionDenied));
    assert_eq!(
        fixture.table.check_admin(&fixture.info("u")),
        Err(Error::PermissionDenied)
    );
    assert_eq!(fixture.table.check_admin(&fixture.info("x")), Err(Error::UserNotFound));
    assert_eq!(fixture.table.check_admin(&AuthInfo::default()), Err(Error::UserEmpty));
    // Deleting a role revokes it from its users.
    change!(fixture, role_delete, AuthRoleDeleteRequest { role: "r".into() }).unwrap();
    assert!(fixture.table.user("u").unwrap().roles.is_empty());
    change!(fixture, disable);
    assert_eq!(read(&fixture, &AuthInfo::default()), Ok(()));
}

#[test]
fn simple_tokens_expire_when_unused() {
    let mut fixture = Fixture::enabled();
    let at = Duration::from_secs;
    assert_eq!(fixture.table.authenticate("x", "p", 7, at(0)), Err(Error::AuthFailed));
    let token = fixture.table.authenticate("u", "prefix", 7, at(0)).unwrap();
    assert_eq!(token, "prefix.7");
    let info = fixture.info("u");
    let last = TOKEN_TTL.as_secs() - 1;
    assert_eq!(fixture.table.token_holder(&token, at(last)), Some(info.clone()));
    assert_eq!(fixture.table.token_holder(&token, at(2 * last)), Some(info));
    assert_eq!(fixture.table.token_holder(&token, at(4 * last)), None);
    assert_eq!(fixture.table.token_holder("prefix.8", at(0)), None);
    // Changing the password, deleting the user and disabling authentication delete tokens.
    let token = fixture.table.authenticate("u", "prefix", 8, at(0)).unwrap();
    let change = AuthUserChangePasswordRequest {
        name: "u".into(),
        ..Default::default()
    };
    change!(fixture, user_change_password, change).unwrap();
    assert_eq!(fixture.table.token_holder(&token, at(0)), None);
    let token = fixture.table.authenticate("root", "prefix", 9, at(0)).unwrap();
    change!(fixture, disable);
    assert_eq!(fixture.table.token_holder(&token, at(0)), None);
    assert_eq!(
        fixture.table.authenticate("u", "p", 9, at(0)),
        Err(Error::AuthNotEnabled)
    );
    let options = Some(UserAddOptions { no_password: true });
    let certificate = AuthUserAddRequest {
        name: "cn".into(),
        options,
        ..Default::default()
    };
    change!(fixture, user_add, certificate, None).unwrap();
    change!(fixture, enable).unwrap();
    assert_eq!(fixture.table.authenticate("cn", "p", 9, at(0)), Err(Error::AuthFailed));
}

/// A member that loads stored users must make the same decisions as one that applied the log entries.
#[test]
fn permissions_survive_reload() {
    let mut fixture = Fixture::enabled();
    fixture.role(
        "s",
        &[
            (Type::Readwrite, "m", "\0"),
            (Type::Read, "m", ""),
            (Type::Write, "f", "m"),
        ],
    );
    change!(
        fixture,
        user_grant_role,
        AuthUserGrantRoleRequest {
            user: "u".into(),
            role: "s".into()
        }
    )
    .unwrap();
    let mut again = AuthTable::default();
    let all = |bucket| {
        let of = fixture.stored.iter().filter(move |((have, _), _)| *have == bucket);
        of.map(|((_, key), value)| (key.clone(), value.clone()))
            .collect::<Vec<_>>()
    };
    again
        .recover(
            true,
            fixture.table.revision(),
            all(Bucket::AuthUsers),
            all(Bucket::AuthRoles),
        )
        .unwrap();
    let info = fixture.info("u");
    for key in ["a", "e", "f", "m", "z", "A"] {
        for end in ["", "f", "m", "n", "\0"] {
            let leases = Lessor::default();
            let txn = TxnRequest {
                success: vec![RequestOp {
                    request: Some(Op::RequestDeleteRange(DeleteRangeRequest {
                        key: key.into(),
                        range_end: end.into(),
                        prev_kv: true,
                    })),
                }],
                ..Default::default()
            };
            let checked = fixture.table.check_txn(&info, &leases, &txn);
            assert_eq!(again.check_txn(&info, &leases, &txn), checked, "[{key}, {end})");
        }
    }
    assert_eq!(
        again.check_read(&info, b"a", b"\0"),
        Ok(()),
        "three ranges of two roles must be combined"
    );
    let everything = again.role_permissions("root");
    assert_eq!(
        everything,
        Err(Error::RoleNotFound),
        "the role was granted but never created"
    );
}

#[test]
fn lease_check_finds_a_forbidden_key_between_permitted_ranges() {
    let mut fixture = Fixture::new();
    fixture.role(
        "r",
        &[
            (Type::Write, "a", "c"),
            (Type::Write, "e", ""),
            (Type::Write, "x", "\0"),
        ],
    );
    fixture.user("u", &["r"]);
    fixture.user(ROOT, &[ROOT]);
    change!(fixture, enable).unwrap();
    for (key, is_permitted) in [("bb", true), ("A", false), ("c", false), ("e\0", false), ("w", false)] {
        let mut leases = Lessor::new(LeaseConfig::default());
        leases.grant(1, 60, "", Duration::ZERO).unwrap();
        for key in ["a", "b", "e", "x", "z", key] {
            leases.attach(1, key.into()).unwrap();
        }
        assert_eq!(
            fixture.table.check_lease(&fixture.info("u"), &leases, 1).is_ok(),
            is_permitted,
            "{key}"
        );
    }
}
