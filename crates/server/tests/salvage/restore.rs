//! `etcdutl snapshot restore` on the database of a killed member, whose last writes are only in its log.

use std::fs;
use std::path::{Path, PathBuf};

use disk::RealDisk;
use replica::state_machine::{Config, StateMachine};
use test_support::Identity;

use super::run::{Member, our_etcdutl};
use super::workload::{History, Workload};
use crate::fixture::process::quorate;

/// Returns the database and the last acknowledged revision.
async fn killed_member(dir: &Path, name: &str) -> (PathBuf, i64) {
    let data_dir = dir.join(name);
    let flags = ["--backend-batch-interval=1h"];
    let member = Member::start(&quorate(), &Identity::new(name), &data_dir, &flags).await;
    let mut workload = Workload::new(member.channel.clone(), History::default());
    workload.run(30).await;
    workload.compact(workload.history.revision()).await;
    workload.put(super::put("last", b"only in the log")).await;
    drop(member);
    (data_dir.join("member/snap/db"), workload.history.revision())
}

/// Returns the restored revision and the log of the command.
fn restore(database: &Path) -> (i64, String) {
    let dir = tempfile::tempdir().unwrap();
    let before = fs::read(database).unwrap();
    let mut command = our_etcdutl();
    command.args(["snapshot", "restore", "--skip-hash-check", "--data-dir"]);
    let output = command.arg(dir.path()).arg(database).output().unwrap();
    let log = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{log}");
    assert!(fs::read(database).unwrap() == before);
    let machine = StateMachine::open(RealDisk, &dir.path().join("member/snap/db"), Config::default()).unwrap();
    (machine.store().current_revision(), log)
}

#[tokio::test]
async fn includes_the_committed_entries_of_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (database, acknowledged) = killed_member(dir.path(), "m").await;
    let (revision, log) = restore(&database);
    assert_eq!(revision, acknowledged);
    assert!(!log.contains("\twarn\t"), "{log}");
}

#[tokio::test]
async fn warns_without_the_members_own_log() {
    let dir = tempfile::tempdir().unwrap();
    let (database, acknowledged) = killed_member(dir.path(), "m").await;
    let (other, _) = killed_member(dir.path(), "other").await;
    for copy in [dir.path().join("copy"), other] {
        fs::copy(&database, &copy).unwrap();
        let (revision, log) = restore(&copy);
        assert!(revision <= acknowledged);
        assert!(log.contains("the last seconds may be missing"), "{log}");
    }
}
