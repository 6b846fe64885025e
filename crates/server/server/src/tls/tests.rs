//! A TLS client connects over loopback, before and after the server's certificate files are replaced.

use std::convert::Infallible;
use std::path::Path;

use bytes::Bytes;
use http_body_util::Full;
use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::listener::{HttpOptions, Listener, RequestBody, Services, SocketOptions, serve};

struct Authority {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new(name: &str) -> Authority {
        let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Authority {
            pem,
            issuer: Issuer::new(params, key),
        }
    }

    /// Issues a certificate and key for 127.0.0.1.
    fn issue(&self, name: &str) -> (String, String) {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned(), "localhost".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate().unwrap();
        (params.signed_by(&key, &self.issuer).unwrap().pem(), key.serialize_pem())
    }
}

/// Replaces a file atomically, as a certificate rotation should.
fn replace(path: &Path, text: &str) {
    let new = path.with_extension("new");
    std::fs::write(&new, text).unwrap();
    std::fs::rename(new, path).unwrap();
}

struct Server {
    dir: tempfile::TempDir,
    port: u16,
    _stop: tokio::sync::watch::Sender<bool>,
}

async fn start(authority: &Authority, configure: impl FnOnce(&mut Config)) -> Server {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).display().to_string();
    let (cert, key) = authority.issue("server");
    std::fs::write(file("cert"), cert).unwrap();
    std::fs::write(file("key"), key).unwrap();
    std::fs::write(file("ca"), &authority.pem).unwrap();
    let mut config = Config::default();
    config.client_tls.cert_file = file("cert");
    config.client_tls.key_file = file("key");
    config.client_tls.trusted_ca_file = file("ca");
    configure(&mut config);
    let tls = Tls::new(&config, Endpoint::Client).unwrap();
    let url = Url::parse("https://127.0.0.1:0").unwrap();
    let mut listener = Listener::bind("listen-client-urls", &url, SocketOptions::default()).unwrap();
    listener.add(&Url::parse("http://127.0.0.1:0").unwrap());
    let port = listener.port().unwrap();
    let (stop, stopped) = tokio::sync::watch::channel(false);
    tokio::spawn(serve(
        listener,
        tls,
        HttpOptions::default(),
        Arc::default(),
        stopped,
        |connection| {
            let requests = hyper::service::service_fn(move |_: http::Request<RequestBody>| {
                let name = connection.common_name.clone().unwrap_or_default();
                async move { Ok::<_, Infallible>(http::Response::new(Full::new(Bytes::from(name)))) }
            });
            Services { requests, calls: None }
        },
    ));
    Server { dir, port, _stop: stop }
}

struct Client {
    stream: tokio_rustls::client::TlsStream<tokio::net::TcpStream>,
}

impl Client {
    async fn connect(port: u16, ca: &Authority, certificate: &(String, String)) -> std::io::Result<Client> {
        Client::connect_with(::tls::provider(), port, ca, certificate).await
    }

    async fn connect_with(
        provider: CryptoProvider,
        port: u16,
        ca: &Authority,
        certificate: &(String, String),
    ) -> std::io::Result<Client> {
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(ca.pem.as_bytes()).unwrap())
            .unwrap();
        let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(
                vec![CertificateDer::from_pem_slice(certificate.0.as_bytes()).unwrap()],
                PrivateKeyDer::from_pem_slice(certificate.1.as_bytes()).unwrap(),
            )
            .unwrap();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let tcp = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let stream = tokio_rustls::TlsConnector::from(Arc::new(config))
            .connect(name, tcp)
            .await?;
        Ok(Client { stream })
    }

    /// Makes one request; the response is the common name that the server read from the client's certificate.
    async fn request(&mut self) -> std::io::Result<String> {
        self.stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await?;
        let mut response = Vec::new();
        loop {
            let mut chunk = [0; 1024];
            let read = self.stream.read(&mut chunk).await?;
            response.extend_from_slice(&chunk[..read]);
            let text = String::from_utf8_lossy(&response);
            if let Some((head, body)) = text.split_once("\r\n\r\n") {
                let length = head.to_lowercase().split("content-length: ").nth(1).and_then(|rest| {
                    rest.split("\r\n")
                        .next()
                        .and_then(|length| length.trim().parse::<usize>().ok())
                });
                if body.len() == length.unwrap_or(0) {
                    return Ok(body.to_owned());
                }
            }
            if read == 0 {
                return Err(std::io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

#[tokio::test]
async fn serves_plaintext_on_the_same_port() {
    let authority = Authority::new("a");
    let server = start(&authority, |_| {}).await;
    let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", server.port))
        .await
        .unwrap();
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.0 200"), "{response}");
    let client = authority.issue("client");
    assert_eq!(
        connect_and_request(server.port, &authority, &client).await.unwrap(),
        "client"
    );
}

#[tokio::test]
async fn accepts_the_first_key_share_without_another_round_trip() {
    use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};

    let authority = Authority::new("a");
    let server = start(&authority, |_| {}).await;
    let certificate = authority.issue("client");
    for kx_groups in [
        vec![X25519, SECP256R1, SECP384R1],
        vec![SECP256R1, SECP384R1, X25519],
        vec![SECP384R1, X25519, SECP256R1],
        vec![SECP384R1],
    ] {
        let first = kx_groups[0].name();
        let provider = CryptoProvider {
            kx_groups,
            ..::tls::provider()
        };
        let client = Client::connect_with(provider, server.port, &authority, &certificate);
        let mut client = client.await.unwrap();

        assert_eq!(client.request().await.unwrap(), "client");
        let session = client.stream.get_ref().1;
        assert_eq!(session.negotiated_key_exchange_group().unwrap().name(), first);
        assert_eq!(session.handshake_kind(), Some(rustls::HandshakeKind::Full));
    }
}

async fn connect_and_request(port: u16, ca: &Authority, certificate: &(String, String)) -> std::io::Result<String> {
    Client::connect(port, ca, certificate).await?.request().await
}

#[tokio::test]
async fn reloads_replaced_certificates_and_ca_bundles() {
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let server = start(&old, |_| {}).await;
    let (old_client, new_client) = (old.issue("old-client"), new.issue("new-client"));

    let mut open = Client::connect(server.port, &old, &old_client).await.unwrap();
    assert_eq!(open.request().await.unwrap(), "old-client");
    assert!(
        connect_and_request(server.port, &old, &new_client).await.is_err(),
        "accepted an unknown CA"
    );

    // While the key does not match the certificate, the old pair stays in use.
    let (cert, key) = new.issue("server");
    replace(&server.dir.path().join("cert"), &cert);
    assert_eq!(
        connect_and_request(server.port, &old, &old_client).await.unwrap(),
        "old-client"
    );
    replace(&server.dir.path().join("key"), &key);
    assert!(
        connect_and_request(server.port, &old, &old_client).await.is_err(),
        "the server still uses the old certificate"
    );
    assert_eq!(
        connect_and_request(server.port, &new, &old_client).await.unwrap(),
        "old-client"
    );

    // Both CAs, then only the new one.
    replace(&server.dir.path().join("ca"), &format!("{}{}", old.pem, new.pem));
    assert_eq!(
        connect_and_request(server.port, &new, &new_client).await.unwrap(),
        "new-client"
    );
    assert_eq!(
        connect_and_request(server.port, &new, &old_client).await.unwrap(),
        "old-client"
    );
    replace(&server.dir.path().join("ca"), &new.pem);
    assert!(
        connect_and_request(server.port, &new, &old_client).await.is_err(),
        "accepted a removed CA"
    );

    assert_eq!(open.request().await.unwrap(), "old-client", "the open connection ended");
}

#[tokio::test]
async fn rejects_names_that_are_not_allowed() {
    let authority = Authority::new("a");
    let server = start(&authority, |config| config.client_tls.allowed_cns = vec!["good".into()]).await;
    assert_eq!(
        connect_and_request(server.port, &authority, &authority.issue("good"))
            .await
            .unwrap(),
        "good"
    );
    assert!(
        connect_and_request(server.port, &authority, &authority.issue("bad"))
            .await
            .is_err()
    );
    let server = start(&authority, |config| {
        config.client_tls.allowed_hostnames = vec!["elsewhere".into()]
    })
    .await;
    assert!(
        connect_and_request(server.port, &authority, &authority.issue("good"))
            .await
            .is_err()
    );
}

#[tokio::test]
async fn reuses_self_signed_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config {
        data_dir: dir.path().to_owned(),
        ..Config::default()
    };
    config.peer_tls.auto = true;
    let tls = Tls::new(&config, Endpoint::Peer).unwrap().unwrap();
    assert!(tls.can_serve());
    let path = dir.path().join("fixtures/peer/cert.pem");
    let first = std::fs::read(&path).unwrap();
    Tls::new(&config, Endpoint::Peer).unwrap();
    assert_eq!(std::fs::read(&path).unwrap(), first, "generated again");
    std::fs::write(dir.path().join("fixtures/peer/key.pem"), "not a key").unwrap();
    Tls::new(&config, Endpoint::Peer).unwrap();
    assert_ne!(std::fs::read(&path).unwrap(), first, "kept an unusable pair");
}

const RSA_1024: &str = "\
-----BEGIN CERTIFICATE-----
MIIB9jCCAV+gAwIBAgIUHit+nGJ8EB8by/zKlb9N8Me3aiwwDQYJKoZIhvcNAQEL
BQAwDDEKMAgGA1UEAwwBYTAgFw0yNjEyMjIwNDA3MTlaGA8yMTI2MTEyODA0MDcx
OVowDDEKMAgGA1UEAwwBYTCBnzANBgkqhkiG9w0BAQEFAAOBjQAwgYkCgYEAzFW7
i7nB92SBHLff8uqzn3z1FjQdgSD9ZkNDCMS62H7EoT0g5psYGpgXFa58Q2np+oiv
iocwMQbR8XyulREC6xwxtadx5dFMFn/khwX8xv6DSfppmUh9Q9Sepm0wa/I9ulx4
lyfDg78b1+SVcBey0+mvajtGSMASka1tI2ederUCAwEAAaNTMFEwHQYDVR0OBBYE
FCKUCn/82jd0uv+fVhSkDfySrCgjMB8GA1UdIwQYMBaAFCKUCn/82jd0uv+fVhSk
DfySrCgjMA8GA1UdEwEB/wQFMAMBAf8wDQYJKoZIhvcNAQELBQADgYEAuR2bxpbC
GcaHxbN9H0XwVS3Vq1uCGhuy3Kg4m3BXACgmFaruQndoM3VllGfwZgQ7bGk8ANwA
T3dSQsTeLWa0S3g2WA57zWfbJTLkKcvMZhLVrEdpIoDWCsQ2M+NUYh2f1YdNnKHn
khEgqwH+RFm3awYgyzlGFloXBsUM2DhISQE=
-----END CERTIFICATE-----
";

#[test]
fn errors_name_the_file_and_the_unsupported_key() {
    let mut config = Config::default();
    config.client_tls.cert_file = "/no/such/cert".into();
    config.client_tls.key_file = "/no/such/key".into();
    let error = Tls::new(&config, Endpoint::Client).unwrap_err().to_string();
    assert!(error.starts_with("/no/such/cert: "), "{error}");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("rsa").display().to_string();
    std::fs::write(&path, RSA_1024).unwrap();
    config.client_tls.cert_file = path.clone();
    let own = Tls::new(&config, Endpoint::Client).unwrap_err().to_string();
    config.client_tls = TlsFiles {
        trusted_ca_file: path.clone(),
        ..TlsFiles::default()
    };
    let authority = Tls::new(&config, Endpoint::Client).unwrap_err().to_string();
    for error in [own, authority] {
        assert!(
            error.starts_with(&path) && error.contains("RSA with 1024 bits"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn rejects_peers_whose_certificate_lacks_their_address() {
    let authority = Authority::new("a");
    let (pem, _) = authority.issue("x");
    let leaf = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    client_check::check_address(&leaf, "127.0.0.1".parse().unwrap())
        .await
        .unwrap();
    client_check::check_address(&leaf, "::ffff:127.0.0.1".parse().unwrap())
        .await
        .unwrap();
    assert!(
        client_check::check_address(&leaf, "192.0.2.1".parse().unwrap())
            .await
            .is_err()
    );
}
