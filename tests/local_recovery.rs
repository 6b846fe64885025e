//! Backups and recoveries on the local platform when one more thing is wrong, with a member of our own server.

use etcd_client::{Client, GetOptions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use test_support::eventually;

const DESTINATION: &str = "destination: {directory: {path: backups}}";

fn object(kind: &str, name: &str, spec: &str) -> String {
    format!("apiVersion: quorate.dev/v1alpha1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n---\n")
}

/// A cluster of one member with a backup policy. `fields` are further fields of its spec.
fn manifest(fields: &str) -> String {
    let cluster = format!("replicas: 1, tls: {{insecure: true}}, {fields}");
    let policy = format!("clusterRef: {{name: db}}, schedule: '0 3 29 2 *', {DESTINATION}");
    object("EtcdCluster", "db", &cluster) + &object("EtcdBackup", "policy", &policy)
}

crate::local_cluster::define!();

impl LocalCluster {
    fn start(manifest: &str) -> LocalCluster {
        let mut cluster = LocalCluster::new();
        cluster.write_manifest(manifest);
        cluster.start_operator();
        cluster
    }

    /// Runs a command, which must succeed.
    fn kubectl(&self, arguments: &[&str]) -> String {
        let (succeeded, output) = self.quorate(&[arguments, &["--dir"]].concat());
        assert!(succeeded, "{arguments:?}: {output}\n{}", self.log());
        output
    }

    /// Runs a command until it prints the text.
    async fn wait_for(&self, arguments: &[&str], text: &str) -> String {
        let attempt = async || {
            let (_, output) = self.quorate(&[arguments, &["--dir"]].concat());
            Some(output).filter(|output| output.contains(text))
        };
        eventually(text, attempt).await
    }

    fn endpoint(&self) -> Option<String> {
        let env = std::fs::read_to_string(self.cluster().join("client.env")).ok()?;
        let mut lines = env.lines();
        lines.find_map(|line| Some(line.strip_prefix("export ETCDCTL_ENDPOINTS=")?.to_owned()))
    }

    async fn client(&self) -> Option<Client> {
        Client::connect([self.endpoint()?], None).await.ok()
    }

    /// Returns the revision of the write.
    async fn put(&self, key: &str) -> i64 {
        let attempt = async || Some(self.client().await?.put(key, "", None).await.ok()?.header()?.revision());
        eventually(key, attempt).await
    }

    async fn wait_for_keys(&self, expected: &[&str]) {
        let attempt = async || {
            let all = GetOptions::new().with_all_keys();
            let response = self.client().await?.get("", Some(all)).await.ok()?;
            let keys = response.kvs().iter().map(etcd_client::KeyValue::key);
            keys.eq(expected.iter().map(|key| key.as_bytes())).then_some(())
        };
        eventually(&format!("the keys are {expected:?}"), attempt).await;
    }

    /// Returns the artifact.
    async fn back_up(&self, name: &str) -> PathBuf {
        self.wait_for(&["status"], "policy").await;
        self.kubectl(&["backup", "db", "--name", name]);
        self.directory.path().join(format!("backups/db/{name}.db.zst"))
    }

    /// Stops the operator and the member, and returns the member's data directory.
    fn stop(&mut self) -> PathBuf {
        self.kill_operator();
        assert!(self.quorate(&["local", "down", "--dir"]).0);
        let mut members = std::fs::read_dir(self.cluster().join("members")).expect("lists");
        members.next().expect("a member").expect("reads").path().join("data")
    }

    /// Approves the plan that contains the text.
    async fn approve(&self, text: &str) {
        let attempt = async || {
            let output = self.kubectl(&["explain", "db"]);
            let current = output.split("last events").next()?;
            let hash = current.split_once("--approve ")?.1.split_whitespace().next()?;
            current.contains(text).then(|| hash.to_owned())
        };
        let hash = eventually(text, attempt).await;
        // The command fails if the recovery does.
        self.quorate(&["recover", "db", "--approve", &hash, "--dir"]);
    }
}

fn overwrite(path: &std::path::Path, offset: u64, bytes: &[u8]) {
    let file = std::fs::OpenOptions::new().write(true).open(path).expect("opens");
    file.write_all_at(bytes, offset).expect("writes");
}

#[tokio::test(flavor = "multi_thread")]
async fn annotation_that_a_command_overrides_is_reported() {
    let manifest = object("EtcdCluster", "db", "replicas: 1, tls: {insecure: true}");
    let cluster = LocalCluster::start(&manifest);
    cluster.put("key").await;
    cluster.wait_for(&["status"], "Running").await;
    cluster.kubectl(&["handover", "--join"]);
    cluster.write_manifest(&manifest.replace("name: db", "name: db, annotations: {quorate.dev/handover: Cancel}"));
    cluster.wait_for_log("the annotation quorate.dev/handover of the manifest has no effect");
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_runs_validate_their_request_and_change_nothing() {
    let cluster = LocalCluster::start(&manifest("deletionPolicy: Delete"));
    cluster.put("old").await;
    cluster.back_up("first").await;
    cluster.put("new").await;
    let status =
        || serde_json::from_str::<serde_json::Value>(&cluster.kubectl(&["status", "-ojson"])).unwrap()[0].clone();
    let before = status();
    let member = before["status"]["members"][0]["name"].as_str().unwrap();
    let dry_run = |line: &str| cluster.quorate(&line.split(' ').chain(["--dry-run", "--dir"]).collect::<Vec<_>>());
    for line in [
        "defrag",
        "backup --name second",
        &format!("replace --member {member}"),
        &format!("move-leader --member {member}"),
        "handover --join",
        "restore --in-place --backup first --yes",
        "local delete db",
    ] {
        let (succeeded, output) = dry_run(line);
        assert!(succeeded && output.starts_with("db: would "), "{line}: {output}");
    }
    for line in [
        "backup --name first",
        "backup --name a/b",
        "replace --member other",
        "recover --approve 0",
        "handover --leave",
        "local delete other",
    ] {
        let (succeeded, output) = dry_run(line);
        assert!(!succeeded, "{line}: {output}");
    }

    // The operator would have started any request by the end of this backup.
    cluster.back_up("second").await;
    cluster.wait_for_keys(&["new", "old"]).await;
    let after = status();
    for field in [
        "/status/clusterID",
        "/status/members/0/name",
        "/status/members/1/name",
        "/status/lastDefrag",
        "/status/migration",
        "/status/recovery",
    ] {
        assert_eq!(before.pointer(field), after.pointer(field), "{field}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_runs_fail_when_the_real_run_would() {
    let mut cluster = LocalCluster::start(&manifest(""));
    cluster.put("old").await;
    cluster.back_up("first").await;
    let assert_refused = |cluster: &LocalCluster, line: &str, cause: &str| {
        for mode in ["--dry-run", "--timeout=60"] {
            let (succeeded, output) = cluster.quorate(&line.split(' ').chain([mode, "--dir"]).collect::<Vec<_>>());
            assert!(!succeeded && output.contains(cause), "{line} {mode}: {output}");
        }
    };
    cluster.kubectl(&["handover", "--join"]);
    assert_refused(&cluster, "restore --in-place --backup first --yes", "handed over");

    cluster.stop();
    assert_refused(&cluster, "backup", "no operator manages");
    let explained = cluster.kubectl(&["explain"]);
    assert!(explained.starts_with("operator: not running"), "{explained}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_in_place_keeps_the_endpoint_and_can_be_undone() {
    let cluster = LocalCluster::start(&manifest("options: {quotaBackendBytes: 1Gi}"));
    cluster.put("old").await;
    let artifact = cluster.back_up("first").await;
    assert_eq!(artifact.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let (revision, endpoint) = (cluster.put("new").await, cluster.endpoint());

    let plan = cluster.kubectl(&["restore", "--manifest", "db", "--into", "copy"]);
    for kept in ["insecure: true", "quotaBackendBytes: 1Gi", "0 3 29 2 *"] {
        assert!(plan.contains(kept), "{kept} is missing: {plan}");
    }
    let (succeeded, output) = cluster.quorate(&["restore", "--manifest", "db", "--into", "db", "--dir"]);
    assert!(!succeeded && output.contains("--in-place"), "{output}");

    cluster.kubectl(&["restore", "db", "--backup", "first", "--in-place", "--yes"]);
    cluster.wait_for_keys(&["old"]).await;
    assert_eq!(cluster.endpoint(), endpoint);
    assert!(cluster.put("later").await > revision);

    let status = cluster.wait_for(&["status"], "db-before-").await;
    let before = status.split_whitespace().find(|word| word.starts_with("db-before-"));
    // The revisions that the rollback has skipped are not lost writes.
    let plan = cluster.kubectl(&["restore", "--manifest", "--backup", "first"]);
    assert!(plan.contains("the number of later writes is unknown"), "{plan}");
    cluster.kubectl(&["restore", "db", "--backup", before.unwrap(), "--in-place", "--yes"]);
    cluster.wait_for_keys(&["new", "old"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_backup_leads_to_the_next_older_one() {
    let mut cluster = LocalCluster::start(&manifest(""));
    cluster.put("old").await;
    cluster.back_up("older").await;
    cluster.put("new").await;
    // Backups are ordered by seconds.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let newer = cluster.back_up("newer").await;
    std::fs::remove_dir_all(cluster.stop()).unwrap();
    overwrite(&newer, 100, b"XXXX");
    cluster.start_operator();
    cluster.approve("restore backup newer").await;
    cluster.approve("restore backup older").await;
    cluster.wait_for_keys(&["old"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_damaged_manifest_of_an_older_backup_is_skipped() {
    let cluster = LocalCluster::start(&manifest(""));
    let mut manifests = Vec::new();
    for name in ["older", "newer"] {
        cluster.put(name).await;
        let snapshot = cluster.back_up(name).await;
        manifests.push(PathBuf::from(format!("{}.manifest.json", snapshot.display())));
        // The times of a store have whole seconds.
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    let download_without = |manifest: &Path| {
        let intact = std::fs::read(manifest).unwrap();
        std::fs::write(manifest, "").unwrap();
        let directory = tempfile::tempdir().unwrap();
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.arg("download").arg("--source").arg(manifest.parent().unwrap());
        let output = command
            .arg("--output-file")
            .arg(directory.path().join("db"))
            .output()
            .unwrap();
        std::fs::write(manifest, intact).unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    let (succeeded, output) = download_without(&manifests[0]);
    assert!(succeeded && output.contains("lists that backup as older"), "{output}");
    let (succeeded, output) = download_without(&manifests[1]);
    assert!(!succeeded && output.contains("may be newer"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn salvage_returns_the_writes_after_the_last_backup() {
    let mut cluster = LocalCluster::start(&manifest(""));
    cluster.put("old").await;
    cluster.back_up("older").await;
    cluster.put("new").await;
    overwrite(&cluster.stop().join("member/snap/db"), 0, &[0; 8192]);
    cluster.start_operator();
    cluster.approve("salvage").await;
    cluster.wait_for_keys(&["new", "old"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_without_a_managed_cluster_run_or_say_why_not() {
    let cluster = LocalCluster::start(&manifest(""));
    cluster.put("key").await;
    let direct = format!("endpoints: ['{}'], {DESTINATION}", cluster.endpoint().unwrap());
    let typo = format!("clusterRef: {{name: bd}}, {DESTINATION}");
    let backups = object("EtcdBackup", "direct", &direct) + &object("EtcdBackup", "typo", &typo);
    cluster.write_manifest(&(manifest("") + &backups));
    cluster.wait_for(&["status"], "Completed").await;
    cluster.wait_for(&["status"], "no EtcdCluster \"bd\"").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_cluster_rejects_a_bootstrap_after_a_restart_and_can_be_deleted() {
    let mut cluster = LocalCluster::start(&manifest(""));
    cluster.put("old").await;
    cluster.back_up("first").await;
    cluster.stop();
    cluster.write_manifest(&manifest("bootstrap: {restore: {backupRef: {name: first}}}"));
    cluster.start_operator();
    cluster.wait_for(&["status"], "spec.bootstrap").await;
    cluster.wait_for_keys(&["old"]).await;

    assert!(cluster.quorate(&["local", "delete", "db", "--dir"]).0);
    let is_gone = async || (!cluster.cluster().join("status.yaml").exists()).then_some(());
    eventually("the status is deleted", is_gone).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn final_backup_has_every_write_that_was_acknowledged_during_the_deletion() {
    let cluster = LocalCluster::start(&manifest("deletionPolicy: SnapshotThenDelete"));
    let mut acknowledged = cluster.put("first").await;
    cluster.wait_for(&["status"], "policy").await;
    let mut client = cluster.client().await.unwrap();
    let is_deleted = tokio_util::sync::CancellationToken::new();
    let writing = is_deleted.clone();
    let writer = tokio::spawn(async move {
        while let Some(response) = writing.run_until_cancelled(client.put("key", "", None)).await {
            acknowledged = response.map_or(acknowledged, |response| response.header().unwrap().revision());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        acknowledged
    });

    assert!(cluster.quorate(&["local", "delete", "db", "--dir"]).0);
    let is_gone = async || (!cluster.cluster().join("status.yaml").exists()).then_some(());
    eventually("the status is deleted", is_gone).await;
    is_deleted.cancel();
    let acknowledged = writer.await.unwrap();

    let files = std::fs::read_dir(cluster.directory.path().join("backups/db")).unwrap();
    let manifests = files.filter_map(|file| {
        let text = std::fs::read(file.unwrap().path()).ok()?;
        serde_json::from_slice::<quorate::backup::Manifest>(&text).ok()
    });
    let stored = manifests.map(|manifest| manifest.revision).max();
    assert!(
        stored >= Some(acknowledged),
        "{stored:?} < {acknowledged}\n{}",
        cluster.log()
    );
}

#[tokio::test]
async fn only_member_falls_back_from_a_flag_that_the_server_rejects() {
    let cluster = LocalCluster::start(&manifest(""));
    cluster.put("before").await;
    cluster.wait_for(&["explain", "db"], "up to date").await;
    cluster.write_manifest(&manifest("extraArgs: {watch-progress-notify-interval: '5'}"));
    let explained = cluster
        .wait_for(
            &["explain", "db"],
            "blocked: the change of --watch-progress-notify-interval",
        )
        .await;
    assert!(!explained.contains("recovery.from"), "{explained}");
    cluster.put("during").await;
    cluster.write_manifest(&manifest("extraArgs: {watch-progress-notify-interval: 5s}"));
    cluster.wait_for(&["explain", "db"], "up to date").await;
    cluster.wait_for_keys(&["before", "during"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_from_the_volume_of_a_crashed_member_includes_its_log() {
    let mut old = LocalCluster::start(&manifest("extraArgs: {backend-batch-interval: 1h}"));
    old.put("first").await;
    old.wait_for(&["explain", "db"], "up to date").await;
    old.put("last").await;
    // A copy of the running member's files is what a crash leaves.
    let (crashed, members) = (tempfile::tempdir().unwrap(), old.cluster().join("members"));
    let member = std::fs::read_dir(members).unwrap().next().unwrap().unwrap().path();
    let mut copy = std::process::Command::new("cp");
    test_support::run(copy.arg("-R").arg(member.join("data/member")).arg(crashed.path()));
    old.stop();
    let restore = |file: &Path| {
        let source = format!("source: {{directory: {{path: '{}'}}}}", file.display());
        LocalCluster::start(&manifest(&format!(
            "bootstrap: {{restore: {{{source}, skipHashCheck: true}}}}"
        )))
    };
    let (database, copy) = (crashed.path().join("member/snap/db"), crashed.path().join("copy.db"));
    restore(&database).wait_for_keys(&["first", "last"]).await;

    std::fs::copy(&database, &copy).unwrap();
    let new = restore(&copy);
    let status = async || std::fs::read_to_string(new.cluster().join("status.yaml")).ok();
    let warns = async || status().await.filter(|status| status.contains("has no log beside it"));
    eventually("the status says that writes may be missing", warns).await;
}
