//! An S3 server of a third party, which stores its objects as files.

use super::process::BackgroundProcess;
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
pub use test_support::store::BUCKET;
use test_support::store::{Bucket, StoreKind, StoreSetup};

pub const ACCESS_KEY: &str = "quorate-e2e";
pub const SECRET_KEY: &str = "a-secret-of-the-suite";

/// A running server. It is killed when this value is dropped.
pub struct S3Server {
    pub process: BackgroundProcess,
    /// Has a directory for every bucket, with a file for every object.
    pub root: PathBuf,
    pub endpoint: String,
    program: PathBuf,
    setup: StoreSetup,
}

/// Runs a store of any kind, and waits until it listens.
pub async fn launch(program: &Path, setup: &StoreSetup) -> anyhow::Result<BackgroundProcess> {
    let process = BackgroundProcess::start(setup.command(program)?.into(), &setup.log_path())?;
    process
        .wait_listening(&setup.address(), Duration::from_secs(60))
        .await?;
    Ok(process)
}

impl S3Server {
    /// `program` is versitygw.
    pub async fn on(program: PathBuf, address: IpAddr) -> anyhow::Result<S3Server> {
        let setup = StoreSetup::on(address, StoreKind::Versitygw(Bucket::Plain), ACCESS_KEY, SECRET_KEY)?;
        std::fs::create_dir(setup.objects().join(BUCKET))?;
        Ok(S3Server {
            process: launch(&program, &setup).await?,
            root: setup.objects(),
            endpoint: setup.endpoint(),
            program,
            setup,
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
        self.process = launch(&self.program, &self.setup).await?;
        Ok(())
    }

    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.kill().await
    }
}
