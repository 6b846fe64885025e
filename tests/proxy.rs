//! The binary's Kubernetes and store clients behind a proxy on loopback. The proxy also plays the servers, whose name does not resolve.

use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

const HOST: &str = "server.invalid";
/// The header for `user:p@ss`.
const CREDENTIALS: &str = "Basic dXNlcjpwQHNz";

struct Proxy {
    listener: TcpListener,
    address: SocketAddr,
    tls: TlsAcceptor,
    directory: tempfile::TempDir,
}

impl Proxy {
    async fn start() -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let identity = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        let config = rustls::ServerConfig::builder_with_provider(tls::provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key.into());
        let directory = tempfile::tempdir().unwrap();
        let secret = directory.path().join("secret");
        std::fs::create_dir(&secret).unwrap();
        std::fs::write(secret.join("ca.crt"), identity.cert.pem()).unwrap();
        for entry in ["accessKeyID", "secretAccessKey", "accountKey", "token"] {
            std::fs::write(secret.join(entry), "c2VjcmV0").unwrap();
        }
        Proxy {
            address: listener.local_addr().unwrap(),
            listener,
            tls: Arc::new(config.unwrap()).into(),
            directory,
        }
    }

    /// Runs the binary with this proxy in `variable`.
    fn command(&self, variable: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command
            .env_clear()
            .env(variable, format!("user:p%40ss@{}", self.address));
        // None of these entries matches the server. One is the proxy, and one is empty.
        command.env("no_proxy", format!("127.0.0.1,.{HOST},{HOST}:1,"));
        command
            .current_dir(self.directory.path())
            .stdout(Stdio::null())
            .kill_on_drop(true);
        command
    }

    fn kubernetes(&self, server: &str, proxy_url: &str, arguments: &[&str]) -> Command {
        let cluster = json!({"server": server, "proxy-url": proxy_url, "certificate-authority": "secret/ca.crt"});
        let config = json!({
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "users": [{"name": "u", "user": {"token": "test"}}],
            "clusters": [{"name": "c", "cluster": cluster}],
        });
        let file = self.directory.path().join("kubeconfig");
        std::fs::write(&file, config.to_string()).unwrap();
        let mut command = self.command("https_proxy");
        command.env("KUBECONFIG", file).args(arguments);
        command
    }

    fn restore(&self, variable: &str, store: &Value) -> Command {
        let mut command = self.command(variable);
        command.args([
            "download",
            "--secrets=.",
            "--output-file=out",
            "--source",
            &store.to_string(),
        ]);
        command
    }

    async fn accept(&self) -> TcpStream {
        let accepted = tokio::time::timeout(Duration::from_secs(120), self.listener.accept()).await;
        accepted.expect("the client connects").unwrap().0
    }

    /// Accepts a CONNECT request with the credentials, and then the TLS connection inside the tunnel.
    async fn accept_tunnel(&self) -> TlsStream<TcpStream> {
        let mut stream = self.accept().await;
        let head = read_head(&mut stream).await;
        assert!(
            head.starts_with(&format!("CONNECT {HOST}:443 ")) && head.contains(CREDENTIALS),
            "{head}"
        );
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        self.tls.accept(stream).await.unwrap()
    }
}

async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().into());
    }
    head
}

async fn respond(stream: &mut (impl AsyncWriteExt + Unpin), body: &Value) {
    let length = body.to_string().len();
    let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}");
    stream.write_all(response.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
}

#[tokio::test]
async fn the_operator_reads_the_api_servers_response_through_a_tunnel() {
    let proxy = Proxy::start().await;
    let mut command = proxy.kubernetes(&format!("https://{HOST}"), "", &["operator", "--metrics-address="]);
    let operator = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut stream = proxy.accept_tunnel().await;
    let head = read_head(&mut stream).await;
    assert!(head.contains("Bearer test") && !head.contains(CREDENTIALS), "{head}");
    respond(
        &mut stream,
        &json!({"major": "1", "minor": "2", "gitVersion": "v1.2.0"}),
    )
    .await;
    let log = String::from_utf8(operator.wait_with_output().await.unwrap().stderr).unwrap();
    assert!(log.contains("v1.2.0 is too old"), "{log}");
}

#[tokio::test]
async fn the_plugin_tunnels_except_to_loopback() {
    let (proxy, server) = (Proxy::start().await, Proxy::start().await);
    let status = |url: String| {
        proxy
            .kubernetes(&url, "", &["status"])
            .env("HTTP_PROXY", proxy.address.to_string())
            .env_remove("no_proxy")
            .spawn()
            .unwrap()
    };
    let _tunnelled = status(format!("https://{HOST}"));
    assert!(
        read_head(&mut proxy.accept_tunnel().await)
            .await
            .starts_with("GET /api")
    );
    let _direct = status(format!("http://{}", server.address));
    assert!(read_head(&mut server.accept().await).await.starts_with("GET /api"));
}

#[tokio::test]
async fn a_socks_proxy_in_the_kubeconfig_takes_precedence() {
    let proxy = Proxy::start().await;
    let url = format!("socks5://{}", proxy.address);
    let _plugin = proxy
        .kubernetes(&format!("https://{HOST}"), &url, &["status"])
        .spawn()
        .unwrap();
    let mut stream = proxy.accept().await;
    let connect = [b"\x05\x01\x00\x03\x0e", HOST.as_bytes(), &443_u16.to_be_bytes()].concat();
    for (expected, reply) in [
        (vec![5, 1, 0], vec![5, 0]),
        (connect, vec![5, 0, 0, 1, 0, 0, 0, 0, 0, 0]),
    ] {
        let mut request = vec![0; expected.len()];
        stream.read_exact(&mut request).await.unwrap();
        assert_eq!(request, expected);
        stream.write_all(&reply).await.unwrap();
    }
    assert!(
        read_head(&mut proxy.tls.accept(stream).await.unwrap())
            .await
            .starts_with("GET /api")
    );
}

#[tokio::test]
async fn s3_and_azure_clients_use_the_proxy_of_the_endpoints_scheme() {
    for (kind, mut store) in [
        ("s3", json!({"bucket": "backups", "forcePathStyle": true})),
        ("azure", json!({"account": "acme", "container": "backups"})),
    ] {
        store["credentialsSecretRef"] = json!({"name": "secret"});
        store["caSecretRef"] = json!({"name": "secret"});
        store["endpoint"] = json!(format!("https://{HOST}"));
        let proxy = Proxy::start().await;
        let _secure = proxy.restore("HTTPS_PROXY", &json!({kind: store})).spawn().unwrap();
        let head = read_head(&mut proxy.accept_tunnel().await).await;
        assert!(
            head.starts_with("GET /backups") && !head.contains(CREDENTIALS),
            "{head}"
        );

        store["endpoint"] = json!(format!("http://{HOST}"));
        store["allowHTTP"] = json!(true);
        let proxy = Proxy::start().await;
        let _plain = proxy.restore("http_proxy", &json!({kind: store})).spawn().unwrap();
        let head = read_head(&mut proxy.accept().await).await;
        assert!(
            head.starts_with(&format!("GET http://{HOST}/backups")) && head.contains(CREDENTIALS),
            "{head}"
        );
    }
}

#[tokio::test]
async fn workload_identities_work_behind_a_proxy() {
    let store = json!({"bucket": "backups", "endpoint": format!("https://{HOST}"), "caSecretRef": {"name": "secret"}});
    let (proxy, metadata) = (Proxy::start().await, Proxy::start().await);
    let mut google = proxy.restore("HTTPS_PROXY", &json!({"gcs": store}));
    let _google = google
        .env("GCE_METADATA_HOST", metadata.address.to_string())
        .spawn()
        .unwrap();
    let mut stream = metadata.accept().await;
    read_head(&mut stream).await;
    respond(&mut stream, &json!({"access_token": "issued", "expires_in": 3600})).await;
    assert!(
        read_head(&mut proxy.accept_tunnel().await)
            .await
            .contains("Bearer issued")
    );

    let proxy = Proxy::start().await;
    let mut aws = proxy.restore("HTTPS_PROXY", &json!({"s3": store}));
    aws.env("AWS_ROLE_ARN", "role")
        .env("AWS_WEB_IDENTITY_TOKEN_FILE", "secret/token");
    let _aws = aws
        .env("AWS_ENDPOINT_URL_STS", format!("https://{HOST}"))
        .spawn()
        .unwrap();
    assert!(read_head(&mut proxy.accept_tunnel().await).await.starts_with("POST / "));
}
