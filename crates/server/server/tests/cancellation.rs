//! Writes whose clients give up while the member has no leader, on every path, and the error of those that time out.
//!
//! Invariant: a write is not sent or retried after its client has given up.

use crate::fixture;
use std::path::PathBuf;
use std::time::Duration;

use crate::fixture::cluster::Cluster;
use crate::fixture::member::http;
use crate::fixture::process::quorate;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{LeaseGrantRequest, LeaseLeasesRequest, PutRequest, RangeRequest, StatusRequest};
use proto::v3lockpb::LockRequest;
use proto::v3lockpb::lock_client::LockClient;
use test_support::{eventually, tool};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tonic::{Code, Request};

/// Returns a cluster with the lease 1, whose first member runs alone and has no leader.
async fn without_leader(program: PathBuf) -> Cluster {
    let mut cluster = Cluster::new([program.clone(), program.clone(), program]);
    (0..3).for_each(|n| cluster.start(n, &[]));
    cluster.put(0, "ready", b"").await.unwrap();
    let mut leases = LeaseClient::new(cluster.channel(0));
    leases.lease_grant(grant(1)).await.unwrap();
    (1..3).for_each(|n| cluster.kill(n));
    eventually("the member has no leader", async || {
        let status = MaintenanceClient::new(cluster.channel(0))
            .status(StatusRequest {})
            .await;
        status.is_ok_and(|status| status.get_ref().leader == 0).then_some(())
    })
    .await;
    cluster
}

fn grant(id: i64) -> LeaseGrantRequest {
    LeaseGrantRequest { id, ttl: 3600 }
}

fn put(key: &'static str) -> PutRequest {
    PutRequest {
        key: key.into(),
        ..PutRequest::default()
    }
}

fn with_timeout<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_millis(100));
    request
}

/// Waits until the first member has this many proposals.
async fn wait_for_proposals(cluster: &Cluster, count: usize) {
    let line = format!("\netcd_server_proposals_pending {count}\n");
    eventually(&format!("{count} proposals are pending"), async || {
        let metrics = http(&cluster.client_address(0), "GET", "/metrics", "", "").await;
        metrics.body.contains(&line).then_some(())
    })
    .await;
}

#[tokio::test]
async fn abandoned_writes_are_not_sent_to_a_later_leader() {
    let mut cluster = without_leader(quorate()).await;
    let (address, channel) = (cluster.client_address(0), cluster.channel(0));
    let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel.clone()));
    let mut locks = LockClient::new(channel);

    // The gateway's client stays connected, so only the server can end this call.
    let body = r#"{"key":"Z2F0ZXdheQ=="}"#;
    let late = http(&address, "POST", "/v3/kv/put", "Grpc-Timeout: 100m\r\n", body).await;
    assert_eq!(late.status, 504, "{}", late.body);
    kv.put(with_timeout(put("deadline"))).await.unwrap_err();
    leases.lease_grant(with_timeout(grant(2))).await.unwrap_err();

    let mut socket = TcpStream::connect(&address).await.unwrap();
    let head = format!(
        "POST /v3/kv/put HTTP/1.1\r\nHost: m\r\nContent-Length: {}\r\n",
        body.len()
    );
    socket.write_all(format!("{head}\r\n{body}").as_bytes()).await.unwrap();
    let lock = LockRequest {
        name: "lock".into(),
        lease: 1,
    };
    // The grant waits for a read barrier, so it is not a proposal yet.
    let calls = async { tokio::join!(kv.put(put("cancelled")), leases.lease_grant(grant(3)), locks.lock(lock)) };
    tokio::select! {
        results = calls => panic!("calls end without a leader: {results:?}"),
        () = wait_for_proposals(&cluster, 3) => drop(socket),
    }
    wait_for_proposals(&cluster, 0).await;

    // Proposals keep their order, so the others would be applied before this one.
    cluster.start(1, &[]);
    cluster.put(0, "awaited", b"").await.unwrap();
    let everything = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    };
    let stored = kv.range(everything).await.unwrap().into_inner().kvs;
    assert_eq!(
        stored.iter().map(|kv| &kv.key).collect::<Vec<_>>(),
        ["awaited", "ready"]
    );
    let granted = leases.lease_leases(LeaseLeasesRequest {}).await.unwrap();
    assert_eq!(granted.get_ref().leases.len(), 1);
}

/// Patroni tries another member only after this code.
async fn assert_writes_exceed_the_deadline(program: PathBuf) {
    let cluster = without_leader(program).await;
    let channel = cluster.channel(0);
    let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel.clone()));
    let mut locks = LockClient::new(channel);
    let lock = LockRequest {
        name: "lock".into(),
        lease: 1,
    };
    let (put, grant, lock) = tokio::join!(kv.put(put("k")), leases.lease_grant(grant(2)), locks.lock(lock));
    for status in [put.unwrap_err(), grant.unwrap_err(), lock.unwrap_err()] {
        fixture::member::assert_status(&status, Code::DeadlineExceeded, "context deadline exceeded");
    }
}

#[tokio::test]
async fn writes_without_a_leader_exceed_the_deadline() {
    assert_writes_exceed_the_deadline(quorate()).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn writes_without_a_leader_exceed_the_deadline_in_etcd() {
    assert_writes_exceed_the_deadline(tool("etcd")).await;
}
