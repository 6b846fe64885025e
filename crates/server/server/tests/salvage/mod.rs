//! `etcdutl salvage` on the directories of real members: particular cases here, and seeded damages in `seeded`.

mod directory;
mod restore;
mod run;
mod seeded;
mod workload;

use std::fs;
use std::path::Path;

use crate::fixture::process::quorate;
use directory::{Damage, Directory, PAGE};
use proto::etcdserverpb::PutRequest;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use run::{Member, Salvaged, names, our_etcdutl, salvage};
use test_support::Identity;
use workload::{History, Workload};

/// Runs a member in `data_dir`, and kills it.
async fn record_in(
    identity: &Identity,
    data_dir: &Path,
    history: History,
    work: impl AsyncFnOnce(&mut Workload),
) -> (Directory, History) {
    let member = Member::start(&quorate(), identity, data_dir, &[]).await;
    let mut workload = Workload::new(member.channel.clone(), history);
    work(&mut workload).await;
    drop(member);
    (Directory::read(data_dir), workload.history)
}

async fn record(work: impl AsyncFnOnce(&mut Workload)) -> (Directory, History) {
    let dir = tempfile::tempdir().unwrap();
    record_in(&Identity::new("m"), &dir.path().join("data"), History::default(), work).await
}

fn put(key: &'static str, value: &[u8]) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.to_vec().into(),
        ..PutRequest::default()
    }
}

#[tokio::test]
async fn flipped_bits_never_reach_the_result() {
    let (mut intact, history) = record(async |workload| {
        workload.run(60).await;
        workload.compact(workload.history.revision()).await;
    })
    .await;
    // Without its first entry, the log alone is not enough.
    intact.segment[64..128].fill(0);
    for seed in 0..20 {
        let mut directory = intact.clone();
        directory.damage(Damage::FlippedBit, &mut StdRng::seed_from_u64(seed));
        Salvaged::from(&directory, &history).unwrap();
    }
}

#[tokio::test]
async fn zeros_in_a_value_need_confirmation_by_a_checksum_or_the_log() {
    let (mut directory, history) = record(async |workload| {
        workload.put(put("zeros", &[0; 3 * PAGE])).await;
        workload.put(put("large", b"previous")).await;
        workload.put(put("large", &[b'L'; 3 * PAGE])).await;
        workload.compact(2).await;
    })
    .await;
    // Without its first entry, the log alone is not enough.
    directory.segment[64..128].fill(0);
    assert!(Salvaged::from(&directory, &history).unwrap().is_complete());

    for page in directory
        .database
        .chunks_mut(PAGE)
        .filter(|page| **page == [b'L'; PAGE])
    {
        page.fill(0);
    }
    let salvaged = Salvaged::from(&directory, &history).unwrap();
    assert_eq!(
        salvaged.keyspace.keys().collect::<Vec<_>>(),
        ["zeros"],
        "{}",
        salvaged.report
    );
    assert!(salvaged.warns("does not confirm: \"large\"."), "{}", salvaged.report);
    assert_eq!(salvaged.report["damagedKeys"], serde_json::json!(["large"]));
}

#[tokio::test]
async fn log_of_a_restored_member_is_not_the_whole_history() {
    let (directory, history) = record(async |workload| workload.run(30).await).await;
    let (salvaged, identity) = (Salvaged::from(&directory, &history).unwrap(), Identity::new("restored"));
    let data_dir = salvaged.restore(our_etcdutl(), &identity);
    // The older meta page still has the log index of the previous cluster.
    assert!(
        Salvaged::from(&Directory::read(&data_dir), &history)
            .unwrap()
            .is_complete()
    );
    let (mut directory, history) =
        record_in(&identity, &data_dir, history, async |workload| workload.run(30).await).await;
    assert!(Salvaged::from(&directory, &history).unwrap().is_complete());
    directory.database.clear();
    assert!(Salvaged::from(&directory, &history).is_none());
}

#[tokio::test]
async fn log_of_another_cluster_is_not_replayed() {
    let (directory, history) = record(async |workload| workload.run(70).await).await;
    let (other, _) = record(async |workload| workload.run(90).await).await;
    let segment = other.segment;
    let salvaged = Salvaged::from(&Directory { segment, ..directory }, &history).unwrap();
    assert!(salvaged.warns("another member"), "{}", salvaged.report);
    assert_eq!(salvaged.report["clusterId"], "");
}

#[tokio::test]
async fn entries_beyond_the_commit_index_are_not_replayed() {
    let (directory, history) = record(async |workload| {
        workload.run(10).await;
        workload.put_without_quorum(put("key", b"uncommitted")).await;
    })
    .await;
    let salvaged = Salvaged::from(&directory, &history).unwrap();
    assert!(salvaged.keyspace == history.live);
    // On a slow machine, the leader can step down before it appends the entry.
    let is_logged = directory.segment.windows(11).any(|window| window == b"uncommitted");
    assert_eq!(
        salvaged.warns("beyond the stored commit index"),
        is_logged,
        "{}",
        salvaged.report
    );
}

#[tokio::test]
async fn deleted_keys_do_not_return_from_free_pages() {
    let (mut directory, history) = record(async |workload| {
        workload.run(200).await;
        workload.compact(workload.history.revision()).await;
    })
    .await;
    directory.segment.clear();
    directory.database[..2 * PAGE].fill(0);
    let salvaged = Salvaged::from(&directory, &history).unwrap();
    assert!(salvaged.keyspace == history.live, "{}", salvaged.report);
    assert_eq!(salvaged.report["completeRevision"], 0);
}

async fn salvage_without_users() -> Salvaged {
    let (mut directory, history) = record(async |workload| {
        workload.enable_auth().await;
        workload.run(70).await;
    })
    .await;
    directory.segment.clear();
    let is_root = |page: &&mut [u8]| page.windows(9).any(|window| window == b"authUsers");
    directory
        .database
        .chunks_mut(PAGE)
        .filter(is_root)
        .for_each(|page| page.fill(0));
    Salvaged::from(&directory, &history).unwrap()
}

#[tokio::test]
async fn lost_users_are_reported() {
    let salvaged = salvage_without_users().await;
    for text in [
        "All users and roles are lost",
        "Authentication is disabled",
        "may have been deleted or overwritten",
    ] {
        assert!(salvaged.warns(text), "{text}: {}", salvaged.report);
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_serves_a_snapshot_whose_users_were_lost() {
    salvage_without_users().await.start_upstream().await;
}

/// Changed bytes in a value cannot be detected, so this only checks the exit code and that the snapshot is valid.
#[tokio::test]
async fn random_bytes_cause_no_crash() {
    let (intact, _) = record(async |workload| workload.run(70).await).await;
    for seed in 0..20 {
        let (mut directory, mut rng) = (intact.clone(), StdRng::seed_from_u64(seed));
        for data in [&mut directory.database, &mut directory.segment] {
            for _ in 0..1 << (seed % 8) {
                // Page headers and element tables are at the start of a page.
                let at = rng.random_range(0..data.len() / PAGE) * PAGE + rng.random_range(0..16 << (seed % 7));
                data[at] = rng.random();
            }
        }
        let dir = tempfile::tempdir().unwrap();
        let (data_dir, snapshot) = (dir.path().join("data"), dir.path().join("snapshot"));
        directory.write(&data_dir);
        let output = salvage(&data_dir, &snapshot, &["--allow-partial"]);
        if output.status.success() {
            ctl::snapshot::status(&snapshot, None).unwrap();
        } else {
            assert_eq!(
                (output.status.code(), snapshot.exists()),
                (Some(1), false),
                "seed {seed}: {output:?}"
            );
        }
    }
}

#[tokio::test]
async fn command_line_follows_the_contract() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let assert_exit = |data_dir: &str, file: &str, flags: &[&str], code: i32, text: &str| {
        let output = salvage(&path(data_dir), &path(file), flags);
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            output.status.code() == Some(code) && printed.contains(text),
            "{}: {printed}",
            output.status
        );
    };
    let (directory, _) = record_in(
        &Identity::new("m"),
        &path("running"),
        History::default(),
        async |workload| {
            workload.run(70).await;
            assert_exit("running", "none", &[], 1, "locked by another process");
        },
    )
    .await;
    directory.write(&path("data"));
    fs::rename(path("data/member/wal"), path("wal")).unwrap();
    let wal_dir = format!("--wal-dir={}", path("wal").display());
    let cluster_id = ctl::inspect::identity(&path("running")).unwrap().cluster_id;

    assert_exit("data", "partial", &[], 3, "Set --wal-dir");
    assert_exit("data", "allowed", &["--allow-partial"], 0, "PARTIAL");
    assert_exit(
        "data",
        "complete",
        &[&wal_dir],
        0,
        &format!("Cluster ID: {cluster_id}\n"),
    );
    fs::write(path("existing"), "kept").unwrap();
    assert_exit("data", "existing", &[&wal_dir], 1, "exists");
    assert_eq!(fs::read(path("existing")).unwrap(), b"kept");
    assert_exit("data", "data/inside", &[], 1, "must not change");
    assert_exit("missing", "none", &[], 1, "missing");
    assert_exit("wal", "none", &[], 1, "nothing usable");
    let expected = [
        "allowed",
        "complete",
        "data",
        "existing",
        "partial",
        "running",
        "running.log",
        "wal",
    ];
    assert_eq!(names(dir.path()), expected);
}
