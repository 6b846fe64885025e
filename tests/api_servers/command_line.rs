//! The command line against an API server with RBAC.

use super::control_plane::{ControlPlane, OLDEST, QUORATE};
use quorate::api::crds;
use serde_json::{Value, json};
use std::process::Command;
use test_support::output_text;

#[tokio::test]
#[ignore = "needs kube-apiserver and kubectl"]
async fn status_lists_all_namespaces_and_errors_name_the_missing_permission() {
    let plane = ControlPlane::start(OLDEST, &[]).await;
    let server = &plane.server;
    server.install_crds(&crds::yaml());
    server.kubectl(&["create", "namespace", "team"]);
    for namespace in ["default", "team"] {
        plane
            .create("EtcdCluster", namespace, "db", &json!({ "replicas": 1 }))
            .await
            .unwrap();
    }
    let run = |line: &str| {
        Command::new(QUORATE)
            .args(line.split(' '))
            .env("KUBECONFIG", server.kubeconfig())
            .output()
            .unwrap()
    };
    let listed = output_text(&run("status -A"));
    assert!(
        listed.contains("default/db: ") && listed.contains("team/db: "),
        "{listed}"
    );
    let listed: Value = serde_json::from_slice(&run("status -A -o json").stdout).unwrap();
    assert_eq!(listed[1]["namespace"], "team");
    assert_eq!(run("plan -f x --exit-code --mistyped").status.code(), Some(1));

    // The API server validates the backup of a dry run, and does not store it.
    let policy = json!({
        "clusterRef": { "name": "db" },
        "schedule": "0 3 * * *",
        "destination": { "pvc": { "claimName": "backups" } },
    });
    plane.create("EtcdBackup", "default", "policy", &policy).await.unwrap();
    for (name, is_valid) in [("trial", true), ("policy", false), ("Not_A_Name", false)] {
        let output = run(&format!("backup db -n default --name {name} --dry-run"));
        assert_eq!(output.status.success(), is_valid, "{name}: {}", output_text(&output));
    }
    let stored = server.kubectl(&["get", "etcdbackups", "-n", "default", "-o", "name"]);
    assert_eq!(stored.trim(), "etcdbackup.quorate.dev/policy");

    server.kubectl(&[
        "create",
        "role",
        "reader",
        "--verb=get,list",
        "--resource=etcdclusters,etcdbackups",
    ]);
    server.kubectl(&["create", "rolebinding", "reader", "--role=reader", "--user=reader"]);
    plane
        .create(
            "EtcdCluster",
            "default",
            "plain",
            &json!({ "tls": { "insecure": true } }),
        )
        .await
        .unwrap();
    let mut config: Value = serde_yaml::from_slice(&std::fs::read(server.kubeconfig()).unwrap()).unwrap();
    config["users"][0]["user"]["as"] = json!("reader");
    std::fs::write(server.kubeconfig(), config.to_string()).unwrap();
    for (line, missing) in [
        ("status -A", r#"cannot list resource "etcdclusters""#),
        ("top plain -n default", r#"cannot get resource "pods/portforward""#),
        ("defrag db -n default", r#"cannot patch resource "etcdclusters""#),
        (
            "backup db -n default --dry-run",
            r#"cannot create resource "etcdbackups""#,
        ),
        ("undelete db -n default --prefix /a", r#"cannot get resource "secrets""#),
    ] {
        let error = output_text(&run(line));
        assert!(error.contains(missing) && !error.contains('{'), "{line}: {error}");
    }
}
