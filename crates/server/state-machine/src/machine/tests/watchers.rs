//! Which watch streams a change of users and roles wakes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use proto::authpb::Permission;

use super::*;
use crate::mvcc::watch::StepBudget;
use crate::mvcc::{Notify, StreamOptions};

#[derive(Default)]
struct Woken(AtomicBool);

impl Notify for Woken {
    fn notify(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A request of the user `root`.
macro_rules! by_root {
    ($field:ident: $kind:ident { $($name:ident: $value:expr),* }) => {{
        let mut request = InternalRaftRequest::default();
        request.header.get_or_insert_default().username = "root".into();
        let _message: &mut pb::$kind = request.$field.get_or_insert_default();
        $(_message.$name = $value.into();)*
        request
    }};
}

#[test]
fn auth_change_wakes_only_the_streams_that_may_lose_access() {
    const NOBODY: [&str; 0] = [];
    let mut fixture = Fixture::new();
    let hub = fixture.machine.store.watch_hub();
    let open = |name: &'static str, users: &[&str]| {
        let woken = Arc::new(Woken::default());
        let stream = hub.open(StreamOptions::default(), woken.clone(), Duration::ZERO);
        users.iter().for_each(|user| stream.set_user(user));
        (name, woken, stream)
    };
    drop(open("closed", &["a"]));
    let streams = [open("anonymous", &[]), open("a", &["a"]), open("b", &["a", "b"])];
    let mut woken_by = |request| {
        fixture.ok(request);
        hub.step(Duration::ZERO, StepBudget::default()).unwrap();
        let woken = streams
            .iter()
            .filter(|(_, woken, _)| woken.0.swap(false, Ordering::Relaxed));
        woken.map(|(name, ..)| *name).collect::<Vec<_>>()
    };

    for name in ["root", "a", "b"] {
        assert_eq!(
            woken_by(by_root!(auth_user_add: AuthUserAddRequest { name: name })),
            NOBODY
        );
    }
    let grant_role =
        |user: &str, role: &str| by_root!(auth_user_grant_role: AuthUserGrantRoleRequest { user: user, role: role });
    assert_eq!(woken_by(grant_role("root", "root")), NOBODY);
    assert_eq!(
        woken_by(by_root!(auth_enable: AuthEnableRequest {})),
        ["anonymous", "a", "b"]
    );
    assert_eq!(
        woken_by(by_root!(auth_role_add: AuthRoleAddRequest { name: "r" })),
        NOBODY
    );
    assert_eq!(woken_by(grant_role("a", "r")), NOBODY);

    let permission = Permission {
        key: "k".into(),
        ..Permission::default()
    };
    let grant = by_root!(auth_role_grant_permission: AuthRoleGrantPermissionRequest { name: "r", perm: permission });
    assert_eq!(woken_by(grant), ["a"]);
    assert_eq!(woken_by(grant_role("b", "r")), NOBODY);
    let revoke = by_root!(auth_role_revoke_permission: AuthRoleRevokePermissionRequest { role: "r", key: "k" });
    assert_eq!(woken_by(revoke), ["a", "b"]);
    let revoke = by_root!(auth_user_revoke_role: AuthUserRevokeRoleRequest { name: "a", role: "r" });
    assert_eq!(woken_by(revoke), ["a"]);
    assert_eq!(
        woken_by(by_root!(auth_role_delete: AuthRoleDeleteRequest { role: "r" })),
        ["b"]
    );
    let change = by_root!(auth_user_change_password: AuthUserChangePasswordRequest { name: "b" });
    assert_eq!(woken_by(change), ["b"]);
    assert_eq!(
        woken_by(by_root!(auth_user_delete: AuthUserDeleteRequest { name: "a" })),
        ["a"]
    );
}
