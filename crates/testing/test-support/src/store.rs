//! The files and the command lines of third-party object stores. Other clients than ours create their buckets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::{Process, ReservedPort, run, tool, try_run};

pub const BUCKET: &str = "backups";
/// A Google service account key. Emulators need no token, so this key signs none.
pub const GOOGLE_KEY: &str = concat!(
    r#"{"type": "service_account", "private_key": "", "private_key_id": "", "#,
    r#""client_email": "", "disable_oauth": true}"#
);

const VERSIONING: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
const RETENTION: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>\
    <DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
const RETENTION_MD5: &str = "Content-MD5: bAtV4GhRHjlhyrqo+OfhYg==";

/// The flags for the ports on which the parts of SeaweedFS call each other.
const SEAWEEDFS_PORTS: [&str; 7] = [
    "-s3.port.grpc",
    "-master.port",
    "-master.port.grpc",
    "-volume.port",
    "-volume.port.grpc",
    "-filer.port",
    "-filer.port.grpc",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreKind {
    Versitygw(Bucket),
    Minio(Bucket),
    SeaweedFs,
    Azurite,
    /// This server ignores credentials, and creates the bucket itself.
    FakeGcs,
}

/// The settings of an S3 bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bucket {
    Plain,
    Versioned,
    /// Nobody can delete a version for a day.
    Locked,
}

impl StoreKind {
    pub fn binary(self) -> &'static str {
        match self {
            StoreKind::Versitygw(_) => "versitygw",
            StoreKind::Minio(_) => "minio",
            StoreKind::SeaweedFs => "weed",
            StoreKind::Azurite => "azurite-blob",
            StoreKind::FakeGcs => "fake-gcs",
        }
    }
}

/// The directory, ports and credentials that a store keeps when it restarts. A store is ready once it listens.
pub struct StoreSetup {
    kind: StoreKind,
    account: &'static str,
    key: &'static str,
    host: IpAddr,
    port: ReservedPort,
    internal_ports: Vec<(&'static str, ReservedPort)>,
    directory: TempDir,
}

impl StoreSetup {
    /// Prepares a store on 127.0.0.1. For S3, `account` is the access key ID. For Azure, `key` is in base64.
    pub fn new(kind: StoreKind, account: &'static str, key: &'static str) -> io::Result<StoreSetup> {
        StoreSetup::on(Ipv4Addr::LOCALHOST.into(), kind, account, key)
    }

    /// Prepares a store on another address of this machine, for clients in pods.
    pub fn on(host: IpAddr, kind: StoreKind, account: &'static str, key: &'static str) -> io::Result<StoreSetup> {
        let directory = tempfile::tempdir()?;
        for name in ["objects", "versions"] {
            std::fs::create_dir(directory.path().join(name))?;
        }

        let mut internal_ports = Vec::new();
        if kind == StoreKind::SeaweedFs {
            for flag in SEAWEEDFS_PORTS {
                internal_ports.push((flag, ReservedPort::on(host)?));
            }
        }
        Ok(StoreSetup {
            kind,
            account,
            key,
            host,
            port: ReservedPort::on(host)?,
            internal_ports,
            directory,
        })
    }

    /// Starts the store for a test, and creates the bucket.
    pub fn start(&self) -> Process {
        let mut command = self.command(&tool(self.kind.binary())).expect("the binary has a path");
        let mut process = Process::spawn(&mut command, &self.log_path());
        process.wait_for("the store listens", || TcpStream::connect(self.address()));

        for mut request in self.s3_bucket_requests() {
            process.wait_for("the bucket is created", || try_run(&mut request, ""));
        }
        if self.kind == StoreKind::Azurite {
            run(&mut self.azure_container_request(&tool("azure-container")));
        }
        process
    }

    /// The command that runs the store.
    pub fn command(&self, binary: &Path) -> io::Result<Command> {
        let StoreSetup { account, key, host, .. } = *self;
        let (address, port) = (self.address(), self.port.number());
        let mut command = Command::new(std::path::absolute(binary)?);
        command.current_dir(&self.directory);

        match self.kind {
            StoreKind::Versitygw(bucket) => {
                command.args(["--access", account, "--secret", key, "--port", &address, "posix"]);
                if bucket != Bucket::Plain {
                    command.args(["--versioning-dir", "../versions"]);
                }
                command.arg("objects")
            }
            StoreKind::Minio(_) => command
                .envs([("MINIO_ROOT_USER", account), ("MINIO_ROOT_PASSWORD", key)])
                .envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")])
                .args(["server", "objects", "--address", &address, "--certs-dir", "certs"]),
            StoreKind::SeaweedFs => {
                let internal_ports = self.internal_ports.iter();
                command
                    .envs([("AWS_ACCESS_KEY_ID", account), ("AWS_SECRET_ACCESS_KEY", key)])
                    .args(["server", "-dir=objects", "-master.telemetry=false"])
                    .args([format!("-ip={host}"), format!("-ip.bind={host}")])
                    .args(["-master.volumeSizeLimitMB=256", "-volume.max=32"])
                    .args(["-s3", &format!("-s3.port={port}"), "-s3.port.iceberg=0"])
                    .args(internal_ports.map(|(flag, port)| format!("{flag}={}", port.number())))
            }
            StoreKind::Azurite => command
                .env("AZURITE_ACCOUNTS", format!("{account}:{key}"))
                .args(["--blobHost", &host.to_string(), "--blobPort", &port.to_string()])
                .args(["--disableTelemetry", "--skipApiVersionCheck"]),
            StoreKind::FakeGcs => command.args([&address, BUCKET]),
        };
        Ok(command)
    }

    pub fn address(&self) -> String {
        self.port.address()
    }

    /// The URL for clients.
    pub fn endpoint(&self) -> String {
        match self.kind {
            StoreKind::Azurite => format!("{}/{}", self.port.url(), self.account),
            _ => self.port.url(),
        }
    }

    /// The data directory of an S3 store.
    pub fn objects(&self) -> PathBuf {
        self.directory.path().join("objects")
    }

    /// The file for the store's output.
    pub fn log_path(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    /// The commands that create and configure the bucket, in order. Only S3 stores have any.
    pub fn s3_bucket_requests(&self) -> Vec<Command> {
        let bucket = match self.kind {
            StoreKind::Versitygw(bucket) | StoreKind::Minio(bucket) => bucket,
            StoreKind::SeaweedFs => Bucket::Plain,
            StoreKind::Azurite | StoreKind::FakeGcs => return Vec::new(),
        };
        let put = |query: &str, arguments: &[&str]| {
            let mut request = self.request(&format!("/{BUCKET}{query}"));
            request.args(["-X", "PUT"]).args(arguments);
            request
        };

        let xml = "Content-Type: text/xml";
        match bucket {
            Bucket::Plain => vec![put("", &[])],
            Bucket::Versioned => vec![put("", &[]), put("?versioning=", &["-d", VERSIONING, "-H", xml])],
            Bucket::Locked => vec![
                put("", &["-H", "x-amz-bucket-object-lock-enabled: true"]),
                put("?object-lock=", &["-d", RETENTION, "-H", xml, "-H", RETENTION_MD5]),
            ],
        }
    }

    /// The command that creates Azurite's container, and prints a shared access signature for it.
    pub fn azure_container_request(&self, azure_container: &Path) -> Command {
        let mut command = Command::new(azure_container);
        command.args([&self.endpoint(), self.account, self.key, BUCKET]);
        command
    }

    /// A curl command for a path below the endpoint. Requests to S3 are signed.
    ///
    /// A query parameter without a value must end in `=`: the signature needs it, and curl does not add it.
    pub fn request(&self, path: &str) -> Command {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--fail-with-body", "--noproxy", "*"]);
        if !matches!(self.kind, StoreKind::Azurite | StoreKind::FakeGcs) {
            curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3"])
                .args(["--user", &format!("{}:{}", self.account, self.key)])
                .args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        }
        curl.arg(self.endpoint() + path);
        curl
    }
}
