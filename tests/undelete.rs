//! `undelete` against real members: limits, keys that fail, leases, and the Kubernetes garbage collector.

use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::process::Command;
use test_support::LocalCluster;
use test_support::{ApiServer, Etcd, Process, output_text, tool, try_run, wait_for};

const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");

fn undelete(endpoints: &str, arguments: &str) -> Command {
    let mut command = Command::new(QUORATE);
    command.env_clear().args(["undelete", "--endpoints", endpoints]);
    command.args(arguments.split(' '));
    command
}

/// Runs a command that must succeed or fail, and print the texts.
fn expect(command: &mut Command, succeeds: bool, texts: &[&str]) {
    // On a loaded machine, the login may time out. The command has written nothing at that point.
    let output = wait_for("the command connects", || {
        let output = command.output().unwrap();
        let text = output_text(&output);
        if text.contains("cannot connect to the members") {
            Err(text)
        } else {
            Ok(output)
        }
    });
    let text = output_text(&output);
    assert!(
        output.status.success() == succeeds && texts.iter().all(|part| text.contains(part)),
        "{command:?}\n{text}"
    );
}

/// Starts a cluster with the client `t`, which may use `/t/` and `/kubernetes.io/`. Returns it with its endpoints.
fn start(limits: &str) -> (LocalCluster, String) {
    let mut cluster = LocalCluster::new(env!("CARGO_BIN_EXE_quorate"));
    let permissions = "[{prefix: /t/}, {prefix: /kubernetes.io/}]";
    let client = format!("{{name: t, password: {{}}, permissions: {permissions}, limits: {limits}}}");
    cluster.write_manifest(&format!(
        "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: db}}\n\
         spec: {{replicas: 1, tls: {{insecure: true}}, auth: {{enabled: true}}, clients: [{client}]}}\n"
    ));
    cluster.start_operator();
    let endpoints = wait_for("the cluster has endpoints and passwords", || {
        let env = std::fs::read_to_string(cluster.cluster().join("client.env")).ok()?;
        let endpoints = env
            .lines()
            .find_map(|line| line.strip_prefix("export ETCDCTL_ENDPOINTS="))?;
        let files = ["login/username", "login/password", "clients/t/password"];
        let is_ready = !endpoints.is_empty() && files.iter().all(|file| cluster.cluster().join(file).exists());
        is_ready.then(|| endpoints.to_owned())
    });
    (cluster, endpoints)
}

#[test]
fn tenant_waits_at_a_rate_limit_and_continues_past_a_rejected_key() {
    let (cluster, endpoints) = start("{writesPerSecond: 2, storage: 10Ki}");
    let read = |file: &str| std::fs::read_to_string(cluster.cluster().join(file)).unwrap();
    let admin = [read("login/username"), read("login/password")];
    let tenant = ["t".to_owned(), read("clients/t/password")];
    let log_in = |mut command: Command, [user, password]: &[String; 2]| {
        command
            .env("ETCDCTL_USER", user.trim())
            .env("ETCDCTL_PASSWORD", password.trim());
        command
    };
    let etcdctl = |login: &[String; 2], line: &str, input: &str| {
        let mut command = Command::new(QUORATE);
        command.env_clear().args(["etcdctl", "--endpoints", &endpoints]);
        // The dial timeout includes the login, which takes seconds on a loaded machine.
        command.args(["--dial-timeout=60s", "--command-timeout=60s"]);
        try_run(log_in(command, login).args(line.split(' ')), input)
    };
    let large = "x".repeat(20_000);
    wait_for("the limits apply", || {
        // An earlier attempt may have succeeded. Its key lies outside the prefix of the undelete.
        etcdctl(&tenant, "del /t/probe", "").is_ok()
            && etcdctl(&tenant, "put /t/probe", &large).is_err_and(|error| error.contains("space exceeded"))
    });
    let puts = Vec::from_iter((1..=8).map(|key| format!("put /t/keys/{key} v\n"))).concat();
    etcdctl(&admin, "put /t/keys/0", &large).unwrap();
    etcdctl(&admin, "txn", &format!("\n{puts}\n\n")).unwrap();
    etcdctl(&admin, "del /t/keys/ --prefix", "").unwrap();
    let run = |arguments: &str| log_in(undelete(&endpoints, arguments), &tenant);
    let mut command = run("--prefix /t/keys/ --yes --settle 0s");
    expect(
        &mut command,
        false,
        &[
            "restored 8 keys",
            "not restored: /t/keys/0",
            "space exceeded",
            "again with --deletion ",
        ],
    );
    expect(&mut command, false, &["1 keys to restore", "restored 0 keys"]);

    // A client that may not read `/openshift.io/` can still search its own prefix.
    expect(
        &mut run("--etcd-prefix /kubernetes.io --kube-namespace shop --dry-run"),
        false,
        &["OpenShift's own objects are left out", "no deletion in"],
    );
}

#[test]
fn fails_if_a_key_with_a_live_lease_stays_deleted() {
    let mut cluster = LocalCluster::new(QUORATE);
    cluster.write_manifest(
        "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {name: db}\nspec: {replicas: 1}\n",
    );
    cluster.start_operator();
    cluster.wait_for_log("the cluster is ready");
    let etcdctl = |line: &str| {
        let arguments = Vec::from_iter(line.split(' ').chain(["-w", "json", "--command-timeout=60s"]));
        let (succeeded, output) = cluster.etcdctl(&arguments);
        assert!(succeeded, "{line}: {output}");
        serde_json::from_str::<Value>(&output).unwrap()
    };
    let lease = etcdctl("lease grant 3600")["ID"].as_i64().unwrap();
    let lock = format!("/lock/{lease:x}");
    for key in ["/app/a", "/app/c", &lock] {
        etcdctl(&format!("put {key} 1 --lease {lease:x}"));
    }
    let before = etcdctl("put /app/b 1")["header"]["revision"].clone();
    let [first, _, last, _] =
        ["/app/a", "/app/b", "/app/c", &lock].map(|key| etcdctl(&format!("del {key}"))["header"]["revision"].clone());

    let undelete = |choice: &str| {
        let line = format!("undelete db --prefix / --yes --settle 0s {choice} --dir");
        cluster.quorate(&Vec::from_iter(line.split_whitespace()))
    };
    for choice in [String::new(), format!("--at {before}")] {
        let (succeeded, output) = undelete(&choice);
        assert!(!succeeded && output.contains("2 keys are not restored"), "{output}");
        for revision in [&first, &last] {
            assert!(
                output.contains(&format!("--deletion {revision} restores it")),
                "{output}"
            );
        }
    }
    for revision in [first, last] {
        undelete(&format!("--deletion {revision}"));
    }
    // The released lock is no failure.
    let (succeeded, output) = undelete(&format!("--at {before}"));
    assert!(succeeded, "{output}");
    assert_eq!(etcdctl("get / --prefix")["count"], 3);
}

#[test]
#[ignore = "needs etcd"]
fn plan_separates_deletions_and_result_reports_keys_that_did_not_stay() {
    let directory = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(&directory.path().join("etcd"), &[]);
    let revision = |line: &str| {
        etcd.json(&line.split(' ').collect::<Vec<_>>())["header"]["revision"]
            .as_i64()
            .unwrap()
    };
    let lease = etcd.json(&["lease", "grant", "3600"])["ID"].as_i64().unwrap();
    revision(&format!("put /app/a 1 --lease {lease:x}"));
    revision(&format!("put /app/b 1 --lease {lease:x}"));
    revision("put /revoked 1");
    let accident = revision("del /app/ --prefix");
    revision("del /revoked");
    let run = |arguments: &str| undelete(&etcd.url(), &format!("--prefix / {arguments}"));
    let candidate = format!("--deletion {accident}");
    expect(
        &mut run("--dry-run"),
        true,
        &["1 keys to restore:\n  /revoked", &candidate, "/app/a"],
    );
    expect(
        &mut run(&format!("--dry-run --at {}", accident - 1)),
        true,
        &["/app/b\ndeleted later, and restored too", "/revoked"],
    );
    expect(
        &mut run(&format!("--yes {candidate}")),
        true,
        &["deleted later, and not restored", "restored 2 keys"],
    );
    assert_eq!(etcd.ctl(&["get", "/revoked"]), "");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_for("the key is deleted again", || {
                etcd.ctl(&["del", "/revoked"]).trim() == "1"
            })
        });
        expect(
            &mut run("--yes --settle 10s"),
            false,
            &["/revoked: it was written, but has been deleted again"],
        );
    });
}

const DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";
const FAMILIES: usize = 10;

/// The UID and the owner references of each object.
fn objects(server: &ApiServer, namespace: &str) -> BTreeMap<String, Value> {
    let kinds = "widgets,deployments,replicasets,configmaps,secrets,serviceaccounts";
    let list: Value = serde_json::from_str(&server.kubectl(&["get", kinds, "-n", namespace, "-o", "json"])).unwrap();
    let entry = |object: &Value| {
        let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap().to_owned();
        let metadata = &object["metadata"];
        (
            text("/kind") + "/" + &text("/metadata/name"),
            json!([metadata["uid"], metadata["ownerReferences"]]),
        )
    };
    list["items"].as_array().unwrap().iter().map(entry).collect()
}

/// Creates Widgets that each own a Deployment, which owns a ReplicaSet and a ConfigMap, which owns a Secret.
fn create_families(server: &ApiServer, namespace: &str) {
    server.kubectl(&["create", "namespace", namespace]);
    let mut owner: Option<(&str, &str)> = None;
    for (version, kind) in [
        ("example.com/v1", "Widget"),
        ("apps/v1", "Deployment"),
        ("v1", "ConfigMap"),
        ("v1", "Secret"),
    ] {
        let existing = objects(server, namespace);
        let item = |number: usize| {
            let name = format!("family-{number}");
            let owners = Vec::from_iter(owner.map(|(version, kind)| {
                json!({ "apiVersion": version, "kind": kind, "name": name, "uid": existing[&format!("{kind}/{name}")][0] })
            }));
            let metadata = json!({ "name": name, "namespace": namespace, "ownerReferences": owners });
            let mut item = json!({ "apiVersion": version, "kind": kind, "metadata": metadata });
            if kind == "Deployment" {
                let pod = json!({ "metadata": { "labels": { "app": name } }, "spec": { "containers": [{ "name": "c", "image": "none" }] } });
                item["spec"] =
                    json!({ "replicas": 0, "selector": { "matchLabels": { "app": name } }, "template": pod });
            }
            item
        };
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": Vec::from_iter((0..FAMILIES).map(item)) });
        try_run(
            server
                .command("kubectl")
                .args(["create", "--validate=false", "--filename=-"]),
            &list.to_string(),
        )
        .unwrap();
        owner = Some((version, kind));
    }
}

/// `QUORATE_UNDELETES` sets how often each of the four namespaces is deleted and restored.
#[test]
#[ignore = "needs etcd, kube-apiserver and kube-controller-manager"]
fn garbage_collector_keeps_three_levels_of_owners() {
    let rounds: usize = std::env::var("QUORATE_UNDELETES").map_or(1, |text| text.parse().unwrap());
    let directory = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(&directory.path().join("etcd"), &["--unsafe-no-fsync"]);
    let server = ApiServer::start_with(&tool("kube-apiserver"), &etcd.url(), &[]);
    server.install_crds(DEFINITION);
    let mut command = server.command("kube-controller-manager");
    command.arg("--kubeconfig").arg(server.kubeconfig());
    command.args([
        "--leader-elect=false",
        "--secure-port=0",
        "--kube-api-qps=200",
        "--kube-api-burst=200",
    ]);
    let _controllers = Process::spawn(&mut command, &directory.path().join("controllers.log"));
    let exercise = |namespace: &str| {
        create_families(&server, namespace);
        // Controllers add the ReplicaSets, a ServiceAccount and a ConfigMap.
        let before = wait_for("the controllers have created their objects", || {
            Some(objects(&server, namespace)).filter(|found| found.len() == 5 * FAMILIES + 2)
        });
        for round in 0..rounds {
            // The garbage collector remembers the owners that are deleted before their dependents.
            let selection: &[&str] = if round % 2 == 0 {
                &["namespace", namespace]
            } else {
                &["widgets", "--all", "-n", namespace]
            };
            server.kubectl(&[&["delete"], selection].concat());
            wait_for("the dependents are deleted", || objects(&server, namespace).len() <= 2);
            expect(
                &mut undelete(&etcd.url(), &format!("--kube-namespace {namespace} --yes")),
                true,
                &["10 Deployment: "],
            );
            assert_eq!(objects(&server, namespace), before, "{namespace}, round {round}");
        }
    };
    std::thread::scope(|scope| {
        for namespace in ["a", "b", "c", "d"] {
            scope.spawn(move || exercise(namespace));
        }
    });
}

#[test]
fn a_named_source_is_read_at_its_latest_revision() {
    let mut cluster = LocalCluster::new(QUORATE);
    cluster.write_manifest(
        "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {name: db}\n\
         spec: {replicas: 1, tls: {insecure: true}, extraArgs: {backend-batch-interval: 1h}}\n",
    );
    cluster.start_operator();
    let endpoints = wait_for("the cluster has endpoints", || {
        let env = std::fs::read_to_string(cluster.cluster().join("client.env")).ok()?;
        Some(env.lines().next()?.split_once('=')?.1.to_owned())
    });
    let command = |line: &str| {
        let mut command = Command::new(QUORATE);
        command.env_clear().current_dir(cluster.cluster()).args(line.split(' '));
        command
    };
    let etcdctl = |line: &str| {
        let line = format!("etcdctl --endpoints {endpoints} {line}");
        wait_for(&line, || try_run(&mut command(&line), ""))
    };
    etcdctl("put /app/a good");
    etcdctl("snapshot save good.db");
    etcdctl("put /app/a bad");

    let run = |line: &str, succeeds, text: &str| {
        let line = format!("{line} --source good.db --endpoints {endpoints}");
        expect(&mut command(&line), succeeds, &[text]);
    };
    run("get /app/a", true, "good\n");
    run("get /app/a --cluster-id 1", true, "--cluster-id is not checked");
    run("undelete --prefix /app/ --cluster-id 1", false, "remove --cluster-id");
    run("diff --prefix /app/ --from latest", true, "+bad");

    // The member's own file has the last write only in the log beside it.
    let mut members = std::fs::read_dir(cluster.cluster().join("members")).unwrap();
    let file = members.next().unwrap().unwrap().path().join("data/member/snap/db");
    expect(command("get /app/a --source").arg(&file), true, &["bad\n"]);
    expect(command("download -O copy.db --source").arg(&file), true, &[]);
    expect(&mut command("get /app/a --source copy.db"), true, &["bad\n"]);

    run(
        "undelete --prefix /app/ --at latest --overwrite --yes --settle 0s",
        true,
        "restored 1 keys",
    );
    assert!(etcdctl("get /app/a").contains("good"));
}
