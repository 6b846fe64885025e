//! Starts the stores that the contract is tested on, each with an empty bucket.

use super::proxy::{Proxy, Upstream};
use crate::cloud_server::CloudServer;
use quorate::backup::storage::location::{Entries, Secrets, StoreContext, StoreLocation};
use quorate::s3_server::{ACCESS_KEY, ObjectStore, SECRET_KEY};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};
use std::any::Any;
use std::path::Path;
use std::sync::Arc;
pub use test_support::store::BUCKET;
use test_support::store::{Bucket, GOOGLE_KEY, StoreKind, StoreSetup};

const AZURE_ACCOUNT: &str = "quorate";
const AZURE_KEY: &str = "c2VjcmV0";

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

    fn third_party(protocol: Protocol, kind: StoreKind) -> Backend {
        let (account, key) = match protocol {
            Protocol::Azure => (AZURE_ACCOUNT, AZURE_KEY),
            Protocol::S3 | Protocol::Google => (ACCESS_KEY, SECRET_KEY),
        };
        let setup = StoreSetup::new(kind, account, key).unwrap();
        Backend::new(protocol, setup.address(), (setup.start(), setup))
    }

    pub fn versitygw() -> Backend {
        Backend::third_party(Protocol::S3, StoreKind::Versitygw(Bucket::Plain))
    }

    pub fn locked_versitygw() -> Backend {
        Backend::third_party(Protocol::S3, StoreKind::Versitygw(Bucket::Locked))
    }

    pub fn minio() -> Backend {
        Backend::third_party(Protocol::S3, StoreKind::Minio(Bucket::Plain))
    }

    pub fn locked_minio() -> Backend {
        Backend::third_party(Protocol::S3, StoreKind::Minio(Bucket::Locked))
    }

    pub fn seaweedfs() -> Backend {
        Backend::third_party(Protocol::S3, StoreKind::SeaweedFs)
    }

    pub fn azurite() -> Backend {
        Backend {
            path: format!("/{AZURE_ACCOUNT}"),
            ..Backend::third_party(Protocol::Azure, StoreKind::Azurite)
        }
    }

    pub fn fake_gcs() -> Backend {
        Backend {
            has_multipart_uploads: false,
            is_strict: false,
            ..Backend::third_party(Protocol::Google, StoreKind::FakeGcs)
        }
    }
}
