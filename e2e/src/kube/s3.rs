//! An S3 server (versitygw) in a node's network, and backups to it.

use super::kubernetes::Kubernetes;
use crate::harness::s3::{ACCESS_KEY, SECRET_KEY};
pub use crate::harness::s3::{BUCKET, S3Server};
use crate::harness::wait::until;
use anyhow::bail;
use serde_json::Value;
use std::net::UdpSocket;
use std::time::Duration;

impl S3Server {
    pub async fn start(k8s: &Kubernetes) -> anyhow::Result<S3Server> {
        // Connecting a UDP socket sends nothing, but selects the node's address that the API server can reach.
        let server = k8s.api_server_address()?;
        let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.connect((server, 6443))?;
        S3Server::on(k8s.program("versitygw")?, socket.local_addr()?.ip()).await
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
    until(limit, &format!("EtcdBackup {name} ends"), || async {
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
    until(Duration::from_secs(180), &description, || async {
        let status = &k8s.get(&["-n", namespace, "etcdbackup", name]).await?["status"];
        match status["message"].as_str().filter(|message| message.contains(error)) {
            Some(message) if status["phase"] == "Failed" => Ok(format!("{name}: {message}")),
            _ => bail!("{status}"),
        }
    })
    .await
}
