//! Members catch up from the leader's write-ahead log, and new ones get the data that it lacks.

use std::path::PathBuf;

use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{HashKvRequest, MemberAddRequest};
use test_support::{eventually, initial_cluster, tool};

use crate::fixture::cluster::{Cluster, restore_member};
use crate::fixture::process::quorate;

/// Writes more than a member keeps in memory.
async fn write(cluster: &Cluster) {
    for n in 0..12 {
        cluster.put(0, &format!("key{n}"), &vec![n; 500_000]).await.unwrap();
    }
}

async fn assert_same_hash(cluster: &Cluster, n: usize) {
    let revision = cluster.put(n, "last", b"value").await.unwrap();
    let hash = async |n| {
        eventually("the member has the last revision", async || {
            let mut client = MaintenanceClient::new(cluster.channel(n));
            let response = client.hash_kv(HashKvRequest { revision }).await;
            Some(response.ok()?.into_inner().hash)
        })
        .await
    };
    assert_eq!(hash(0).await, hash(n).await);
}

/// Received snapshots are recorded in such files. A member writes its own only after thousands of entries.
fn has_snapshot(cluster: &Cluster, n: usize) -> bool {
    let mut files = std::fs::read_dir(cluster.data_dir(n).join("member/snap")).unwrap();
    files.any(|file| file.unwrap().file_name().to_string_lossy().ends_with(".snap"))
}

async fn returns_to_a_restarted_leader(follower: PathBuf) {
    let mut cluster = Cluster::new([quorate(), quorate(), follower]);
    // With a snapshot, a restart does not load the entries before it.
    let flags = ["--snapshot-count=5"];
    cluster.start(0, &flags);
    cluster.start(1, &flags);
    cluster.start(2, &[]);
    assert_same_hash(&cluster, 2).await;
    cluster.stop(2);

    write(&cluster).await;
    for n in 0..2 {
        cluster.kill(n);
        cluster.start(n, &flags);
    }
    cluster.put(0, "key", b"after the restart").await.unwrap();

    cluster.start(2, &[]);
    assert_same_hash(&cluster, 2).await;
    assert!(!has_snapshot(&cluster, 2));
}

#[tokio::test]
async fn member_returns_without_a_snapshot() {
    returns_to_a_restarted_leader(quorate()).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_returns_without_a_snapshot() {
    returns_to_a_restarted_leader(tool("etcd")).await;
}

#[tokio::test]
async fn new_member_gets_the_data_from_before_a_restore_or_a_recovery() {
    for is_restored in [true, false] {
        let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
        let alone = format!("--initial-cluster={}", initial_cluster(&cluster.members[..1]));
        cluster.start(0, &[&alone]);
        cluster.put(0, "old", b"only in the database").await.unwrap();
        cluster.stop(0);

        if is_restored {
            let file = cluster.dir.path().join("db");
            std::fs::rename(cluster.data_dir(0).join("member/snap/db"), &file).unwrap();
            std::fs::remove_dir_all(cluster.data_dir(0)).unwrap();
            restore_member(&cluster.members[..1], 0, &cluster.data_dir(0), &file);
            cluster.start(0, &[&alone]);
        } else {
            cluster.start(0, &[&alone, "--force-new-cluster"]);
        }
        write(&cluster).await;

        let request = MemberAddRequest {
            peer_ur_ls: vec![cluster.members[1].peer.url()],
            is_learner: false,
        };
        let mut client = ClusterClient::new(cluster.channel(0));
        client.member_add(request).await.unwrap();
        let both = format!("--initial-cluster={}", initial_cluster(&cluster.members[..2]));
        cluster.start(1, &[&both, "--initial-cluster-state=existing"]);
        assert_same_hash(&cluster, 1).await;
        assert!(has_snapshot(&cluster, 1));
    }
}
