//! `etcdutl snapshot restore` on the database of a killed member, whose last writes are only in its log.
//!
//! Invariant: members that are restored from one file have the same data. A single member also gets the entries of the
//! log beside it.

use std::fs;
use std::path::{Path, PathBuf};

use disk::RealDisk;
use replica::state_machine::{Config, StateMachine};
use test_support::Identity;

use super::run::{Member, names, our_etcdutl};
use super::workload::{History, Workload};
use crate::fixture::process::quorate;

const TWO_MEMBERS: &[&str] = &["--initial-cluster=default=http://localhost:2380,other=http://localhost:2381"];

/// Returns the database and the last acknowledged revision.
async fn killed_member(dir: &Path, name: &str) -> (PathBuf, i64) {
    let data_dir = dir.join(name);
    let flags = ["--backend-batch-interval=1h"];
    let member = Member::start(&quorate(), &Identity::new(name), &data_dir, &flags).await;
    let mut workload = Workload::new(member.channel.clone(), History::default());
    workload.run(30).await;
    workload.compact(workload.history.revision()).await;

    // The file is put back, in case the member commits once more before it is killed.
    let database = data_dir.join("member/snap/db");
    let compacted = fs::read(&database).unwrap();
    workload.put(super::put("last", b"only in the log")).await;
    drop(member);
    fs::write(&database, compacted).unwrap();
    (database, workload.history.revision())
}

/// Returns the restored revision and the log of the command, or only the log if it fails.
fn restore(database: &Path, flags: &[&str]) -> Result<(i64, String), String> {
    let dir = tempfile::tempdir().unwrap();
    let before = fs::read(database).unwrap();
    let mut command = our_etcdutl();
    command.args(["snapshot", "restore", "--skip-hash-check", "--data-dir"]);
    let output = command.arg(dir.path()).arg(database).args(flags).output().unwrap();
    let log = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(fs::read(database).unwrap() == before);
    if !output.status.success() {
        assert!(names(dir.path()).is_empty());
        return Err(log);
    }
    let machine = StateMachine::open(RealDisk, &dir.path().join("member/snap/db"), Config::default()).unwrap();
    Ok((machine.store().current_revision(), log))
}

fn status_warnings(file: &Path) -> String {
    let output = our_etcdutl().args(["snapshot", "status"]).arg(file).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Runs the command that a message names in `dir`, and returns its snapshot.
fn follow_remedy(message: &str, dir: &Path) -> PathBuf {
    let command = message.split('`').nth(1).expect(message);
    test_support::run(our_etcdutl().args(command.split(' ').skip(1)).current_dir(dir));
    dir.join("snapshot.db")
}

#[tokio::test]
async fn includes_the_committed_entries_of_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (database, acknowledged) = killed_member(dir.path(), "m").await;
    let (revision, log) = restore(&database, &[]).unwrap();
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
        let (revision, log) = restore(&copy, &[]).unwrap();
        assert!(revision <= acknowledged);
        assert!(log.contains("the last seconds may be missing"), "{log}");
    }
}

#[tokio::test]
async fn several_members_need_one_snapshot_with_the_entries_of_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (database, acknowledged) = killed_member(dir.path(), "m").await;
    assert!(status_warnings(&database).contains("committed entries of the log"));
    let refusal = restore(&database, TWO_MEMBERS).unwrap_err();

    let snapshot = follow_remedy(&refusal, dir.path());
    assert_eq!(status_warnings(&snapshot), "");
    assert_eq!(restore(&snapshot, TWO_MEMBERS).unwrap().0, acknowledged);
}

#[tokio::test]
async fn several_members_accept_a_database_that_has_its_whole_log() {
    let dir = tempfile::tempdir().unwrap();
    let (database, acknowledged) = killed_member(dir.path(), "m").await;
    ctl::snapshot::replay_log(&database, Some(&database)).unwrap();
    assert_eq!(status_warnings(&database), "");
    assert_eq!(restore(&database, TWO_MEMBERS).unwrap().0, acknowledged);
}

#[tokio::test]
async fn warning_names_the_command_for_a_separate_log() {
    let dir = tempfile::tempdir().unwrap();
    let (database, acknowledged) = killed_member(dir.path(), "m").await;
    fs::rename(dir.path().join("m/member/wal"), dir.path().join("WAL-DIR")).unwrap();
    let (_, warning) = restore(&database, &[]).unwrap();
    let snapshot = follow_remedy(&warning, dir.path());
    assert_eq!(restore(&snapshot, &[]).unwrap().0, acknowledged);
}
