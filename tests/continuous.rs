//! Continuous backups on the local platform, with real members: restores, faults, history and undelete.
//!
//! `QUORATE_RESTORES` sets how many random revisions are restored and compared with the live hash.
//!
//! Invariant: a replay has the HashKV that the cluster had at that revision, and a window in the status can be
//! replayed.

use etcd_client::{Client, Compare, CompareOp, DeleteOptions, GetOptions, PutOptions, Txn, TxnOp};
use nix::fcntl::{AT_FDCWD, RenameFlags};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use test_support::{eventually, tool};

const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");
const DESTINATION: &str = "{directory: {path: backups}, encryptionSecretRef: {name: seal}}";
const KEY: &str = "0123456789abcdef0123456789abcdef";

fn object(kind: &str, name: &str, spec: &str) -> String {
    format!("apiVersion: quorate.dev/v1alpha1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n---\n")
}

fn manifest(fields: &str) -> String {
    let policy = format!(
        "clusterRef: {{name: db}}, schedule: '0 3 29 2 *', continuous: {{interval: 1s}}, destination: {DESTINATION}"
    );
    object("EtcdCluster", "db", &format!("tls: {{insecure: true}}, {fields}"))
        + &object("EtcdBackup", "policy", &policy)
        + &format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: seal}}\nstringData: {{key: {KEY}}}\n---\n")
}

fn now() -> String {
    jiff::Timestamp::now().to_string()
}

fn segments(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in std::fs::read_dir(directory)
        .unwrap()
        .flatten()
        .map(|entry| entry.path())
    {
        if path.is_dir() {
            found.extend(segments(&path))
        } else {
            found.extend(Some(path).filter(|path| path.extension().is_some_and(|end| end == "seg")))
        }
    }
    found
}

/// Runs `quorate backups`, which must succeed.
fn list_backups(store: &Path, format: &str) -> String {
    test_support::run(Command::new(QUORATE).args(["backups", "-o", format]).arg(store))
}

crate::local_cluster::define!();

impl LocalCluster {
    async fn recording(fields: &str, server: Option<PathBuf>) -> LocalCluster {
        let mut cluster = LocalCluster::new();
        cluster.server = server;
        cluster.write_manifest(&manifest(fields));
        std::fs::create_dir_all(cluster.path("secrets/seal")).unwrap();
        std::fs::write(cluster.path("secrets/seal/key"), KEY).unwrap();
        cluster.start_operator();
        cluster.wait_for_archive(1).await;
        cluster
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Runs upstream's etcdutl if the members are upstream's, and ours otherwise.
    fn etcdutl(&self, arguments: &[&str]) -> String {
        match self.server {
            Some(_) => test_support::run(Command::new(tool("etcdutl")).args(arguments)),
            None => test_support::run(Command::new(QUORATE).arg("etcdutl").args(arguments)),
        }
    }

    /// The status of the policy.
    fn status(&self) -> Value {
        let text = std::fs::read(self.cluster().join("backups/policy.json")).unwrap_or_default();
        serde_json::from_slice::<Value>(&text).unwrap_or_default()["status"].take()
    }

    fn cluster_status(&self) -> Value {
        serde_yaml::from_slice(&std::fs::read(self.cluster().join("status.yaml")).unwrap()).unwrap()
    }

    async fn wait_for_status(&self, text: &str) {
        eventually(text, async || self.status().to_string().contains(text).then_some(())).await;
    }

    /// Waits until the revision can be restored. Returns a time at which the cluster had it, if nothing is written meanwhile.
    async fn wait_for_archive(&self, revision: i64) -> String {
        let start = jiff::Timestamp::now();
        let attempt = async || {
            let status = self.status();
            let window = status["archive"]["windows"].as_array()?.last()?;
            let is_current = window["lastRevision"].as_i64()? >= revision && window["revisionsOnly"].is_null();
            let end: jiff::Timestamp = window["to"].as_str()?.parse().ok()?;
            (is_current && end > start && status.to_string().contains("\"Recording\"")).then(|| end.to_string())
        };
        eventually(&format!("revision {revision} is archived"), attempt).await
    }

    fn kubectl(&self, line: &str) -> (bool, String) {
        self.quorate(&[&line.split(' ').collect::<Vec<_>>()[..], &["--dir"]].concat())
    }

    /// Runs a command, which must succeed and print the texts.
    fn expect(&self, line: &str, texts: &[&str]) -> String {
        let (succeeded, output) = self.kubectl(line);
        assert!(
            succeeded && texts.iter().all(|text| output.contains(text)),
            "{line}: {output}\n{}",
            self.log()
        );
        output
    }

    async fn client_of(&self, name: &str) -> Option<Client> {
        let env = std::fs::read_to_string(self.root().join(name).join("client.env")).ok()?;
        let endpoints = env
            .lines()
            .find_map(|line| line.strip_prefix("export ETCDCTL_ENDPOINTS="))?;
        Client::connect(endpoints.split(',').collect::<Vec<_>>(), None)
            .await
            .ok()
    }

    /// Returns the revision of the write.
    async fn put(&self, key: &str, value: &str) -> i64 {
        let attempt = async || {
            Some(
                self.client_of("db")
                    .await?
                    .put(key, value, None)
                    .await
                    .ok()?
                    .header()?
                    .revision(),
            )
        };
        eventually(key, attempt).await
    }

    async fn wait_for_value(&self, cluster: &str, key: &str, value: &str) {
        let attempt = async || {
            let response = self.client_of(cluster).await?.get(key, None).await.ok()?;
            (response.kvs().first()?.value() == value.as_bytes()).then_some(())
        };
        eventually(&format!("{key} of {cluster} is {value}"), attempt).await;
    }

    /// Runs `quorate restore`. Returns the hash, the revision and the compaction of the result, or the error.
    fn restore(&self, at: &str) -> Result<(u64, i64, i64), String> {
        let source = serde_json::to_string(&serde_yaml::from_str::<Value>(DESTINATION).unwrap()).unwrap();
        let mut command = Command::new(QUORATE);
        command.args([
            "download",
            "--source",
            &source,
            "--secrets",
            "secrets",
            "--output-file",
            "restored.db",
            "--at",
            at,
        ]);
        let output = command.current_dir(self.directory.path()).output().unwrap();
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        // Upstream's hashkv writes to the file.
        std::fs::copy(self.path("restored.db"), self.path("hashed.db")).unwrap();
        let printed = self.etcdutl(&["hashkv", self.path("hashed.db").to_str().unwrap(), "-w", "json"]);
        let hash: Value = serde_json::from_str(&printed).unwrap();
        let number = |name: &str| hash[name].as_i64().unwrap();
        Ok((
            number("hash").unsigned_abs(),
            number("hashRevision"),
            number("compactRevision"),
        ))
    }

    fn restored_revision(&self, at: &str) -> i64 {
        self.restore(at)
            .unwrap_or_else(|error| panic!("{at}: {error}\n{}", self.status()))
            .1
    }
}

async fn random_request(client: &mut Client, random: &mut StdRng) -> Result<(), etcd_client::Error> {
    let mut key = || format!("/k/{}/{}", random.random_range(0..8), random.random_range(0..8));
    let (a, b, c) = (key(), key(), key());
    let value: Vec<u8> = (0..random.random_range(0..200)).map(|_| random.random()).collect();
    let put = |key: &str| TxnOp::put(key, value.clone(), None);
    match random.random_range(0..20) {
        0 => drop(client.delete(&a[..5], Some(DeleteOptions::new().with_prefix())).await?),
        1 | 2 => drop(client.delete(a, None).await?),
        3..7 => {
            let inner = Txn::new()
                .when([Compare::version(b.as_str(), CompareOp::Equal, 0)])
                .and_then([put(&format!("{b}/n"))]);
            client
                .txn(Txn::new().and_then([
                    put(&a),
                    TxnOp::txn(inner),
                    TxnOp::delete(format!("{c}/m"), None),
                    put(&format!("{c}/t")),
                ]))
                .await?;
        }
        choice @ 7..10 => {
            let lease = client.lease_grant(if choice == 7 { 2 } else { 600 }, None).await?.id();
            client.put(a, value, Some(PutOptions::new().with_lease(lease))).await?;
            if choice == 8 {
                client.lease_revoke(lease).await?;
            }
        }
        _ => drop(client.put(a, value, None).await?),
    }
    Ok(())
}

async fn restores_have_the_live_hash(server: Option<PathBuf>) {
    let restores: usize = std::env::var("QUORATE_RESTORES")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(8);
    let cluster = LocalCluster::recording("replicas: 3", server).await;
    let (mut random, mut samples, mut compacted) = (StdRng::seed_from_u64(30), Vec::new(), 1);
    for round in 0..4 {
        let mut client = eventually("a client", async || cluster.client_of("db").await).await;
        for _ in 0..150 {
            // A request may fail while the leader changes.
            let _ = random_request(&mut client, &mut random).await;
        }
        if round == 1 {
            // One revision that is larger than a request, and than a fragment of a watch response.
            for number in 0..40 {
                cluster
                    .put(&format!("/large/{number}/{}", "x".repeat(60_000)), "")
                    .await;
            }
            let _ = client.delete("/large/", Some(DeleteOptions::new().with_prefix())).await;
        }
        let head = cluster.put("/round", &round.to_string()).await;
        let next = head - random.random_range(0..20);
        for revision in (0..restores / 4).map(|_| random.random_range(compacted + 1..next)) {
            let hash = async || cluster.client_of("db").await?.hash_kv(revision).await.ok();
            let hash = eventually("the live hash", hash).await;
            samples.push((u64::from(hash.hash()), revision, hash.compact_version()));
        }
        cluster.wait_for_archive(head).await;
        let compact = async || match cluster.client_of("db").await?.compact(next, None).await {
            Err(error) if !error.to_string().contains("has been compacted") => None,
            _ => Some(()),
        };
        eventually("a compaction", compact).await;
        compacted = next;
        cluster.wait_for_archive(head).await;
        let status = cluster.cluster_status();
        let follower = status["members"]
            .as_array()
            .unwrap()
            .iter()
            .find(|member| member["leader"] != true)
            .unwrap();
        cluster.expect(
            &format!("move-leader db --member {}", follower["name"].as_str().unwrap()),
            &[],
        );
    }
    for sample in &samples {
        assert_eq!(
            cluster.restore(&sample.1.to_string()),
            Ok(*sample),
            "{}",
            cluster.status()
        );
    }
    println!("{} restores had the live hash", samples.len());
    let (file, data) = (cluster.path("restored.db"), cluster.path("data-dir"));
    cluster.etcdutl(&[
        "snapshot",
        "restore",
        file.to_str().unwrap(),
        "--data-dir",
        data.to_str().unwrap(),
    ]);
    cluster.expect("backup db", &[]);
    // An idle recorder lists the store only every five minutes, and would find the new snapshot too late.
    cluster.put("/round", "done").await;
    cluster.wait_for_status("provenRevision").await;
}

#[tokio::test]
async fn restores_have_the_live_hash_of_our_server() {
    restores_have_the_live_hash(None).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn restores_have_the_live_hash_of_upstream_etcd() {
    restores_have_the_live_hash(Some(tool("etcd"))).await;
}

#[tokio::test]
async fn windows_stay_true_when_recorder_store_or_segments_fail() {
    let mut cluster = LocalCluster::recording("replicas: 1", None).await;
    let first = cluster.put("a", "1").await;
    cluster.wait_for_archive(first).await;

    // Writes while the recorder is down have no times.
    cluster.kill_operator();
    let unseen = cluster.put("a", "2").await;
    let unknown = now();
    tokio::time::sleep(Duration::from_secs(6)).await;
    cluster.start_operator();
    cluster.wait_for_archive(unseen).await;
    assert_eq!(cluster.restored_revision(&unseen.to_string()), unseen);
    let refusal = cluster.restore(&unknown).unwrap_err();
    assert!(
        refusal.contains("the recorder was behind") && refusal.contains("Nearest targets"),
        "{refusal}"
    );

    // No segment follows a time at which the cluster is idle.
    assert_eq!(cluster.restored_revision(&now()), unseen);

    // The store is down.
    let (store, away) = (cluster.path("backups/db"), cluster.path("away"));
    let exchange = || nix::fcntl::renameat2(AT_FDCWD, &store, AT_FDCWD, &away, RenameFlags::RENAME_EXCHANGE).unwrap();
    std::fs::write(&away, "").unwrap();
    exchange();
    let spooled = cluster.put("a", "3").await;
    cluster.wait_for_status("StoreUnreachable").await;
    assert_eq!(cluster.status()["archive"]["revision"], unseen);
    exchange();
    cluster.wait_for_archive(spooled).await;

    // A segment is damaged: nothing behind it is restored, until the recorder has taken a snapshot.
    let damaged = cluster.put("a", "4").await;
    cluster.wait_for_archive(damaged).await;
    let after = cluster.put("a", "5").await;
    cluster.wait_for_archive(after).await;
    cluster.kill_operator();
    for path in segments(&cluster.path("backups")) {
        let segment = archive::Segment::parse(path.file_name().unwrap().to_str().unwrap()).unwrap();
        if segment.after < damaged && damaged <= segment.last {
            std::fs::write(path, vec![0; segment.bytes as usize]).unwrap();
        }
    }
    for target in [after.to_string(), "latest".to_owned()] {
        let refusal = cluster.restore(&target).unwrap_err();
        assert!(refusal.contains("is damaged"), "{refusal}");
    }
    cluster.start_operator();
    let repaired = cluster.put("a", "6").await;
    let is_restorable = async || cluster.restore("latest").ok().filter(|restored| restored.1 == repaired);
    eventually("the recorder repairs the chain", is_restorable).await;

    // A compaction overtakes the recorder.
    cluster.kill_operator();
    let lost = cluster.put("a", "7").await;
    let head = cluster.put("a", "8").await;
    cluster
        .client_of("db")
        .await
        .unwrap()
        .compact(head, None)
        .await
        .unwrap();
    cluster.start_operator();
    cluster.wait_for_archive(head).await;
    cluster.expect("status db", &["gap: ", "the history was compacted", "restorable: "]);
    let refusal = cluster.restore(&lost.to_string()).unwrap_err();
    assert!(
        refusal.contains("in a gap") && refusal.contains(&format!("(revision {head})")),
        "{refusal}"
    );
}

#[tokio::test]
async fn backlog_survives_a_restart_and_an_edit_while_the_store_is_down() {
    let mut cluster = LocalCluster::recording("replicas: 1", None).await;
    let (store, away) = (cluster.path("backups/db"), cluster.path("away"));
    let exchange = || nix::fcntl::renameat2(AT_FDCWD, &store, AT_FDCWD, &away, RenameFlags::RENAME_EXCHANGE).unwrap();
    std::fs::write(&away, "").unwrap();
    exchange();

    // After the compaction, only the backlog has the first write of each round.
    let write_and_compact = async |cluster: &LocalCluster| {
        let (first, last) = (cluster.put("a", "1").await, cluster.put("a", "2").await);
        let is_waiting = async || {
            let files = segments(&cluster.cluster().join("spool"));
            let names = files
                .iter()
                .filter_map(|path| path.file_name()?.to_str()?.split_once('_'));
            let mut waiting = names.filter_map(|(_, name)| archive::Segment::parse(name));
            waiting.any(|segment| segment.last >= last).then_some(())
        };
        eventually("the writes are in the backlog", is_waiting).await;
        let mut client = cluster.client_of("db").await.unwrap();
        client.compact(last, None).await.unwrap();
        first
    };
    let mut revisions = vec![write_and_compact(&cluster).await];
    cluster.kill_operator();
    cluster.start_operator();
    revisions.push(write_and_compact(&cluster).await);
    // The next recorder deletes the files that it does not know.
    let marker = cluster.cluster().join("spool/recorder-policy/marker");
    std::fs::write(&marker, "").unwrap();
    cluster.write_manifest(&manifest("replicas: 1").replace("interval: 1s", "interval: 2s"));
    eventually("the recorder is replaced", async || (!marker.exists()).then_some(())).await;
    revisions.push(write_and_compact(&cluster).await);

    exchange();
    cluster.wait_for_archive(cluster.put("a", "3").await).await;
    for revision in revisions {
        assert_eq!(cluster.restored_revision(&revision.to_string()), revision);
    }
    let is_sealed = |path: &PathBuf| !path.to_str().unwrap().contains("_plain_");
    assert!(segments(&store).iter().all(is_sealed));
}

#[tokio::test]
async fn cluster_returns_to_a_time_and_survives_the_loss_of_all_data() {
    let fields = "replicas: 1, recovery: {fromBackup: Automatic}";
    let cluster = LocalCluster::recording(fields, None).await;
    let mut client = cluster.client_of("db").await.unwrap();
    client.role_add("reader").await.unwrap();
    cluster.wait_for_status("users or roles have changed").await;
    let lease = client.lease_grant(777, None).await.unwrap().id();
    client
        .put("leased", "", Some(PutOptions::new().with_lease(lease)))
        .await
        .unwrap();
    cluster.put("a", "old").await;
    let good = cluster.put("a", "good").await;
    // The first wait ends when the snapshot with the role exists, so the second one returns a later time.
    cluster.wait_for_archive(good).await;
    let time = cluster.wait_for_archive(good).await;
    // This snapshot has the revision of that time, but other roles.
    client.role_add("later").await.unwrap();
    cluster.expect("backup db --name later", &[]);
    cluster.wait_for_archive(cluster.put("a", "bad").await).await;

    let restore = format!(
        "replicas: 1, tls: {{insecure: true}}, bootstrap: {{restore: {{backupRef: {{name: policy}}, target: {{time: '{time}'}}}}}}"
    );
    cluster.write_manifest(&(manifest(fields) + &object("EtcdCluster", "copy", &restore)));
    cluster.wait_for_value("copy", "a", "good").await;
    let mut copy = cluster.client_of("copy").await.unwrap();
    let keys = copy
        .get("", Some(GetOptions::new().with_all_keys()))
        .await
        .unwrap()
        .take_kvs();
    assert_eq!(
        (keys[0].version(), keys[0].mod_revision(), keys[1].lease()),
        (2, good, lease)
    );
    assert_eq!(copy.lease_time_to_live(lease, None).await.unwrap().granted_ttl(), 777);
    assert_eq!(copy.role_list().await.unwrap().roles(), ["reader"]);

    // The JSON describes the snapshot, while the manifest names the policy.
    let plan = cluster.expect(&format!("restore db --manifest --at {time} -o json"), &[]);
    let plan = &plan[plan.find('{').unwrap()..=plan.rfind('}').unwrap()];
    let plan: Value = serde_json::from_str(plan).unwrap();
    assert!(plan["backup"].as_str().unwrap().starts_with("policy-"), "{plan}");
    assert!(
        plan["verified"].is_string() && plan["sizeBytes"].as_i64() > Some(0),
        "{plan}"
    );
    let restore = &plan["manifest"]["spec"]["bootstrap"]["restore"];
    assert_eq!(restore["backupRef"]["name"], "policy");

    cluster.expect(&format!("restore db --in-place --yes --at {time}"), &["replayed up to"]);
    cluster.wait_for_value("db", "a", "good").await;
    let roles = cluster.client_of("db").await.unwrap().role_list().await.unwrap();
    assert_eq!(roles.roles(), ["reader"]);
    cluster.wait_for_archive(cluster.put("a", "new timeline").await).await;
    cluster.wait_for_status("the cluster was restored").await;

    cluster.wait_for_archive(cluster.put("a", "last").await).await;
    let status: Value = serde_json::from_str(&cluster.expect("status db -o json", &[])).unwrap();
    for pid in status[0]["processes"]["members"].as_object().unwrap().values() {
        let pid = nix::unistd::Pid::from_raw(pid.as_i64().unwrap() as i32);
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    }
    std::fs::rename(cluster.cluster().join("members"), cluster.path("lost")).unwrap();
    eventually("a recovery", async || {
        cluster
            .log()
            .contains("and replay the archive up to revision")
            .then_some(())
    })
    .await;
    cluster.wait_for_value("db", "a", "last").await;
}

#[tokio::test]
async fn optional_restore_starts_empty_once_and_then_brings_the_data_back() {
    let mut cluster = LocalCluster::new();
    let fields = "replicas: 1, bootstrap: {restore: {backupRef: {name: policy}, optional: true}}";
    cluster.write_manifest(&manifest(fields));
    let store = cluster.path("backups");
    let missing = test_support::try_run(Command::new(QUORATE).arg("backups").arg(&store), "");
    assert!(missing.unwrap_err().contains("cannot read"));
    let empty = tempfile::tempdir().unwrap();
    assert!(list_backups(empty.path(), "table").contains("holds nothing"));

    // A store that cannot be read is not an empty store.
    std::os::unix::fs::symlink(&store, &store).unwrap();
    cluster.start_operator();
    let is_waiting = async || cluster.kubectl("explain db").1.contains("symbolic links").then_some(());
    eventually("the status names the cause", is_waiting).await;
    assert_eq!(cluster.cluster_status()["clusterID"], Value::Null);
    std::fs::remove_file(&store).unwrap();

    cluster.wait_for_archive(1).await;
    assert_eq!(cluster.cluster_status()["restored"], Value::Null);
    let first = cluster.put("a", "first").await;
    assert_eq!(first, 2, "an empty start needs no revision bump");
    let good = cluster.put("a", "good").await;
    cluster.wait_for_archive(cluster.put("a", "bad").await).await;
    cluster.expect(&format!("restore db --in-place --yes --at {good}"), &[]);
    cluster.wait_for_value("db", "a", "good").await;
    let last = cluster.put("b", "last").await;
    cluster.wait_for_archive(last).await;

    // Only the store and the manifests are left.
    cluster.kill_operator();
    assert!(cluster.quorate(&["local", "down", "--dir"]).0);
    std::fs::rename(cluster.root(), cluster.path("lost")).unwrap();
    cluster.start_operator();
    cluster.wait_for_value("db", "b", "last").await;
    cluster.wait_for_value("db", "a", "good").await;
    let newest = cluster.put("b", "rebuilt").await;
    assert!(newest > last + 1, "revision {newest} after {last}");
    cluster.wait_for_archive(newest).await;
    let restored = cluster.cluster_status()["restored"].take();
    assert_eq!(
        (&restored["revision"], &restored["warning"]),
        (&last.into(), &Value::Null)
    );

    let listed: Value = serde_json::from_str(&list_backups(&store, "json")).unwrap();
    let [lineage] = &listed["lineages"].as_array().unwrap()[..] else {
        panic!("expected one lineage: {listed}")
    };
    assert_eq!(lineage["latestRevision"], newest, "{listed}");
    let branches = lineage["branches"].as_array().unwrap();
    let parents = Vec::from_iter(branches.iter().map(|branch| branch["parentRevision"].as_i64()));
    assert_eq!(parents, [None, Some(good), Some(last)], "{listed}");
    for pair in branches.windows(2) {
        assert_eq!(pair[1]["parentClusterID"], pair[0]["clusterID"], "{listed}");
    }
    let table = list_backups(&store, "table");
    for text in [&format!("latest: revision {newest}"), "restorable: ", ", encrypted"] {
        assert!(table.contains(text), "{text} is missing: {table}");
    }

    // No EtcdBackup describes the snapshots from before the loss.
    cluster.expect(&format!("restore db --in-place --yes --at {first}"), &[]);
    cluster.wait_for_value("db", "a", "first").await;
}

#[tokio::test]
async fn commands_report_a_damaged_snapshot_and_a_missing_segment() {
    let cluster = LocalCluster::recording("replicas: 1", None).await;
    let first = cluster.put("a", "one").await;
    cluster.wait_for_archive(first).await;
    let older = segments(&cluster.path("backups"));
    cluster.expect("backup db --name manual", &[]);
    let second = cluster.put("a", "two").await;
    cluster.wait_for_archive(second).await;
    let mut newer = segments(&cluster.path("backups"));
    newer.retain(|segment| !older.contains(segment));
    cluster.wait_for_archive(cluster.put("a", "three").await).await;
    // On a slow machine, the recorder merges the segments while the next commands run.
    let around_gap: Vec<_> = segments(&cluster.path("backups"))
        .into_iter()
        .filter(|segment| !newer.contains(segment))
        .map(|segment| (std::fs::read(&segment).unwrap(), segment))
        .collect();

    let restore = format!("restore db --manifest --at {second}");
    cluster.expect(&restore, &["manual: checking", "/manual."]);
    let plan = cluster.expect("restore db --manifest --backup manual", &[]);
    let artifact = plan.lines().find_map(|line| line.strip_prefix("# stored in file://"));
    std::fs::write(artifact.unwrap(), "damaged").unwrap();
    let plan = cluster.expect(&restore, &["manual is not usable", "/policy-"]);
    assert!(!plan.contains("or --backup manual"), "{plan}");
    let (succeeded, output) = cluster.kubectl(&format!("{restore} --into Not_A_Name"));
    assert!(!succeeded && output.contains("--into Not_A_Name"), "{output}");

    let gap = format!("the archive has a gap after revision {first}");
    assert!(!cluster.expect("history db a --stored", &[]).contains("has a gap"));
    for segment in segments(&cluster.path("backups")) {
        std::fs::remove_file(segment).unwrap();
    }
    for (content, segment) in around_gap {
        std::fs::write(segment, content).unwrap();
    }
    cluster.expect("history db a --stored", &[&gap]);

    std::fs::remove_file(artifact.unwrap()).unwrap();
    let mut list = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
    let listed = list.arg("backups").arg(cluster.path("backups")).output().unwrap();
    let listed = String::from_utf8_lossy(&listed.stdout);
    let missing = Vec::from_iter(listed.lines().filter(|line| line.contains("MISSING")));
    assert!(matches!(missing[..], [line] if line.contains("/manual.")), "{listed}");
}

#[tokio::test]
async fn deleted_prefix_is_found_shown_and_restored() {
    let cluster = LocalCluster::recording("replicas: 1", None).await;
    let mut client = cluster.client_of("db").await.unwrap();
    for batch in 0..3 {
        let puts = (0..100).map(|number| TxnOp::put(format!("/app/{batch}/{number}"), "v", None));
        client.txn(Txn::new().and_then(puts.collect::<Vec<_>>())).await.unwrap();
    }
    let first = cluster.put("/app/config", "one").await;
    let before = cluster.put("/app/config", "two").await;
    cluster.expect(
        &format!("get db /app/config --at {first}"),
        &["one", "the live history"],
    );
    let time = cluster.wait_for_archive(before).await;
    client
        .delete("/app/", Some(DeleteOptions::new().with_prefix()))
        .await
        .unwrap();
    cluster.put("/app/0/0", "newer").await;
    let head = cluster.put("/other", "later").await;
    cluster.expect(
        "history db /app/config",
        &["created", "version 2", "deleted", "the live history"],
    );
    cluster.wait_for_archive(head).await;
    client.compact(head, None).await.unwrap();

    cluster.expect("history /app/config", &["created", "deleted", "the archive"]);
    cluster.expect(&format!("get db /app/config --at {time}"), &["two", "the archive"]);
    cluster.expect(
        &format!("diff db --prefix /app/ --from {first}"),
        &["+newer", "0 created, 1 changed, 300 deleted"],
    );
    assert_eq!(cluster.status()["archive"]["deletions"][0]["revisionBefore"], before);
    let (succeeded, output) = cluster.kubectl("undelete db --prefix /app/");
    assert!(
        !succeeded && output.contains("300 keys to restore") && output.contains("--yes"),
        "{output}"
    );
    // The first command stands for a run that was interrupted.
    cluster.expect("undelete db --prefix /app/1/ --yes", &["restored 100 keys"]);
    cluster.expect(
        "undelete db --prefix /app/ --yes",
        &["restored 200 keys", "1 that exist with another value"],
    );
    for (key, value) in [("/app/config", "two"), ("/app/0/0", "newer"), ("/other", "later")] {
        cluster.wait_for_value("db", key, value).await;
    }
    cluster.expect("undelete db --prefix /app/ --yes --overwrite", &["restored 1 keys"]);
    cluster.expect("undelete db --prefix /app/ --yes", &["nothing to restore"]);

    // A snapshot file needs no cluster.
    cluster.restored_revision(&before.to_string());
    let mut command = Command::new(QUORATE);
    command
        .args(["get", "/app/config", "--at", &first.to_string(), "--source"])
        .arg(cluster.path("restored.db"));
    assert_eq!(command.output().unwrap().stdout, b"one\n");
}
