//! An S3 server (versitygw) in a node's network, and backups to it.

use super::kubernetes::Kubernetes;
use crate::harness::process::BackgroundProcess;
use anyhow::bail;
use nix::sys::signal::Signal;
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::time::Duration;
use test_support::ReservedPort;
use tokio::process::Command;

const ACCESS_KEY: &str = "quorate-e2e";
const SECRET_KEY: &str = "a-secret-of-the-suite";
/// The only bucket at the start.
pub const BUCKET: &str = "backups";

/// A running server. It is killed when this value is dropped.
pub struct S3Server {
    pub process: BackgroundProcess,
    /// Has a directory for every bucket, with a file for every object.
    pub root: PathBuf,
    endpoint: String,
    _port: ReservedPort,
    _directory: tempfile::TempDir,
}

impl S3Server {
    pub async fn start(k8s: &Kubernetes) -> anyhow::Result<S3Server> {
        // Connecting a UDP socket sends nothing, but selects the node's address that the API server can reach.
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect((k8s.api_server_address()?.as_str(), 6443))?;
        let address = socket.local_addr()?.ip();
        let port = ReservedPort::on(address)?;
        let directory = tempfile::tempdir()?;
        let root = directory.path().join("objects");
        std::fs::create_dir_all(root.join(BUCKET))?;
        let listen = format!("{address}:{}", port.number());
        let mut command = Command::new(k8s.program("versitygw")?);
        command
            .env("ROOT_ACCESS_KEY", ACCESS_KEY)
            .env("ROOT_SECRET_KEY", SECRET_KEY)
            .arg("--port")
            .arg(&listen)
            .arg("posix")
            .arg(&root);
        let process = BackgroundProcess::start(command, &directory.path().join("versitygw.log"))?;
        process.wait_listening(&listen, Duration::from_secs(60)).await?;
        Ok(S3Server {
            process,
            root,
            endpoint: format!("http://{listen}"),
            _port: port,
            _directory: directory,
        })
    }

    /// `spec.destination` of an EtcdBackup; `fields` are further fields of `s3`, starting with a comma.
    pub fn destination(&self, bucket: &str, secret: &str, fields: &str) -> String {
        format!(
            "{{encryptionSecretRef: {{name: sealing}}, s3: {{endpoint: '{}', bucket: {bucket}, region: us-east-1, forcePathStyle: \
             true, allowHTTP: true, credentialsSecretRef: {{name: {secret}}}{fields}}}}}",
            self.endpoint
        )
    }

    /// Keys in the bucket with this prefix.
    pub fn keys(&self, prefix: &str) -> BTreeSet<String> {
        let bucket = self.root.join(BUCKET);
        let (mut keys, mut pending) = (BTreeSet::new(), vec![bucket.join(prefix)]);
        while let Some(path) = pending.pop() {
            match std::fs::read_dir(&path) {
                Ok(entries) => pending.extend(entries.flatten().map(|entry| entry.path())),
                Err(_) if path.is_file() => {
                    let key = path.strip_prefix(&bucket).unwrap_or(&path);
                    keys.insert(key.to_string_lossy().into_owned());
                }
                // It was deleted in the meantime.
                Err(_) => {}
            }
        }
        keys
    }

    /// Uses SIGKILL, because after SIGTERM the server waits for all open connections.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.process.stop(Signal::SIGKILL, Duration::from_secs(10)).await
    }
}

/// Creates Secrets with valid and invalid credentials, and with two encryption keys.
pub async fn create_secrets(k8s: &Kubernetes, namespace: &str) -> anyhow::Result<()> {
    let credentials = |name: &str, secret: &str| {
        format!(
            "---\napiVersion: v1\nkind: Secret\nmetadata: {{name: {name}}}\nstringData: {{accessKeyID: {ACCESS_KEY}, secretAccessKey: \
             {secret}}}\n"
        )
    };
    let key = |name: &str, letter: &str| {
        format!(
            "---\napiVersion: v1\nkind: Secret\nmetadata: {{name: {name}}}\nstringData: {{key: {}}}\n",
            letter.repeat(32)
        )
    };
    let text = [
        credentials("s3", SECRET_KEY),
        credentials("s3-wrong", "wrong"),
        key("sealing", "a"),
        key("sealing-other", "b"),
    ]
    .concat();
    k8s.apply(namespace, &text).await.map(drop)
}

/// An `EtcdBackup`; `spec` has further lines, indented by two spaces.
pub fn backup(name: &str, cluster: &str, destination: &str, spec: &str) -> String {
    format!(
        "apiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata: {{name: {name}}}\nspec:\n  clusterRef: {{name: {cluster}}}\n  \
         destination: {destination}\n  timeout: 90s\n{spec}"
    )
}

/// Waits until a backup has completed or failed. Returns the EtcdBackup.
async fn wait_finished(k8s: &Kubernetes, namespace: &str, name: &str, limit: Duration) -> anyhow::Result<Value> {
    k8s.wait_until(limit, &format!("EtcdBackup {name} ends"), || async {
        let object = k8s.get(&["-n", namespace, "etcdbackup", name]).await?;
        match object["status"]["phase"].as_str() {
            Some("Completed" | "Failed") => Ok(object),
            phase => bail!("{phase:?}: {}", object["status"]["message"]),
        }
    })
    .await
}

/// Waits until a backup was verified.
pub async fn wait_verified(k8s: &Kubernetes, namespace: &str, name: &str, limit: Duration) -> anyhow::Result<Value> {
    let object = wait_finished(k8s, namespace, name, limit).await?;
    if object["status"]["phase"] != "Completed" || object["status"]["verified"].is_null() {
        bail!("{name}: {}", object["status"]);
    }
    Ok(object)
}

/// Waits until a backup has failed for good, with a message that contains `error`.
pub async fn wait_failed(k8s: &Kubernetes, namespace: &str, name: &str, error: &str) -> anyhow::Result<String> {
    let description = format!("EtcdBackup {name} fails with {error:?}");
    k8s.wait_until(Duration::from_secs(180), &description, || async {
        let status = &k8s.get(&["-n", namespace, "etcdbackup", name]).await?["status"];
        match status["message"].as_str().filter(|message| message.contains(error)) {
            Some(message) if status["phase"] == "Failed" => Ok(format!("{name}: {message}")),
            _ => bail!("{status}"),
        }
    })
    .await
}
