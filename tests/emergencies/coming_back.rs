//! A lost cluster that is created again: at its own site or another, with its data or without.

use super::{LocalCluster, object};
use quorate::api::status::ClusterPhase;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;

const REBUILD: &str = "bootstrap: {restore: {backupRef: {name: policy}, optional: true}}";

fn manifest(store: &Path, cluster: &str, policy: &str) -> String {
    let destination = format!("destination: {{directory: {{path: {}}}}}", store.display());
    let policy = format!("clusterRef: {{name: db}}, schedule: '0 3 29 2 *', {destination}, {policy}");
    object(
        "EtcdCluster",
        "db",
        &format!("replicas: 1, tls: {{insecure: true}}, {cluster}"),
    ) + &object("EtcdBackup", "policy", &policy)
}

impl LocalCluster {
    /// Returns the revision of the write.
    fn put(&self, value: &str) -> i64 {
        let response: Value = serde_json::from_str(&self.client(&["put", "key", value, "-w", "json"])).unwrap();
        response["header"]["revision"].as_i64().unwrap()
    }

    fn value(&self) -> String {
        self.client(&["get", "key", "--print-value-only"]).trim().to_owned()
    }

    fn back_up(&self, name: &str) {
        self.wait_for_output("status", "policy");
        let (succeeded, output) = self.run(&format!("backup db --name {name}"));
        assert!(succeeded, "{output}");
    }

    /// Leaves only the manifest and the store, and starts again in the same directory.
    fn lose(&mut self) {
        self.kill_operator();
        assert!(self.run("local down").0);
        std::fs::remove_dir_all(self.root()).unwrap();
        self.start_operator();
    }

    fn wait_until_blocked(&self, text: &str) -> String {
        let message = |status: &quorate::api::status::EtcdClusterStatus| status.plan.clone()?.blocked_by;
        let status = self.wait_until(text, |status| message(status).is_some_and(|why| why.contains(text)));
        assert!(status.members.is_empty(), "{status:?}");
        message(&status).unwrap()
    }

    fn wait_until_running(&self) {
        self.wait_until("the cluster runs", |status| {
            status.phase() == Some(ClusterPhase::Running)
        });
    }
}

#[test]
fn line_for_an_empty_start_does_not_discard_later_data() {
    let store = tempfile::tempdir().unwrap();
    let mut cluster = LocalCluster::start(&manifest(store.path(), "", ""));
    cluster.put("experiment");
    cluster.back_up("first");
    cluster.lose();

    let advice = cluster.wait_until_blocked("To start empty");
    let (_, line) = advice.split_once("To start empty, set ").unwrap();
    cluster.write_manifest(&manifest(store.path(), line, ""));
    cluster.wait_until_running();
    assert_eq!(cluster.value(), "");
    cluster.put("precious");
    cluster.back_up("second");
    cluster.lose();

    assert!(!cluster.wait_until_blocked("To start empty").contains(line));
}

#[test]
fn second_site_waits_for_an_approval_while_the_first_archives() {
    let store = tempfile::tempdir().unwrap();
    let archive = "continuous: {interval: 1s}";
    let first = LocalCluster::start(&manifest(store.path(), REBUILD, archive));
    first.put("first");
    first.wait_for_output("status db", "restorable: ");

    let mut second = LocalCluster::new();
    second.write_manifest(&manifest(store.path(), REBUILD, archive));
    second.start_operator();
    second.wait_until_blocked("may still run");
    let hash = second
        .wait_until("a plan", |status| status.recovery.is_some())
        .recovery
        .unwrap()
        .hash;

    let revision = first.put("later");
    second.wait_until_blocked("Its archive has grown");
    let explanation = second.wait_for_output("explain db", &format!("up to revision {revision}"));
    assert!(explanation.contains("a prefix of its own"), "{explanation}");

    drop(first);
    let approved = format!("{REBUILD}, recovery: {{acknowledge: '{hash}'}}");
    second.write_manifest(&manifest(store.path(), &approved, archive));
    second.wait_until_running();
    assert_eq!(second.value(), "later");
}

#[test]
fn waiting_site_leaves_the_archive_alone() {
    let store = tempfile::tempdir().unwrap();
    let manifest = manifest(store.path(), REBUILD, "continuous: {interval: 1s}");
    let first = LocalCluster::start(&manifest);
    first.wait_for_output("status db", "restorable: ");
    let revision = first.put("first");
    first.wait_for_output("status db", &format!("archived up to revision {revision}"));
    drop(first);

    // A recorder deletes a segment that another one contains, as after a merge.
    let first_entry = |directory: &Path| std::fs::read_dir(directory).unwrap().next().unwrap().unwrap().path();
    let timeline = first_entry(&store.path().join("db/policy.archive"));
    let names = || {
        let entries = std::fs::read_dir(&timeline).unwrap().flatten();
        BTreeSet::from_iter(entries.map(|entry| entry.file_name().to_string_lossy().into_owned()))
    };
    let whole = names()
        .iter()
        .find_map(|name| archive::Segment::parse(name).filter(|found| found.from < found.to));
    let whole = whole.unwrap();
    let part = archive::Segment {
        last: whole.after,
        to: whole.from,
        ..whole
    };
    std::fs::write(timeline.join(part.name()), "").unwrap();
    let before = names();

    let mut second = LocalCluster::new();
    second.write_manifest(&manifest);
    second.start_operator();
    second.wait_for_output("status db", "restorable: ");
    // Its maintenance follows the listing within a second, and nothing reports that it has done nothing.
    std::thread::sleep(std::time::Duration::from_secs(3));
    assert_eq!(names(), before);
}

#[test]
fn second_rebuild_starts_above_a_first_that_has_stored_nothing() {
    let store = tempfile::tempdir().unwrap();
    let mut cluster = LocalCluster::start(&manifest(store.path(), "", ""));
    cluster.put("original");
    cluster.back_up("only");

    cluster.write_manifest(&manifest(store.path(), REBUILD, "suspend: true"));
    let mut revisions = Vec::new();
    for _ in 0..2 {
        // The margin grows more slowly as the backup ages, so the test makes it older instead of waiting.
        let path = store.path().join("db/only.db.zst.manifest.json");
        let mut stored = quorate::backup::Manifest::parse(&std::fs::read(&path).unwrap()).unwrap();
        stored.taken_at -= jiff::SignedDuration::from_mins(1);
        std::fs::write(path, serde_json::to_vec(&stored).unwrap()).unwrap();

        cluster.lose();
        cluster.wait_until_running();
        assert_eq!(cluster.value(), "original");
        revisions.push(cluster.put("rebuilt"));
    }
    let recovery = quorate::planner::resolver::REVISION_MARGIN;
    assert!(revisions[1] > revisions[0] + recovery, "{revisions:?}");
}

#[test]
fn doctor_names_the_backups_from_before_a_rebuild_that_retention_would_have_deleted() {
    let (store, retention) = (tempfile::tempdir().unwrap(), "retention: {keepLast: 1}");
    let mut cluster = LocalCluster::start(&manifest(store.path(), REBUILD, retention));
    for name in ["mine", "policy-202601010000", "policy-202601020000"] {
        cluster.put(name);
        cluster.back_up(name);
    }
    cluster.lose();
    cluster.wait_until_running();
    let (succeeded, output) = cluster.run("doctor --unexpired-backups");
    assert!(!succeeded && output.contains("no verified one of its own"), "{output}");

    cluster.back_up("own");
    let uri = format!("file://{}/db/policy-202601010000.db.zst", store.path().display());
    let listed = cluster.run("doctor --unexpired-backups");
    assert_eq!(listed, (true, format!("{uri}.manifest.json\n{uri}\n")));
    cluster.wait_for_output("doctor", "old backups expire: 1 backups");
}
