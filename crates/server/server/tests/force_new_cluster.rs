//! `--force-new-cluster` turns one member of a three-member cluster into a cluster of its own, with a separate
//! `--wal-dir` and frequent snapshots. The other server then continues with its data. Requires real etcd.

use std::path::{Path, PathBuf};

use crate::fixture::cluster::Cluster;
use crate::fixture::process::quorate;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{MemberListRequest, RangeRequest};
use test_support::{eventually, tool};

/// Reads the key from member 0.
async fn value(cluster: &Cluster) -> Vec<u8> {
    let request = RangeRequest {
        key: "key".into(),
        ..RangeRequest::default()
    };
    let response = KvClient::new(cluster.channel(0)).range(request).await.unwrap();
    response.into_inner().kvs[0].value.to_vec()
}

async fn member_names(cluster: &Cluster) -> Vec<String> {
    let request = MemberListRequest { linearizable: true };
    let mut client = ClusterClient::new(cluster.channel(0));
    let members = client.member_list(request).await.unwrap().into_inner().members;
    members.into_iter().map(|member| member.name).collect()
}

fn count_files(dir: &Path, suffix: &str) -> usize {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().ends_with(suffix))
        .count()
}

/// Runs a cluster of `programs`, forces a new cluster with `recovery`, and continues with `successor`.
async fn force_new_cluster(programs: [PathBuf; 3], recovery: PathBuf, successor: PathBuf) {
    let mut cluster = Cluster::new(programs);
    let wal_dir = cluster.dir.path().join("wal-of-m0");
    let wal_flag = format!("--wal-dir={}", wal_dir.display());
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=3"];
    let m0_flags = [wal_flag.as_str(), flags[0], flags[1]];
    cluster.start(0, &m0_flags);
    cluster.start(1, &flags);
    cluster.start(2, &flags);
    for n in 0..50 {
        cluster.put(n % 3, "key", b"three members").await.unwrap();
    }
    eventually("member 0 has the last value", async || {
        (value(&cluster).await == b"three members").then_some(())
    })
    .await;
    assert_eq!(member_names(&cluster).await.len(), 3);
    for n in 0..3 {
        cluster.stop(n);
    }
    let member_dir = cluster.data_dir(0).join("member");
    assert!(count_files(&wal_dir, ".wal") > 0, "--wal-dir is empty");
    assert_eq!(
        count_files(&member_dir.join("wal"), ".wal"),
        0,
        "the default WAL directory is used"
    );
    assert!(count_files(&member_dir.join("snap"), ".snap") > 0, "no snapshots");

    cluster.programs[0] = recovery;
    cluster.start(0, &[m0_flags[0], m0_flags[1], m0_flags[2], "--force-new-cluster"]);
    cluster.status(0).await;
    assert_eq!(value(&cluster).await, b"three members");
    assert_eq!(member_names(&cluster).await, ["m0"]);
    for _ in 0..30 {
        cluster.put(0, "key", b"one member").await.unwrap();
    }
    cluster.stop(0);

    cluster.programs[0] = successor;
    cluster.start(0, &m0_flags);
    cluster.status(0).await;
    assert_eq!(value(&cluster).await, b"one member");
    assert_eq!(member_names(&cluster).await, ["m0"]);
    cluster.put(0, "key", b"successor").await.unwrap();
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_continues_after_quorate_forces_a_new_cluster() {
    let etcd = tool("etcd");
    force_new_cluster([quorate(), etcd.clone(), quorate()], quorate(), etcd).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn quorate_continues_after_etcd_forces_a_new_cluster() {
    let etcd = tool("etcd");
    force_new_cluster([quorate(), etcd.clone(), quorate()], etcd, quorate()).await;
}
