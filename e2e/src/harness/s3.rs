//! An S3 server of a third party, which stores its objects as files.

use super::process::BackgroundProcess;
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use test_support::ReservedPort;
use tokio::process::Command;

pub const ACCESS_KEY: &str = "quorate-e2e";
pub const SECRET_KEY: &str = "a-secret-of-the-suite";
/// The only bucket at the start.
pub const BUCKET: &str = "backups";

/// A running server. It is killed when this value is dropped.
pub struct S3Server {
    pub process: BackgroundProcess,
    /// Has a directory for every bucket, with a file for every object.
    pub root: PathBuf,
    pub endpoint: String,
    program: PathBuf,
    _port: ReservedPort,
    _directory: tempfile::TempDir,
}

async fn launch(program: &Path, endpoint: &str, root: &Path) -> anyhow::Result<BackgroundProcess> {
    let listen = endpoint.trim_start_matches("http://");
    let mut command = Command::new(program);
    command
        .env("ROOT_ACCESS_KEY", ACCESS_KEY)
        .env("ROOT_SECRET_KEY", SECRET_KEY);
    command.args(["--port", listen, "posix"]).arg(root);
    let process = BackgroundProcess::start(command, &root.with_file_name("versitygw.log"))?;
    process.wait_listening(listen, Duration::from_secs(60)).await?;
    Ok(process)
}

impl S3Server {
    /// `program` is versitygw.
    pub async fn on(program: PathBuf, address: IpAddr) -> anyhow::Result<S3Server> {
        let (port, directory) = (ReservedPort::on(address)?, tempfile::tempdir()?);
        let (endpoint, root) = (port.url(), directory.path().join("objects"));
        std::fs::create_dir_all(root.join(BUCKET))?;
        Ok(S3Server {
            process: launch(&program, &endpoint, &root).await?,
            root,
            endpoint,
            program,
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
    pub async fn kill(&mut self) -> anyhow::Result<()> {
        self.process.stop(Signal::SIGKILL, Duration::from_secs(10)).await
    }

    /// Starts a killed server again, with its objects and its port.
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.process = launch(&self.program, &self.endpoint, &self.root).await?;
        Ok(())
    }

    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.kill().await
    }
}
