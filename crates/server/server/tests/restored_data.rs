//! A member that starts from other data than the majority gets a snapshot. Without a majority, the CORRUPT alarm is
//! raised.
//!
//! Invariant: such a member gets the snapshot before it serves, and never replaces the majority's data.

use std::path::{Path, PathBuf};

use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{AlarmType, RangeRequest};
use test_support::{eventually, initial_cluster, tool};

use crate::fixture::cluster::{Cluster, restore_member};
use crate::fixture::process::quorate;

/// What clients do while only the first two members run.
#[derive(Debug, Clone, Copy)]
enum Meanwhile {
    Nothing,
    Write,
    /// At the current revision.
    Compact,
    Restart,
    /// At first only one member runs again, so it needs the third for a quorum.
    RestartOne,
}

/// Creates a database in which a key has had these values.
async fn snapshot(dir: &Path, name: &str, values: &[&str]) -> PathBuf {
    let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
    let alone = initial_cluster([&cluster.members[0]]);
    cluster.start(0, &[&format!("--initial-cluster={alone}")]);
    for value in values {
        cluster.put(0, "key", value.as_bytes()).await.unwrap();
    }
    cluster.stop(0);

    let file = dir.join(name);
    std::fs::copy(cluster.data_dir(0).join("member/snap/db"), &file).unwrap();
    file
}

/// A member without a file stays empty.
fn prepare(programs: [PathBuf; 3], files: [Option<&PathBuf>; 3]) -> Cluster {
    let cluster = Cluster::new(programs);
    for (n, file) in files.into_iter().enumerate() {
        if let Some(file) = file {
            restore_member(&cluster.members, n, &cluster.data_dir(n), file);
        }
    }
    cluster
}

/// Starts two members from one file, and later the third from another.
async fn restore(first_two: &PathBuf, third: Option<&PathBuf>, meanwhile: Meanwhile) -> Cluster {
    let files = [Some(first_two), Some(first_two), third];
    let mut cluster = prepare([quorate(), quorate(), quorate()], files);
    cluster.start(0, &[]);
    cluster.start(1, &[]);
    let revision = cluster.status(0).await.header.unwrap().revision;
    match meanwhile {
        Meanwhile::Nothing => {}
        Meanwhile::Write => drop(cluster.put(0, "new", b"value").await.unwrap()),
        Meanwhile::Compact => cluster.compact(revision).await.unwrap(),
        Meanwhile::Restart | Meanwhile::RestartOne => {
            cluster.put(0, "new", b"value").await.unwrap();
            cluster.stop(1);
            cluster.stop(0);
            cluster.start(0, &[]);
            if matches!(meanwhile, Meanwhile::Restart) {
                cluster.start(1, &[]);
            }
        }
    }
    let elections = |cluster: &Cluster| cluster.log(0).matches("elected leader").count();
    let before = elections(&cluster);
    cluster.start(2, &[]);

    // Restored data is replaced only once the leader knows that no voter runs etcd.
    if matches!(meanwhile, Meanwhile::RestartOne) && third.is_some() {
        let has_leader = async || (elections(&cluster) > before).then_some(());
        eventually("the first member leads", has_leader).await;
        assert!(!has_received_snapshot(&cluster, 2));
        cluster.start(1, &[]);
    }
    cluster
}

/// The value in the first response of a member, which needs no quorum for it.
async fn first_value(cluster: &Cluster, n: usize) -> Option<String> {
    let request = RangeRequest {
        key: "key".into(),
        serializable: true,
        ..RangeRequest::default()
    };
    let response = eventually("the member serves", async || {
        KvClient::new(cluster.channel(n)).range(request.clone()).await.ok()
    })
    .await;
    let kv = response.into_inner().kvs.pop()?;
    Some(String::from_utf8(kv.value.to_vec()).unwrap())
}

fn has_received_snapshot(cluster: &Cluster, n: usize) -> bool {
    cluster.log(n).contains("receiving database snapshot")
}

#[tokio::test]
async fn one_snapshot_raises_no_alarm_after_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let file = snapshot(dir.path(), "db", &["a", "b", "c"]).await;
    let cluster = restore(&file, Some(&file), Meanwhile::Compact).await;

    for n in 0..3 {
        eventually("the member has compared its data with both peers", async || {
            assert_eq!(cluster.alarms(0).await, [], "{}", cluster.log(n));
            (cluster.log(n).matches("a peer has the same restored data").count() >= 2).then_some(())
        })
        .await;
    }
    cluster.put(2, "new", b"value").await.unwrap();
    assert!((0..3).all(|n| !has_received_snapshot(&cluster, n)));
}

#[tokio::test]
async fn late_member_with_other_data_gets_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let (older, newer, forked) = tokio::join!(
        snapshot(dir.path(), "older", &["a", "b"]),
        snapshot(dir.path(), "newer", &["a", "b", "c"]),
        snapshot(dir.path(), "forked", &["a", "b", "x"]),
    );

    for (first_two, third, value) in [
        (&older, Some(&newer), "b"),
        (&newer, Some(&older), "c"),
        (&newer, Some(&forked), "c"),
        (&newer, None, "c"),
    ] {
        let is_repaired = async |meanwhile| {
            let cluster = restore(first_two, third, meanwhile).await;
            let found = first_value(&cluster, 2).await;
            assert_eq!(found.as_deref(), Some(value), "{third:?} after {meanwhile:?}");
            cluster.put(2, "last", b"value").await.unwrap();
            assert_eq!(cluster.alarms(0).await, []);
        };
        tokio::join!(is_repaired(Meanwhile::Nothing), is_repaired(Meanwhile::Write));
        tokio::join!(is_repaired(Meanwhile::Restart), is_repaired(Meanwhile::RestartOne));
    }
}

#[tokio::test]
async fn first_member_with_other_data_waits_for_the_majority() {
    let dir = tempfile::tempdir().unwrap();
    let (older, newer) = tokio::join!(
        snapshot(dir.path(), "older", &["a"]),
        snapshot(dir.path(), "newer", &["a", "b"]),
    );

    for first in [None, Some(&older)] {
        let mut cluster = prepare([quorate(), quorate(), quorate()], [first, Some(&newer), Some(&newer)]);
        cluster.start(0, &[]);
        // This member leaves the first campaign to the one with other data.
        cluster.start(1, &["--election-timeout=5000", "--initial-election-tick-advance=false"]);
        eventually("the second member reports the difference", async || {
            cluster
                .log(1)
                .contains("a peer has started from other data")
                .then_some(())
        })
        .await;

        cluster.start(2, &[]);
        for n in 0..3 {
            assert_eq!(first_value(&cluster, n).await.as_deref(), Some("b"));
            assert_eq!(has_received_snapshot(&cluster, n), n == 0);
        }
        cluster.put(0, "new", b"value").await.unwrap();
    }
}

#[tokio::test]
async fn three_different_snapshots_raise_an_alarm_and_replace_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, c) = tokio::join!(
        snapshot(dir.path(), "a", &["a"]),
        snapshot(dir.path(), "b", &["b"]),
        snapshot(dir.path(), "c", &["c"]),
    );
    let mut cluster = prepare([quorate(), quorate(), quorate()], [Some(&a), Some(&b), Some(&c)]);
    (0..3).for_each(|n| cluster.start(n, &[]));

    let alarm = eventually("an alarm is raised", async || cluster.alarms(0).await.pop()).await;
    assert_eq!(alarm.alarm(), AlarmType::Corrupt);
    for n in 0..3 {
        cluster.status(n).await;
        assert!(!has_received_snapshot(&cluster, n));
    }
}

#[tokio::test]
async fn restored_and_empty_halves_raise_an_alarm() {
    let dir = tempfile::tempdir().unwrap();
    let file = snapshot(dir.path(), "db", &["a", "b"]).await;
    // Each of the two leads once, because the other one does not campaign in time.
    for follower in 0..2 {
        let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
        restore_member(&cluster.members[..2], 0, &cluster.data_dir(0), &file);
        let both = format!("--initial-cluster={}", initial_cluster(&cluster.members[..2]));
        let patient = [
            "--election-timeout=30000",
            "--initial-election-tick-advance=false",
            &both,
        ];
        cluster.start(follower, &patient);
        cluster.start(1 - follower, &[&both]);

        for n in 0..2 {
            let alarm = eventually("an alarm is raised", async || cluster.alarms(n).await.pop()).await;
            assert_eq!(alarm.alarm(), AlarmType::Corrupt);
        }
        cluster.put(0, "new", b"value").await.unwrap_err();
    }
}

async fn alarm_names(cluster: &Cluster, n: usize) {
    let id = cluster.status(n).await.header.unwrap().member_id;
    eventually("CORRUPT names the member", async || {
        let mut alarms = cluster.alarms(n).await.into_iter();
        alarms.find(|alarm| (alarm.alarm(), alarm.member_id) == (AlarmType::Corrupt, id))
    })
    .await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn empty_member_notices_that_etcd_was_restored() {
    let dir = tempfile::tempdir().unwrap();
    let file = snapshot(dir.path(), "db", &["a"]).await;
    let programs = [tool("etcd"), tool("etcd"), quorate()];
    let mut cluster = prepare(programs, [Some(&file), Some(&file), None]);
    cluster.start(0, &[]);
    cluster.start(1, &[]);
    cluster.put(0, "new", b"value").await.unwrap();

    cluster.start(2, &[]);
    alarm_names(&cluster, 2).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn leader_that_only_etcd_has_elected_replaces_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let file = snapshot(dir.path(), "db", &["a"]).await;
    let mut cluster = prepare([quorate(), tool("etcd"), quorate()], [None, Some(&file), Some(&file)]);
    cluster.start(0, &[]);
    cluster.start(1, &[]);
    cluster.move_leader(0).await;

    cluster.start(2, &[]);
    alarm_names(&cluster, 0).await;
    assert_eq!(first_value(&cluster, 2).await.as_deref(), Some("a"));
}
