//! A member whose peer URL leads to another member stops nobody, whichever server sends or receives its messages.

use std::path::PathBuf;

use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::{MemberAddRequest, MemberRemoveRequest};
use test_support::{eventually, tool};

use crate::fixture::cluster::Cluster;
use crate::fixture::member::http;
use crate::fixture::process::quorate;

/// The leader is the first program. Its messages to a learner arrive at the second one.
async fn voters_keep_running(programs: [PathBuf; 3]) {
    let mut cluster = Cluster::new(programs);
    // Otherwise a member can be added only after five seconds.
    (0..3).for_each(|n| cluster.start(n, &["--strict-reconfig-check=false"]));
    cluster.move_leader(0).await;

    let mut client = ClusterClient::new(cluster.channel(0));
    let request = MemberAddRequest {
        peer_ur_ls: vec![cluster.members[1].peer.url().replace("127.0.0.1", "localhost")],
        is_learner: true,
    };
    let id = client
        .member_add(request)
        .await
        .unwrap()
        .into_inner()
        .member
        .unwrap()
        .id;

    let failures = format!("etcd_network_peer_sent_failures_total{{To=\"{id:x}\"}} ");
    eventually("the leader's messages are rejected", async || {
        let metrics = http(&cluster.client_address(0), "GET", "/metrics", "", "").await.body;
        let count = metrics.lines().find_map(|line| line.strip_prefix(&failures))?;
        // A member that considers itself removed stops within ten heartbeats.
        (count.parse::<u64>().unwrap() > 30).then_some(())
    })
    .await;

    client.member_remove(MemberRemoveRequest { id }).await.unwrap();
    for n in 0..3 {
        cluster.put(n, "key", b"value").await.unwrap();
    }
}

#[tokio::test]
async fn wrong_peer_url_stops_no_voter() {
    voters_keep_running([quorate(), quorate(), quorate()]).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn our_rejection_does_not_stop_etcd() {
    voters_keep_running([tool("etcd"), quorate(), quorate()]).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcds_rejection_does_not_stop_us() {
    voters_keep_running([quorate(), tool("etcd"), quorate()]).await;
}
