//! An encryption key that is replaced by mistake, and then put back.

use super::{LocalCluster, object};
use serde_json::Value;
use test_support::wait_for;

fn manifest(key: &str) -> String {
    let destination = "destination: {directory: {path: backups}, encryptionSecretRef: {name: key}}";
    let policy = format!("clusterRef: {{name: db}}, schedule: '0 3 29 2 *', {destination}");
    let key = key.repeat(42) + "A=";
    object("EtcdCluster", "db", "replicas: 1, tls: {insecure: true}")
        + &object("EtcdBackup", "policy", &policy)
        + &format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: key}}\nstringData: {{key: {key}}}\n")
}

/// Waits until the backups have these reasons of `Ready`.
fn wait_for_reasons(cluster: &LocalCluster, expected: [&str; 3]) {
    wait_for(&format!("the backups are {expected:?}"), || {
        let reasons = ["a", "b", "c"].map(|name| {
            let file = std::fs::read(cluster.cluster().join(format!("backups/{name}.json"))).unwrap();
            let object: Value = serde_json::from_slice(&file).unwrap();
            let mut conditions = object["status"]["conditions"].as_array().unwrap().iter();
            conditions.find(|one| one["type"] == "Ready").unwrap()["reason"].clone()
        });
        if reasons == expected {
            Ok(())
        } else {
            Err(format!("{reasons:?}"))
        }
    });
}

#[test]
fn changed_key_is_compared_with_all_backups() {
    let cluster = LocalCluster::start(&manifest("a"));
    cluster.wait_for_output("status", "policy");
    for name in ["a", "b", "c"] {
        let (succeeded, output) = cluster.run(&format!("backup db --name {name}"));
        assert!(succeeded, "{output}");
    }

    std::fs::remove_file(cluster.path().join("backups/db/a.db.zst.sealed")).unwrap();
    cluster.write_manifest(&manifest("b"));
    wait_for_reasons(&cluster, ["Missing", "KeyMissing", "KeyMissing"]);
    cluster.write_manifest(&manifest("a"));
    wait_for_reasons(&cluster, ["Missing", "Stored", "Stored"]);
}
