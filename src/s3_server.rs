//! An in-process S3 server for the demo and the tests, with signed requests and TLS. Not for production.
//!
//! Invariants: it listens on loopback only, accepts a single key pair, and stores everything below one directory.

mod long_keys;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::SimpleAuth;
use s3s::path::S3Path;
use s3s::service::S3ServiceBuilder;
use s3s::{S3Result, s3_error};
use s3s_fs::FileSystem;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

use crate::backup::storage::s3::{CREDENTIALS_FIELD, Location, static_credentials};
use crate::operator::runtime::local::ports;
use crate::system::files;

/// A running server; stopped when dropped.
#[derive(Debug)]
pub struct ObjectStore {
    address: SocketAddr,
    ca_pem: String,
    accept: JoinHandle<()>,
}

pub const ACCESS_KEY: &str = "quorate-demo";
pub const SECRET_KEY: &str = "demo-secret-of-no-value";

impl ObjectStore {
    /// Serves the directories below `root` as buckets on a free loopback port, with its own CA.
    pub async fn start(root: &Path) -> io::Result<ObjectStore> {
        let identity = Identity::generate().map_err(io::Error::other)?;
        ObjectStore::serve(root, identity, TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?)
    }

    /// As [`ObjectStore::start`], but with the port and the CA of the last time, so that manifests stay valid.
    pub async fn open(root: &Path) -> io::Result<ObjectStore> {
        let file = root.join(IDENTITY_FILE);
        let stored: Option<Stored> = files::read_json(&file).map_err(io::Error::other)?;
        let (stored, listener) = match stored {
            Some(stored) => {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, stored.port)).await.map_err(|error| {
                    io::Error::other(format!(
                        "port {} of this store is not free ({error}): stop the process that listens there, or remove \
                         {} to get a new port and CA, and update both in the manifests",
                        stored.port,
                        file.display()
                    ))
                })?;
                (stored, listener)
            }
            None => {
                let listener =
                    ports::listen(root).ok_or_else(|| io::Error::other("there is no free port on 127.0.0.1"))?;
                listener.set_nonblocking(true)?;
                let stored = Stored {
                    port: listener.local_addr()?.port(),
                    identity: Identity::generate().map_err(io::Error::other)?,
                };
                files::write_json(&file, &stored).map_err(io::Error::other)?;
                (stored, TcpListener::from_std(listener)?)
            }
        };
        ObjectStore::serve(root, stored.identity, listener)
    }

    fn serve(root: &Path, identity: Identity, listener: TcpListener) -> io::Result<ObjectStore> {
        let files = FileSystem::new(root).map_err(|error| io::Error::other(format!("{root:?}: {error:?}")))?;
        let mut builder = S3ServiceBuilder::new(files);
        builder.set_auth(SimpleAuth::from_single(ACCESS_KEY, SECRET_KEY));
        builder.set_access(KnownBuckets { root: root.to_owned() });
        builder.set_route(long_keys::LongKeys { root: root.to_owned() });
        let service = builder.build();
        let acceptor = identity.acceptor().map_err(io::Error::other)?;
        let address = listener.local_addr()?;
        let accept = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (acceptor, service) = (acceptor.clone(), service.clone());
                tokio::spawn(async move {
                    // Ignore clients that disconnect.
                    let Ok(stream) = acceptor.accept(stream).await else {
                        return;
                    };
                    let http = Builder::new(TokioExecutor::new());
                    http.serve_connection(TokioIo::new(stream), service).await.ok();
                });
            }
        });
        Ok(ObjectStore {
            address,
            ca_pem: identity.ca,
            accept,
        })
    }

    pub fn location(&self, bucket: &str) -> Location {
        Location {
            endpoint: Some(self.endpoint()),
            bucket: bucket.into(),
            region: "us-east-1".into(),
            force_path_style: true,
            allow_http: false,
            ca_pem: Some(self.ca_pem.clone()),
            credentials: static_credentials(ACCESS_KEY, SECRET_KEY, None),
            credentials_origin: CREDENTIALS_FIELD,
            sse: None,
            kms_key_id: None,
            refuse_node_addresses: false,
        }
    }

    /// A Secret for the credentials, and as a comment the destination for an EtcdBackup.
    pub fn documents(&self, bucket: &str) -> String {
        let ca: String = self.ca_pem.lines().map(|line| format!("    {line}\n")).collect();
        format!(
            "---\n\
             # In an EtcdBackup:\n\
             #   destination:\n\
             #     s3:\n\
             #       endpoint: {endpoint}\n\
             #       bucket: {bucket}\n\
             #       forcePathStyle: true\n\
             #       credentialsSecretRef: {{name: object-store}}\n\
             #       caSecretRef: {{name: object-store}}\n\
             apiVersion: v1\nkind: Secret\nmetadata:\n  name: object-store\nstringData:\n  \
             accessKeyID: {ACCESS_KEY}\n  secretAccessKey: {SECRET_KEY}\n  ca.crt: |\n{ca}",
            endpoint = self.endpoint(),
        )
    }

    pub fn endpoint(&self) -> String {
        format!("https://localhost:{}", self.address.port())
    }
}

/// Rejects unknown buckets like S3; the file system backend would create them.
struct KnownBuckets {
    root: PathBuf,
}

#[async_trait::async_trait]
impl S3Access for KnownBuckets {
    async fn check(&self, cx: &mut S3AccessContext<'_>) -> S3Result<()> {
        if cx.credentials().is_none() {
            return Err(s3_error!(AccessDenied, "requests must be signed"));
        }
        match cx.s3_path() {
            S3Path::Root => Ok(()),
            S3Path::Bucket { bucket } | S3Path::Object { bucket, .. } => {
                if self.root.join(&**bucket).is_dir() {
                    Ok(())
                } else {
                    Err(s3_error!(NoSuchBucket, "the bucket does not exist"))
                }
            }
        }
    }
}

impl Drop for ObjectStore {
    fn drop(&mut self) {
        self.accept.abort();
    }
}

/// Below the root of a store.
const IDENTITY_FILE: &str = "object-store.json";

#[derive(Serialize, Deserialize)]
struct Stored {
    port: u16,
    #[serde(flatten)]
    identity: Identity,
}

/// The TLS certificate of a store, in PEM.
#[derive(Serialize, Deserialize)]
struct Identity {
    #[serde(rename = "authority")]
    ca: String,
    certificate: String,
    key: String,
}

impl Identity {
    /// The key of the CA is not kept.
    fn generate() -> Result<Identity, rcgen::Error> {
        let mut ca = CertificateParams::new(Vec::new())?;
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
        let key = KeyPair::generate()?;
        let leaf = CertificateParams::new(vec!["localhost".into()])?.signed_by(&key, &issuer)?;
        Ok(Identity {
            ca: issuer.pem(),
            certificate: leaf.pem(),
            key: key.serialize_pem(),
        })
    }

    fn acceptor(&self) -> Result<TlsAcceptor, Box<dyn std::error::Error + Send + Sync>> {
        let certificate = CertificateDer::from_pem_slice(self.certificate.as_bytes())?;
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes())?;
        #[expect(deprecated, reason = "ring is our only cryptography provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)?;
        Ok(TlsAcceptor::from(Arc::new(config)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_store_keeps_its_port_and_ca() {
        let root = tempfile::tempdir().unwrap();
        let mut first = ObjectStore::open(root.path()).await.unwrap();
        let documents = first.documents("backups");
        let refused = ObjectStore::open(root.path()).await.unwrap_err().to_string();
        assert!(refused.contains("is not free"), "{refused}");
        first.accept.abort();
        let _ = (&mut first.accept).await;
        let second = ObjectStore::open(root.path()).await.unwrap();
        assert_eq!(second.documents("backups"), documents);
    }
}
