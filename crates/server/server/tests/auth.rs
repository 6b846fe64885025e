//! Users, roles, tokens and the permissions of every call over gRPC.
//!
//! Invariant: no event that is written after a revocation of access reaches the watcher.

use std::path::Path;
use std::time::Duration;

use crate::fixture::member::{TestMember, assert_status, with_token};
use proto::authpb::{Permission, UserAddOptions, permission};
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::*;
use proto::v3electionpb::LeaderRequest;
use proto::v3electionpb::election_client::ElectionClient;
use proto::v3lockpb::lock_client::LockClient;
use proto::v3lockpb::{LockRequest, UnlockRequest};
use server::config::Config;
use test_support::eventually;
use tonic::transport::Channel;
use tonic::{Code, Status};

const ROOT_PASSWORD: &str = "CANARY-root-password";
const USER_PASSWORD: &str = "CANARY-user-password";

/// A member with authentication enabled, and tokens of its users.
struct AuthMember {
    inner: TestMember,
    root: String,
    user: String,
}

impl AuthMember {
    fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.inner.channel.clone())
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.inner.channel.clone())
    }
}

async fn authenticate(member: &TestMember, name: &str, password: &str) -> Result<String, Status> {
    let request = AuthenticateRequest {
        name: name.into(),
        password: password.into(),
    };
    let answer = AuthClient::new(member.channel.clone()).authenticate(request).await?;
    Ok(answer.into_inner().token)
}

/// Adds `root` with the role root, and `user` who can read and write keys that start with `u`.
async fn add_users(member: &TestMember) {
    let mut auth = AuthClient::new(member.channel.clone());
    for (name, password, role) in [("root", ROOT_PASSWORD, "root"), ("user", USER_PASSWORD, "own")] {
        let add = AuthUserAddRequest {
            name: name.into(),
            password: password.into(),
            ..AuthUserAddRequest::default()
        };
        auth.user_add(add).await.unwrap();
        auth.role_add(AuthRoleAddRequest { name: role.into() }).await.unwrap();
        let grant = AuthUserGrantRoleRequest {
            user: name.into(),
            role: role.into(),
        };
        auth.user_grant_role(grant).await.unwrap();
    }
    let perm = Permission {
        perm_type: permission::Type::Readwrite.into(),
        key: "u".into(),
        range_end: "v".into(),
    };
    auth.role_grant_permission(AuthRoleGrantPermissionRequest {
        name: "own".into(),
        perm: Some(perm),
    })
    .await
    .unwrap();
}

async fn start_with_auth(dir: &Path, configure: impl FnOnce(&mut Config)) -> AuthMember {
    let member = TestMember::start(dir, configure).await;
    add_users(&member).await;
    let mut auth = AuthClient::new(member.channel.clone());
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let root = authenticate(&member, "root", ROOT_PASSWORD).await.unwrap();
    let user = authenticate(&member, "user", USER_PASSWORD).await.unwrap();
    AuthMember {
        inner: member,
        root,
        user,
    }
}

fn put(key: &str) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        ..PutRequest::default()
    }
}

fn range(key: &str, end: &str) -> RangeRequest {
    RangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        ..RangeRequest::default()
    }
}

/// Makes every call without a token, with an invalid token, and as `user` for keys and names that `user` has no
/// permission for.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_checks_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_with_auth(dir.path(), |_| {}).await;
    let channel = || member.inner.channel.clone();
    let empty = (Code::InvalidArgument, "etcdserver: user name is empty");
    let denied = (Code::PermissionDenied, "etcdserver: permission denied");
    let invalid_token = (Code::Unauthenticated, "etcdserver: invalid auth token");
    macro_rules! refused {
        ($client:ident . $call:ident ( $message:expr ), $anonymous:expr, $user:expr) => {{
            let anonymous: (Code, &str) = $anonymous;
            let error = $client::new(channel()).$call($message).await.unwrap_err();
            assert_eq!(
                (error.code(), error.message()),
                anonymous,
                "{} without a token",
                stringify!($call)
            );
            let user: (Code, &str) = $user;
            let error = $client::new(channel())
                .$call(with_token(&member.user, $message))
                .await
                .unwrap_err();
            assert_eq!((error.code(), error.message()), user, "{} as user", stringify!($call));
            let error = $client::new(channel())
                .$call(with_token("abcdefghijklmnop.1", $message))
                .await
                .unwrap_err();
            if anonymous.0 != Code::Unknown {
                assert_eq!(
                    (error.code(), error.message()),
                    invalid_token,
                    "{} with an invalid token",
                    stringify!($call)
                );
            }
        }};
    }
    refused!(KvClient.range(range("k", "")), empty, denied);
    refused!(
        KvClient.range(RangeRequest {
            serializable: true,
            ..range("k", "")
        }),
        empty,
        denied
    );
    refused!(KvClient.range(range("u", "\0")), empty, denied);
    refused!(KvClient.put(put("k")), empty, denied);
    refused!(
        KvClient.delete_range(DeleteRangeRequest {
            key: "k".into(),
            ..Default::default()
        }),
        empty,
        denied
    );
    let op = |request| RequestOp { request: Some(request) };
    let nested_put = TxnRequest {
        success: vec![op(Op::RequestTxn(TxnRequest {
            failure: vec![op(Op::RequestPut(put("k")))],
            ..TxnRequest::default()
        }))],
        ..TxnRequest::default()
    };
    refused!(KvClient.txn(nested_put.clone()), empty, denied);
    let range_txn = TxnRequest {
        failure: vec![op(Op::RequestRange(range("k", "")))],
        ..TxnRequest::default()
    };
    refused!(KvClient.txn(range_txn.clone()), empty, denied);
    refused!(
        KvClient.compact(CompactionRequest {
            revision: 1,
            physical: false
        }),
        empty,
        denied
    );
    refused!(ClusterClient.member_add(MemberAddRequest::default()), empty, denied);
    refused!(
        ClusterClient.member_remove(MemberRemoveRequest { id: 1 }),
        empty,
        denied
    );
    refused!(
        ClusterClient.member_update(MemberUpdateRequest::default()),
        empty,
        denied
    );
    refused!(
        ClusterClient.member_promote(MemberPromoteRequest { id: 1 }),
        empty,
        denied
    );
    let alarm = AlarmRequest {
        action: alarm_request::AlarmAction::Activate.into(),
        alarm: AlarmType::Nospace.into(),
        member_id: 0,
    };
    refused!(MaintenanceClient.alarm(alarm), empty, denied);
    refused!(MaintenanceClient.defragment(DefragmentRequest {}), empty, denied);
    refused!(MaintenanceClient.hash(HashRequest {}), empty, denied);
    refused!(MaintenanceClient.hash_kv(HashKvRequest { revision: 0 }), empty, denied);
    refused!(MaintenanceClient.snapshot(SnapshotRequest {}), empty, denied);
    refused!(
        MaintenanceClient.move_leader(MoveLeaderRequest { target_id: 1 }),
        empty,
        denied
    );
    refused!(MaintenanceClient.downgrade(DowngradeRequest::default()), empty, denied);
    refused!(AuthClient.auth_enable(AuthEnableRequest {}), empty, denied);
    refused!(AuthClient.auth_disable(AuthDisableRequest {}), empty, denied);
    refused!(AuthClient.user_add(AuthUserAddRequest::default()), empty, denied);
    refused!(
        AuthClient.user_get(AuthUserGetRequest { name: "root".into() }),
        empty,
        denied
    );
    refused!(AuthClient.user_list(AuthUserListRequest {}), empty, denied);
    refused!(
        AuthClient.user_delete(AuthUserDeleteRequest { name: "user".into() }),
        empty,
        denied
    );
    refused!(
        AuthClient.user_change_password(AuthUserChangePasswordRequest::default()),
        empty,
        denied
    );
    refused!(
        AuthClient.user_grant_role(AuthUserGrantRoleRequest::default()),
        empty,
        denied
    );
    refused!(
        AuthClient.user_revoke_role(AuthUserRevokeRoleRequest::default()),
        empty,
        denied
    );
    refused!(AuthClient.role_add(AuthRoleAddRequest::default()), empty, denied);
    refused!(
        AuthClient.role_get(AuthRoleGetRequest { role: "root".into() }),
        empty,
        denied
    );
    refused!(AuthClient.role_list(AuthRoleListRequest {}), empty, denied);
    refused!(AuthClient.role_delete(AuthRoleDeleteRequest::default()), empty, denied);
    refused!(
        AuthClient.role_grant_permission(AuthRoleGrantPermissionRequest::default()),
        empty,
        denied
    );
    refused!(
        AuthClient.role_revoke_permission(AuthRoleRevokePermissionRequest::default()),
        empty,
        denied
    );
    // As in etcd, locks and elections return the errors of their internal calls without the code.
    let without_code = |message| (Code::Unknown, message);
    let lock = LockRequest {
        name: "k".into(),
        lease: 0,
    };
    refused!(
        LockClient.lock(lock.clone()),
        without_code(empty.1),
        without_code(denied.1)
    );
    refused!(
        LockClient.unlock(UnlockRequest { key: "k".into() }),
        without_code(empty.1),
        without_code(denied.1)
    );
    refused!(
        ElectionClient.leader(LeaderRequest { name: "k".into() }),
        without_code(empty.1),
        without_code(denied.1)
    );
    // These calls require a user, but no permission.
    let mut lease = LeaseClient::new(channel());
    let error = lease
        .lease_grant(LeaseGrantRequest { ttl: 60, id: 0 })
        .await
        .unwrap_err();
    assert_eq!((error.code(), error.message()), empty);
    let error = lease.lease_revoke(LeaseRevokeRequest { id: 7 }).await.unwrap_err();
    assert_eq!((error.code(), error.message()), empty);
    let error = lease
        .lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys: false })
        .await
        .unwrap_err();
    assert_eq!((error.code(), error.message()), empty);
    let error = lease.lease_leases(LeaseLeasesRequest {}).await.unwrap_err();
    assert_eq!((error.code(), error.message()), empty);
    let error = ClusterClient::new(channel())
        .member_list(MemberListRequest { linearizable: false })
        .await
        .unwrap_err();
    assert_eq!((error.code(), error.message()), empty);
    let error = MaintenanceClient::new(channel())
        .status(StatusRequest {})
        .await
        .unwrap_err();
    assert_eq!((error.code(), error.message()), empty);
    let error = MaintenanceClient::new(channel())
        .alarm(AlarmRequest::default())
        .await
        .unwrap_err();
    assert_eq!((error.code(), error.message()), empty);
    let mut maintenance = MaintenanceClient::new(channel());
    maintenance
        .status(with_token(&member.user, StatusRequest {}))
        .await
        .unwrap();
    maintenance
        .alarm(with_token(&member.user, AlarmRequest::default()))
        .await
        .unwrap();
    // Users can read their own user and roles.
    let mut auth = member.auth();
    let get = AuthUserGetRequest { name: "user".into() };
    assert_eq!(
        auth.user_get(with_token(&member.user, get))
            .await
            .unwrap()
            .into_inner()
            .roles,
        ["own"]
    );
    auth.role_get(with_token(&member.user, AuthRoleGetRequest { role: "own".into() }))
        .await
        .unwrap();
    let status = auth.auth_status(AuthStatusRequest {}).await.unwrap().into_inner();
    assert!(status.enabled);
    assert_eq!(
        status.auth_revision, 8,
        "1 initially, plus two users, two roles, two grants and one permission"
    );
    member.inner.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_access_only_their_keys() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_with_auth(dir.path(), |_| {}).await;
    let mut kv = member.kv();
    kv.put(with_token(&member.user, put("u1"))).await.unwrap();
    kv.put(with_token(&member.root, put("k"))).await.unwrap();
    let own = kv
        .range(with_token(&member.user, range("u", "v")))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(own.count, 1);
    let all = kv
        .range(with_token(&member.root, range("\0", "\0")))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(all.count, 2);
    // Tokens are also accepted in this header.
    let mut request = tonic::Request::new(range("u1", ""));
    request
        .metadata_mut()
        .insert("authorization", format!("Bearer {}", member.user).parse().unwrap());
    kv.range(request).await.unwrap();
    // Without permission for all keys of a lease, users can neither renew, read, revoke nor use it.
    let mut lease = LeaseClient::new(member.inner.channel.clone());
    let granted = lease
        .lease_grant(with_token(&member.root, LeaseGrantRequest { ttl: 60, id: 0 }))
        .await
        .unwrap();
    let id = granted.into_inner().id;
    kv.put(with_token(&member.root, PutRequest { lease: id, ..put("k2") }))
        .await
        .unwrap();
    let error = lease
        .lease_time_to_live(with_token(&member.user, LeaseTimeToLiveRequest { id, keys: true }))
        .await
        .unwrap_err();
    assert_status(&error, Code::PermissionDenied, "etcdserver: permission denied");
    lease
        .lease_time_to_live(with_token(&member.user, LeaseTimeToLiveRequest { id, keys: false }))
        .await
        .unwrap();
    let error = lease
        .lease_leases(with_token(&member.user, LeaseLeasesRequest {}))
        .await
        .unwrap_err();
    assert_status(&error, Code::PermissionDenied, "etcdserver: permission denied");
    let error = kv
        .put(with_token(&member.user, PutRequest { lease: id, ..put("u2") }))
        .await
        .unwrap_err();
    assert_status(&error, Code::PermissionDenied, "etcdserver: permission denied");
    let error = lease
        .lease_revoke(with_token(&member.user, LeaseRevokeRequest { id }))
        .await
        .unwrap_err();
    assert_status(&error, Code::PermissionDenied, "etcdserver: permission denied");
    let keepalive = tokio_stream::once(LeaseKeepAliveRequest { id });
    let error = lease
        .lease_keep_alive(with_token(&member.user, keepalive))
        .await
        .unwrap_err();
    assert_status(&error, Code::PermissionDenied, "etcdserver: permission denied");
    let keepalive = tokio_stream::once(LeaseKeepAliveRequest { id });
    let mut responses = lease
        .lease_keep_alive(with_token(&member.root, keepalive))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(responses.message().await.unwrap().unwrap().ttl, 60);
    member.inner.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_require_permission_for_the_whole_range() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_with_auth(dir.path(), |_| {}).await;
    let create = |key: &str, end: &str| WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: key.to_owned().into(),
            range_end: end.to_owned().into(),
            ..WatchCreateRequest::default()
        })),
    };
    let mut watch = WatchClient::new(member.inner.channel.clone());
    let requests = [create("k", ""), create("u", "\0"), create("", "\0"), create("u", "v")];
    let mut stream = watch
        .watch(with_token(&member.user, tokio_stream::iter(requests)))
        .await
        .unwrap()
        .into_inner();
    let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    for _ in 0..3 {
        let response = stream.message().await.unwrap().unwrap();
        assert_eq!(
            (
                response.created,
                response.canceled,
                response.watch_id,
                response.cancel_reason.as_str()
            ),
            (true, true, -1, denied)
        );
    }
    let response = stream.message().await.unwrap().unwrap();
    assert!(response.created && !response.canceled);
    for (token, reason) in [
        (
            "",
            "rpc error: code = InvalidArgument desc = etcdserver: user name is empty",
        ),
        (
            "x.1",
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token",
        ),
    ] {
        let one = tokio_stream::iter([create("u", "")]);
        let request = if token.is_empty() {
            tonic::Request::new(one)
        } else {
            with_token(token, one)
        };
        let response = watch
            .watch(request)
            .await
            .unwrap()
            .into_inner()
            .message()
            .await
            .unwrap()
            .unwrap();
        assert_eq!((response.canceled, response.cancel_reason.as_str()), (true, reason));
    }
    // A watch outlives the changes of other users and roles, but not its permission.
    let add_role = with_token(&member.root, AuthRoleAddRequest { name: "new".into() });
    member.auth().role_add(add_role).await.unwrap();
    member.kv().put(with_token(&member.root, put("u0"))).await.unwrap();
    assert_eq!(stream.message().await.unwrap().unwrap().events.len(), 1);
    let revoke = AuthUserRevokeRoleRequest {
        name: "user".into(),
        role: "own".into(),
    };
    member
        .auth()
        .user_revoke_role(with_token(&member.root, revoke))
        .await
        .unwrap();
    let response = stream.message().await.unwrap().unwrap();
    assert_eq!(
        (response.canceled, response.watch_id, response.cancel_reason.as_str()),
        (true, 0, denied)
    );
    member.inner.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn validates_passwords() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_with_auth(dir.path(), |_| {}).await;
    let failed = "etcdserver: authentication failed, invalid user ID or password";
    for (name, password) in [("user", "wrong"), ("nobody", USER_PASSWORD), ("user", "")] {
        let error = authenticate(&member.inner, name, password).await.unwrap_err();
        assert_status(&error, Code::InvalidArgument, failed);
    }
    let without_password = AuthUserAddRequest {
        name: "cert".into(),
        options: Some(UserAddOptions { no_password: true }),
        ..AuthUserAddRequest::default()
    };
    let mut auth = member.auth();
    auth.user_add(with_token(&member.root, without_password)).await.unwrap();
    let error = authenticate(&member.inner, "cert", "x").await.unwrap_err();
    assert_status(
        &error,
        Code::Unknown,
        "auth: authentication failed, password was given for no password user",
    );
    let long_password = AuthUserAddRequest {
        name: "long".into(),
        password: "x".repeat(73),
        ..AuthUserAddRequest::default()
    };
    let error = auth
        .user_add(with_token(&member.root, long_password))
        .await
        .unwrap_err();
    assert_status(&error, Code::Unknown, "bcrypt: password length exceeds 72 bytes");
    member.inner.stop().await;
}

async fn change_password(member: &AuthMember, name: &str) -> String {
    let change = AuthUserChangePasswordRequest {
        name: name.into(),
        password: "CANARY-changed".into(),
        ..AuthUserChangePasswordRequest::default()
    };
    let change = with_token(&member.root, change);
    member.auth().user_change_password(change).await.unwrap();
    authenticate(&member.inner, name, "CANARY-changed").await.unwrap()
}

async fn watch_own_key(member: &AuthMember, token: &str) -> tonic::Streaming<WatchResponse> {
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "u".into(),
            ..WatchCreateRequest::default()
        })),
    };
    let mut watch = WatchClient::new(member.inner.channel.clone());
    let response = watch.watch(with_token(token, tokio_stream::iter([request]))).await;
    let mut stream = response.unwrap().into_inner();
    assert!(!stream.message().await.unwrap().unwrap().canceled);
    stream
}

/// Returns the first token of `user`.
async fn end_tokens_with_their_passwords(dir: &Path, flag: String) -> String {
    let member = start_with_auth(dir, |config| config.auth_token = flag).await;
    let assert_invalid = |error: Status| assert_status(&error, Code::Unauthenticated, "etcdserver: invalid auth token");
    let list_users = async |token: &str| member.auth().user_list(with_token(token, AuthUserListRequest {})).await;
    let mut of_user = watch_own_key(&member, &member.user).await;
    let mut of_root = watch_own_key(&member, &member.root).await;

    let user = change_password(&member, "user").await;
    assert_invalid(member.kv().put(with_token(&member.user, put("u"))).await.unwrap_err());
    member.kv().put(with_token(&user, put("u"))).await.unwrap();
    assert_invalid(of_user.message().await.unwrap_err());
    assert_eq!(of_root.message().await.unwrap().unwrap().events.len(), 1);
    list_users(&member.root).await.unwrap();

    // The same password is no change.
    let mut kept = watch_own_key(&member, &user).await;
    let user = change_password(&member, "user").await;
    member.kv().put(with_token(&user, put("u"))).await.unwrap();
    assert_eq!(kept.message().await.unwrap().unwrap().events.len(), 1);

    let root = change_password(&member, "root").await;
    assert_invalid(list_users(&member.root).await.unwrap_err());
    let mut maintenance = MaintenanceClient::new(member.inner.channel.clone());
    let snapshot = async {
        let response = maintenance.snapshot(with_token(&member.root, SnapshotRequest {})).await;
        response?.into_inner().message().await
    };
    assert_invalid(snapshot.await.unwrap_err());
    list_users(&root).await.unwrap();

    drop((of_user, of_root, kept));
    member.inner.stop().await;
    assert_no_password(dir);
    member.user
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn password_change_ends_simple_tokens_and_their_watches() {
    let dir = tempfile::tempdir().unwrap();
    let token = end_tokens_with_their_passwords(dir.path(), "simple".to_owned()).await;
    // A simple token consists of letters and the index of the entry before its own.
    let (letters, index) = token.split_once('.').unwrap();
    assert!(letters.len() == 16 && index.parse::<u64>().unwrap() > 0, "{token}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn password_change_ends_signed_tokens_and_their_watches() {
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secret");
    std::fs::write(&secret, "s3cret").unwrap();
    let flag = format!("jwt,sign-method=HS256,priv-key={}", secret.display());
    end_tokens_with_their_passwords(&dir.path().join("data"), flag).await;
}

/// Searches all files for the passwords of these tests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_that_loses_its_access_leaves_the_queue() {
    for loses_role in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let member = start_with_auth(dir.path(), |_| {}).await;
        let lock = async |token: &str| {
            let grant = with_token(token, LeaseGrantRequest { ttl: 3600, id: 0 });
            let lease = LeaseClient::new(member.inner.channel.clone()).lease_grant(grant).await;
            let request = LockRequest {
                name: "u".into(),
                lease: lease.unwrap().into_inner().id,
            };
            let mut locks = LockClient::new(member.inner.channel.clone());
            locks.lock(with_token(token, request)).await
        };
        let wait_for_keys = async |count| {
            eventually("the queue has the expected length", async || {
                let keys = member.kv().range(with_token(&member.root, range("u/", "u0"))).await;
                keys.unwrap().into_inner().count == count
            })
            .await;
        };

        lock(&member.root).await.unwrap();
        let end_access = async {
            wait_for_keys(2).await;
            if loses_role {
                let revoke = AuthUserRevokeRoleRequest {
                    name: "user".into(),
                    role: "own".into(),
                };
                let revoke = with_token(&member.root, revoke);
                member.auth().user_revoke_role(revoke).await.unwrap();
            } else {
                change_password(&member, "user").await;
            }
        };
        let (waited, ()) = tokio::join!(lock(&member.user), end_access);
        waited.unwrap_err();
        wait_for_keys(1).await;
        member.inner.stop().await;
    }
}

fn assert_no_password(dir: &Path) {
    let mut searched = 0;
    let mut directories = vec![dir.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
                continue;
            }
            let content = std::fs::read(&path).unwrap();
            let found = content.windows(6).any(|window| window == b"CANARY");
            assert!(!found, "{} contains a password", path.display());
            searched += content.len();
        }
    }
    assert!(searched > 20_000, "searched only {searched} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_tokens_expire() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_with_auth(dir.path(), |config| config.auth_token_ttl = 1).await;
    tokio::time::sleep(Duration::from_millis(1500)).await;
    let error = member.kv().put(with_token(&member.user, put("u"))).await.unwrap_err();
    assert_status(&error, Code::Unauthenticated, "etcdserver: invalid auth token");
    member.inner.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auth_stays_enabled_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    start_with_auth(dir.path(), |_| {}).await.inner.stop().await;
    let member = TestMember::start(dir.path(), |_| {}).await;
    let error = member.kv().put(put("u")).await.unwrap_err();
    assert_status(&error, Code::InvalidArgument, "etcdserver: user name is empty");
    let root = authenticate(&member, "root", ROOT_PASSWORD).await.unwrap();
    let mut auth = AuthClient::new(member.channel.clone());
    auth.auth_disable(with_token(&root, AuthDisableRequest {}))
        .await
        .unwrap();
    member.kv().put(put("u")).await.unwrap();
    let error = authenticate(&member, "root", ROOT_PASSWORD).await.unwrap_err();
    assert_status(
        &error,
        Code::FailedPrecondition,
        "etcdserver: authentication is not enabled",
    );
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signed_tokens_are_valid_for_one_auth_revision() {
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secret");
    std::fs::write(&secret, "s3cret").unwrap();
    let flag = format!("jwt,sign-method=HS256,priv-key={}", secret.display());
    let data_dir = dir.path().join("data");
    let member = start_with_auth(&data_dir, |config| config.auth_token = flag.clone()).await;
    assert_eq!(member.user.split('.').count(), 3, "{}", member.user);
    member.kv().put(with_token(&member.user, put("u1"))).await.unwrap();
    let add_role = with_token(&member.root, AuthRoleAddRequest { name: "new".into() });
    member.auth().role_add(add_role).await.unwrap();
    let error = member.kv().put(with_token(&member.user, put("u1"))).await.unwrap_err();
    assert_status(
        &error,
        Code::InvalidArgument,
        "etcdserver: revision of auth store is old",
    );
    let user = authenticate(&member.inner, "user", USER_PASSWORD).await.unwrap();
    member.inner.stop().await;
    // Members do not store signed tokens, so they remain valid after a restart.
    let member = TestMember::start(&data_dir, |config| config.auth_token = flag).await;
    member.kv().put(with_token(&user, put("u1"))).await.unwrap();
    member.stop().await;
}
