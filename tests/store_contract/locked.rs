//! Somebody deletes every object of a bucket with Object Lock, and the cluster is lost.

use super::backends::{BUCKET, Backend, open};
use quorate::api::EtcdBackup;
use quorate::backup::jobs::run;
use quorate::backup::storage::store::Error;
use quorate::s3_server::{ACCESS_KEY, SECRET_KEY};
use serde_json::{Value, json};
use test_support::{LocalCluster, eventually};

fn manifests(mut destination: Value) -> String {
    destination["encryptionSecretRef"] = json!({"name": "keys"});
    format!(
        "apiVersion: v1
kind: Secret
metadata: {{name: keys}}
stringData: {{accessKeyID: {ACCESS_KEY}, secretAccessKey: {SECRET_KEY}, key: 0123456789abcdef0123456789abcdef}}
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {{name: db}}
spec: {{replicas: 3, bootstrap: {{restore: {{backupRef: {{name: policy}}, optional: true}}}}}}
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata: {{name: policy}}
spec: {{clusterRef: {{name: db}}, schedule: '0 3 29 2 *', continuous: {{interval: 1s}}, destination: {destination}}}
"
    )
}

fn policy(cluster: &LocalCluster) -> Value {
    let text = std::fs::read(cluster.cluster().join("backups/policy.json")).unwrap_or_default();
    serde_json::from_slice::<Value>(&text).unwrap_or_default()["status"].take()
}

async fn wait_for_archive(cluster: &LocalCluster, revision: i64) {
    let last = || policy(cluster)["archive"]["windows"].as_array()?.last()?["lastRevision"].as_i64();
    eventually("the revision is archived", async || last() >= Some(revision)).await;
}

async fn etcdctl(cluster: &LocalCluster, arguments: &[&str]) -> Value {
    let attempt = async || {
        let (succeeded, output) = cluster.etcdctl(&[arguments, &["-w", "json"]].concat());
        serde_json::from_str::<Value>(&output).ok().filter(|_| succeeded)
    };
    eventually("the cluster responds", attempt).await
}

pub async fn deleted_backups_come_back(backend: Backend) {
    let proxy = backend.proxy();
    let destination = backend.destination(&proxy, BUCKET);
    let mut cluster = LocalCluster::new(env!("CARGO_BIN_EXE_quorate"));
    cluster.write_manifest(&manifests(destination.clone()));
    cluster.start_operator();
    wait_for_archive(&cluster, 1).await;
    for number in 0..10 {
        etcdctl(&cluster, &["put", &format!("key-{number}"), "value"]).await;
    }
    let before = etcdctl(&cluster, &["get", "--prefix", "key-"]).await;
    let revision = before["header"]["revision"].as_i64().unwrap();
    wait_for_archive(&cluster, revision).await;
    let is_protected = async || policy(&cluster).to_string().contains("deleted backups can be restored");
    eventually("the probe reports the protection", is_protected).await;

    cluster.wait_for_log("read back and verified");
    cluster.kill_operator();
    assert!(cluster.quorate(&["local", "down", "--dir"]).0);
    std::fs::rename(cluster.root(), cluster.directory.path().join("lost")).unwrap();
    let store = open(destination).store;
    // An upload of the recorder may still complete.
    while let Some(key) = store.list("").await.unwrap().pop() {
        let deleted = store.delete(&key).await;
        assert!(matches!(deleted, Err(Error::Locked { .. })), "{key}: {deleted:?}");
    }

    // A snapshot that fails its check is excluded from restores.
    let objects = std::fs::read_dir(cluster.directory.path().join("lost/db/backups")).unwrap();
    let mut objects =
        objects.filter_map(|entry| serde_json::from_slice::<EtcdBackup>(&std::fs::read(entry.ok()?.path()).ok()?).ok());
    let backup = objects.find(|object| object.artifact().is_some()).unwrap();
    let location = open(serde_json::to_value(&backup.spec.destination).unwrap());
    assert_eq!(run::check(&backup, Ok(location)).await.error(), None);

    cluster.start_operator();
    wait_for_archive(&cluster, revision + 1).await;
    let after = etcdctl(&cluster, &["get", "--prefix", "key-"]).await;
    assert_eq!((&after["count"], &after["kvs"]), (&json!(10), &before["kvs"]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs versitygw and curl"]
async fn versitygw() {
    deleted_backups_come_back(Backend::locked_versitygw()).await;
}
