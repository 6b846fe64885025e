//! Installs charts/etcd on a real API server. There are no nodes, so the tests run the chart's containers as local processes.

use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use test_support::{ApiServer, Process, ReservedPort, try_run, wait_for};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/charts/etcd");

fn install(server: &ApiServer, release: &str, options: &[&str]) -> Result<String, String> {
    try_run(
        server
            .command("helm")
            .args(["upgrade", "--install", release, CHART])
            .args(options),
        "",
    )
}

fn get(server: &ApiServer, arguments: &[&str]) -> Value {
    serde_json::from_str(&server.kubectl(&[&["get", "--output=json"], arguments].concat())).unwrap()
}

/// The container of a Deployment, with the permissions of its ServiceAccount.
struct Container {
    process: Process,
    port: ReservedPort,
}

impl Container {
    /// `address_flag` sets the address of the container's HTTP port.
    fn start(server: &ApiServer, deployment: &str, address_flag: &str) -> Container {
        let pod = &get(server, &["deployment", deployment])["spec"]["template"]["spec"];
        let mut kubeconfig: Value = serde_json::from_slice(&std::fs::read(server.kubeconfig()).unwrap()).unwrap();
        let token = server.kubectl(&["create", "token", pod["serviceAccountName"].as_str().unwrap()]);
        kubeconfig["users"][0]["user"]["token"] = token.trim().into();
        let path = server.kubeconfig().with_file_name(deployment);
        std::fs::write(&path, kubeconfig.to_string()).unwrap();

        let (container, port) = (&pod["containers"][0], ReservedPort::new());
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.env_clear().env("KUBECONFIG", &path);
        for variable in container["env"].as_array().into_iter().flatten() {
            command.envs(variable["name"].as_str().zip(variable["value"].as_str()));
        }
        command.args(container["args"].as_array().unwrap().iter().filter_map(Value::as_str));
        command.args([address_flag, &port.address()]);
        Container {
            process: Process::spawn(&mut command, &path.with_extension("log")),
            port,
        }
    }

    fn wait_for_response(&mut self, path: &str, text: &str) {
        self.process.wait_for(text, || {
            let mut stream = TcpStream::connect(self.port.address())?;
            write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            response
                .contains(text)
                .then_some(())
                .ok_or(std::io::Error::other(response))
        });
    }
}

fn each_operator_claims_only_the_cluster_of_its_release(server: &ApiServer) {
    let owner = |cluster: &str| {
        let records = get(
            server,
            &["configmaps", &format!("--selector=quorate.dev/cluster={cluster}")],
        );
        records["items"][0]["metadata"]["annotations"]["quorate.dev/operator"]
            .as_str()
            .map(str::to_owned)
    };
    for release in ["a", "b"] {
        install(server, release, &["--set-json=resources.requests.cpu=0.5"]).unwrap();
    }
    let mut a = Container::start(server, "a-quorate", "--metrics-address");
    assert_eq!(wait_for("a-etcd is claimed", || owner("a-etcd")), "default/a-quorate");
    a.wait_for_response("/metrics", "\"ignored\"");
    assert_eq!(owner("b-etcd"), None);
    let _b = Container::start(server, "b-quorate", "--metrics-address");
    assert_eq!(wait_for("b-etcd is claimed", || owner("b-etcd")), "default/b-quorate");
    let events = server.kubectl(&["get", "events"]);
    assert!(!events.contains("another release"), "{events}");

    // A cluster that was claimed before it was reserved must not be left without an operator.
    let patch =
        json!({"metadata": {"annotations": {"quorate.dev/operator-lease": "absent"}}, "spec": {"paused": true}});
    server.kubectl(&[
        "patch",
        "etcdcluster/a-etcd",
        "--type=merge",
        "--patch",
        &patch.to_string(),
    ]);
    wait_for("the first operator observes the change", || {
        let cluster = get(server, &["etcdcluster/a-etcd"]);
        cluster["status"]["observedGeneration"] == cluster["metadata"]["generation"]
    });
}

fn readiness_follows_the_current_spec(server: &ApiServer) {
    let publish = |generation: u32, ready: &str| {
        let condition = json!({
            "type": "Ready", "status": ready, "reason": "Test", "message": "", "lastTransitionTime": "2030-01-01T00:00:00Z",
        });
        let patch = json!({"status": {"observedGeneration": generation, "conditions": [condition]}}).to_string();
        server.kubectl(&[
            "patch",
            "etcdcluster/c-etcd",
            "--subresource=status",
            "--type=merge",
            "--patch",
            &patch,
        ]);
    };
    let notes = install(server, "c", &["--set=maxProcs=2"]).unwrap();
    assert!(notes.contains("no effect in this chart: maxProcs."), "{notes}");
    let mut outdated = Container::start(server, "c-etcd-readiness", "--address");
    publish(1, "True");
    install(server, "c", &["--set=replicaCount=3"]).unwrap();
    let mut current = Container::start(server, "c-etcd-readiness", "--address");
    current.wait_for_response("/", "has not observed the current spec");
    publish(2, "False");
    current.wait_for_response("/", "the cluster is not ready");
    publish(2, "True");
    current.wait_for_response("/", "200 OK");
    outdated.wait_for_response("/", "does not have the spec of this release");
}

fn reinstall_does_not_start_empty_beside_retained_data(server: &ApiServer) {
    for (name, state) in [
        ("with-data", json!({"wrote": true})),
        ("never-used", json!({"wrote": false})),
        ("retired", json!({"wrote": true, "retired": 1})),
    ] {
        let claim = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": name, "labels": {"quorate.dev/cluster": "d-etcd"}, "annotations": {"quorate.dev/volume": state.to_string()}},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        });
        server.apply(&claim.to_string()).unwrap();
    }
    let error = install(server, "d", &[]).unwrap_err();
    assert!(error.contains("volumes with-data: to restore the data"), "{error}");
    let remedy = error.split("--set-json '").nth(1).unwrap().split('\'').next().unwrap();
    install(server, "d", &["--set-json", remedy]).unwrap();
    let restore = &get(server, &["etcdcluster/d-etcd"])["spec"]["bootstrap"]["restore"];
    assert_eq!(restore["source"]["pvc"]["claimName"], "with-data");

    test_support::run(server.command("helm").args(["uninstall", "d", "--no-hooks"]));
    install(server, "d", &["--set=persistence.ignoreRetainedVolumes=true"]).unwrap();
    assert_eq!(get(server, &["etcdcluster/d-etcd"])["spec"]["bootstrap"], json!(null));
    install(server, "d", &["--reset-values"]).expect("an existing cluster can be upgraded");
}

/// The operator's part is the simulator's script `generated-root-password-returns`.
fn reinstall_leaves_the_root_password_to_the_operator_that_has_kept_it(server: &ApiServer) {
    let secret = || get(server, &["secret/e-etcd"]);
    install(server, "e", &[]).unwrap();
    assert!(secret()["data"]["etcd-root-password"].is_string());
    test_support::run(server.command("helm").args(["uninstall", "e", "--no-hooks"]));

    let metadata = json!({"name": "e-etcd-kept-1", "labels": {"quorate.dev/kept-for": "e-etcd"}});
    let kept = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata});
    server.apply(&kept.to_string()).unwrap();
    install(server, "e", &[]).unwrap();
    assert_eq!(secret()["data"], json!(null));
    let annotations = &secret()["metadata"]["annotations"];
    assert_eq!(annotations["quorate.dev/generate-password"], "etcd-root-password");

    let filled = json!({"data": {"etcd-root-password": "a2VwdA=="}}).to_string();
    server.kubectl(&["patch", "secret/e-etcd", "--type=merge", "--patch", &filled]);
    install(server, "e", &[]).unwrap();
    assert_eq!(
        secret()["data"]["etcd-root-password"],
        "a2VwdA==",
        "an upgrade keeps it"
    );
}

/// The cases share one API server, because it takes seconds to start.
#[test]
#[ignore = "needs kube-apiserver and helm"]
fn releases_share_a_namespace_wait_and_protect_retained_data() {
    let server = ApiServer::start();
    reinstall_does_not_start_empty_beside_retained_data(&server);
    reinstall_leaves_the_root_password_to_the_operator_that_has_kept_it(&server);
    readiness_follows_the_current_spec(&server);
    server.kubectl(&["delete", "etcdclusters", "--all"]);
    each_operator_claims_only_the_cluster_of_its_release(&server);
}
