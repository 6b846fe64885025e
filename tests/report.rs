//! `kubectl quorate report` on a local cluster: its content, and what must not be in it.

use flate2::read::GzDecoder;
use std::collections::BTreeMap;
use std::io::Read;
use test_support::LocalCluster;

const VALUE: &str = "value-that-nobody-may-see";
const SECRET: &str = "secret-that-nobody-may-see";
const PASSWORD: &str = "password-that-nobody-may-see";

/// Every request is logged as a slow one. The store does not exist, so its error is in the report.
fn manifest() -> String {
    format!(
        "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: db}}\nspec:\n  replicas: 1\n  \
         extraArgs: {{warning-apply-duration: 1ns, warning-unary-request-duration: 1ns}}\n---\n\
         apiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata: {{name: once}}\nspec:\n  clusterRef: {{name: db}}\n  \
         destination: {{s3: {{bucket: backups, endpoint: 'https://user:{PASSWORD}@127.0.0.1:1', credentialsSecretRef: {{name: s3}}}}}}\n---\n\
         apiVersion: v1\nkind: Secret\nmetadata: {{name: s3}}\nstringData: {{accessKeyID: id, secretAccessKey: {SECRET}}}\n"
    )
}

#[test]
fn has_everything_but_secrets_and_values() {
    let mut cluster = LocalCluster::new(env!("CARGO_BIN_EXE_quorate"));
    cluster.write_manifest(&manifest());
    cluster.start_operator();
    cluster.wait_for_log("the cluster is ready");
    for command in [
        &["put", "visible-key", VALUE][..],
        &["get", "visible-key"],
        &["user", "add", &format!("app:{PASSWORD}")],
    ] {
        let (_, output) = cluster.etcdctl(command);
        println!("{command:?}: {output}");
    }

    let file = cluster.directory.path().join("report.tar.gz");
    let arguments = ["report", "--output-file", file.to_str().expect("UTF-8"), "--dir"];
    let (written, output) = cluster.quorate(&arguments);
    assert!(written, "{output}");
    let (again, output) = cluster.quorate(&arguments);
    assert!(
        !again && output.contains("--output-file"),
        "an archive was overwritten: {output}"
    );

    let mut files = BTreeMap::new();
    let mut archive = tar::Archive::new(GzDecoder::new(std::fs::File::open(&file).expect("opens")));
    for entry in archive.entries().expect("entries") {
        let mut entry = entry.expect("an entry");
        let path = entry.path().expect("a path").display().to_string();
        let mut text = String::new();
        entry.read_to_string(&mut text).expect("text");
        let (_, name) = path.split_once('/').expect("a directory");
        assert_eq!(files.insert(name.to_owned(), text), None, "{name} is there twice");
    }
    let find = |end: &str| {
        let found = files.iter().find(|(name, _)| name.ends_with(end));
        found.unwrap_or_else(|| panic!("{end} is not in {:?}", files.keys())).1
    };
    assert!(find("db/status.yaml").contains("readyReplicas: 1"));
    assert!(find("db/events.txt").contains("the cluster is ready"));
    assert!(find("db/plan.txt").contains("EtcdCluster db ("));
    assert!(find("db/backups.yaml").contains("credentialsSecretRef"));
    assert!(find("metrics.txt").contains("etcd_server_has_leader"));
    assert!(
        find("log.txt").contains("visible-key"),
        "the requests are not in the log: the test shows nothing"
    );
    for (name, text) in &files {
        for secret in [VALUE, SECRET, PASSWORD, "PRIVATE KEY-----"] {
            assert!(!text.contains(secret), "{secret} is in {name}");
        }
    }
}
