//! The leader finds a member whose data was modified on disk and raises the CORRUPT alarm for it, but not for members
//! with equal data. Half of the tests require real etcd.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::fixture::cluster::Cluster;
use crate::fixture::process::quorate;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{AlarmMember, AlarmType, RangeRequest};
use test_support::{eventually, tool};

const VALUE: &[u8] = b"a value that is unique in the database: good";
const CORRUPT_VALUE: &[u8] = b"a value that is unique in the database: evil";
const PERIODIC_CHECK: &[&str] = &["--corrupt-check-time=500ms"];
const COMPACTION_CHECK: &[&str] = &[
    "--feature-gates=CompactHashCheck=true",
    "--compact-hash-check-time=500ms",
];

/// Replaces the value in the database of a stopped member.
fn corrupt(cluster: &Cluster, n: usize) {
    let path = cluster.data_dir(n).join("member/snap/db");
    let mut database = std::fs::read(&path).unwrap();
    let mut replaced = 0;
    for start in 0..=database.len() - VALUE.len() {
        if database[start..].starts_with(VALUE) {
            database[start..start + VALUE.len()].copy_from_slice(CORRUPT_VALUE);
            replaced += 1;
        }
    }
    assert!(replaced > 0, "{} does not contain the value", path.display());
    std::fs::write(&path, database).unwrap();
}

/// Corrupts member 2 while member 0 is the leader. The alarm must name member 2, and the cluster must reject writes.
async fn finds_corrupt_member(programs: [PathBuf; 3], flags: &[&str]) {
    let leader_is_etcd = programs[0] != quorate();
    let mut cluster = Cluster::new(programs);
    for n in 0..3 {
        cluster.start(n, flags);
    }
    cluster.move_leader(0).await;
    for n in 0..10 {
        let revision = cluster.put(n % 3, "key", b"another value").await.unwrap();
        if n == 4 {
            // No compaction deletes the only version of this key, so that every hash includes it.
            cluster.put(0, "corrupted", VALUE).await.unwrap();
            cluster.compact(revision).await.ok();
        }
    }
    let revision = cluster.put(0, "corrupted", VALUE).await.unwrap();
    cluster.compact(revision - 3).await.ok();
    // Several checks must not raise an alarm.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.alarms(0).await, vec![], "{}", cluster.log(0));
    let corrupt_id = cluster.status(2).await.header.unwrap().member_id;
    eventually("member 2 has applied all entries", async || {
        (cluster.status(2).await.raft_applied_index == cluster.status(0).await.raft_applied_index).then_some(())
    })
    .await;
    cluster.stop(2);
    corrupt(&cluster, 2);
    // Otherwise the member would find the damage itself, and refuse to start.
    let tolerant: &[&str] = if cluster.programs[2] == quorate() {
        &["--on-damage=report"]
    } else {
        &[]
    };
    cluster.start(2, &[flags, tolerant].concat());
    cluster.move_leader(0).await;
    cluster.status(2).await;
    let start = Instant::now();
    let found = eventually("the leader raises an alarm", async || {
        // The compaction check needs a new compaction. The write fails once the alarm is raised.
        if let Ok(revision) = cluster.put(0, "key", b"another value").await {
            cluster.compact(revision).await.ok();
            // At the revision of a compaction, a peer returns the hash of that compaction, which starts at an earlier
            // revision than the leader's. The periodic check ignores it, in etcd too.
            cluster.put(0, "key", b"another value").await.ok();
        }
        // Leaves time for a check, because etcd only compares the latest compactions.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        let mut alarms = cluster.alarms(1).await;
        // While a member has not finished a compaction, etcd first raises an alarm without a member (0).
        alarms.retain(|alarm| !leader_is_etcd || alarm.member_id != 0);
        Some(alarms).filter(|alarms| !alarms.is_empty())
    })
    .await;
    println!("{flags:?}: found after {:?}", start.elapsed());
    let expected = AlarmMember {
        member_id: corrupt_id,
        alarm: AlarmType::Corrupt.into(),
    };
    assert_eq!(found, vec![expected], "{}", cluster.log(0));
    let error = cluster.put(0, "key", b"rejected").await.unwrap_err();
    assert_eq!(error.message(), "etcdserver: corrupt cluster");
    if cluster.programs[2] == quorate() {
        let request = RangeRequest {
            key: "corrupted".into(),
            ..RangeRequest::default()
        };
        eventually("the corrupt member rejects reads", async || {
            let error = KvClient::new(cluster.channel(2)).range(request.clone()).await.err()?;
            (error.code() == tonic::Code::DataLoss).then_some(())
        })
        .await;
    }
}

/// Member 2 misses 60 compactions, while member 0 leads and makes both checks.
async fn missed_compactions_raise_no_alarm(programs: [PathBuf; 3]) {
    let flags = [PERIODIC_CHECK, COMPACTION_CHECK].concat();
    let mut cluster = Cluster::new(programs);
    (0..3).for_each(|n| cluster.start(n, &flags));
    cluster.put(2, "kept", VALUE).await.unwrap();
    cluster.move_leader(0).await;
    cluster.stop(2);
    for n in 0..60 {
        let revision = cluster.put(0, &format!("key{}", n % 7), VALUE).await.unwrap();
        cluster.put(0, "key", VALUE).await.unwrap();
        cluster.compact(revision).await.unwrap();
    }

    cluster.start(2, &flags);
    cluster.put(2, "key", VALUE).await.unwrap();
    for check in ["finished compaction hash check", "finished peer corruption check"] {
        let checks = || cluster.log(0).matches(check).count();
        let before = checks();
        eventually(check, async || (checks() >= before + 3).then_some(())).await;
    }
    assert_eq!(cluster.alarms(0).await, [], "{}", cluster.log(0));

    // The next compaction has a hash again.
    let successes = || {
        cluster
            .log(0)
            .matches("successfully checked hash on whole cluster")
            .count()
    };
    let (before, revision) = (successes(), cluster.put(0, "key", VALUE).await.unwrap());
    cluster.compact(revision).await.unwrap();
    eventually("all hashes are equal", async || (successes() > before).then_some(())).await;
    assert_eq!(cluster.alarms(0).await, [], "{}", cluster.log(0));
}

#[tokio::test]
async fn checks_accept_a_member_that_has_missed_compactions() {
    missed_compactions_raise_no_alarm([quorate(), quorate(), quorate()]).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcds_checks_accept_a_member_that_has_missed_compactions() {
    missed_compactions_raise_no_alarm([tool("etcd"), quorate(), quorate()]).await;
}

#[tokio::test]
async fn periodic_check_finds_a_modified_record() {
    finds_corrupt_member([quorate(), quorate(), quorate()], PERIODIC_CHECK).await;
}

#[tokio::test]
async fn compaction_check_finds_a_modified_record() {
    finds_corrupt_member([quorate(), quorate(), quorate()], COMPACTION_CHECK).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcds_periodic_check_finds_a_modified_record() {
    finds_corrupt_member([tool("etcd"), quorate(), quorate()], PERIODIC_CHECK).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcds_compaction_check_finds_a_modified_record() {
    finds_corrupt_member([tool("etcd"), quorate(), quorate()], COMPACTION_CHECK).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn periodic_check_finds_etcd() {
    finds_corrupt_member([quorate(), quorate(), tool("etcd")], PERIODIC_CHECK).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn compaction_check_finds_etcd() {
    finds_corrupt_member([quorate(), quorate(), tool("etcd")], COMPACTION_CHECK).await;
}
