//! The commands of job pods start before their peers can be reached. Relays on loopback play the network plugin.

use quorate::api::EtcdBackup;
use quorate::etcd_client::connect;
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use test_support::{Identity, Process, ReservedPort, eventually, initial_cluster};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");

fn quorate(dir: &Path) -> Command {
    let mut command = Command::new(QUORATE);
    command.env_clear().current_dir(dir);
    command
}

fn backup(dir: &Path, destination: &Value) -> Command {
    let spec = json!({"clusterRef": {"name": "db"}, "destination": destination});
    let object = EtcdBackup::new("one", serde_json::from_value(spec).unwrap());
    let mut command = quorate(dir);
    command.args([
        "backup-job",
        "--object",
        &json!(object).to_string(),
        "--cluster=db",
        "--result=result",
    ]);
    command.args(["secrets", "volume", "spool"].map(|mount| format!("--{mount}={}", dir.display())));
    command
}

/// Starts a job, and returns once it waits for this many peers.
fn start_waiting(command: &mut Command, dir: &Path, peers: usize) -> Process {
    let job = Process::spawn(command, &dir.join("job.log"));
    test_support::wait_for("the job waits", || {
        job.log().matches("for the pod's network").count() >= peers
    });
    job
}

async fn listen(port: &ReservedPort) -> TcpListener {
    TcpListener::bind(port.address()).await.unwrap()
}

async fn relay(listener: TcpListener, target: String) {
    while let Ok((mut client, _)) = listener.accept().await {
        let mut server = TcpStream::connect(&target).await.unwrap();
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
    }
}

/// Opens a port that has refused a job. Returns the first line of the job's request.
async fn request_after_refusal(command: &mut Command, dir: &Path, port: &ReservedPort) -> String {
    let _job = start_waiting(command, dir, 1);
    let listener = listen(port).await;
    let accepted = tokio::time::timeout(std::time::Duration::from_secs(60), listener.accept()).await;
    let mut lines = BufReader::new(accepted.expect("the job retries").unwrap().0).lines();
    lines.next_line().await.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn early_backup_is_confirmed_by_all_members_that_are_up() {
    let dir = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(Identity::new);
    let cluster = initial_cluster(&members);
    let _servers = members.each_ref().map(|member| {
        member.start(
            Command::new(QUORATE).arg("server"),
            &dir.path().join(&member.name),
            &cluster,
            &[],
        )
    });
    for member in &members {
        let put = async || {
            connect(&[&member.client.url()], None)
                .await
                .ok()?
                .put("key", "", None)
                .await
                .ok()
        };
        eventually("the member serves writes", put).await;
    }
    let [refusing, dropping, down] = [(); 3].map(|()| ReservedPort::new());
    // The job gets no response while nothing accepts its connections.
    let silent = listen(&dropping).await;
    let endpoints = [&down, &members[0].client, &refusing, &dropping].map(ReservedPort::url);
    let mut command = backup(dir.path(), &json!({"pvc": {"claimName": "c"}}));
    let mut job = start_waiting(command.args(["--endpoints", &endpoints.join(",")]), dir.path(), 3);
    tokio::spawn(relay(listen(&refusing).await, members[1].client.address()));
    tokio::spawn(relay(silent, members[2].client.address()));

    assert!(job.wait_for_exit().success());
    let manifest = std::fs::read(dir.path().join("db/one.db.zst.manifest.json")).unwrap();
    let manifest: Value = serde_json::from_slice(&manifest).unwrap();
    assert_eq!(manifest["confirmedBy"].as_array().map(Vec::len), Some(2), "{manifest}");
}

/// A pod rejects a store on loopback, so the late peer is its proxy.
#[tokio::test]
async fn probe_waits_for_its_store() {
    for (kind, mut store) in [
        ("s3", json!({"bucket": "backups", "forcePathStyle": true})),
        ("azure", json!({"account": "acme", "container": "backups"})),
    ] {
        let (dir, port) = (tempfile::tempdir().unwrap(), ReservedPort::new());
        std::fs::create_dir(dir.path().join("keys")).unwrap();
        for entry in ["accessKeyID", "secretAccessKey", "accountKey"] {
            std::fs::write(dir.path().join("keys").join(entry), "c2VjcmV0").unwrap();
        }
        store["endpoint"] = json!("https://store.invalid");
        store["credentialsSecretRef"] = json!({"name": "keys"});
        let mut command = backup(dir.path(), &json!({kind: store}));
        command.arg("--probe").env("HTTPS_PROXY", port.url());
        let request = request_after_refusal(&mut command, dir.path(), &port).await;
        assert!(request.starts_with("CONNECT store.invalid:443"), "{request}");
    }
}

#[tokio::test]
async fn survey_waits_for_its_identity_service() {
    for (kind, variable, scheme, expected) in [
        ("s3", "AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://", "GET / "),
        ("gcs", "GCE_METADATA_HOST", "", "GET /computeMetadata/"),
    ] {
        let (dir, port) = (tempfile::tempdir().unwrap(), ReservedPort::new());
        let location = json!({kind: {"bucket": "backups", "endpoint": "https://store.invalid"}}).to_string();
        let question = json!(quorate::planner::resolver::Question::default()).to_string();
        let mut command = quorate(dir.path());
        command.args(["volume", "search", "--location", &location, "--selection", &question]);
        command.env(variable, format!("{scheme}{}", port.address()));
        let request = request_after_refusal(&mut command, dir.path(), &port).await;
        assert!(request.starts_with(expected), "{request}");
    }
}

#[tokio::test]
async fn uninstall_hook_waits_for_the_api_server() {
    let (dir, port) = (tempfile::tempdir().unwrap(), ReservedPort::new());
    let config = json!({
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c"}}],
        "clusters": [{"name": "c", "cluster": {"server": port.url()}}],
    });
    std::fs::write(dir.path().join("kubeconfig"), config.to_string()).unwrap();
    let mut command = quorate(dir.path());
    command.args(["uninstall", "db"]).env("KUBECONFIG", "kubeconfig");
    let request = request_after_refusal(&mut command, dir.path(), &port).await;
    assert!(request.starts_with("DELETE /apis/quorate.dev/"), "{request}");
}
