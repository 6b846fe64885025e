//! Several leases on one keep-alive stream.

use crate::fixture::cluster::Cluster;
use crate::fixture::member::TestMember;
use crate::fixture::process::quorate;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use replica::state_machine::lease::{LeaseEffect, LeaseEntry};
use test_support::tool;
use tonic::transport::Channel;
use tonic::{Request, Streaming};

const TTL: i64 = 600;

async fn grant(channel: &Channel, id: i64) {
    let request = LeaseGrantRequest { id, ttl: TTL };
    LeaseClient::new(channel.clone()).lease_grant(request).await.unwrap();
}

/// Sends all renewals at once. The service handles streams that require a leader, and the connection handles the
/// others.
async fn renew(channel: &Channel, ids: Vec<i64>, requires_leader: bool) -> Streaming<LeaseKeepAliveResponse> {
    let mut request = Request::new(tokio_stream::iter(
        ids.into_iter().map(|id| LeaseKeepAliveRequest { id }),
    ));
    if requires_leader {
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    }
    let responses = LeaseClient::new(channel.clone()).lease_keep_alive(request).await;
    responses.unwrap().into_inner()
}

async fn next(responses: &mut Streaming<LeaseKeepAliveResponse>) -> Option<(i64, i64)> {
    let response = responses.message().await.unwrap()?;
    Some((response.id, response.ttl))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_renewal_does_not_block_its_stream() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    for id in [1, 2] {
        grant(&member.channel, id).await;
    }
    let leases = &member.server.member().leases;
    let revocation = LeaseEntry {
        lease: 1,
        effect: LeaseEffect::Change,
        index: u64::MAX,
    };
    for requires_leader in [false, true] {
        leases.add_unapplied(revocation);
        let mut responses = renew(&member.channel, vec![1, 2], requires_leader).await;
        assert_eq!(next(&mut responses).await, Some((2, TTL)));
        leases.remove_unapplied(&revocation);
        assert_eq!(next(&mut responses).await, Some((1, TTL)));
        assert_eq!(next(&mut responses).await, None);
    }
    member.stop().await;
}

/// Renews known and unknown leases through the leader, which is the first member, and through a follower.
async fn assert_every_renewal_is_answered(mut cluster: Cluster, count: i64) {
    // The request timeout grows with the election timeout. On a busy machine, the last renewal of a burst waits for
    // many seconds.
    (0..3).for_each(|n| cluster.start(n, &["--election-timeout=8000"]));
    cluster.put(0, "ready", b"").await.unwrap();
    cluster.move_leader(0).await;
    grant(&cluster.channel(1), 1).await;
    let ids: Vec<i64> = (0..count).map(|n| 1 + n % 2).collect();
    for (member, requires_leader) in [(0, false), (0, true), (1, false), (1, true)] {
        // The h2 library fails if more small frames are unread than its window suggests, and all responses may arrive
        // at once.
        let endpoint = Channel::from_shared(format!("http://{}", cluster.client_address(member))).unwrap();
        let channel = endpoint.initial_connection_window_size(64 << 20).connect_lazy();
        let mut responses = renew(&channel, ids.clone(), requires_leader).await;
        let mut received = Vec::new();
        while let Some(response) = next(&mut responses).await {
            received.push(response);
        }
        let times = |response| received.iter().filter(|received| **received == response).count() as i64;
        assert_eq!(
            [times((1, TTL)), times((2, 0))],
            [count / 2; 2],
            "through member {member}"
        );
    }
}

#[tokio::test]
async fn answers_more_renewals_than_may_wait() {
    assert_every_renewal_is_answered(Cluster::new([quorate(), quorate(), quorate()]), 20_000).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn renews_through_members_of_etcd() {
    assert_every_renewal_is_answered(Cluster::new([tool("etcd"), quorate(), quorate()]), 400).await;
    assert_every_renewal_is_answered(Cluster::new([quorate(), tool("etcd"), quorate()]), 400).await;
}
