//! An object that cannot be decoded affects no other, nor does a client that cannot be published, and a watch that keeps failing is visible.

use super::control_plane::{ControlPlane, OLDEST, QUORATE, documents, http_get, wait_for_output, wait_for_status};
use quorate::api::crds;
use serde_json::json;
use std::process::Command;
use test_support::{output_text, wait_for};

#[tokio::test]
#[ignore = "needs kube-apiserver and kubectl"]
async fn undecodable_objects_are_reported_and_affect_no_other() {
    let plane = ControlPlane::start(OLDEST, &[]).await;
    let server = &plane.server;
    // Objects may have been stored under CRDs that accept more than ours.
    let mut lenient = documents(&crds::yaml());
    for crd in &mut lenient {
        crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"] =
            json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
        server.install_crds(&crd.to_string());
    }
    let too_large = json!({ "options": { "maxConcurrentStreams": u32::MAX } });
    let backup = json!({ "clusterRef": { "name": "db" }, "destination": { "pvc": { "claimName": "backups" } } });
    let mut policy = backup.clone();
    policy["schedule"] = json!("@daily");
    policy["retention"] = json!({ "keepLast": u32::MAX });
    for (kind, name, spec) in [
        ("EtcdCluster", "odd", &too_large),
        ("EtcdCluster", "db", &json!({ "replicas": 1 })),
        ("EtcdBackup", "policy", &policy),
        ("EtcdBackup", "stored", &backup),
    ] {
        plane.create(kind, "default", name, spec).await.unwrap();
    }
    server.kubectl(&[
        "patch",
        "etcdb/stored",
        "--subresource=status",
        "--type=merge",
        r#"--patch={"status":{"failures":4294967295}}"#,
    ]);

    let _operator = plane.start_operator(&server.kubeconfig());
    plane.assert_served("default", "db").await;
    wait_for_status(server, "etcd/odd", "spec.options.maxConcurrentStreams");
    wait_for_status(server, "etcdb/policy", "spec.retention.keepLast");
    let events = |name: &str| format!("--field-selector=involvedObject.name={name}");
    wait_for_output(
        server,
        &["get", "events", "--output=json", &events("stored")],
        "status.failures",
    );
    let plugin = Command::new(QUORATE)
        .args(["status"])
        .env("KUBECONFIG", server.kubeconfig())
        .output();
    let listed = output_text(&plugin.unwrap());
    assert!(listed.contains("odd") && listed.contains("db"), "{listed}");

    // A cluster that becomes undecodable keeps its members, and is maintained with its last accepted spec.
    wait_for_output(server, &["get", "pods", "--output=name"], "pod/db-");
    let members = || server.kubectl(&["get", "pods,pvc", "--output=jsonpath={.items[*].metadata.uid}"]);
    let before = members();
    server.kubectl(&[
        "patch",
        "etcd/db",
        "--type=merge",
        "--patch",
        &json!({ "spec": too_large }).to_string(),
    ]);
    wait_for_output(
        server,
        &["get", "events", "--output=json", &events("db")],
        "spec.options.maxConcurrentStreams",
    );
    plane.assert_served("default", "db").await;
    assert_eq!(members(), before);
    wait_for_status(server, "etcdb/stored", "4294967295");

    // With the current CRDs, such objects can be corrected and deleted.
    server.install_crds(&crds::yaml());
    server.kubectl(&[
        "patch",
        "etcd/odd",
        "--type=merge",
        r#"--patch={"spec":{"options":null}}"#,
    ]);
    plane.assert_served("default", "odd").await;
    server.kubectl(&["delete", "etcd/db", "etcdb/policy", "--timeout=300s"]);
}

#[tokio::test]
#[ignore = "needs kube-apiserver and kubectl"]
async fn a_failing_watch_shows_in_readiness_and_metrics_until_it_recovers() {
    let plane = ControlPlane::start(OLDEST, &[]).await;
    plane.server.install_crds(&crds::yaml());
    let operator = plane.start_operator(&plane.server.kubeconfig());
    let wait_for_response = |path: &str, expected: &str| {
        wait_for(&format!("{path} returns {expected:?}"), || {
            let response = http_get(&operator.metrics, path);
            response.contains(expected).then_some(()).ok_or(response)
        });
    };
    wait_for_response("/readyz", "200 OK");

    plane.server.kubectl(&["delete", "crd", "etcdbackups.quorate.dev"]);
    wait_for_response("/readyz", "the watch of EtcdBackup keeps failing");
    wait_for_response("/metrics", "quorate_watches_failing{kind=\"EtcdBackup\"} 1");
    // A restart would not help.
    wait_for_response("/healthz", "200 OK");

    plane.server.install_crds(&crds::yaml());
    wait_for_response("/readyz", "200 OK");
    wait_for_response("/metrics", "quorate_watches_failing{kind=\"EtcdBackup\"} 0");
}

#[tokio::test]
#[ignore = "needs kube-apiserver and kubectl"]
async fn a_removed_client_loses_its_secret_while_another_cannot_be_published() {
    let plane = ControlPlane::start(OLDEST, &[]).await;
    let server = &plane.server;
    server.install_crds(&crds::yaml());
    let _operator = plane.start_operator(&server.kubeconfig());
    let client = |name: &str| json!({ "name": name, "permissions": [{ "prefix": "/" }], "secret": { "name": name } });
    let spec = json!({ "replicas": 1, "auth": { "enabled": true }, "clients": [client("kept"), client("removed")] });
    plane.create("EtcdCluster", "default", "db", &spec).await.unwrap();
    let secrets = ["get", "secrets", "--output=name"];
    wait_for_output(server, &secrets, "secret/removed");

    let mut refused = client("kept");
    refused["secret"]["namespace"] = json!("not-allowed");
    let patch = json!({ "spec": { "clients": [refused] } }).to_string();
    server.kubectl(&["patch", "etcd/db", "--type=merge", "--patch", &patch]);
    wait_for_status(server, "etcd/db", "must not publish Secrets in namespace not-allowed");
    wait_for("the Secret of the removed client is deleted", || {
        !server.kubectl(&secrets).contains("secret/removed")
    });
    assert!(server.kubectl(&secrets).contains("secret/kept"));
}
