//! Members that were restored separately raise the CORRUPT alarm if their snapshots differ, and only then.

use std::path::{Path, PathBuf};

use proto::etcdserverpb::AlarmType;
use test_support::{eventually, initial_cluster};

use crate::fixture::cluster::{Cluster, restore_member};
use crate::fixture::process::quorate;

/// What clients do while only the first two members run.
#[derive(Debug, Clone, Copy)]
enum Meanwhile {
    Nothing,
    Write,
    /// At the current revision.
    Compact,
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

/// Starts two members from one file, and later the third from another.
async fn restore(first_two: &Path, third: &Path, meanwhile: Meanwhile) -> Cluster {
    let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
    for (n, file) in [first_two, first_two, third].into_iter().enumerate() {
        restore_member(&cluster.members, n, &cluster.data_dir(n), file);
    }

    cluster.start(0, &[]);
    cluster.start(1, &[]);
    let revision = cluster.status(0).await.header.unwrap().revision;
    match meanwhile {
        Meanwhile::Nothing => {}
        Meanwhile::Write => drop(cluster.put(0, "new", b"value").await.unwrap()),
        Meanwhile::Compact => cluster.compact(revision).await.unwrap(),
    }
    cluster.start(2, &[]);
    cluster
}

#[tokio::test]
async fn one_snapshot_raises_no_alarm_after_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let file = snapshot(dir.path(), "db", &["a", "b", "c"]).await;
    let cluster = restore(&file, &file, Meanwhile::Compact).await;

    for n in 0..3 {
        eventually("the member has compared its data with both peers", async || {
            assert_eq!(cluster.alarms(0).await, [], "{}", cluster.log(n));
            (cluster.log(n).matches("a peer has the same restored data").count() >= 2).then_some(())
        })
        .await;
    }
    cluster.put(2, "new", b"value").await.unwrap();
}

#[tokio::test]
async fn different_snapshots_raise_an_alarm_for_the_minority() {
    let dir = tempfile::tempdir().unwrap();
    let (older, newer, forked) = tokio::join!(
        snapshot(dir.path(), "older", &["a", "b"]),
        snapshot(dir.path(), "newer", &["a", "b", "c"]),
        snapshot(dir.path(), "forked", &["a", "b", "x"]),
    );

    for (first_two, third) in [(&older, &newer), (&newer, &older), (&newer, &forked)] {
        let raises_alarm = async |meanwhile| {
            let cluster = restore(first_two, third, meanwhile).await;
            let what = format!("{third:?} raises an alarm after {meanwhile:?}");
            let alarm = eventually(&what, async || cluster.alarms(0).await.pop()).await;
            let third_id = cluster.status(2).await.header.unwrap().member_id;
            assert_eq!((alarm.alarm(), alarm.member_id), (AlarmType::Corrupt, third_id));
        };
        tokio::join!(
            raises_alarm(Meanwhile::Nothing),
            raises_alarm(Meanwhile::Write),
            raises_alarm(Meanwhile::Compact),
        );
    }
}
