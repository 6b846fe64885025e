//! The commands that read backups, with and without their cluster.

use super::{LocalCluster, object};
use serde_json::Value;
use test_support::{output_text, run, try_run};

const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
const OTHER_KEY: &str = "fedcba9876543210fedcba9876543210";
const ROOT_PASSWORD: &str = "ends with a newline\n";
const APP_PASSWORD: &str = "of-the-application";

fn secret(name: &str, entries: &str) -> String {
    format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: {name}}}\nstringData: {{{entries}}}\n---\n")
}

/// `destination` has further fields of the policy's destination, each followed by a comma.
fn with_backup(spec: &str, destination: &str, others: &str) -> LocalCluster {
    let policy = format!(
        "clusterRef: {{name: db}}, schedule: '0 3 29 2 *', destination: {{{destination} directory: {{path: backups}}}}"
    );
    let manifest =
        object("EtcdCluster", "db", &format!("replicas: 1, {spec}")) + &object("EtcdBackup", "policy", &policy);
    let cluster = LocalCluster::start(&(manifest + others));
    cluster.client(&["put", "/app/key", "old"]);
    cluster.wait_for_output("status", "policy");
    cluster
}

fn back_up(cluster: &LocalCluster, name: &str) {
    let (succeeded, output) = cluster.run(&format!("backup db --name {name}"));
    assert!(succeeded, "{output}");
}

#[test]
fn an_encrypted_cluster_with_passwords_comes_back_from_its_backups() {
    let spec = "tls: {client: {clientCertAuth: false}}, auth: {enabled: true, rootPasswordSecretRef: {name: s, key: root}}, \
                clients: [{name: app, password: {secretRef: {name: s, key: app}}, permissions: [{prefix: /app/}]}]";
    let key = secret("backup-key", &format!("key: {KEY}"));
    let passwords = secret("s", &format!("root: {ROOT_PASSWORD:?}, app: {APP_PASSWORD}"));
    let mut old = with_backup(spec, "encryptionSecretRef: {name: backup-key},", &(passwords + &key));
    // This also shows that client.env has the whole password.
    test_support::wait_for("authentication", || old.client(&["auth", "status"]).contains("true"));
    back_up(&old, "first");
    back_up(&old, "second");
    old.kill_operator();

    std::fs::write(old.path().join("key"), format!("{KEY}\n")).unwrap();
    std::fs::write(old.path().join("other"), OTHER_KEY).unwrap();
    for line in [
        "restore --manifest --source backups",
        "download --source backups -O got.db",
        "download --source backups -O got.db --encryption-key other",
        "get /app/key --source backups",
    ] {
        let error = try_run(&mut old.command(line), "").unwrap_err();
        assert_eq!(error.matches("--encryption-key").count(), 1, "{line}: {error}");
        assert!(!error.contains("Secret"), "{line}: {error}");
    }
    let keys = "--encryption-key other --encryption-key key";
    assert!(run(&mut old.command(&format!("get /app/key --source backups {keys}"))).contains("old"));
    let listed = output_text(&old.command("backups backups --encryption-key other").output().unwrap());
    assert!(listed.contains("which no --encryption-key names"), "{listed}");

    let line = "restore --manifest --source backups --encryption-key key --into db --dir none";
    let output = old.command(line).output().unwrap();
    let printed = output_text(&output);
    for text in [
        "users with a password: app, root",
        "Secret backup-key must exist",
        "CA is new",
        "no backup policy",
    ] {
        assert!(output.status.success() && printed.contains(text), "{text}: {printed}");
    }
    assert!(
        [KEY, APP_PASSWORD, ROOT_PASSWORD]
            .iter()
            .all(|secret| !printed.contains(secret))
    );
    let manifest = String::from_utf8(output.stdout).unwrap();
    let spec = serde_yaml::from_str::<Value>(&manifest).unwrap()["spec"].take();
    assert!(spec["auth"].is_null() && spec["tls"].is_null(), "{manifest}");

    let new = LocalCluster::start(&(key + &manifest));
    for user in [format!("app:{APP_PASSWORD}"), format!("root:{ROOT_PASSWORD}")] {
        assert!(new.client(&["--user", &user, "get", "/app/key"]).contains("old"));
    }
    assert!(!new.etcdctl(&["get", "/app/key"]).0);
    new.wait_for_output("explain db", "keeps out the certificates");
    let examined = new.wait_for_output("doctor db", "keeps out the certificates");
    assert!(!examined.contains("no compaction is running"), "{examined}");
    new.wait_until("it is ready", |status| {
        status
            .conditions
            .iter()
            .any(|condition| condition.kind == "Ready" && condition.is_true())
    });
}

#[test]
fn arguments_that_cannot_be_checked_stop_only_undelete() {
    let cluster = with_backup("tls: {insecure: true}", "", "");
    back_up(&cluster, "first");
    let saved = cluster.path().join("saved.db");
    cluster.client(&["snapshot", "save", saved.to_str().unwrap()]);
    cluster.client(&["put", "/app/key", "present"]);
    let status = cluster.wait_until("an id", |status| status.cluster_id.is_some());
    let id = status.cluster_id.unwrap();

    let first = "--source backups/db/first.db.zst";
    for (line, succeeds, text) in [
        (
            format!("download --source saved.db --cluster-id {id} -O a.db"),
            true,
            "is not checked",
        ),
        (
            format!("get /app/key --source saved.db --cluster-id {id}"),
            true,
            "is not checked",
        ),
        (
            format!("download --source backups --artifact db/first.db.zst --cluster-id {id} -O b.db"),
            true,
            "wrote",
        ),
        (
            format!("get /app/key {first} --cluster-id 1"),
            false,
            "is a backup of cluster",
        ),
        (format!("download {first} --cluster-id 1 -O c.db"), false, "cluster"),
        (
            format!("undelete --prefix /app/ --at latest --yes --source saved.db --cluster-id {id} --dir data"),
            false,
            "its cluster is unknown",
        ),
        ("get /app/key --stored --dir data".to_owned(), true, "present"),
        ("get /app/key --stored --at 3 --dir data".to_owned(), true, "present"),
        (
            "restore db --in-place --dir data".to_owned(),
            false,
            "--backup first: taken at",
        ),
    ] {
        let output = cluster.command(&line).output().unwrap();
        let printed = output_text(&output);
        assert!(
            output.status.success() == succeeds && printed.contains(text),
            "{line}: {printed}"
        );
    }
}

#[test]
fn retained_data_that_is_in_the_way_of_a_restore_is_named() {
    let mut cluster = with_backup("tls: {insecure: true}", "", "");
    assert!(cluster.run("local delete db").1.contains("move that directory away"));
    cluster.kill_operator();

    let spec = "replicas: 1, tls: {insecure: true}, bootstrap: {restore: {source: {directory: {path: backups}}}}";
    cluster.write_manifest(&object("EtcdCluster", "db", spec));
    cluster.start_operator();
    let directory = cluster.cluster().canonicalize().unwrap();
    cluster.wait_for_log(&format!("move {} to another place", directory.display()));
    assert!(cluster.client(&["get", "/app/key"]).contains("old"));
}
