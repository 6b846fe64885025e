//! What a running cluster reports about deleted backups, refused deletions and faulty listings.

use super::server::{Object, Server};
use super::{DAY, History, delete_all};
use archive::Segment;
use serde_json::Value;
use test_support::{LocalCluster, eventually};

const CLUSTER: &str = "status.yaml";
const POLICY: &str = "backups/policy.json";
const CONTINUOUS: &str = "continuous: {interval: 1s}";

fn manifests(server: &Server, fields: &str, annotation: &str) -> String {
    let endpoint = &server.endpoint;
    format!(
        "apiVersion: v1
kind: Secret
metadata: {{name: keys}}
stringData: {{accessKeyID: access, secretAccessKey: secret}}
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {{name: db}}
spec: {{replicas: 1, bootstrap: {{new: {{}}}}}}
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata: {{name: policy, annotations: {{{annotation}}}}}
spec:
  clusterRef: {{name: db}}
  schedule: '0 3 29 2 *'
  {fields}
  destination:
    s3:
      bucket: backups
      endpoint: '{endpoint}'
      allowHTTP: true
      forcePathStyle: true
      credentialsSecretRef: {{name: keys}}
"
    )
}

fn start(server: &Server, fields: &str) -> LocalCluster {
    let mut cluster = LocalCluster::new(env!("CARGO_BIN_EXE_quorate"));
    cluster.write_manifest(&manifests(server, fields, ""));
    cluster.start_operator();
    cluster
}

/// Waits for a condition with this text, and returns the status that has it.
async fn wait_for(cluster: &LocalCluster, file: &str, (kind, value): (&str, &str), text: &str) -> Value {
    let attempt = async || {
        let object: Value = serde_yaml::from_slice(&std::fs::read(cluster.cluster().join(file)).ok()?).ok()?;
        let status = object.get("status").unwrap_or(&object);
        let condition = status["conditions"]
            .as_array()?
            .iter()
            .find(|condition| condition["type"] == kind)?;
        (condition["status"] == value && condition.to_string().contains(text)).then(|| status.clone())
    };
    eventually(&format!("{kind} is {value} with {text:?}"), attempt).await
}

/// A new verification interval makes the recorder list the store, and does not restart it.
fn relist(cluster: &LocalCluster, server: &Server, interval: &str) {
    let annotation = format!("quorate.dev/verify-interval: {interval}");
    cluster.write_manifest(&manifests(server, CONTINUOUS, &annotation));
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_backups_are_reported() {
    let server = Server::start().await;
    server.state().objects = History {
        end: 10,
        expiry: DAY,
        first_snapshot: 1,
    }
    .objects();
    delete_all(&server);
    let cluster = start(&server, "immediate: true");
    wait_for(
        &cluster,
        CLUSTER,
        ("BackupWarning", "True"),
        "deleted but kept as versions",
    )
    .await;
    wait_for(&cluster, CLUSTER, ("BackupReady", "True"), "Verified").await;

    delete_all(&server);
    cluster.write_manifest(&manifests(&server, "immediate: true", "quorate.dev/check: again"));
    wait_for(
        &cluster,
        CLUSTER,
        ("BackupReady", "False"),
        "until their versions expire",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_lock_is_no_outage() {
    let server = Server::start().await;
    server.state().is_locked = true;
    let cluster = start(&server, CONTINUOUS);
    wait_for(&cluster, POLICY, ("Archiving", "True"), "Recording").await;
    wait_for(&cluster, POLICY, ("Restorable", "True"), "Proven").await;

    // The first test has left its object, which cannot be overwritten.
    let policy = serde_json::from_slice(&std::fs::read(cluster.cluster().join(POLICY)).unwrap()).unwrap();
    let outcome = quorate::backup::jobs::run::probe(&policy, Ok(server.location()), cluster.directory.path()).await;
    assert_eq!(outcome.error(), None);

    // Of two segments with the same content, the recorder deletes the one that sorts last.
    let duplicate = server.state().objects.keys().find_map(|key| {
        let segment = Segment {
            checksum: u64::MAX,
            ..Segment::from_key(key)?
        };
        Some(format!("{}/{}", key.rsplit_once('/')?.0, segment.name()))
    });
    let object = Object {
        data: Some("".into()),
        is_deleted: false,
    };
    server.state().objects.insert(duplicate.unwrap(), object);
    relist(&cluster, &server, "2h");
    wait_for(&cluster, POLICY, ("Archiving", "True"), "HeldByVendor").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_that_omits_segments_is_reported_until_it_is_repaired() {
    let server = Server::start().await;
    let cluster = start(&server, CONTINUOUS);
    wait_for(&cluster, POLICY, ("Archiving", "True"), "Recording").await;

    server.state().omits_segments = true;
    relist(&cluster, &server, "2h");
    let status = wait_for(&cluster, POLICY, ("Archiving", "False"), "ListingFailed").await;
    assert_eq!(status["archive"]["queuedRevision"], 1);
    wait_for(&cluster, CLUSTER, ("BackupWarning", "True"), "listing lacks").await;

    server.state().omits_segments = false;
    relist(&cluster, &server, "3h");
    wait_for(&cluster, POLICY, ("Archiving", "True"), "Recording").await;
}
