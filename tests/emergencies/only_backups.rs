//! The commands that read backups, with and without their cluster.

use super::{LocalCluster, object};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::process::Command;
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

/// The manifests that a command prints, and its advice.
fn print_manifests(cluster: &LocalCluster, arguments: &str) -> (String, String) {
    let output = cluster
        .command(&format!("restore --manifest {arguments} --dir none"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", output_text(&output));
    (
        String::from_utf8(output.stdout).unwrap(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

fn documents(text: &str) -> Vec<Value> {
    let documents = serde_yaml::Deserializer::from_str(text);
    documents
        .map(|document| Value::deserialize(document).unwrap())
        .collect()
}

/// Reads a key with the files that were published for a client.
fn get_as(cluster: &LocalCluster, client: &str, arguments: &[&str]) -> Result<String, String> {
    let status = cluster.wait_until("endpoints", |status| !status.endpoints.is_empty());
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["etcdctl", "--endpoints", &status.endpoints[0]]);
    for (flag, file) in [("--cacert", "ca.crt"), ("--cert", "tls.crt"), ("--key", "tls.key")] {
        command
            .arg(flag)
            .arg(cluster.cluster().join("clients").join(client).join(file));
    }
    let output = command.arg("get").args(arguments).output().unwrap();
    if output.status.success() {
        Ok(output_text(&output))
    } else {
        Err(output_text(&output))
    }
}

#[test]
fn cluster_and_policy_come_back_with_their_settings() {
    let spec = "auth: {enabled: true}, storage: {size: 1Gi}, options: {quotaBackendBytes: 64Mi, autoCompactionMode: 'off'}, \
                extraArgs: {max-txn-ops: '200'}, clients: [{name: app, permissions: [{prefix: /app/}]}, \
                {name: other, password: {}, permissions: [{prefix: /other/}]}]";
    let key = secret("backup-key", &format!("key: {KEY}"));
    let mut old = with_backup(spec, "encryptionSecretRef: {name: backup-key},", &key);
    test_support::wait_for("its user", || get_as(&old, "other", &["/other/key"]));
    back_up(&old, "first");
    old.kill_operator();

    std::fs::write(old.path().join("key"), KEY).unwrap();
    let (manifests, advice) = print_manifests(&old, "--source backups --encryption-key key --into db");
    for text in [
        "add them yourself: extraArgs\n",
        "generated password of root will be replaced",
        "generated password of other will be replaced",
        "kubectl patch etcdbackup policy ",
    ] {
        assert!(advice.contains(text), "{text}: {advice}");
    }
    let [mut cluster, policy] = <[Value; 2]>::try_from(documents(&manifests)).unwrap();
    let expected: quorate::api::EtcdClusterSpec = serde_yaml::from_str(&format!("{{replicas: 1, {spec}}}")).unwrap();
    let source = cluster["spec"]["bootstrap"].take()["restore"]["source"].take();
    cluster["spec"]["extraArgs"] = serde_json::json!({"max-txn-ops": "200"});
    assert_eq!(expected, serde_json::from_value(cluster["spec"].take()).unwrap());
    let policy = &policy["spec"];
    assert!(
        policy["suspend"] == true && policy["schedule"] == "0 3 29 2 *" && policy["destination"] == source,
        "{policy}"
    );

    let new = LocalCluster::start(&(key + &manifests));
    assert!(test_support::wait_for("its key", || get_as(&new, "app", &["/app/key"])).contains("old"));
    assert!(
        get_as(&new, "other", &["/app/key"])
            .unwrap_err()
            .contains("permission denied")
    );
}

#[test]
fn certificate_without_a_user_needs_authentication_in_the_data() {
    let mut cluster = LocalCluster::new();
    cluster.write_manifest(&object(
        "EtcdCluster",
        "db",
        "replicas: 1, clients: [{name: app, password: {required: true}}]",
    ));
    cluster.start_operator();
    cluster.wait_for_log("password.required needs authentication");
    assert!(!cluster.cluster().join("clients/app").exists());
}

#[test]
fn rebuild_clears_the_jumps_that_the_store_has_missed() {
    let mut old = with_backup("tls: {insecure: true}", "", "");
    back_up(&old, "first");
    run(Command::new("cp")
        .args(["-r", "backups", "stale"])
        .current_dir(old.path()));
    let write = |cluster: &LocalCluster| {
        let response: Value = serde_json::from_str(&cluster.client(&["put", "a", "b", "-w", "json"])).unwrap();
        response["header"]["revision"].as_i64().unwrap()
    };
    for _ in 0..2 {
        let (succeeded, output) = old.run("restore db --in-place --yes --no-backup --backup first");
        assert!(succeeded, "{output}");
    }
    let seen = write(&old);
    old.kill_operator();

    let new = LocalCluster::start(&print_manifests(&old, "db --source stale --into db").0);
    assert!(seen > 2 * quorate::planner::resolver::REVISION_MARGIN && write(&new) > seen);
}

/// The names of the files in the directory of `db` in the store.
fn stored_files(cluster: &LocalCluster) -> BTreeSet<String> {
    let files = std::fs::read_dir(cluster.path().join("backups/db")).unwrap();
    files
        .map(|file| file.unwrap().file_name().to_string_lossy().into_owned())
        .collect()
}

#[test]
fn drill_writes_to_the_store_only_once_its_policy_is_resumed() {
    let mut old = with_backup("tls: {insecure: true}, deletionPolicy: SnapshotThenDelete", "", "");
    back_up(&old, "first");
    old.kill_operator();
    let before = stored_files(&old);
    let (manifests, advice) = print_manifests(&old, "--source backups --into db");
    assert!(advice.contains(r#"{"deletionPolicy":"Delete"}"#), "{advice}");

    let drill = LocalCluster::start(&manifests);
    drill.client(&["put", "/app/key", "drill"]);
    drill.wait_for_output("status db", "Suspended");
    let (succeeded, output) = drill.run("restore db --in-place --yes --at 2");
    assert!(!succeeded && output.contains("add or resume one"), "{output}");
    let refuses_backup = || {
        let (succeeded, output) = drill.run("backup db");
        assert!(!succeeded && output.contains("another prefix"), "{output}");
    };
    refuses_backup();
    let (succeeded, output) = drill.run("restore db --in-place --yes --no-backup --at 2");
    assert!(succeeded, "{output}");
    refuses_backup();
    let mut deletion = drill
        .command("local delete db --dir")
        .arg(drill.root())
        .spawn()
        .unwrap();
    drill.wait_for_output("explain db", "if this cluster is a drill");
    drill.write_manifest(&manifests.replace("SnapshotThenDelete", "Delete"));
    assert!(deletion.wait().unwrap().success());
    assert_eq!(stored_files(&old), before);

    let rebuilt = LocalCluster::start(&manifests);
    rebuilt.wait_for_output("status db", "Suspended");
    rebuilt.write_manifest(&manifests.replace("suspend: true", "suspend: false"));
    test_support::wait_for("the link", || {
        let files = stored_files(&old);
        let has_link = files.iter().any(|name| name.ends_with(".branch"));
        has_link.then_some(()).ok_or(format!("{files:?}"))
    });
    // The cluster can see the edit before the policy's object has it.
    test_support::wait_for("the policy is resumed", || {
        let (succeeded, status) = rebuilt.run("status db");
        (succeeded && !status.contains("Suspended")).then_some(()).ok_or(status)
    });

    // A policy that has run takes the final backup, even if it is suspended again.
    back_up(&rebuilt, "second");
    rebuilt.write_manifest(&manifests);
    rebuilt.wait_for_output("status db", "Suspended");
    let before = stored_files(&old);
    assert!(rebuilt.run("local delete db").0);
    let after = stored_files(&old);
    assert!(
        after.difference(&before).any(|name| name.ends_with(".db.zst")),
        "{after:?}"
    );
}

#[test]
fn suspended_policy_takes_backups_by_hand_after_a_rollback() {
    let mut cluster = with_backup("tls: {insecure: true}", "", "");
    back_up(&cluster, "first");
    let (succeeded, output) = cluster.run("restore db --in-place --yes --no-backup --backup first");
    assert!(succeeded, "{output}");

    // Nothing shows any more that the cluster has written to this directory.
    cluster.kill_operator();
    std::fs::remove_file(cluster.cluster().join("backups/first.json")).unwrap();
    let policy =
        "clusterRef: {name: db}, schedule: '0 3 29 2 *', suspend: true, destination: {directory: {path: backups}}";
    let spec = "replicas: 1, tls: {insecure: true}, bootstrap: {restore: {backupRef: {name: policy}, optional: true}}";
    cluster.write_manifest(&(object("EtcdCluster", "db", spec) + &object("EtcdBackup", "policy", policy)));
    cluster.start_operator();
    cluster.wait_for_output("status db", "Suspended");
    back_up(&cluster, "second");
}

#[test]
fn download_does_not_omit_newer_unencrypted_backups() {
    let key = secret("backup-key", &format!("key: {KEY}"));
    let plain = "clusterRef: {name: db}, schedule: '0 3 29 2 *', destination: {directory: {path: backups}}";
    let others = key + &object("EtcdBackup", "plain", plain);
    let cluster = with_backup(
        "tls: {insecure: true}",
        "encryptionSecretRef: {name: backup-key},",
        &others,
    );
    cluster.wait_for_output("status db", "plain");
    for policy in ["policy", "plain"] {
        let (succeeded, output) = cluster.run(&format!("backup db --like {policy} --name of-{policy}"));
        assert!(succeeded, "{output}");
        cluster.client(&["put", "/app/key", "new"]);
    }

    std::fs::write(cluster.path().join("key"), KEY).unwrap();
    let run = |line: &str| {
        let line = format!("{line} --source backups --encryption-key key");
        let output = cluster.command(&line).output().unwrap();
        (output.status.success(), output_text(&output))
    };
    for line in ["restore --manifest --dir none", "download -O a.db"] {
        let (succeeded, output) = run(line);
        assert!(!succeeded && output.contains("--allow-unencrypted"), "{output}");
    }
    assert!(!cluster.path().join("a.db").exists());
    let (_, error) = run("download -O a.db");
    let older = &error[error.find("--at ").unwrap()..];
    for (choice, backup) in [("--allow-unencrypted", "of-plain"), (older.trim(), "of-policy")] {
        let (succeeded, output) = run(&format!("download -O a.db {choice}"));
        assert!(succeeded && output.contains(backup), "{choice}: {output}");
    }
}

#[test]
fn name_selects_the_original_beside_its_copy() {
    let original = with_backup("tls: {insecure: true}", "", "");
    back_up(&original, "first");
    let mut copy = LocalCluster::new();
    copy.write_manifest(&print_manifests(&original, "--source backups --into copy").0);
    copy.start_operator();
    copy.wait_for_log("the cluster is ready");
    let (succeeded, output) = copy.run("backup copy --name of-copy");
    assert!(succeeded, "{output}");
    original.client(&["put", "/app/key", "new"]);
    back_up(&original, "second");

    let error = try_run(&mut original.command("restore --manifest --source backups"), "").unwrap_err();
    assert!(error.contains("has forked"), "{error}");
    for (name, backup) in [("db", "second"), ("copy", "of-copy")] {
        let (_, advice) = print_manifests(&original, &format!("{name} --source backups"));
        assert!(
            advice.contains(&format!("backup {backup} of cluster {name} ")),
            "{advice}"
        );
    }
}

#[test]
fn edited_settings_grant_nothing_without_notice_and_get_members() {
    let mut old = with_backup("tls: {insecure: true}", "", "");
    back_up(&old, "first");
    old.kill_operator();
    let edited = "cluster: {replicas: 0, storage: {medium: Volume}, auth: {enabled: true}, \
                  tls: {client: {certManager: {issuerRef: {kind: ClusterIssuer, name: corp}}}}, \
                  clients: [{name: a, permissions: [{prefix: /}], password: {secretRef: {name: backup-key, key: key}}}, \
                  {name: c, permissions: [{prefix: /}], password: {}, secret: {namespace: apps, name: login}}, \
                  {name: b, permissions: [{prefix: /}], password: {secretRef: {name: mail, key: token}}}]}";
    let settings: quorate::backup::artifact::settings::Settings = serde_yaml::from_str(edited).unwrap();
    let path = old.path().join("backups/db/first.db.zst.manifest.json");
    let mut manifest: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    manifest["settings"] = settings.encode().unwrap().into();
    std::fs::write(path, manifest.to_string()).unwrap();

    let (manifests, advice) = print_manifests(&old, "--source backups --into db");
    assert!(
        manifests.contains("replicas: 3") && !manifests.contains("backup-key") && !manifests.contains("medium"),
        "{manifests}"
    );
    for text in [
        "was hibernating",
        "password of c will be replaced. To keep it, first restore that client's Secret",
        "tls.client gets certificates from the ClusterIssuer corp",
        "password of a is not taken from the Secret backup-key",
        "token of the Secret mail is copied to the Secret b",
    ] {
        assert!(advice.contains(text), "{text}: {advice}");
    }
}

#[test]
fn redirect_names_the_region() {
    for (status, code) in [
        (301, "PermanentRedirect"),
        (307, "TemporaryRedirect"),
        (400, "IllegalLocationConstraintException"),
    ] {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let body = format!("<Error><Code>{code}</Code></Error>");
            for mut stream in listener.incoming().map_while(Result::ok) {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                lines.take_while(|line| !line.is_empty()).for_each(drop);
                let head =
                    format!("HTTP/1.1 {status} Elsewhere\r\nx-amz-bucket-region: eu-west-1\r\nconnection: close");
                let _ = write!(stream, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            }
        });
        let directory = LocalCluster::new();
        let mut command = directory.command("restore --manifest --source s3://bucket/prefix --dir none");
        command.envs([
            ("AWS_ENDPOINT_URL", endpoint.as_str()),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ACCESS_KEY_ID", "tester"),
            ("AWS_SECRET_ACCESS_KEY", "not-a-secret"),
        ]);
        let error = try_run(&mut command, "").unwrap_err();
        assert!(error.contains("the bucket is in region eu-west-1"), "{error}");
    }
}

#[test]
fn name_selects_one_of_several_clusters() {
    let second = object("EtcdCluster", "second", "replicas: 1, tls: {insecure: true}")
        + &object(
            "EtcdBackup",
            "once",
            "clusterRef: {name: second}, destination: {directory: {path: backups}}",
        );
    let cluster = with_backup("tls: {insecure: true}", "", &second);
    back_up(&cluster, "first");
    cluster.wait_for_output("status second", "Completed");
    let error = try_run(&mut cluster.command("restore --manifest --source backups"), "").unwrap_err();
    assert!(error.contains("several clusters"), "{error}");
    for name in ["db", "second"] {
        let (_, advice) = print_manifests(&cluster, &format!("{name} --source backups"));
        assert!(advice.contains(&format!("of cluster {name} ")), "{advice}");
    }
}

#[test]
fn backup_without_settings_keeps_its_passwords_and_makes_no_user_root() {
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
    for name in ["first", "second"] {
        let path = old
            .path()
            .join(format!("backups/db/{name}.db.zst.sealed.manifest.json"));
        let mut manifest: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        assert!(manifest["settings"].take().is_string());
        std::fs::write(path, manifest.to_string()).unwrap();
    }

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
        "files of the Secret db-users",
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
    let login = ["/app/key", "--user", &format!("app:{APP_PASSWORD}")];
    assert!(test_support::wait_for("a login", || get_as(&new, "db-users", &login)).contains("old"));
    assert!(get_as(&new, "db-users", &["/app/key"]).is_err());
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
