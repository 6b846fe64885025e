//! Starts the stores that the contract is tested on, each with an empty bucket.

use super::proxy::{Proxy, Upstream};
use crate::cloud_server::CloudServer;
use quorate::backup::location::{Entries, Secrets, StoreContext, StoreLocation};
use quorate::cli::s3_server::{ACCESS_KEY, ObjectStore, SECRET_KEY};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};
use std::any::Any;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use test_support::{Process, ReservedPort, run, tool, try_run};

pub const BUCKET: &str = "backups";
const AZURE_ACCOUNT: &str = "quorate";
const AZURE_KEY: &str = "c2VjcmV0";
/// Emulators need no token, so this key signs none.
const GOOGLE_KEY: &str = r#"{"type": "service_account", "private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    S3,
    Google,
    Azure,
}

/// A running server. It stops when this value is dropped.
pub struct Backend {
    pub protocol: Protocol,
    upstream: Upstream,
    /// The path of the endpoint.
    path: String,
    pub has_multipart_uploads: bool,
    /// It refuses to replace a small object, and reports a missing bucket as the real service does.
    pub is_strict: bool,
    _server: Box<dyn Any + Send + Sync>,
}

struct Keys;

impl Secrets for Keys {
    fn entries(&self, _: &str) -> std::io::Result<Option<Entries>> {
        let entries = [
            ("accessKeyID", ACCESS_KEY),
            ("secretAccessKey", SECRET_KEY),
            ("accountKey", AZURE_KEY),
            ("key", "0123456789abcdef0123456789abcdef"),
            ("key.json", GOOGLE_KEY),
        ];
        Ok(Some(entries.map(|(name, value)| (name.into(), value.into())).into()))
    }
}

pub fn open(destination: Value) -> StoreLocation {
    let destination = serde_json::from_value(destination).unwrap();
    StoreLocation::open(&destination, &Keys, StoreContext::Local(Path::new(""))).unwrap()
}

impl Backend {
    fn new(protocol: Protocol, address: String, server: impl Any + Send + Sync) -> Backend {
        Backend {
            protocol,
            upstream: Upstream { address, tls: None },
            path: String::new(),
            has_multipart_uploads: true,
            is_strict: true,
            _server: Box::new(server),
        }
    }

    pub fn proxy(&self) -> Proxy {
        Proxy::start(self.upstream.clone())
    }

    /// It refers to the Secret `keys`.
    pub fn destination(&self, proxy: &Proxy, bucket: &str) -> Value {
        let (kind, mut store) = match self.protocol {
            Protocol::S3 => (
                "s3",
                json!({"bucket": bucket, "region": "us-east-1", "forcePathStyle": true}),
            ),
            Protocol::Google => ("gcs", json!({"bucket": bucket})),
            Protocol::Azure => ("azure", json!({"account": AZURE_ACCOUNT, "container": bucket})),
        };
        store["endpoint"] = format!("{}{}", proxy.url, self.path).into();
        (store["allowHTTP"], store["credentialsSecretRef"]) = (true.into(), json!({"name": "keys"}));
        json!({kind: store})
    }

    /// The S3 server of the demo.
    pub async fn embedded() -> Backend {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join(BUCKET)).unwrap();
        let server = ObjectStore::start(root.path()).await.unwrap();
        let mut roots = rustls::RootCertStore::empty();
        let ca = server.location(BUCKET).ca_pem.unwrap();
        roots
            .add(CertificateDer::from_pem_slice(ca.as_bytes()).unwrap())
            .unwrap();
        let tls = rustls::ClientConfig::builder_with_provider(tls::provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let address = server.endpoint().replace("https://localhost", "127.0.0.1");
        let mut backend = Backend::new(Protocol::S3, address, (server, root));
        backend.upstream.tls = Some(Arc::new(tls).into());
        backend
    }

    /// The server of these tests for Google's and Azure's protocols.
    pub async fn imitation(protocol: Protocol) -> Backend {
        let server = CloudServer::start().await;
        Backend {
            is_strict: false,
            ..Backend::new(protocol, server.url.replace("http://", ""), server)
        }
    }

    pub fn versitygw() -> Backend {
        let arguments = format!("--access {ACCESS_KEY} --secret {SECRET_KEY} --port 127.0.0.1:PORT0 posix objects");
        Server::start(Command::new(tool("versitygw")), &arguments).with_s3_bucket()
    }

    pub fn locked_versitygw() -> Backend {
        let arguments = format!(
            "--access {ACCESS_KEY} --secret {SECRET_KEY} --port 127.0.0.1:PORT0 posix --versioning-dir ../versions objects"
        );
        Server::start(Command::new(tool("versitygw")), &arguments).with_locked_bucket()
    }

    pub fn minio() -> Backend {
        Backend::start_minio().with_s3_bucket()
    }

    pub fn locked_minio() -> Backend {
        Backend::start_minio().with_locked_bucket()
    }

    fn start_minio() -> Server {
        let mut minio = Command::new(tool("minio"));
        minio.envs([("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", SECRET_KEY)]);
        minio.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
        Server::start(minio, "server objects --address 127.0.0.1:PORT0 --certs-dir certs")
    }

    pub fn seaweedfs() -> Backend {
        let mut weed = Command::new(tool("weed"));
        weed.envs([("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)]);
        let arguments = "server -dir=objects -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=256 \
            -volume.max=32 -s3 -s3.port=PORT0 -s3.port.grpc=PORT1 -s3.port.iceberg=0 -master.port=PORT2 -master.port.grpc=PORT3 \
            -volume.port=PORT4 -volume.port.grpc=PORT5 -filer.port=PORT6 -filer.port.grpc=PORT7";
        Server::start(weed, arguments).with_s3_bucket()
    }

    pub fn azurite() -> Backend {
        let mut azurite = Command::new(tool("azurite-blob"));
        azurite.env("AZURITE_ACCOUNTS", format!("{AZURE_ACCOUNT}:{AZURE_KEY}"));
        let server = Server::start(
            azurite,
            "--blobHost 127.0.0.1 --blobPort PORT0 --disableTelemetry --skipApiVersionCheck",
        );
        let url = format!("http://{}/{AZURE_ACCOUNT}", server.address());
        run(Command::new(tool("azure-container")).args([&url, AZURE_ACCOUNT, AZURE_KEY, BUCKET]));
        Backend {
            path: format!("/{AZURE_ACCOUNT}"),
            ..Backend::new(Protocol::Azure, server.address(), server)
        }
    }

    pub fn fake_gcs() -> Backend {
        let server = Server::start(Command::new(tool("fake-gcs")), &format!("127.0.0.1:PORT0 {BUCKET}"));
        Backend {
            has_multipart_uploads: false,
            is_strict: false,
            ..Backend::new(Protocol::Google, server.address(), server)
        }
    }
}

struct Server {
    process: Process,
    ports: [ReservedPort; 8],
    _directory: tempfile::TempDir,
}

impl Server {
    /// `arguments` has the placeholders PORT0 to PORT7. Clients connect to the first.
    fn start(mut command: Command, arguments: &str) -> Server {
        let (ports, directory) = (
            std::array::from_fn(|_| ReservedPort::new()),
            tempfile::tempdir().unwrap(),
        );
        for name in ["objects", "versions"] {
            std::fs::create_dir(directory.path().join(name)).unwrap();
        }
        let arguments = ports
            .iter()
            .enumerate()
            .fold(arguments.to_owned(), |text, (index, port): (_, &ReservedPort)| {
                text.replace(&format!("PORT{index}"), &port.number().to_string())
            });
        command.current_dir(directory.path()).args(arguments.split_whitespace());
        let mut process = Process::spawn(&mut command, &directory.path().join("log"));
        process.wait_for("the store listens", || std::net::TcpStream::connect(ports[0].address()));
        Server {
            process,
            ports,
            _directory: directory,
        }
    }

    fn address(&self) -> String {
        self.ports[0].address()
    }

    fn with_s3_bucket(mut self) -> Backend {
        self.put_bucket("", &[]);
        Backend::new(Protocol::S3, self.address(), self)
    }

    /// Nobody can delete a version for a day.
    fn with_locked_bucket(mut self) -> Backend {
        let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
            <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
        self.put_bucket("", &["-H", "x-amz-bucket-object-lock-enabled: true"]);
        self.put_bucket(
            "?object-lock=",
            &[
                "-d",
                rule,
                "-H",
                "Content-Type: text/xml",
                "-H",
                "Content-MD5: bAtV4GhRHjlhyrqo+OfhYg==",
            ],
        );
        Backend::new(Protocol::S3, self.address(), self)
    }

    fn put_bucket(&mut self, query: &str, arguments: &[&str]) {
        let mut curl = Command::new(tool("curl"));
        curl.args([
            "--silent",
            "--fail-with-body",
            "--noproxy",
            "*",
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "-X",
            "PUT",
        ]);
        curl.args([
            "-H",
            "x-amz-content-sha256: UNSIGNED-PAYLOAD",
            "--user",
            &format!("{ACCESS_KEY}:{SECRET_KEY}"),
        ]);
        curl.args(arguments)
            .arg(format!("http://{}/{BUCKET}{query}", self.address()));
        self.process
            .wait_for("the bucket is created", || try_run(&mut curl, ""));
    }
}
