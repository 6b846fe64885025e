//! Clients of real processes while the leader is killed or a member is removed.

use crate::fixture::cluster::Cluster;
use crate::fixture::process::quorate;
use futures_util::future::join_all;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{MemberListRequest, MemberRemoveRequest, PutRequest, RangeRequest};
use test_support::{eventually, tool};
use tonic::transport::Channel;

const WRITERS: usize = 8;
const PUTS_PER_WRITER: i64 = 20;

async fn start(cluster: &mut Cluster) {
    for n in 0..3 {
        cluster.start(n, &["--strict-reconfig-check=false"]);
    }
    for n in 0..3 {
        cluster.put(n, "ready", b"").await.unwrap();
    }
}

/// Sends each put once. Returns the number of failures.
async fn write(channel: Channel, key: &str) -> i64 {
    let mut failed = 0;
    for _ in 0..PUTS_PER_WRITER {
        let request = PutRequest {
            key: key.to_owned().into(),
            ..PutRequest::default()
        };
        failed += i64::from(KvClient::new(channel.clone()).put(request).await.is_err());
    }
    failed
}

async fn version(channel: &Channel, key: &str) -> i64 {
    let request = RangeRequest {
        key: key.to_owned().into(),
        ..RangeRequest::default()
    };
    let response = KvClient::new(channel.clone()).range(request).await.unwrap();
    response.get_ref().kvs.first().map_or(0, |kv| kv.version)
}

/// Kills member 0 as the leader while member 1 gets writes, and checks that none is applied twice. Returns the number
/// of failures.
async fn kill_leader_during_writes(mut cluster: Cluster) -> i64 {
    start(&mut cluster).await;
    cluster.move_leader(0).await;
    let channel = cluster.channel(1);
    let writers = join_all((0..WRITERS).map(|_| write(channel.clone(), "key")));
    let kill = async {
        while version(&channel, "key").await == 0 {}
        cluster.kill(0);
    };
    let (failed, ()) = tokio::join!(writers, kill);
    let (sent, failed) = (WRITERS as i64 * PUTS_PER_WRITER, failed.iter().sum());
    let applied = version(&channel, "key").await;
    assert!(
        (sent - failed..=sent).contains(&applied),
        "{sent} sent, {failed} failed, {applied} applied"
    );
    failed
}

#[tokio::test]
async fn writes_survive_a_killed_leader() {
    let cluster = Cluster::new([quorate(), quorate(), quorate()]);
    assert_eq!(kill_leader_during_writes(cluster).await, 0);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn writes_are_applied_at_most_once_in_mixed_clusters() {
    kill_leader_during_writes(Cluster::new([tool("etcd"), quorate(), quorate()])).await;
    kill_leader_during_writes(Cluster::new([quorate(), quorate(), tool("etcd")])).await;
}

#[tokio::test]
async fn leader_drains_before_its_removal() {
    // The request goes to the leader itself, and to a follower.
    for through in [0, 1] {
        let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
        start(&mut cluster).await;
        cluster.move_leader(0).await;
        cluster.put(through, "before", b"").await.unwrap();
        let id = cluster.status(0).await.header.unwrap().member_id;
        let mut client = ClusterClient::new(cluster.channel(through));
        let response = client.member_remove(MemberRemoveRequest { id }).await.unwrap();
        assert_eq!(response.get_ref().members.len(), 2);
        eventually("the member exits", async || {
            cluster.log(0).contains("permanently removed")
        })
        .await;
        assert!(cluster.log(0).contains("draining clients"));
        cluster.put(1, "after", b"").await.unwrap();
        let mut other = ClusterClient::new(cluster.channel(1));
        let list = other
            .member_list(MemberListRequest { linearizable: true })
            .await
            .unwrap();
        assert_eq!(list.get_ref().members.len(), 2);
    }
}
