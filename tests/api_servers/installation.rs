//! What users install is accepted, and invalid manifests are rejected with a remedy.

use super::control_plane::{ControlPlane, NEWEST, OLDEST, manifests};
use test_support::{ApiServer, run, try_run};

#[tokio::test]
#[ignore = "needs kube-apiserver, kubectl and helm"]
async fn oldest_api_server_accepts_what_we_ship() {
    check(&ControlPlane::start(OLDEST, &[]).await.server);
}

#[tokio::test]
#[ignore = "needs kube-apiserver-newest, kubectl and helm"]
async fn newest_api_server_accepts_what_we_ship() {
    check(&ControlPlane::start(NEWEST, &[]).await.server);
}

fn check(server: &ApiServer) {
    server.install_crds(&quorate::api::crds::yaml());
    check_samples(server);
    check_invalid_manifests(server);
    check_bootstrap_edits(server);
    server.kubectl(&["create", "namespace", "quorate-system"]);
    dry_run(server, &server.kubectl(&["kustomize", "config/default"])).unwrap();
    for chart in ["quorate", "etcd"] {
        let path = format!("charts/{chart}");
        run(server.command("helm").args([
            "install",
            chart,
            &path,
            "--namespace",
            chart,
            "--create-namespace",
            "--no-hooks",
        ]));
    }
    server.kubectl(&["get", "--namespace=quorate", "deployment/quorate"]);
    server.kubectl(&["get", "--namespace=etcd", "etcdcluster/etcd"]);
}

fn dry_run(server: &ApiServer, manifest: &str) -> Result<String, String> {
    let arguments = ["apply", "--server-side", "--dry-run=server", "--filename=-"];
    try_run(server.command("kubectl").args(arguments), manifest)
}

fn check_samples(server: &ApiServer) {
    for (name, text) in manifests("config/samples") {
        let result = dry_run(server, &text);
        if name == "backup-directory" {
            assert!(result.unwrap_err().contains("on Kubernetes set s3, gcs, azure or pvc"));
        } else {
            result.expect(&name);
        }
    }
}

/// These rules depend on `status.clusterID`, which no manifest can set.
fn check_bootstrap_edits(server: &ApiServer) {
    const NEW: &str = "bootstrap: {new: {}}";
    const RESTORE: &str = "bootstrap: {restore: {backupRef: {name: a}}}";
    const OPTIONAL: &str = "bootstrap: {restore: {backupRef: {name: b}, optional: true}}";
    let manifest = |fields: &str| {
        format!(
            "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: edited}}\nspec: {{paused: true, {fields}}}\n"
        )
    };
    for (old, new, is_accepted) in [
        ("", OPTIONAL, true),
        (RESTORE, OPTIONAL, true),
        (RESTORE, "", true),
        (NEW, "", true),
        ("", RESTORE, false),
        (OPTIONAL, RESTORE, false),
        (NEW, OPTIONAL, true),
        ("", NEW, true),
    ] {
        server.apply(&manifest(old)).expect(old);
        let status = r#"--patch={"status": {"clusterID": "a1"}}"#;
        server.kubectl(&["patch", "etcd/edited", "--subresource=status", "--type=merge", status]);
        match dry_run(server, &manifest(new)) {
            Ok(_) => assert!(is_accepted, "from {old:?} to {new:?} is accepted"),
            Err(error) => assert!(
                !is_accepted && error.contains("new EtcdCluster"),
                "from {old:?} to {new:?}: {error}"
            ),
        }
        server.kubectl(&["delete", "etcd/edited"]);
    }
}

/// The first line of each file names the error. Of two documents, the second is an invalid update of the first.
fn check_invalid_manifests(server: &ApiServer) {
    let mut problems = Vec::new();
    for (name, text) in manifests("e2e/kube/invalid") {
        let expected = text
            .lines()
            .next()
            .and_then(|line| line.strip_prefix("# error: "))
            .expect(&name);
        let result = match text.split_once("\n---\n") {
            None => dry_run(server, &text),
            Some((before, after)) => {
                server.apply(before).expect(&name);
                let result = dry_run(server, after);
                server.kubectl(&["delete", "etcd,etcdb", "--all"]);
                result
            }
        };
        if !result.as_ref().is_err_and(|error| error.contains(expected)) {
            problems.push(format!("{name}: expected {expected:?}, got {result:?}"));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
