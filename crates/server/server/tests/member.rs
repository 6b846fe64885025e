//! The gRPC and HTTP APIs of one member.

use std::time::Duration;

use crate::fixture::member::{TestMember, assert_status, urls};
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::*;
use proto::health::HealthCheckRequest;
use proto::health::health_client::HealthClient;
use ring::digest::SHA256;
use server::config::{Config, Nanos};
use server::start::start;
use test_support::{TIMEOUT, eventually};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codec::CompressionEncoding;
use tonic::{Code, Request, Status};

/// Writes a key and returns the response header.
async fn put(member: &TestMember, key: &str, value: &str) -> ResponseHeader {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..PutRequest::default()
    };
    let response = member.kv().put(request).await.unwrap();
    response.into_inner().header.unwrap()
}

fn range(key: &str) -> RangeRequest {
    RangeRequest {
        key: key.to_owned().into(),
        ..RangeRequest::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let first = put(&member, "a", "1").await;
    assert_eq!(first.revision, 2, "etcd starts with revision 1");
    assert!(first.cluster_id != 0 && first.member_id != 0 && first.raft_term > 0);
    let second = PutRequest {
        key: "a".into(),
        value: "2".into(),
        prev_kv: true,
        ..PutRequest::default()
    };
    let second = member.kv().put(second).await.unwrap().into_inner();
    assert_eq!(second.prev_kv.unwrap().value, "1");
    let response = member.kv().range(range("a")).await.unwrap().into_inner();
    assert_eq!(
        (response.kvs[0].value.as_ref(), response.kvs[0].version, response.count),
        (b"2".as_slice(), 2, 1)
    );
    member.stop().await;

    let member = TestMember::start(dir.path(), |_| {}).await;
    let response = member.kv().range(range("a")).await.unwrap().into_inner();
    assert_eq!(response.kvs[0].value, "2");
    assert_eq!(response.header.unwrap().revision, 3);
    let mut kv = member.kv();
    let deleted = kv.delete_range(DeleteRangeRequest {
        key: "a".into(),
        ..DeleteRangeRequest::default()
    });
    assert_eq!(deleted.await.unwrap().into_inner().deleted, 1);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_write_at_one_revision() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |config| config.max_txn_ops = 3).await;
    put(&member, "a", "1").await;
    let put_op = |key: &str| RequestOp {
        request: Some(Op::RequestPut(PutRequest {
            key: key.to_owned().into(),
            value: "t".into(),
            ..PutRequest::default()
        })),
    };
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Value.into(),
        key: "a".into(),
        target_union: Some(TargetUnion::Value("1".into())),
        ..Compare::default()
    };
    let txn = TxnRequest {
        compare: vec![compare],
        success: vec![put_op("b"), put_op("c")],
        failure: vec![put_op("d")],
    };
    let response = member.kv().txn(txn.clone()).await.unwrap().into_inner();
    assert!(response.succeeded);
    assert_eq!((response.responses.len(), response.header.unwrap().revision), (2, 3));
    let reads = TxnRequest {
        success: vec![RequestOp {
            request: Some(Op::RequestRange(range("b"))),
        }],
        ..TxnRequest::default()
    };
    let response = member.kv().txn(reads).await.unwrap().into_inner();
    assert_eq!(
        response.header.unwrap().revision,
        3,
        "a read-only transaction increased the revision"
    );
    let twice = TxnRequest {
        success: vec![put_op("b"), put_op("b")],
        ..TxnRequest::default()
    };
    let status = member.kv().txn(twice).await.unwrap_err();
    assert_status(
        &status,
        Code::InvalidArgument,
        "etcdserver: duplicate key given in txn request",
    );
    let many = TxnRequest {
        success: vec![put_op("1"), put_op("2"), put_op("3"), put_op("4")],
        ..TxnRequest::default()
    };
    let status = member.kv().txn(many).await.unwrap_err();
    assert_status(
        &status,
        Code::InvalidArgument,
        "etcdserver: too many operations in txn request",
    );
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_match_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let mut kv = member.kv();
    put(&member, "a", "1").await;
    put(&member, "a", "2").await;
    kv.compact(CompactionRequest {
        revision: 3,
        physical: true,
    })
    .await
    .unwrap();
    let at = |revision| RangeRequest { revision, ..range("a") };
    let error = |result: Result<tonic::Response<RangeResponse>, Status>| result.unwrap_err();
    assert_status(
        &error(kv.range(range("")).await),
        Code::InvalidArgument,
        "etcdserver: key is not provided",
    );
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    assert_status(&error(kv.range(at(2)).await), Code::OutOfRange, compacted);
    let future = "etcdserver: mvcc: required revision is a future revision";
    assert_status(&error(kv.range(at(99)).await), Code::OutOfRange, future);
    let sort = RangeRequest {
        sort_order: 77,
        ..range("a")
    };
    assert_status(
        &error(kv.range(sort).await),
        Code::InvalidArgument,
        "etcdserver: invalid sort option",
    );
    let leased = PutRequest {
        key: "a".into(),
        lease: 42,
        ..PutRequest::default()
    };
    let status = kv.put(leased).await.unwrap_err();
    assert_status(&status, Code::NotFound, "etcdserver: requested lease not found");

    let large = |bytes: usize| PutRequest {
        key: "l".into(),
        value: vec![0; bytes].into(),
        ..PutRequest::default()
    };
    let status = kv.put(large(1_600_000)).await.unwrap_err();
    assert_status(&status, Code::InvalidArgument, "etcdserver: request is too large");
    let status = kv.put(large(3_000_000)).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(
        status
            .message()
            .starts_with("grpc: received message larger than max (30000"),
        "{}",
        status.message()
    );

    let mut cluster = ClusterClient::new(member.channel.clone());
    let bad = MemberAddRequest {
        peer_ur_ls: vec!["nonsense".into()],
        is_learner: false,
    };
    let status = cluster.member_add(bad).await.unwrap_err();
    assert_status(
        &status,
        Code::InvalidArgument,
        "etcdserver: given member URLs are invalid",
    );
    let status = cluster.member_remove(MemberRemoveRequest { id: 1 }).await.unwrap_err();
    assert_status(&status, Code::NotFound, "etcdserver: member not found");
    let mut maintenance = MaintenanceClient::new(member.channel.clone());
    let status = maintenance
        .move_leader(MoveLeaderRequest { target_id: 1 })
        .await
        .unwrap_err();
    assert_status(&status, Code::FailedPrecondition, "etcdserver: bad leader transferee");
    let mut auth = auth_client::AuthClient::new(member.channel.clone());
    let status = auth.auth_status(AuthStatusRequest {}).await.unwrap().into_inner();
    assert_eq!((status.enabled, status.auth_revision), (false, 1));
    let mut with_leader = Request::new(range("a"));
    with_leader.metadata_mut().insert("hasleader", "true".parse().unwrap());
    kv.range(with_leader).await.unwrap();
    let mut with_long_token = Request::new(range("a"));
    let token = "x".repeat(60 << 10).parse().unwrap();
    with_long_token.metadata_mut().insert("x-identity", token);
    kv.range(with_long_token).await.unwrap();
    let gzip = CompressionEncoding::Gzip;
    let mut compressing = member.kv().send_compressed(gzip).accept_compressed(gzip);
    let response = compressing.range(range("a")).await.unwrap();
    assert_eq!(response.metadata().get("grpc-encoding").unwrap(), "gzip");
    member.stop().await;
}

struct Watcher {
    requests: mpsc::Sender<WatchRequest>,
    responses: tonic::Streaming<WatchResponse>,
}

impl Watcher {
    async fn open(member: &TestMember) -> Watcher {
        let (requests, stream) = mpsc::channel(8);
        let mut client = WatchClient::new(member.channel.clone());
        let responses = client.watch(ReceiverStream::new(stream)).await.unwrap().into_inner();
        Watcher { requests, responses }
    }

    async fn send(&self, request: RequestUnion) {
        self.requests
            .send(WatchRequest {
                request_union: Some(request),
            })
            .await
            .unwrap();
    }

    async fn next(&mut self) -> WatchResponse {
        tokio::time::timeout(TIMEOUT, self.responses.message())
            .await
            .unwrap()
            .unwrap()
            .unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_receive_every_event_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |config| {
        config.watch_progress_notify_interval = Nanos::from_millis(200)
    })
    .await;
    put(&member, "w1", "old").await;
    let mut watcher = Watcher::open(&member).await;
    let create = |start_revision, progress_notify| {
        RequestUnion::CreateRequest(WatchCreateRequest {
            key: "w".into(),
            range_end: "x".into(),
            start_revision,
            prev_kv: true,
            progress_notify,
            ..WatchCreateRequest::default()
        })
    };
    watcher.send(create(2, false)).await;
    let created = watcher.next().await;
    assert!(created.created && !created.canceled);
    assert_eq!(created.watch_id, 0);
    put(&member, "w1", "new").await;
    put(&member, "other", "x").await;
    member
        .kv()
        .delete_range(DeleteRangeRequest {
            key: "w1".into(),
            ..DeleteRangeRequest::default()
        })
        .await
        .unwrap();
    let mut events = Vec::new();
    while events.len() < 3 {
        events.extend(watcher.next().await.events);
    }
    let seen: Vec<_> = events
        .iter()
        .map(|event| {
            let kv = event.kv.as_ref().unwrap();
            let previous = event.prev_kv.as_ref().map(|kv| kv.value.clone());
            (event.r#type, kv.mod_revision, kv.value.clone(), previous)
        })
        .collect();
    assert_eq!(
        seen,
        [
            (0, 2, "old".into(), None),
            (0, 3, "new".into(), Some("old".into())),
            (1, 5, "".into(), Some("new".into()))
        ]
    );
    watcher
        .send(RequestUnion::ProgressRequest(WatchProgressRequest {}))
        .await;
    let progress = watcher.next().await;
    assert_eq!(
        (
            progress.watch_id,
            progress.events.len(),
            progress.header.unwrap().revision
        ),
        (-1, 0, 5)
    );
    watcher
        .send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 0 }))
        .await;
    let canceled = watcher.next().await;
    assert!(canceled.canceled && !canceled.created);
    watcher.send(create(-1, false)).await;
    let refused = watcher.next().await;
    assert!(refused.created && refused.canceled);
    assert_eq!(
        (refused.watch_id, refused.cancel_reason.as_str()),
        (-1, "etcdserver: mvcc: required revision has been compacted")
    );
    watcher.send(create(0, true)).await;
    assert!(watcher.next().await.created);
    let notice = watcher.next().await;
    assert!(
        notice.events.is_empty() && notice.header.unwrap().revision == 5,
        "no periodic progress notification"
    );

    // An open stream does not block the shutdown, and is closed by it.
    let stopped = tokio::spawn(member.stop());
    loop {
        match tokio::time::timeout(TIMEOUT, watcher.responses.message())
            .await
            .unwrap()
        {
            Ok(Some(_)) => {}
            Ok(None) => break,
            Err(status) => {
                assert_eq!(status.code(), Code::Unavailable, "{status:?}");
                break;
            }
        }
    }
    stopped.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renews_and_reads_leases() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let mut leases = LeaseClient::new(member.channel.clone());
    let granted = leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await;
    let id = granted.unwrap().into_inner().id;
    assert!(id > 0);
    let put = PutRequest {
        key: "l".into(),
        lease: id,
        ..PutRequest::default()
    };
    member.kv().put(put).await.unwrap();
    let (requests, stream) = mpsc::channel(1);
    // As in etcd, the response headers are sent with the first message.
    requests.send(LeaseKeepAliveRequest { id }).await.unwrap();
    let keepalive = leases.lease_keep_alive(ReceiverStream::new(stream)).await;
    let mut responses = keepalive.unwrap().into_inner();
    assert_eq!(responses.message().await.unwrap().unwrap().ttl, 60);
    requests.send(LeaseKeepAliveRequest { id: 12345 }).await.unwrap();
    let unknown = responses.message().await.unwrap().unwrap();
    assert_eq!(unknown.ttl, 0, "an unknown lease has a TTL");

    let request = LeaseTimeToLiveRequest { id, keys: true };
    let lease = leases.lease_time_to_live(request).await.unwrap().into_inner();
    assert_eq!((lease.granted_ttl, lease.keys.len()), (60, 1));
    let request = LeaseTimeToLiveRequest { id: 12345, keys: false };
    let unknown = leases.lease_time_to_live(request).await.unwrap().into_inner();
    assert_eq!(unknown.ttl, -1);
    let all = leases.lease_leases(LeaseLeasesRequest {}).await.unwrap().into_inner();
    assert_eq!(all.leases.len(), 1);
    let duplicate = leases.lease_grant(LeaseGrantRequest { ttl: 5, id }).await.unwrap_err();
    assert_status(&duplicate, Code::FailedPrecondition, "etcdserver: lease already exists");
    let too_large = LeaseGrantRequest {
        ttl: 9_000_000_001,
        id: 0,
    };
    let too_large = leases.lease_grant(too_large).await.unwrap_err();
    assert_status(&too_large, Code::OutOfRange, "etcdserver: too large lease TTL");
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_a_burst_of_renewals_that_must_wait() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    // As on a follower, the renewal of an unknown lease waits.
    let ids = (1 << 60)..(1 << 60) + 6000;
    let requests = tokio_stream::iter(ids.clone().map(|id| LeaseKeepAliveRequest { id }));
    let responses = LeaseClient::new(member.channel.clone())
        .lease_keep_alive(requests)
        .await;
    let mut responses = responses.unwrap().into_inner();
    let mut answered = Vec::new();
    while let Some(response) = responses.message().await.unwrap() {
        answered.push(response.id);
    }
    // On a busy machine, a slow renewal is overtaken.
    answered.sort_unstable();
    assert_eq!(answered, ids.collect::<Vec<_>>());
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_name_unknown_services_and_methods() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    for (path, message) in [
        ("/etcdserverpb.KV/Get", "unknown method Get for service etcdserverpb.KV"),
        ("/etcdserverpb.Keys/Put", "unknown service etcdserverpb.Keys"),
        ("/Put", "malformed method name: \"/Put\""),
    ] {
        let mut client = tonic::client::Grpc::new(member.channel.clone());
        client.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<RangeRequest, RangeResponse>::default();
        let result = client
            .unary(Request::new(range("k")), path.parse().unwrap(), codec)
            .await;
        assert_status(&result.unwrap_err(), Code::Unimplemented, message);
    }
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_leases_delete_their_keys() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let mut leases = LeaseClient::new(member.channel.clone());
    let lease = loop {
        let granted = leases.lease_grant(LeaseGrantRequest { ttl: 1, id: 0 }).await;
        let lease = granted.unwrap().into_inner();
        assert_eq!(lease.ttl, 2, "the minimum TTL");
        let put = PutRequest {
            key: "l".into(),
            lease: lease.id,
            ..PutRequest::default()
        };
        // On a slow machine the lease can expire before the key is written.
        if member.kv().put(put).await.is_ok() {
            break lease;
        }
    };
    eventually("the key is deleted", async || {
        let response = member.kv().range(range("l")).await.unwrap();
        (response.into_inner().count == 0).then_some(())
    })
    .await;
    let error = leases
        .lease_revoke(LeaseRevokeRequest { id: lease.id })
        .await
        .unwrap_err();
    assert_status(&error, Code::NotFound, "etcdserver: requested lease not found");
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returns_status_hash_and_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    for i in 0..50 {
        put(&member, &format!("k{i:02}"), &"v".repeat(1000)).await;
    }
    let mut client = MaintenanceClient::new(member.channel.clone());
    let status = client.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(
        (status.version.as_str(), status.is_learner, status.errors.len()),
        ("3.7.3", false, 0)
    );
    assert_eq!(status.leader, status.header.unwrap().member_id);
    assert!(status.db_size > 0 && status.db_size_quota == 2 * 1024 * 1024 * 1024);
    let latest = client.hash_kv(HashKvRequest { revision: 0 }).await;
    let latest = latest.unwrap().into_inner();
    assert_eq!((latest.hash_revision, latest.header.unwrap().revision), (51, 51));
    let at_revision = client.hash_kv(HashKvRequest { revision: 51 }).await;
    assert_eq!(at_revision.unwrap().into_inner().hash, latest.hash);
    let mut snapshot = client.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    let mut blobs = Vec::new();
    while let Some(part) = snapshot.message().await.unwrap() {
        blobs.push(part.blob);
    }
    let digest = blobs.pop().unwrap();
    let database = blobs.concat();
    assert_eq!(digest.as_ref(), ring::digest::digest(&SHA256, &database).as_ref());
    assert!(database.len() > 50_000 && database.len() % 4096 == 0);
    let defragmented = client.defragment(DefragmentRequest {}).await.unwrap();
    assert!(defragmented.into_inner().header.is_none());
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_alarm_rejects_writes_and_fails_health_checks() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let alarm = AlarmRequest {
        action: alarm_request::AlarmAction::Activate.into(),
        member_id: 7,
        alarm: AlarmType::Corrupt.into(),
    };
    let mut client = MaintenanceClient::new(member.channel.clone());
    client.alarm(alarm).await.unwrap();
    let put = PutRequest {
        key: "x".into(),
        ..PutRequest::default()
    };
    let error = member.kv().put(put).await.unwrap_err();
    assert_status(&error, Code::DataLoss, "etcdserver: corrupt cluster");
    member.kv().range(range("x")).await.unwrap();
    let ready = member.get("/readyz").await;
    assert_eq!(ready.status, 503);
    let failure = "[-]data_corruption failed: alarm activated: CORRUPT";
    assert!(ready.body.contains(failure), "{}", ready.body);
    let health = member.get("/health").await;
    let unhealthy = r#"{"health":"false","reason":"ALARM CORRUPT"}"#;
    assert!(health.body.contains(unhealthy), "{}", health.body);
    let health = member.get("/health?exclude=CORRUPT").await;
    let healthy = r#"{"health":"true","reason":""}"#;
    assert!(health.body.contains(healthy), "{}", health.body);
    assert_eq!(member.get("/livez").await.body, "ok\n");
    let mut health = HealthClient::new(member.channel.clone());
    let response = health.check(HealthCheckRequest::default()).await.unwrap();
    assert_eq!(response.into_inner().status().as_str_name(), "SERVING");
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragmentation_continues_without_its_client() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let metrics = member.server.member().metrics.clone();
    put(&member, "a", "1").await;
    let mut client = MaintenanceClient::new(member.channel.clone());
    let request = tokio::spawn(async move { client.defragment(DefragmentRequest {}).await });
    // If it has finished already, there is nothing to cancel and the rest of the test still holds.
    while metrics.defrag_inflight.get() == 0 && !request.is_finished() {
        tokio::time::sleep(Duration::from_micros(100)).await;
    }
    request.abort();
    eventually("the defragmentation finishes", async || {
        let finished = "etcd_disk_backend_defrag_duration_seconds_count 1\n";
        let is_finished = metrics.defrag_inflight.get() == 0 && member.get("/metrics").await.body.contains(finished);
        is_finished.then_some(())
    })
    .await;
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_watch_reports_defragmentation() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |config| config.features.stop_grpc_on_defrag = true).await;
    let metrics = member.server.member().metrics.clone();
    let mut health = HealthClient::new(member.channel.clone());
    let watch = health.watch(HealthCheckRequest::default()).await;
    let mut statuses = watch.unwrap().into_inner();
    let mut next = async || statuses.message().await.unwrap().unwrap().status().as_str_name();
    assert_eq!(next().await, "SERVING");
    let defragmentation = metrics.defrag_inflight.track();
    assert_eq!(next().await, "NOT_SERVING");
    drop(defragmentation);
    assert_eq!(next().await, "SERVING");
    drop(statuses);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragments_at_startup_above_the_threshold() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let key = |n: usize| format!("{n:02}");
    for n in 0..80 {
        put(&member, &key(n), &"v".repeat(64 << 10)).await;
    }
    let size = |member: &TestMember| member.server.member().kv.size();
    // Revisions that are compacted before the next commit never use space in the file.
    eventually("the values are committed", async || {
        (size(&member) >= 5 << 20).then_some(())
    })
    .await;
    // The last of eight values stays, so that there is free space everywhere but not at the end, where commits return
    // it.
    let mut revision = 0;
    for n in (0..80).step_by(8) {
        let request = DeleteRangeRequest {
            key: key(n).into(),
            range_end: key(n + 7).into(),
            prev_kv: false,
        };
        let deleted = member.kv().delete_range(request).await.unwrap().into_inner();
        revision = deleted.header.unwrap().revision;
    }
    let compaction = CompactionRequest {
        revision,
        physical: true,
    };
    member.kv().compact(compaction).await.unwrap();
    member.stop().await;
    for (threshold, shrinks) in [(1000, false), (2, true)] {
        let member = TestMember::start(dir.path(), |config| {
            config.bootstrap_defrag_threshold_megabytes = threshold;
        })
        .await;
        let response = member.kv().range(range("79")).await.unwrap().into_inner();
        assert_eq!(response.kvs[0].value.len(), 64 << 10);
        let (size, in_use) = (size(&member), member.server.member().kv.size_in_use());
        assert_eq!(
            size < 2 << 20,
            shrinks,
            "{size} bytes with threshold {threshold}, {in_use} in use"
        );
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exceeding_the_quota_raises_an_alarm() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |config| config.quota_backend_bytes = 24 * 1024).await;
    let put = PutRequest {
        key: "q".into(),
        value: vec![0; 30_000].into(),
        ..PutRequest::default()
    };
    let status = member.kv().put(put.clone()).await.unwrap_err();
    assert_status(
        &status,
        Code::ResourceExhausted,
        "etcdserver: mvcc: database space exceeded",
    );
    let mut client = MaintenanceClient::new(member.channel.clone());
    let status = client.status(StatusRequest {}).await.unwrap().into_inner();
    assert!(
        status.errors.iter().any(|error| error.contains("NOSPACE")),
        "{:?}",
        status.errors
    );
    assert!(member.get("/health").await.body.contains("ALARM NOSPACE"));
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_http_and_grpc_on_one_port() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    put(&member, "a", "1").await;
    eventually("the cluster version is set", async || {
        let versions = r#"{"etcdserver":"3.7.3","etcdcluster":"3.7.0","storage":"3.7.0"}"#;
        let response = member.get("/version").await;
        response.body.contains(versions).then_some(())
    })
    .await;
    let metrics = member.get("/metrics").await.body;
    assert!(metrics.contains("\netcd_server_has_leader 1\n"));
    let puts = "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1\n";
    assert!(metrics.contains(puts));
    let ready = member.get("/readyz?verbose&exclude=linearizable_read").await.body;
    assert!(
        ready.ends_with("[+]data_corruption ok\n[+]serializable_read ok\n[+]non_learner ok\nok\n"),
        "{ready}"
    );
    assert_eq!(member.get("/nothing").await.status, 404);
    let headers = member.get("/health").await.headers;
    assert!(headers.contains("access-control-allow-origin: *"), "{headers}");
    let mut cluster = ClusterClient::new(member.channel.clone());
    let members = cluster.member_list(MemberListRequest { linearizable: true }).await;
    let members = members.unwrap().into_inner();
    assert_eq!((members.members.len(), members.members[0].name.as_str()), (1, "m"));
    assert_eq!(members.header.unwrap().revision, 0, "member lists have no revision");
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn range_stream_splits_the_response() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    for i in 0..45 {
        put(&member, &format!("k{i:02}"), "v").await;
    }
    let request = RangeRequest {
        range_end: "l".into(),
        ..range("k")
    };
    let mut parts = member.kv().range_stream(request).await.unwrap().into_inner();
    let (mut keys, mut count, mut parts_count) = (Vec::new(), 0, 0);
    while let Some(part) = parts.message().await.unwrap() {
        let part = part.range_response.unwrap();
        keys.extend(part.kvs.into_iter().map(|kv| kv.key));
        count += part.count;
        parts_count += 1;
        if let Some(header) = part.header {
            assert_eq!(header.revision, 46);
            assert!(header.cluster_id != 0);
        }
    }
    assert!(parts_count > 1 && keys.len() == 45 && keys.is_sorted() && count == 45);
    let sorted = RangeRequest {
        sort_order: 2,
        ..range("k")
    };
    let status = member.kv().range_stream(sorted).await.unwrap_err();
    assert_status(
        &status,
        Code::Unimplemented,
        "RangeStream does not support custom sort orders",
    );
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_errors_name_the_setting() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(&dir.path().join("running"), |_| {}).await;
    let data_dir = dir.path().join("failed");
    let config = || Config {
        name: "m".into(),
        data_dir: data_dir.clone(),
        listen_peer_urls: urls("http://127.0.0.1:0"),
        listen_client_urls: urls("http://127.0.0.1:0"),
        ..Config::default()
    };
    let start_error = async |config: Config| start(config).await.err().unwrap().to_string();
    let busy_port = Config {
        listen_client_urls: urls(&format!("http://127.0.0.1:{}", member.port)),
        ..config()
    };
    let error = start_error(busy_port).await;
    assert!(
        error.contains("--listen-client-urls") && error.contains("another process"),
        "{error}"
    );
    assert!(!data_dir.exists(), "created a data directory despite the busy port");
    let missing_name = Config {
        initial_cluster: "x=http://localhost:2380".into(),
        ..config()
    };
    let error = start_error(missing_name).await;
    assert!(error.contains("couldn't find local name \"m\""), "{error}");
    let other_url = Config {
        initial_cluster: "m=http://127.0.0.1:7".into(),
        ..config()
    };
    let error = start_error(other_url).await;
    assert!(error.contains("missing from --initial-cluster"), "{error}");
    member.stop().await;
}
