//! Statistics, limits and the audit log. Without TLS and users, all clients of a test have the name of their address.

mod fixture;

use std::time::{Duration, Instant};

use fixture::cluster::Cluster;
use fixture::member::{TestMember, assert_status, with_token};
use fixture::process::quorate;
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
        load::winner(&report.writes[0], report.writes[0].key.as_ref()),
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
            key: "/a/1".into(),
            ..RangeRequest::default()
        };
        assert_eq!(kv.range(one.clone()).await.unwrap_err().message(), TOO_MANY);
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
    let [_, app] = enable_auth(&member).await;
    kv.put(with_token(&app, put("denied", 1))).await.unwrap_err();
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
        {"operation": "Put", "client": "app", "key": "denied", "outcome": "rejected", "error": "etcdserver: permission denied"},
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
