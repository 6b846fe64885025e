//! Requests that need values which are not cached, while reads from the disk hang.

use std::process::Command;

use crate::fixture::cluster::Cluster;
use crate::fixture::process::quorate;
use proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    Compare, LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, RequestOp, SnapshotRequest,
    TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use test_support::{Process, eventually};
use tokio_stream::StreamExt as _;
use tonic::Streaming;
use tonic::transport::Channel;

/// The server's own cache does not keep values of this size.
const VALUE: &[u8] = &[7; 20_000];

/// Until it is dropped, nothing is in the system's cache, and reads never return.
struct HangingReads {
    strace: Process,
}

impl HangingReads {
    fn start(cluster: &Cluster, member: usize) -> HangingReads {
        let mut command = Command::new("strace");
        command.args([
            "-f",
            "-y",
            "-e",
            "trace=pread64,preadv2",
            "-p",
            &cluster.pid(member).to_string(),
        ]);
        command.args([
            "-e",
            "inject=preadv2:error=EAGAIN",
            "-e",
            "inject=pread64:delay_enter=600s",
        ]);
        let reads = HangingReads {
            strace: Process::spawn(&mut command, &cluster.dir.path().join("strace.log")),
        };
        test_support::wait_for("strace is attached", || reads.strace.log().contains("attached"));
        reads
    }

    async fn wait_for_reads(&self, count: usize) {
        eventually(&format!("{count} reads hang"), async || {
            self.strace.log().matches("pread64(").count() >= count
        })
        .await;
    }
}

async fn watch(channel: &Channel, key: &'static str) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest {
        key: key.into(),
        prev_kv: true,
        ..Default::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut responses = WatchClient::new(channel.clone())
        .watch(requests)
        .await
        .unwrap()
        .into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    responses
}

#[tokio::test]
#[ignore = "needs strace"]
async fn hanging_reads_delay_no_renewal() {
    // The first member has another thread layout each time.
    for _ in 0..2 {
        let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
        // The member must not count as stalled.
        (0..3).for_each(|n| cluster.start(n, &["--election-timeout=5000"]));
        for key in ["read", "replaced", "compared"] {
            cluster.put(0, key, VALUE).await.unwrap();
        }
        let channel = cluster.channel(0);
        let mut leases = LeaseClient::new(channel.clone());
        leases.lease_grant(LeaseGrantRequest { id: 1, ttl: 600 }).await.unwrap();
        // A snapshot commits the database.
        let snapshot = MaintenanceClient::new(channel.clone())
            .snapshot(SnapshotRequest {})
            .await;
        snapshot
            .unwrap()
            .into_inner()
            .collect::<Result<Vec<_>, _>>()
            .await
            .unwrap();
        let mut events = watch(&channel, "replaced").await;

        let disk = HangingReads::start(&cluster, 0);
        let range = RangeRequest {
            key: "read".into(),
            ..Default::default()
        };
        let mut kv = KvClient::new(channel.clone());
        let read = tokio::spawn(async move { kv.range(range).await });
        let put = PutRequest {
            key: "replaced".into(),
            prev_kv: true,
            ..Default::default()
        };
        let mut kv = KvClient::new(channel.clone());
        let replaced = tokio::spawn(async move { kv.put(put).await });
        // The third is for the watcher.
        disk.wait_for_reads(3).await;
        let compare = Compare {
            key: "compared".into(),
            target: CompareTarget::Value.into(),
            target_union: Some(TargetUnion::Value(VALUE.into())),
            ..Default::default()
        };
        let put = Op::RequestPut(PutRequest {
            key: "compared".into(),
            ..Default::default()
        });
        let txn = TxnRequest {
            compare: vec![compare],
            success: vec![RequestOp { request: Some(put) }],
            failure: Vec::new(),
        };
        let mut kv = KvClient::new(channel.clone());
        // A busy machine may let the call time out. The event shows its result.
        let mut compared = watch(&channel, "compared").await;
        let _txn = tokio::spawn(async move { kv.txn(txn).await });
        disk.wait_for_reads(4).await;

        let renewals = leases
            .lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id: 1 }))
            .await;
        assert_eq!(
            renewals.unwrap().into_inner().message().await.unwrap().unwrap().ttl,
            600
        );
        drop(disk);
        assert_eq!(read.await.unwrap().unwrap().get_ref().kvs[0].value, VALUE);
        assert_eq!(
            replaced.await.unwrap().unwrap().into_inner().prev_kv.unwrap().value,
            VALUE
        );
        for events in [&mut events, &mut compared] {
            let event = events.message().await.unwrap().unwrap().events.remove(0);
            assert_eq!(event.prev_kv.unwrap().value, VALUE);
        }
    }
}
