//! Statistics, limits and the audit log. Without TLS and users, all clients of a test have the name of their address.
//!
//! Invariants:
//! - A client's limit raises no alarm and fails no health check, and a client beyond it can still delete.
//! - The audit log has no value, and delays no request.

use std::time::{Duration, Instant};

use crate::fixture::cluster::Cluster;
use crate::fixture::member::{TestMember, assert_status, with_token};
use crate::fixture::process::quorate;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::*;
use proto::quoratepb::clients_client::ClientsClient;
use proto::quoratepb::{ClientLimits, ClientUsage, Limits, Row, StatisticsRequest, StatisticsResponse};
use serde_json::{Value, json};
use test_support::eventually;
use tonic::Code;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;

const ADDRESS: &str = "127.0.0.1";
const TOO_MANY: &str = "etcdserver: too many requests";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

fn put(key: &str, value_bytes: usize) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: vec![b'v'; value_bytes].into(),
        ..PutRequest::default()
    }
}

fn list(prefix: &str) -> RangeRequest {
    RangeRequest {
        key: prefix.to_owned().into(),
        range_end: format!("{prefix}~").into(),
        ..RangeRequest::default()
    }
}

fn delete(key: &str) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.to_owned().into(),
        ..DeleteRangeRequest::default()
    }
}

fn ops(ops: impl IntoIterator<Item = Op>) -> Vec<RequestOp> {
    ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect()
}

async fn set_limits(channel: Channel, limits: ClientLimits) -> ClientUsage {
    let clients = vec![ClientLimits {
        name: ADDRESS.into(),
        ..limits
    }];
    let response = ClientsClient::new(channel)
        .set_limits(Limits { clients })
        .await
        .unwrap();
    response.into_inner().clients.remove(0)
}

async fn statistics(member: &TestMember) -> StatisticsResponse {
    let mut client = ClientsClient::new(member.channel.clone());
    client.statistics(StatisticsRequest {}).await.unwrap().into_inner()
}

/// Enables authentication with the users root and `app`, and returns their tokens.
async fn enable_auth(member: &TestMember) -> [String; 2] {
    let mut auth = AuthClient::new(member.channel.clone());
    let password = || "secret-password".to_owned();
    for name in ["root", "app"] {
        let user = AuthUserAddRequest {
            name: name.into(),
            password: password(),
            ..Default::default()
        };
        auth.user_add(user).await.unwrap();
    }
    let grant = AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    };
    auth.user_grant_role(grant).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let mut tokens = Vec::new();
    for name in ["root", "app"] {
        let login = AuthenticateRequest {
            name: name.into(),
            password: password(),
        };
        tokens.push(auth.authenticate(login).await.unwrap().into_inner().token);
    }
    tokens.try_into().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statistics_name_a_hot_key_a_large_list_and_a_slow_watcher() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let mut kv = member.kv().max_decoding_message_size(64 << 20);
    // A connection of its own, on which nothing is read.
    let stalled = Channel::from_shared(format!("http://{ADDRESS}:{}", member.port)).unwrap();
    let create = watch_request::RequestUnion::CreateRequest(WatchCreateRequest {
        key: "/a/hot/key".into(),
        ..Default::default()
    });
    let requests = tokio_stream::once(WatchRequest {
        request_union: Some(create),
    });
    let mut watch = WatchClient::new(stalled.connect_lazy())
        .watch(requests)
        .await
        .unwrap()
        .into_inner();
    assert!(watch.message().await.unwrap().unwrap().created);
    for n in 0..30 {
        kv.put(put(&format!("/a/pods/{n}"), 50_000)).await.unwrap();
        kv.put(put("/a/hot/key", 300_000)).await.unwrap();
    }
    let listed = kv.range(list("/a/pods/")).await.unwrap().into_inner();
    let mut compressed = kv
        .clone()
        .send_compressed(CompressionEncoding::Gzip)
        .accept_compressed(CompressionEncoding::Gzip);
    assert!(listed.kvs.len() == 30 && listed == compressed.range(list("/a/pods/")).await.unwrap().into_inner());

    let report = eventually("the watcher is slow", async || {
        Some(statistics(&member).await).filter(|report| report.clients[0].counts.unwrap().slow_watchers == 1)
    })
    .await;
    let names = |rows: &[Row]| rows.iter().map(|row| row.name.clone()).collect::<Vec<_>>();
    assert_eq!(names(&report.clients), [ADDRESS]);
    assert_eq!(names(&report.reads), ["/a/hot/", "/a/pods/"]);
    assert_eq!(names(&report.writes), ["/a/hot/", "/a/pods/"]);
    assert_eq!(
        load_tables::winner(&report.writes[0], report.writes[0].key.as_ref()),
        Some(&b"/a/hot/key"[..])
    );
    assert_eq!(report.reads[1].counts.unwrap().large_lists, 2);
    drop(watch);

    let [root, app] = enable_auth(&member).await;
    let mut clients = ClientsClient::new(member.channel.clone());
    let denied = clients.statistics(with_token(&app, StatisticsRequest {})).await;
    assert_eq!(denied.unwrap_err().code(), Code::PermissionDenied);
    let denied = clients.set_limits(with_token(&app, Limits::default())).await;
    assert_eq!(denied.unwrap_err().code(), Code::PermissionDenied);
    kv.put(with_token(&root, put("k", 1))).await.unwrap();
    let report = clients
        .statistics(with_token(&root, StatisticsRequest {}))
        .await
        .unwrap();
    assert!(names(&report.get_ref().clients).contains(&"root".into()));
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_beyond_its_storage_can_update_and_delete_and_the_limit_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = TestMember::start(dir.path(), |_| {}).await;
    let limits = ClientLimits {
        storage_bytes: 100_000,
        prefixes: vec!["/a/x".into(), "/a/".into()],
        ..ClientLimits::default()
    };
    member.kv().put(put("/b/other", 500_000)).await.unwrap();
    set_limits(member.channel.clone(), limits.clone()).await;
    for key in ["/a/x1", "/a/x2"] {
        member.kv().put(put(key, 48_000)).await.unwrap();
    }
    for _ in 0..2 {
        member.stop().await;
        member = TestMember::start(dir.path(), |_| {}).await;
        let txn = TxnRequest {
            failure: ops([Op::RequestPut(put("/a/new", 5000))]),
            ..TxnRequest::default()
        };
        assert_status(
            &member.kv().txn(txn).await.unwrap_err(),
            Code::ResourceExhausted,
            NO_SPACE,
        );
    }
    let mut kv = member.kv();
    kv.put(put("/a/x1", 58_000)).await.unwrap();
    assert_status(
        &kv.put(put("/a/x1", 68_000)).await.unwrap_err(),
        Code::ResourceExhausted,
        NO_SPACE,
    );
    let used = set_limits(member.channel.clone(), limits).await.storage_bytes;
    assert!((106_000..106_100).contains(&used), "{used}");
    assert!(member.server.member().alarms().is_empty());
    kv.delete_range(delete("/a/x1")).await.unwrap();
    kv.put(put("/a/new", 5000)).await.unwrap();
    member.stop().await;

    std::fs::write(dir.path().join("member/client-limits"), "damaged").unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    member.kv().put(put("/a/large", 500_000)).await.unwrap();
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_beyond_its_rates_on_one_member_is_limited_on_all_but_can_delete_and_renew() {
    let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
    (0..3).for_each(|n| cluster.start(n, &[]));
    cluster.put(0, "/a/large", &[0; 100_000]).await.unwrap();
    let mut leases = LeaseClient::new(cluster.channel(0));
    let lease = leases
        .lease_grant(LeaseGrantRequest { ttl: 600, id: 0 })
        .await
        .unwrap()
        .into_inner()
        .id;
    let limits = ClientLimits {
        writes_per_second: 1,
        read_bytes_per_second: 1000,
        ..ClientLimits::default()
    };
    for n in 0..3 {
        cluster.status(n).await;
        set_limits(cluster.channel(n), limits.clone()).await;
    }
    // Each of these uses up a minute.
    let mut kv = KvClient::new(cluster.channel(0));
    let puts = (0..100).map(|n| Op::RequestPut(put(&format!("/a/{n}"), 1)));
    kv.txn(TxnRequest {
        success: ops(puts),
        ..TxnRequest::default()
    })
    .await
    .unwrap();
    kv.range(list("/a/")).await.unwrap();
    for n in 0..3 {
        eventually("the member knows of the requests", async || {
            let usage = set_limits(cluster.channel(n), limits.clone()).await;
            (usage.writes_per_second > 1.0 && usage.read_bytes_per_second > 1000.0).then_some(())
        })
        .await;
        let mut kv = KvClient::new(cluster.channel(n));
        assert_eq!(kv.put(put("/a/1", 1)).await.unwrap_err().message(), TOO_MANY);
        let one = RangeRequest {
            key: "/a/large".into(),
            ..RangeRequest::default()
        };
        assert_eq!(kv.range(one.clone()).await.unwrap_err().message(), TOO_MANY);
        let health = RangeRequest {
            key: "/a/health".into(),
            ..RangeRequest::default()
        };
        kv.range(health).await.unwrap();
        let disguised = TxnRequest {
            success: ops([Op::RequestDeleteRange(delete("/a/none")), Op::RequestRange(one.clone())]),
            ..TxnRequest::default()
        };
        assert_eq!(kv.txn(disguised).await.unwrap_err().message(), TOO_MANY);
        // As Kubernetes deletes.
        let txn = TxnRequest {
            success: ops([Op::RequestDeleteRange(delete(&format!("/a/{n}")))]),
            failure: ops([Op::RequestRange(one)]),
            ..TxnRequest::default()
        };
        kv.txn(txn).await.unwrap();
    }
    let grant = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await;
    assert_eq!(grant.unwrap_err().message(), TOO_MANY);
    let renewal = leases
        .lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id: lease }))
        .await;
    assert_eq!(renewal.unwrap().into_inner().message().await.unwrap().unwrap().ttl, 600);
    leases.lease_revoke(LeaseRevokeRequest { id: lease }).await.unwrap();
    ClientsClient::new(cluster.channel(0))
        .set_limits(Limits::default())
        .await
        .unwrap();
    kv.put(put("/a/1", 1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_log_has_every_change_and_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    let member = TestMember::start(&dir.path().join("data"), |config| {
        config.audit_log_output = path.display().to_string();
        config.audit_log_read_prefixes = vec![b"/secrets/".to_vec()];
    })
    .await;
    let mut kv = member.kv();
    let odd = PutRequest {
        key: b"a\"\n\xff".as_slice().into(),
        value: "secret-value".into(),
        ..PutRequest::default()
    };
    kv.put(odd).await.unwrap();
    let nested = TxnRequest {
        success: ops([Op::RequestPut(put("/secrets/a", 1))]),
        failure: ops([Op::RequestPut(put("never", 1))]),
        ..Default::default()
    };
    let success = ops([Op::RequestTxn(nested), Op::RequestDeleteRange(delete("missing"))]);
    let mut compressed = kv.clone().send_compressed(CompressionEncoding::Gzip);
    compressed
        .txn(TxnRequest {
            success,
            ..TxnRequest::default()
        })
        .await
        .unwrap();
    for prefix in ["/other/", "/"] {
        kv.range(list(prefix)).await.unwrap();
    }
    kv.range(RangeRequest {
        key: "/secrets/a".into(),
        ..RangeRequest::default()
    })
    .await
    .unwrap();
    kv.delete_range(delete("/secrets/a")).await.unwrap();
    let learner = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".into()],
        is_learner: true,
    };
    ClusterClient::new(member.channel.clone())
        .member_add(learner)
        .await
        .unwrap();
    let [root, app] = enable_auth(&member).await;
    kv.put(with_token(&app, put("denied", 1))).await.unwrap_err();
    kv.range(with_token(&app, list("/other/"))).await.unwrap_err();
    let login = AuthenticateRequest {
        name: "app".into(),
        password: "secret-but-wrong".into(),
    };
    AuthClient::new(member.channel.clone())
        .authenticate(login)
        .await
        .unwrap_err();
    let mut maintenance = maintenance_client::MaintenanceClient::new(member.channel.clone());
    maintenance
        .defragment(with_token(&app, DefragmentRequest {}))
        .await
        .unwrap_err();
    maintenance
        .defragment(with_token(&root, DefragmentRequest {}))
        .await
        .unwrap();
    maintenance.status(with_token(&root, StatusRequest {})).await.unwrap();
    let denied = "etcdserver: permission denied";
    member.stop().await;

    let text = std::fs::read_to_string(&path).unwrap();
    assert!(
        !text.contains("secret-") && !text.contains(app.split('.').next().unwrap()),
        "{text}"
    );
    let lines = text.lines().map(|line| {
        let mut line: serde_json::Map<String, Value> = serde_json::from_str(line).unwrap();
        line.remove("time")
            .unwrap()
            .as_str()
            .unwrap()
            .parse::<jiff::Timestamp>()
            .unwrap();
        line.retain(|name, value| name != "logger" && name != "address" && value != ADDRESS);
        Value::from(line)
    });
    let expected = json!([
        {"operation": "Start"},
        {"operation": "Put", "key": "a\"\n\u{fffd}", "keyBase64": "YSIK/w==", "revision": 2},
        {"operation": "Put", "key": "/secrets/a", "revision": 3},
        {"operation": "Range", "key": "/", "rangeEnd": "/~"},
        {"operation": "Range", "key": "/secrets/a"},
        {"operation": "Delete", "key": "/secrets/a", "revision": 4, "deleted": 1},
        {"operation": "MemberAdd", "detail": "http://127.0.0.1:1"},
        {"operation": "UserAdd", "user": "root"},
        {"operation": "UserAdd", "user": "app"},
        {"operation": "UserGrantRole", "user": "root", "role": "root"},
        {"operation": "AuthEnable"},
        {"operation": "Authenticate", "user": "root"},
        {"operation": "Authenticate", "user": "app"},
        {"operation": "Put", "client": "app", "key": "denied", "outcome": "rejected", "error": denied},
        {"operation": "Range", "client": "app", "key": "/other/", "rangeEnd": "/other/~", "outcome": "rejected", "error": denied},
        {"operation": "Authenticate", "user": "app", "outcome": "rejected", "error": "etcdserver: authentication failed, invalid user ID or password"},
        {"operation": "Defragment", "client": "app", "outcome": "rejected", "error": denied},
        {"operation": "Defragment", "client": "root"},
        {"operation": "Stop"},
    ]);
    assert_eq!(lines.collect::<Value>(), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_is_audited_after_its_client_has_given_up() {
    let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
    let path = cluster.dir.path().join("audit.log");
    cluster.start(0, &[&format!("--audit-log-output={}", path.display())]);
    cluster.start(1, &[]);
    cluster.put(0, "first", b"").await.unwrap();
    cluster.stop(1);
    let mut kv = KvClient::new(cluster.channel(0));
    let deadline = Instant::now() + Duration::from_millis(500);
    assert!(
        tokio::time::timeout_at(deadline.into(), kv.put(put("abandoned", 1)))
            .await
            .is_err()
    );
    cluster.start(1, &[]);
    let line = eventually("the write is logged", async || {
        let text = std::fs::read_to_string(&path).unwrap();
        serde_json::from_str::<Value>(text.lines().find(|line| line.contains("abandoned"))?).ok()
    })
    .await;
    assert!(line["revision"].is_i64() || line["outcome"] == "unknown", "{line}");
}

fn storage(storage_bytes: u64) -> ClientLimits {
    ClientLimits {
        storage_bytes,
        prefixes: vec!["/a/".into()],
        ..ClientLimits::default()
    }
}

fn watch_requests(request: WatchCreateRequest, count: usize) -> impl tokio_stream::Stream<Item = WatchRequest> {
    let request_union = Some(watch_request::RequestUnion::CreateRequest(request));
    tokio_stream::iter(std::iter::repeat_n(WatchRequest { request_union }, count))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_counts_small_growth_concurrent_writes_and_freed_space() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let used = async || set_limits(member.channel.clone(), storage(1000)).await.storage_bytes;
    used().await;
    let mut kv = member.kv();
    for size in (900..1200).step_by(5) {
        kv.put(put("/a/k", size)).await.ok();
    }
    assert!((1090..=1100).contains(&used().await));
    let rename = ops([Op::RequestDeleteRange(delete("/a/k")), Op::RequestPut(put("/a/l", 900))]);
    kv.txn(TxnRequest {
        compare: Vec::new(),
        success: rename.clone(),
        failure: rename,
    })
    .await
    .unwrap();
    kv.delete_range(delete("/a/l")).await.unwrap();
    let puts = (0..50).map(async |n| member.kv().put(put(&format!("/a/{n}"), 300)).await);
    futures_util::future::join_all(puts).await;
    assert!((300..=1000).contains(&used().await));
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_may_exceed_the_storage_limit_but_does_not_fill_the_quota() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |config| config.quota_backend_bytes = 16 << 20).await;
    set_limits(member.channel.clone(), storage(200_000)).await;
    let (mut kv, mut revision) = (member.kv(), 0);
    while let Ok(response) = kv.put(put("/a/hot", 100_000)).await {
        revision = response.into_inner().header.unwrap().revision;
    }
    // With a slow disk, the client is stopped earlier.
    assert!((40..150).contains(&revision), "{revision}");
    assert!(member.server.member().alarms().is_empty());
    kv.compact(CompactionRequest {
        revision,
        physical: true,
    })
    .await
    .unwrap();
    assert_eq!(
        set_limits(member.channel.clone(), storage(200_000)).await.history_bytes,
        0
    );
    kv.put(put("/a/hot", 100_000)).await.unwrap();
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_history_does_not_stop_a_client_of_a_member_that_compacts_early() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |config| {
        config.quota_backend_bytes = 16 << 20;
        config.auto_compaction_retention = "24h".into();
    })
    .await;
    // 85% of the quota, which is too little for an early compaction.
    let mut kv = member.kv();
    for _ in 0..139 {
        kv.put(put("/a/junk", 100_000)).await.unwrap();
    }
    kv.delete_range(delete("/a/junk")).await.unwrap();

    let usage = set_limits(member.channel.clone(), storage(200_000)).await;
    assert_eq!(usage.history_bytes_max, 0);
    kv.put(put("/a/new", 1)).await.unwrap();
    let status = kv.put(put("/a/large", 300_000)).await.unwrap_err();
    assert_eq!(status.message(), NO_SPACE);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_and_watchers_are_bounded_by_the_storage_limit() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let clients = [ADDRESS, "app"]
        .map(|name| ClientLimits {
            name: name.into(),
            ..storage(128)
        })
        .into();
    ClientsClient::new(member.channel.clone())
        .set_limits(Limits { clients })
        .await
        .unwrap();
    let requests = watch_requests(WatchCreateRequest::default(), 10_001);
    let mut watch = WatchClient::new(member.channel.clone())
        .watch(requests)
        .await
        .unwrap()
        .into_inner();
    let mut next = async || watch.message().await.unwrap().unwrap();
    for _ in 0..10_000 {
        assert!(!next().await.canceled);
    }
    assert!(next().await.cancel_reason.ends_with(TOO_MANY));
    let [_, app] = enable_auth(&member).await;
    assert!(next().await.cancel_reason.ends_with("permission denied"));
    drop(watch);

    let mut leases = LeaseClient::new(member.channel.clone());
    let grant = |id| with_token(&app, LeaseGrantRequest { id, ttl: 600 });
    for id in [1, 2] {
        leases.lease_grant(grant(id)).await.unwrap();
    }
    assert_eq!(leases.lease_grant(grant(3)).await.unwrap_err().message(), NO_SPACE);
    leases
        .lease_revoke(with_token(&app, LeaseRevokeRequest { id: 1 }))
        .await
        .unwrap();
    leases.lease_grant(grant(3)).await.unwrap();
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_is_delayed_and_scanned_bytes_are_charged() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let limits = ClientLimits {
        writes_per_second: 20,
        read_bytes_per_second: 2000,
        ..ClientLimits::default()
    };
    set_limits(member.channel.clone(), limits).await;
    let puts = (0..30).map(async |n| {
        let mut request = tonic::Request::new(put(&format!("/a/{n}"), 10_000));
        request.set_timeout(Duration::from_secs(60));
        member.kv().put(request).await.unwrap();
    });
    futures_util::future::join_all(puts).await;
    let smallest = RangeRequest {
        sort_order: range_request::SortOrder::Ascend.into(),
        sort_target: range_request::SortTarget::Value.into(),
        keys_only: true,
        limit: 1,
        ..list("/a/")
    };
    member.kv().range(smallest.clone()).await.unwrap();
    assert_eq!(member.kv().range(smallest).await.unwrap_err().message(), TOO_MANY);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_deletion_is_complete_in_its_response_events_and_audit_line() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    let member = TestMember::start(&dir.path().join("data"), |config| {
        config.audit_log_output = path.display().to_string()
    })
    .await;
    let RangeRequest { key, range_end, .. } = list("/a/");
    // A compressed request does not take the direct path.
    for mut kv in [member.kv(), member.kv().send_compressed(CompressionEncoding::Gzip)] {
        for batch in 0..20 {
            let success = ops((0..100).map(|n| Op::RequestPut(put(&format!("/a/{batch}/{n}"), 200))));
            member
                .kv()
                .txn(TxnRequest {
                    success,
                    ..TxnRequest::default()
                })
                .await
                .unwrap();
        }
        let create = WatchCreateRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            ..WatchCreateRequest::default()
        };
        let mut watch = WatchClient::new(member.channel.clone())
            .watch(watch_requests(create, 1))
            .await
            .unwrap()
            .into_inner();
        assert!(watch.message().await.unwrap().unwrap().created);
        let request = DeleteRangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            prev_kv: true,
        };
        let response = kv.delete_range(request).await.unwrap().into_inner();
        let events = watch.message().await.unwrap().unwrap();
        assert_eq!(
            (response.deleted, response.prev_kvs.len(), events.events.len()),
            (2000, 2000, 2000)
        );
        assert_eq!(response.header, events.header);
    }
    member.stop().await;
    assert_eq!(
        std::fs::read_to_string(&path)
            .unwrap()
            .matches(r#""deleted":2000"#)
            .count(),
        2
    );
}
