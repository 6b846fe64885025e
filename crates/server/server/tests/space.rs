//! Real members whose quota only live data fills. `crates/server/replica/tests/space.rs` has the rules in detail.
//!
//! Invariant: a member compacts by itself only if it is short of room and the history is disposable. It disarms no
//! alarm of another present member, and none that was raised by hand.

use prost::Message;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, SnapshotRequest, StatusRequest, TxnRequest, compare, request_op,
};
use proto::quoratepb::{HistoryCut, SpaceReport};
use test_support::eventually;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::fixture::cluster::Cluster;
use crate::fixture::member::http;
use crate::fixture::process::quorate;

const QUOTA: usize = 16 << 20;
const VALUE_BYTES: usize = 100 << 10;
const LIVE_KEYS: usize = QUOTA * 68 / 100 / VALUE_BYTES;
const DISPOSABLE: &str = "--auto-compaction-retention=24h";

/// Three members with live data of 70% of their quota.
async fn start(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
    let quota = format!("--quota-backend-bytes={QUOTA}");
    for n in 0..3 {
        cluster.start(n, &[flags, &[&quota]].concat());
    }
    for key in 0..LIVE_KEYS {
        cluster.put(0, &format!("live/{key}"), &[1; VALUE_BYTES]).await.unwrap();
    }
    cluster
}

/// Retries after `too many requests`, as clients do.
async fn put(channel: &Channel, key: &str) -> Result<(), Status> {
    eventually("the member makes room", async || {
        let request = PutRequest {
            key: key.to_owned().into(),
            value: vec![2; VALUE_BYTES].into(),
            ..PutRequest::default()
        };
        match KvClient::new(channel.clone()).put(request).await {
            Err(status) if status.message().contains("too many requests") || status.code() == Code::Unavailable => None,
            result => Some(result.map(drop)),
        }
    })
    .await
}

async fn update_in_a_loop(channel: Channel, quotas: usize) -> Result<(), Status> {
    for _ in 0..quotas * QUOTA / VALUE_BYTES {
        put(&channel, "hot").await?;
    }
    Ok(())
}

async fn quota_compactions(cluster: &Cluster) -> u64 {
    let mut total = 0;
    for n in 0..3 {
        let metrics = http(&cluster.client_address(n), "GET", "/metrics", "", "").await.body;
        let value = metrics
            .lines()
            .find_map(|line| line.strip_prefix("quorate_server_quota_compactions_total "));
        total += value.unwrap().parse::<u64>().unwrap();
    }
    total
}

async fn space_report(cluster: &Cluster, n: usize) -> SpaceReport {
    let response = MaintenanceClient::new(cluster.channel(n))
        .status(StatusRequest {})
        .await
        .unwrap();
    let encoded = response.metadata().get_bin("quorate-space-bin").unwrap();
    SpaceReport::decode(encoded.to_bytes().unwrap()).unwrap()
}

#[tokio::test]
async fn loops_on_all_members_raise_no_alarm() {
    let cluster = start(&[DISPOSABLE]).await;
    assert_eq!(quota_compactions(&cluster).await, 0);

    let [a, b, c] = [0, 1, 2].map(|n| update_in_a_loop(cluster.channel(n), 1));
    tokio::try_join!(a, b, c).unwrap();
    assert_eq!(cluster.alarms(0).await, []);
    assert!(quota_compactions(&cluster).await > 3);

    let mut cuts = Vec::new();
    for n in 0..3 {
        cuts.extend(space_report(&cluster, n).await.cut);
    }
    // As the operator does, this prefers a cut that has found enough history to name a source.
    let preference = |cut: &&HistoryCut| (cut.source.is_empty(), cut.age_seconds);
    let latest = cuts.iter().min_by_key(preference).unwrap();
    assert_eq!(latest.source, "hot");
    assert!(latest.kept_seconds > 0, "{latest:?}");
    eventually("the live data is reported without the history", async || {
        let percent = space_report(&cluster, 0).await.live_bytes as usize * 100 / QUOTA;
        (60..80).contains(&percent).then_some(())
    })
    .await;
}

#[tokio::test]
async fn stalled_backup_gives_way_to_writes() {
    let cluster = start(&[DISPOSABLE]).await;
    let mut maintenance = MaintenanceClient::new(cluster.channel(1));
    let mut backup = maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();

    let channel = cluster.channel(0);
    for n in 0..2 * LIVE_KEYS {
        put(&channel, &format!("live/{}", n % LIVE_KEYS)).await.unwrap();
    }
    eventually("the member ends the snapshot", async || {
        cluster.log(1).contains("the snapshot was ended").then_some(())
    })
    .await;
    assert_eq!(cluster.alarms(0).await, []);

    let error = loop {
        if let Err(error) = backup
            .message()
            .await
            .map(|message| message.expect("it must not look complete"))
        {
            break error;
        }
    };
    assert_eq!(error.code(), Code::Unavailable, "{error}");
}

#[tokio::test]
async fn alarm_names_the_flag_if_history_may_be_needed() {
    let cluster = start(&[]).await;
    let refusal = update_in_a_loop(cluster.channel(0), 1).await.unwrap_err();
    assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded");
    assert_eq!(quota_compactions(&cluster).await, 0);
    eventually("a member logs the remedy", async || {
        (0..3).find(|n| cluster.log(*n).contains("set --auto-compaction-retention"))
    })
    .await;
}

#[tokio::test]
async fn deleting_keys_ends_the_alarm() {
    let cluster = start(&[DISPOSABLE]).await;
    let (channel, mut added) = (cluster.channel(0), 0);
    while put(&channel, &format!("more/{added}")).await.is_ok() {
        added += 1;
        assert!(added * VALUE_BYTES < QUOTA / 2, "the quota is not enforced");
    }
    assert_ne!(cluster.alarms(0).await, []);

    let request = DeleteRangeRequest {
        key: "live/".into(),
        range_end: "live0".into(),
        prev_kv: false,
    };
    KvClient::new(channel.clone()).delete_range(request).await.unwrap();
    eventually("writes are accepted", async || put(&channel, "new").await.ok()).await;
    for n in 0..3 {
        assert!((cluster.status(n).await.db_size as usize) < QUOTA / 2);
    }
}

#[tokio::test]
async fn flood_is_refused_alone_and_can_be_deleted() {
    let mut cluster = start(&[]).await;
    let (channel, event) = (cluster.channel(0), |n: usize| format!("/registry/events/default/{n}"));
    cluster.put(0, "compact_rev_key", b"1").await.unwrap();
    let mut added = 0;
    while put(&channel, &event(added)).await.is_ok() {
        added += 1;
        // A member measures on each tick, and this quota is only a few writes above 90%.
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    assert_eq!(cluster.alarms(0).await, []);
    let metrics = http(&cluster.client_address(0), "GET", "/metrics", "", "").await.body;
    assert!(metrics.contains("quorate_server_resource_refused{prefix=\"/registry/events/default/\"} 1"));
    assert_eq!(space_report(&cluster, 0).await.refused, ["/registry/events/default/"]);

    cluster.stop(0);
    cluster.start(0, &[&format!("--quota-backend-bytes={QUOTA}")]);
    let channel = cluster.channel(0);
    let status = put(&channel, &event(added)).await.unwrap_err();
    assert_eq!(status.message(), "etcdserver: mvcc: database space exceeded");
    cluster.put(0, "/registry/events/other/new", b"event").await.unwrap();

    cluster.put(0, "/registry/pods/default/new", b"pod").await.unwrap();
    let update = |n: usize, bytes: usize| TxnRequest {
        compare: vec![Compare {
            key: event(n).into(),
            target: compare::CompareTarget::Mod as i32,
            target_union: Some(compare::TargetUnion::ModRevision(1)),
            ..Compare::default()
        }],
        success: vec![RequestOp {
            request: Some(request_op::Request::RequestPut(PutRequest {
                key: event(n).into(),
                value: vec![3; bytes].into(),
                ..PutRequest::default()
            })),
        }],
        ..TxnRequest::default()
    };
    let mut kv = KvClient::new(channel.clone());
    for (n, bytes, is_accepted) in [(0, 4000, true), (0, 5000, false), (added, 0, true)] {
        assert_eq!(kv.txn(update(n, VALUE_BYTES + bytes)).await.is_ok(), is_accepted);
    }

    let request = DeleteRangeRequest {
        key: event(1).into(),
        range_end: "/registry/events0".into(),
        prev_kv: false,
    };
    kv.delete_range(request).await.unwrap();
    eventually("the refusal ends", async || put(&channel, &event(added)).await.ok()).await;
}
