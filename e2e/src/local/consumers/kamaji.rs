//! What Kamaji does with an etcd datastore, replayed with etcdctl, which has the same client library.
//!
//! The calls follow internal/datastore/etcd.go in Kamaji's source, the certificate follows internal/crypto/crypto.go,
//! and the flags follow internal/builders/controlplane/deployment.go.

use super::TIMEOUT;
use crate::harness::local::LocalCluster;
use crate::harness::process::{CommandOutput, run};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;

const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const DENIED: &str = "etcdserver: permission denied";
const NO_USER: &str = "etcdserver: user name not found";
const NO_ROLE: &str = "etcdserver: role name not found";

#[derive(Clone)]
struct Client {
    etcdctl: PathBuf,
    /// Hosts and ports, separated by commas.
    endpoints: String,
    ca: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
}

impl Client {
    /// `call` has the arguments of etcdctl, separated by spaces.
    async fn attempt(&self, call: &str) -> anyhow::Result<CommandOutput> {
        let files = [("cacert", &self.ca), ("cert", &self.certificate), ("key", &self.key)];
        let mut command = Command::new(&self.etcdctl);
        command
            .env_clear()
            .arg(format!("--endpoints={}", self.endpoints))
            .args(files.map(|(flag, path)| format!("--{flag}={}", path.display())))
            .args(["--dial-timeout=20s", "--command-timeout=20s"])
            .args(call.split(' '));
        run(command, CALL_TIMEOUT).await
    }

    async fn call(&self, call: &str) -> anyhow::Result<String> {
        self.attempt(call).await?.success().with_context(|| call.to_owned())
    }

    /// Kamaji compares errors by their text, so the whole text must match.
    async fn expect_error(&self, call: &str, error: &str) -> anyhow::Result<()> {
        let output = self.attempt(call).await?;
        ensure!(
            output.code != Some(0) && output.stderr.contains(&format!("Error: {error}\n")),
            "{call}: expected {error:?}, got {output:?}"
        );
        Ok(())
    }
}

/// The controller, with the files of a Secret in the format `Kamaji`.
pub struct Kamaji {
    client: Client,
    ca_key: PathBuf,
    /// For the tenants' certificates.
    directory: PathBuf,
}

/// A TenantControlPlane. Its user, role and key prefix have the same name.
pub struct Tenant {
    name: &'static str,
    client: Client,
}

impl Kamaji {
    pub async fn connect(local: &LocalCluster, secret: &Path) -> anyhow::Result<Kamaji> {
        let client = Client {
            etcdctl: local.upstream("etcdctl")?,
            endpoints: std::fs::read_to_string(secret.join("endpoints"))?,
            ca: secret.join("ca.crt"),
            certificate: secret.join("tls.crt"),
            key: secret.join("tls.key"),
        };
        let status = client.call("auth status").await?;
        ensure!(status.contains("Status: true"), "authentication is disabled: {status}");
        let (ca_key, directory) = (secret.join("ca.key"), local.scratch("kamaji"));
        ensure!(
            std::fs::read_to_string(&ca_key)?.starts_with("-----BEGIN EC PRIVATE KEY-----"),
            "ca.key is not in SEC1 form, which the Kamaji in Cozystack needs"
        );
        std::fs::create_dir(&directory)?;
        Ok(Kamaji {
            client,
            ca_key,
            directory,
        })
    }

    pub async fn add_tenant(&self, name: &'static str) -> anyhow::Result<Tenant> {
        let client = &self.client;
        client.expect_error(&format!("user get {name}"), NO_USER).await?;
        client.call(&format!("user add {name} --no-password")).await?;
        client.expect_error(&format!("role get {name}"), NO_ROLE).await?;
        for call in [
            format!("role add {name}"),
            format!("role grant-permission {name} readwrite /{name}/ --prefix"),
            format!("user grant-role {name} {name}"),
        ] {
            client.call(&call).await?;
        }
        let client = self.issue_certificate(name).await?;
        Ok(Tenant { name, client })
    }

    async fn issue_certificate(&self, user: &str) -> anyhow::Result<Client> {
        let [certificate, key] = ["crt", "key"].map(|extension| self.directory.join(user).with_extension(extension));
        let mut command = Command::new("openssl");
        command
            .args(["req", "-x509", "-config", "/dev/null", "-newkey", "rsa:2048", "-noenc"])
            .args(["-days", "3650", "-subj", &format!("/O=system:masters/CN={user}")])
            .args(["-addext", "keyUsage=critical,digitalSignature"])
            .args(["-addext", "extendedKeyUsage=clientAuth,serverAuth,codeSigning"])
            .args(["-addext", "subjectKeyIdentifier=0102030406"]);
        for (flag, path) in [
            ("-CA", &self.client.ca),
            ("-CAkey", &self.ca_key),
            ("-out", &certificate),
            ("-keyout", &key),
        ] {
            command.arg(flag).arg(path);
        }
        run(command, CALL_TIMEOUT).await?.success()?;
        Ok(Client {
            certificate,
            key,
            ..self.client.clone()
        })
    }

    /// Deletes a tenant, and checks that it has lost its access.
    pub async fn delete_tenant(&self, tenant: &Tenant) -> anyhow::Result<&'static str> {
        let (name, prefix) = (tenant.name, tenant.prefix());
        for call in [
            format!("role get {name}"),
            format!("user get {name}"),
            format!("role delete {name}"),
            format!("del {prefix} --prefix"),
            format!("user get {name}"),
            format!("user delete {name}"),
        ] {
            self.client.call(&call).await?;
        }
        tenant
            .client
            .expect_error(&format!("put {prefix}key value"), DENIED)
            .await?;
        Ok("its certificate is denied")
    }
}

impl Tenant {
    pub fn prefix(&self) -> String {
        format!("/{}/", self.name)
    }

    /// The storage flags of its kube-apiserver.
    pub fn flags(&self) -> [String; 6] {
        let client = &self.client;
        [
            "--etcd-compaction-interval=0".to_owned(),
            format!("--etcd-prefix=/{}", self.name),
            format!("--etcd-servers=https://{}", client.endpoints.replace(',', ",https://")),
            format!("--etcd-cafile={}", client.ca.display()),
            format!("--etcd-certfile={}", client.certificate.display()),
            format!("--etcd-keyfile={}", client.key.display()),
        ]
    }

    /// Checks that this tenant can use its own prefix, but cannot read keys that `other` can read.
    pub async fn check_isolated_from(&self, other: &Tenant) -> anyhow::Result<String> {
        self.client.call(&format!("put {}key value", self.prefix())).await?;
        let list = format!("get {} --prefix --keys-only", other.prefix());
        let keys = other.client.call(&list).await?.split_whitespace().count();
        ensure!(keys > 0, "{} has no keys", other.prefix());
        self.client.expect_error(&list, DENIED).await?;
        self.client.expect_error("get / --prefix --keys-only", DENIED).await?;
        Ok(format!("{keys} keys; {DENIED}"))
    }

    pub async fn wait_for_compaction(&self, revision: i64) -> anyhow::Result<String> {
        let read = format!("get {} --rev={revision}", self.prefix());
        let compacted = "etcdserver: mvcc: required revision has been compacted";
        until(TIMEOUT, "a compaction", || self.client.expect_error(&read, compacted)).await?;
        Ok(format!("revision {revision} is gone"))
    }
}
