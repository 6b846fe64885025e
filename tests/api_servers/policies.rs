//! A policy that cannot produce backups reports why, and recovers once the cause is fixed.

use super::control_plane::{API_VERSION, ControlPlane, OLDEST, wait_for_status};
use kube::api::{ListParams, PostParams};
use quorate::api::convert::SCHEDULED_BY_LABEL;
use quorate::api::crds;
use serde_json::json;
use test_support::eventually;

#[tokio::test]
#[ignore = "needs kube-apiserver and kubectl"]
async fn a_policy_reports_an_invalid_secret_name_and_rejected_backups() {
    let plane = ControlPlane::start(OLDEST, &[]).await;
    let server = &plane.server;
    server.install_crds(&crds::yaml());
    let _operator = plane.start_operator(&server.kubeconfig());
    let patch = |object: &str, flags: &[&str], patch: serde_json::Value| {
        let patch = patch.to_string();
        server.kubectl(&[&["patch", object, "--type=merge", "--patch", &patch], flags].concat());
    };
    server.kubectl(&["create", "secret", "generic", "key"]);
    plane
        .create("EtcdCluster", "default", "db", &json!({ "replicas": 0 }))
        .await
        .unwrap();
    let policy = json!({
        "clusterRef": { "name": "db" },
        "schedule": "0 3 29 2 *",
        "destination": { "pvc": { "claimName": "backups" } },
    });
    plane.create("EtcdBackup", "default", "policy", &policy).await.unwrap();
    wait_for_status(
        server,
        "etcdb/policy",
        r#"PersistentVolumeClaim \"backups\" does not exist"#,
    );
    let with_pod = |spec: serde_json::Value| {
        let destination = json!({ "pvc": null, "s3": { "bucket": "backups" } });
        let spec = json!({ "destination": destination, "podTemplate": { "spec": spec } });
        patch("etcdb/policy", &[], json!({ "spec": spec }));
    };
    let env = json!([{ "name": "HTTPS_PROXY", "valueFrom": { "secretKeyRef": { "name": "proxy", "key": "url" } } }]);
    with_pod(json!({ "env": env }));
    wait_for_status(server, "etcdb/policy", r#"Secret \"proxy\" does not exist"#);
    with_pod(json!({ "env": null, "priorityClassName": "absent" }));
    wait_for_status(server, "etcdb/policy", "the pod of the next backup would be rejected");
    with_pod(json!(null));
    wait_for_status(server, "etcdb/policy", "none has been taken with these settings yet");

    for name in ["key?x", "key%", "a key", "../secrets/key"] {
        let destination = json!({ "encryptionSecretRef": { "name": name } });
        patch("etcdb/policy", &[], json!({ "spec": { "destination": destination } }));
        wait_for_status(
            server,
            "etcdb/policy",
            &format!(r#"{name}\" is not a valid Secret name"#),
        );
    }

    // No controller maintains the status of the quota.
    let count = "count/etcdbackups.quorate.dev";
    server.kubectl(&["create", "quota", "backups", &format!("--hard={count}=1")]);
    let status = json!({ "hard": { count: "1" }, "used": { count: "1" } });
    patch("quota/backups", &["--subresource=status"], json!({ "status": status }));
    let probe =
        json!({ "apiVersion": API_VERSION, "kind": "EtcdBackup", "metadata": { "name": "probe" }, "spec": policy });
    let (backups, probe) = (
        plane.api(API_VERSION, "EtcdBackup", "default"),
        serde_json::from_value(probe).unwrap(),
    );
    let dry_run = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    eventually("the quota is enforced", async || {
        backups.create(&dry_run, &probe).await.is_err()
    })
    .await;
    let spec = json!({ "immediate": true, "destination": { "encryptionSecretRef": null } });
    patch("etcdb/policy", &[], json!({ "spec": spec }));
    wait_for_status(server, "etcdb/policy", "ReconcileFailed");
    wait_for_status(server, "etcdb/policy", "exceeded quota: backups");

    server.kubectl(&["delete", "quota/backups"]);
    wait_for_status(server, "etcdb/policy", "lastScheduleTime");
}

#[tokio::test]
#[ignore = "needs kube-apiserver and kubectl"]
async fn a_backup_whose_name_is_taken_gets_a_suffix() {
    let plane = ControlPlane::start(OLDEST, &[]).await;
    plane.server.install_crds(&crds::yaml());
    let _operator = plane.start_operator(&plane.server.kubeconfig());
    let policy = json!({
        "clusterRef": { "name": "db" },
        "schedule": "0 3 29 2 *",
        "immediate": true,
        "destination": { "pvc": { "claimName": "backups" } },
    });
    plane.create("EtcdBackup", "default", "policy", &policy).await.unwrap();
    let backups = plane.api(API_VERSION, "EtcdBackup", "default");
    let child = async || {
        let of_policy = ListParams::default().labels(SCHEDULED_BY_LABEL);
        backups.list(&of_policy).await.ok()?.items.pop()?.metadata.name
    };
    let first = eventually("the policy creates a backup", child).await;

    // Without the label, the object no longer belongs to the policy, which needs its name again.
    plane
        .server
        .kubectl(&["label", "etcdb", &first, &format!("{SCHEDULED_BY_LABEL}-")]);
    plane.server.kubectl(&["annotate", "etcdb/policy", "wake=true"]);
    let second = eventually("the policy creates another backup", child).await;
    assert!(second.starts_with(&format!("{first}-")), "{first}, {second}");
}
