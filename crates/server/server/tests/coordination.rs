//! Locks, elections and downgrades over gRPC.
//!
//! Invariant: a lease is not renewed after a confirmed revocation, and a candidate without its key does not win.

use crate::fixture::cluster::Cluster;
use crate::fixture::member::{TestMember, assert_status};
use crate::fixture::process::quorate;
use proto::etcdserverpb::downgrade_request::DowngradeAction;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::*;
use proto::v3electionpb::election_client::ElectionClient;
use proto::v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest};
use proto::v3lockpb::lock_client::LockClient;
use proto::v3lockpb::{LockRequest, UnlockRequest};
use test_support::{TIMEOUT, eventually};
use tonic::Code;
use tonic::transport::Channel;

async fn grant_lease(channel: &Channel) -> i64 {
    let request = LeaseGrantRequest { ttl: 60, id: 0 };
    let granted = LeaseClient::new(channel.clone()).lease_grant(request).await.unwrap();
    granted.into_inner().id
}

fn lock_request(lease: i64) -> LockRequest {
    LockRequest {
        name: "job".into(),
        lease,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_are_granted_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let channel = &member.channel;
    let (first, second, third) = (
        grant_lease(channel).await,
        grant_lease(channel).await,
        grant_lease(channel).await,
    );
    let mut locks = LockClient::new(channel.clone());
    let held = locks.lock(lock_request(first)).await.unwrap().into_inner();
    assert_eq!(held.key, format!("job/{first:x}"), "not the key of etcd's clients");
    // The holder can lock again.
    assert_eq!(
        locks.lock(lock_request(first)).await.unwrap().into_inner().key,
        held.key
    );
    let spawn_lock = |lease| {
        let mut locks = LockClient::new(channel.clone());
        tokio::spawn(async move {
            locks
                .lock(lock_request(lease))
                .await
                .map(|answer| answer.into_inner().key)
        })
    };
    // The holder and all waiters have a key.
    let wait_for_keys = async |count: i64| {
        eventually("the lock has the expected number of keys", async || {
            let range = RangeRequest {
                key: "job/".into(),
                range_end: "job0".into(),
                count_only: true,
                ..RangeRequest::default()
            };
            let response = KvClient::new(channel.clone()).range(range).await.unwrap();
            (response.into_inner().count == count).then_some(())
        })
        .await;
    };
    let waiting = spawn_lock(second);
    wait_for_keys(2).await;
    let cancelled = spawn_lock(third);
    wait_for_keys(3).await;
    assert!(!waiting.is_finished());
    // A waiter that disconnects leaves the queue.
    cancelled.abort();
    wait_for_keys(2).await;
    locks.unlock(UnlockRequest { key: held.key }).await.unwrap();
    let key = tokio::time::timeout(TIMEOUT, waiting).await.unwrap().unwrap().unwrap();
    assert_eq!(key, format!("job/{second:x}"));
    // A lock is released when its lease is revoked. A request without a lease gets a new one.
    let waiting = spawn_lock(0);
    wait_for_keys(2).await;
    let revoke = LeaseRevokeRequest { id: second };
    LeaseClient::new(channel.clone()).lease_revoke(revoke).await.unwrap();
    tokio::time::timeout(TIMEOUT, waiting).await.unwrap().unwrap().unwrap();
    let error = locks
        .lock(LockRequest {
            name: "other".into(),
            lease: 0x77,
        })
        .await
        .unwrap_err();
    assert_status(&error, Code::Unknown, "etcdserver: requested lease not found");
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn observers_see_every_leader() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let channel = &member.channel;
    let mut elections = ElectionClient::new(channel.clone());
    let name = || LeaderRequest { name: "e".into() };
    let error = elections.leader(name()).await.unwrap_err();
    assert_status(&error, Code::Unknown, "election: no leader");
    let mut observed = elections.observe(name()).await.unwrap().into_inner();
    let mut next = async || {
        let response = tokio::time::timeout(TIMEOUT, observed.message())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        assert!(response.header.unwrap().cluster_id != 0);
        response.kv.unwrap().value
    };
    let campaign = |lease, value: &'static str| CampaignRequest {
        name: "e".into(),
        lease,
        value: value.into(),
    };
    let (a, b) = (grant_lease(channel).await, grant_lease(channel).await);
    let won = elections.campaign(campaign(a, "a")).await.unwrap().into_inner();
    let leader = won.leader.unwrap();
    assert_eq!((&leader.key[..], leader.lease), (format!("e/{a:x}").as_bytes(), a));
    assert_eq!(won.header.unwrap().revision, leader.rev);
    assert_eq!(next().await, "a");
    assert_eq!(
        elections.leader(name()).await.unwrap().into_inner().kv.unwrap().value,
        "a"
    );
    let mut other = ElectionClient::new(channel.clone());
    let waiting = tokio::spawn(async move { other.campaign(campaign(b, "b")).await });
    let proclaim = |leader: &LeaderKey, value: &'static str| ProclaimRequest {
        leader: Some(leader.clone()),
        value: value.into(),
    };
    elections.proclaim(proclaim(&leader, "a2")).await.unwrap();
    assert_eq!(next().await, "a2");
    // The leader can campaign again to change its value.
    elections.campaign(campaign(a, "a3")).await.unwrap();
    assert_eq!(next().await, "a3");
    assert!(!waiting.is_finished());
    elections
        .resign(ResignRequest {
            leader: Some(leader.clone()),
        })
        .await
        .unwrap();
    let won = tokio::time::timeout(TIMEOUT, waiting)
        .await
        .unwrap()
        .unwrap()
        .unwrap()
        .into_inner();
    assert_eq!(won.leader.unwrap().lease, b);
    assert_eq!(next().await, "b");
    let error = elections.proclaim(proclaim(&leader, "late")).await.unwrap_err();
    assert_status(&error, Code::Unknown, "election: not leader");
    let error = elections.resign(ResignRequest { leader: None }).await.unwrap_err();
    assert_status(&error, Code::Unknown, "\"leader\" field must be provided");
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn downgrades_by_one_minor_version() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let mut maintenance = MaintenanceClient::new(member.channel.clone());
    let status = async || {
        let mut maintenance = MaintenanceClient::new(member.channel.clone());
        maintenance.status(StatusRequest {}).await.unwrap().into_inner()
    };
    let wait_for_storage_version = async |version: &str| {
        eventually("the storage version changes", async || {
            (status().await.storage_version == version).then_some(())
        })
        .await;
    };
    wait_for_storage_version("3.7.0").await;
    let request = |action: DowngradeAction, version: &str| DowngradeRequest {
        action: action.into(),
        version: version.into(),
    };
    use DowngradeAction::{Cancel, Enable, Validate};
    for (action, version, code, text) in [
        (
            Validate,
            "three",
            Code::InvalidArgument,
            "etcdserver: wrong downgrade target version format",
        ),
        (
            Validate,
            "3.5",
            Code::InvalidArgument,
            "etcdserver: invalid downgrade target version",
        ),
        (
            Enable,
            "3.7.0",
            Code::InvalidArgument,
            "etcdserver: invalid downgrade target version",
        ),
        (
            Enable,
            "",
            Code::InvalidArgument,
            "etcdserver: wrong downgrade target version format",
        ),
    ] {
        let error = maintenance.downgrade(request(action, version)).await.unwrap_err();
        assert_status(&error, code, text);
    }
    let unknown = DowngradeRequest {
        action: 9,
        version: "3.6".into(),
    };
    let error = maintenance.downgrade(unknown).await.unwrap_err();
    assert_status(&error, Code::Unknown, "etcdserver: unknown method");
    let response = maintenance
        .downgrade(request(Validate, "3.6"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(response.version, "3.7");
    assert!(
        !status().await.downgrade_info.unwrap().enabled,
        "validation started a downgrade"
    );
    maintenance.downgrade(request(Enable, "3.6.0")).await.unwrap();
    let info = status().await.downgrade_info.unwrap();
    assert_eq!((info.enabled, info.target_version.as_str()), (true, "3.6.0"));
    let error = maintenance.downgrade(request(Enable, "3.6")).await.unwrap_err();
    assert!(
        [
            "etcdserver: cluster has a downgrade job in progress",
            "etcdserver: invalid downgrade target version"
        ]
        .contains(&error.message()),
        "{error}"
    );
    // The leader lowers the cluster version, and the storage version with it.
    wait_for_storage_version("3.6.0").await;
    let response = maintenance.downgrade(request(Cancel, "")).await.unwrap().into_inner();
    assert_eq!(response.version, "3.6");
    assert!(!status().await.downgrade_info.unwrap().enabled);
    // Cancelling without a downgrade is not an error.
    maintenance.downgrade(request(Cancel, "")).await.unwrap();
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn candidate_whose_lease_has_ended_does_not_win() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let campaign = async |lease| {
        let request = CampaignRequest {
            name: "e".into(),
            lease,
            value: "v".into(),
        };
        ElectionClient::new(member.channel.clone()).campaign(request).await
    };
    let (first, second) = (grant_lease(&member.channel).await, grant_lease(&member.channel).await);
    campaign(first).await.unwrap();
    let end_leases = async {
        let key = RangeRequest {
            key: format!("e/{second:x}").into(),
            ..RangeRequest::default()
        };
        eventually("the candidate waits", async || {
            member.kv().range(key.clone()).await.unwrap().get_ref().count == 1
        })
        .await;
        for id in [second, first] {
            LeaseClient::new(member.channel.clone())
                .lease_revoke(LeaseRevokeRequest { id })
                .await
                .unwrap();
        }
    };
    let (result, ()) = tokio::join!(campaign(second), end_leases);
    assert_status(&result.unwrap_err(), Code::Unknown, "election: session is expired");
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_is_not_renewed_after_another_member_confirmed_its_revocation() {
    let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
    (0..3).for_each(|n| cluster.start(n, &[]));
    for n in 0..3 {
        cluster.put(n, "ready", b"").await.unwrap();
    }
    let mut clients = [0, 1, 2].map(|n| LeaseClient::new(cluster.channel(n)));
    for round in 0..90 {
        let id = round as i64 + 1;
        let revoker = &mut clients[round % 3];
        // An election on a loaded machine may fail a request.
        if revoker.lease_grant(LeaseGrantRequest { id, ttl: 600 }).await.is_ok()
            && revoker.lease_revoke(LeaseRevokeRequest { id }).await.is_ok()
            && let Ok(renewal) = clients[(round + 1) % 3]
                .lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id }))
                .await
            && let Ok(Some(response)) = renewal.into_inner().message().await
        {
            assert_eq!(response.ttl, 0);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_call_that_is_cancelled_without_a_leader_leaves_the_queue() {
    let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
    (0..3).for_each(|n| cluster.start(n, &[]));
    for n in 0..3 {
        cluster.put(n, "ready", b"").await.unwrap();
    }
    cluster.move_leader(0).await;
    let channel = cluster.channel(1);
    let wait_for_keys = async |count| {
        eventually(&format!("the queue has {count} keys"), async || {
            let request = RangeRequest {
                key: "job/".into(),
                range_end: "job0".into(),
                serializable: true,
                ..RangeRequest::default()
            };
            let found = KvClient::new(channel.clone()).range(request).await.ok()?;
            (found.get_ref().count == count).then_some(())
        })
        .await;
    };
    let (owner, waiter) = (grant_lease(&channel).await, grant_lease(&channel).await);
    let mut locks = LockClient::new(channel.clone());
    locks.lock(lock_request(owner)).await.unwrap();
    let waiting = tokio::spawn(async move { locks.lock(lock_request(waiter)).await });
    wait_for_keys(2).await;
    // The call has seen its key by the time that a later write on its member is confirmed.
    cluster.put(1, "later", b"").await.unwrap();

    cluster.freeze(0);
    waiting.abort();
    wait_for_keys(1).await;
}
