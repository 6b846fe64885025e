//! Tests of rejected requests and fatal errors.

use super::*;

#[test]
fn gap_in_the_log_is_fatal() {
    let mut fixture = Fixture::new();
    let entry = Entry {
        index: 3,
        term: 1,
        ..Entry::default()
    };
    let error = fixture.machine.apply(&entry, Duration::ZERO).unwrap_err();
    assert_eq!(
        error,
        ApplyError::Entry {
            index: 3,
            reason: EntryError::Gap { applied: 0 }
        }
    );
    let entry = Entry {
        index: 1,
        term: 1,
        r#type: 2,
        ..Entry::default()
    };
    let error = fixture.machine.apply_conf_change(&entry).unwrap_err();
    assert_eq!(
        error,
        ApplyError::Entry {
            index: 1,
            reason: EntryError::UnknownType(2)
        }
    );
}

#[test]
fn unknown_entry_is_fatal_and_not_applied() {
    let mut fixture = Fixture::new();
    let unknown = InternalRaftRequest {
        id: 1,
        ..Default::default()
    }
    .encode_to_vec();
    let entry = fixture.entry(EntryType::EntryNormal, unknown);
    let error = fixture.machine.apply(&entry, Duration::ZERO).unwrap_err();
    assert_eq!(
        error,
        ApplyError::Entry {
            index: 1,
            reason: EntryError::UnknownRequest
        }
    );
    assert_eq!(fixture.machine.applied().index, 0);
    let bad_version = InternalRaftRequest {
        id: 1,
        ..version("three")
    }
    .encode_to_vec();
    let entry = Entry {
        data: bad_version.into(),
        ..entry
    };
    assert!(matches!(
        fixture.machine.apply(&entry, Duration::ZERO),
        Err(ApplyError::Entry {
            reason: EntryError::ClusterVersion(_),
            ..
        })
    ));
    let unknown_member = InternalRaftRequest {
        id: 1,
        ..attributes(5, "x")
    }
    .encode_to_vec();
    let entry = Entry {
        data: unknown_member.into(),
        ..entry
    };
    assert!(matches!(
        fixture.machine.apply(&entry, Duration::ZERO),
        Err(ApplyError::Entry {
            reason: EntryError::Attributes(_),
            ..
        })
    ));
}

/// Clients of an etcd member in the same cluster may nest transactions this deeply.
#[test]
fn applies_deeply_nested_txns() {
    let mut fixture = Fixture::new();
    for levels in [48, 49, 127] {
        let mut request = txn_put(&format!("k{levels}"));
        for _ in 0..levels {
            let op = request.txn.take().map(pb::request_op::Request::RequestTxn);
            let success = vec![pb::RequestOp { request: op }];
            request.txn = Some(pb::TxnRequest {
                success,
                ..Default::default()
            });
        }
        fixture.ok(request);
    }
    assert_eq!(fixture.machine.reader().live_keys(), 3);
}

#[test]
fn rejects_names_longer_than_a_database_key() {
    let mut fixture = Fixture::new();
    for (length, result) in [(32_768, Ok(())), (32_769, Err(Error::NameTooLong))] {
        let name = "n".repeat(length);
        let role = pb::AuthRoleAddRequest { name: name.clone() };
        let user = pb::AuthUserAddRequest {
            name,
            ..Default::default()
        };
        let role = InternalRaftRequest {
            auth_role_add: Some(role),
            ..Default::default()
        };
        let user = InternalRaftRequest {
            auth_user_add: Some(user),
            ..Default::default()
        };
        for request in [role, user] {
            let answer = fixture.apply(request).result.unwrap();
            assert_eq!(answer.map(drop), result);
        }
    }
    fixture.machine.commit().unwrap();
}

#[test]
fn rejects_newer_or_malformed_databases() {
    let write = |bucket, key: &'static [u8], value: &'static [u8]| {
        let mut fixture = Fixture::new();
        fixture
            .machine
            .backend
            .put(bucket, Bytes::from_static(key), Bytes::from_static(value));
        fixture.machine.commit().unwrap();
        let Fixture {
            dir, config, machine, ..
        } = fixture;
        drop(machine);
        open(dir.path(), &config).unwrap_err()
    };
    let server = Version::new(3, 7, 0);
    let storage = Version::new(3, 8, 0);
    let refused = write(Bucket::Meta, schema::STORAGE_VERSION, b"3.8.0");
    assert_eq!(
        refused,
        OpenError::StorageTooNew {
            storage: storage.clone(),
            server: server.clone()
        }
    );
    let refused = write(Bucket::Cluster, schema::CLUSTER_VERSION, b"3.8.0");
    assert_eq!(
        refused,
        OpenError::ServerTooOld {
            cluster: storage,
            server
        }
    );
    for (bucket, key, value) in [
        (Bucket::Meta, schema::CONSISTENT_INDEX, &b"1"[..]),
        (Bucket::Meta, schema::CONF_STATE, b"not json"),
        (Bucket::Lease, b"12345678", b"\xff"),
        (Bucket::Alarm, b"\xff", b""),
        (Bucket::Auth, schema::AUTH_REVISION, b"1"),
        (Bucket::AuthUsers, b"u", b"\xff"),
        (Bucket::AuthRoles, b"r", b"\xff"),
    ] {
        assert!(matches!(write(bucket, key, value), OpenError::Record { .. }), "{key:?}");
    }
    assert!(matches!(write(Bucket::Members, b"zz", b"{}"), OpenError::Members(_)));
}

#[test]
fn alarms_restrict_requests() {
    let mut fixture = Fixture::new();
    fixture.ok(grant(7, 600));
    fixture.ok(put("a", "1", 7));
    let raised = fixture.apply(alarm(AlarmAction::Activate, AlarmType::Nospace));
    assert_eq!(raised.actions, [Action::AlarmsChanged]);
    assert!(
        fixture
            .apply(alarm(AlarmAction::Activate, AlarmType::Nospace))
            .actions
            .is_empty()
    );
    assert_eq!(fixture.refused(put("b", "1", 0)), Error::NoSpace);
    assert_eq!(fixture.refused(txn_put("b")), Error::NoSpace);
    assert_eq!(fixture.refused(grant(8, 600)), Error::NoSpace);
    fixture.ok(InternalRaftRequest {
        txn: Some(pb::TxnRequest::default()),
        ..Default::default()
    });
    fixture.ok(delete("a"));
    fixture.ok(compact(2));
    fixture.ok(revoke(7));
    fixture.ok(alarm(AlarmAction::Deactivate, AlarmType::Nospace));
    fixture.ok(put("b", "1", 0));
    fixture.ok(alarm(AlarmAction::Activate, AlarmType::Corrupt));
    for request in [
        put("b", "1", 0),
        txn_put("b"),
        delete("b"),
        compact(3),
        grant(9, 60),
        revoke(9),
    ] {
        assert_eq!(fixture.refused(request), Error::Corrupt);
    }
    fixture.ok(downgrade(true));
    fixture.ok(checkpoint(9, 1));
    let Response::Alarm(all) = fixture.ok(alarm(AlarmAction::Get, AlarmType::None)) else {
        panic!("unexpected response")
    };
    assert_eq!(all.alarms.len(), 1);
    // The alarm persists after a restart. NONE cannot be raised.
    fixture.ok(alarm(AlarmAction::Activate, AlarmType::None));
    fixture.machine.commit().unwrap();
    let mut fixture = fixture.crash();
    assert_eq!(fixture.refused(put("b", "1", 0)), Error::Corrupt);
    fixture.ok(alarm(AlarmAction::Deactivate, AlarmType::Corrupt));
    fixture.ok(put("b", "1", 0));
}

#[test]
fn write_beyond_the_quota_succeeds_and_requests_the_alarm() {
    let quota = Quota::Bytes(1);
    let mut fixture = Fixture::with(Config {
        member_id: ME,
        quota,
        ..Config::default()
    });
    let applied = fixture.apply(put("a", "1", 0));
    assert!(matches!(applied.result, Some(Ok(_))), "{applied:?}");
    assert_eq!(applied.actions, [Action::BeyondQuota { cost_bytes: 258 }]);
    assert_eq!(
        fixture.machine.reader().current_revision(),
        2,
        "the write must be applied, as on every member"
    );
    // Other errors take precedence, and an active alarm is not raised again.
    assert_eq!(fixture.refused(put("a", "1", 7)), Error::LeaseNotFound);
    fixture.ok(delete("a"));
    fixture.ok(alarm(AlarmAction::Activate, AlarmType::Nospace));
    let applied = fixture.apply(put("a", "1", 0));
    assert_eq!((applied.result, applied.actions), (Some(Err(Error::NoSpace)), vec![]));
    assert_eq!(fixture.machine.reader().current_revision(), 3);
}

#[test]
fn permissions_are_checked_when_applied() {
    let mut fixture = Fixture::new();
    let user = |name: &str| pb::AuthUserAddRequest {
        name: name.into(),
        ..Default::default()
    };
    for name in ["root", "u"] {
        fixture.ok(InternalRaftRequest {
            auth_user_add: Some(user(name)),
            ..Default::default()
        });
    }
    let role = pb::AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    };
    fixture.ok(InternalRaftRequest {
        auth_user_grant_role: Some(role.clone()),
        ..Default::default()
    });
    let enable = InternalRaftRequest {
        auth_enable: Some(pb::AuthEnableRequest {}),
        ..Default::default()
    };
    let enabled = fixture.apply(enable.clone());
    assert_eq!(enabled.actions, [Action::AuthChanged]);
    let revision = fixture.machine.auth().revision();
    let by = |name: &str, auth_revision: u64, request: InternalRaftRequest| {
        let header = Some(pb::RequestHeader {
            id: 0,
            username: name.into(),
            auth_revision,
        });
        InternalRaftRequest { header, ..request }
    };
    assert_eq!(fixture.refused(put("a", "1", 0)), Error::UserEmpty);
    assert_eq!(
        fixture.refused(by("u", revision, put("a", "1", 0))),
        Error::PermissionDenied
    );
    assert_eq!(
        fixture.refused(by("root", revision - 1, put("a", "1", 0))),
        Error::AuthOldRevision
    );
    fixture.ok(by("root", revision, put("a", "1", 0)));
    let get = |name: &str| {
        let get = pb::AuthUserGetRequest { name: name.into() };
        InternalRaftRequest {
            auth_user_get: Some(get),
            ..Default::default()
        }
    };
    fixture.ok(by("u", revision, get("u")));
    assert_eq!(fixture.refused(by("u", revision, get("root"))), Error::PermissionDenied);
    // The token contains the index of the previous entry and is the same on every member.
    let authenticate = pb::InternalAuthenticateRequest {
        name: "u".into(),
        simple_token: "letters".into(),
        ..Default::default()
    };
    let applied = fixture.apply(InternalRaftRequest {
        authenticate: Some(authenticate),
        ..Default::default()
    });
    let Some(Ok(Response::Authenticate(answer))) = applied.result else {
        panic!("unexpected response")
    };
    assert_eq!(answer.token, format!("letters.{}", applied.index - 1));
    let holder = fixture
        .machine
        .auth()
        .token_holder(&answer.token, Duration::ZERO)
        .unwrap();
    assert_eq!((holder.username.as_str(), holder.revision), ("u", revision));
    // After a restart, permissions are restored but tokens are gone.
    fixture.machine.commit().unwrap();
    let mut fixture = fixture.crash();
    assert_eq!(
        fixture.refused(by("u", revision, put("a", "1", 0))),
        Error::PermissionDenied
    );
    assert_eq!(fixture.machine.auth().token_holder(&answer.token, Duration::ZERO), None);
    // Passwords in clear text cannot be hashed identically on all members.
    let plain = pb::AuthUserAddRequest {
        password: "p".into(),
        ..user("v")
    };
    let request = InternalRaftRequest {
        id: 1,
        auth_user_add: Some(plain),
        ..Default::default()
    };
    let entry = fixture.entry(EntryType::EntryNormal, request.encode_to_vec());
    let error = fixture.machine.apply(&entry, Duration::ZERO).unwrap_err();
    assert!(
        matches!(
            error,
            ApplyError::Entry {
                reason: EntryError::PlainPassword,
                ..
            }
        ),
        "{error}"
    );
}
