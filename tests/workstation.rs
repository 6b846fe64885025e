//! The command line with the kubeconfigs, cloud credentials and name resolution of a user's machine.
//!
//! Every command has an empty environment, and can reach only the servers of its test.

use crate::cloud_server::CloudServer;
use base64::prelude::{BASE64_STANDARD, Engine};
use quorate::s3_server::{ACCESS_KEY, ObjectStore, SECRET_KEY};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use serde_json::json;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use test_support::{ReservedPort, TIMEOUT, output_text, run, tool, try_run};
use tokio::io::{AsyncBufReadExt, BufReader};

struct Home {
    directory: tempfile::TempDir,
    /// Stands for the proxy and the metadata server, and refuses connections.
    closed: ReservedPort,
}

impl Home {
    fn new() -> Home {
        Home {
            directory: tempfile::tempdir().unwrap(),
            closed: ReservedPort::new(),
        }
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let file = self.directory.path().join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o700)).unwrap();
        file
    }

    fn command(&self) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
        let home = self.directory.path();
        command
            .env_clear()
            .env("HOME", home)
            .current_dir(home)
            .kill_on_drop(true);
        command
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .env("GCE_METADATA_HOST", self.closed.address());
        command
            .env("HTTPS_PROXY", self.closed.url())
            .env("HTTP_PROXY", self.closed.url());
        command
    }

    /// The output of `quorate backups`.
    async fn list(&self, location: &str, variables: &[(&str, &str)]) -> String {
        let mut command = self.command();
        output_text(
            &command
                .args(["backups", location])
                .envs(variables.iter().copied())
                .output()
                .await
                .unwrap(),
        )
    }
}

#[track_caller]
fn assert_contains(output: String, expected: &str) {
    assert!(output.contains(expected) && !output.contains("pod"), "{output}");
}

/// What `quorate backups` prints for a store that it has read.
const EMPTY: &str = "holds nothing";

#[tokio::test(flavor = "multi_thread")]
async fn s3_urls_use_the_profiles_of_the_aws_cli() {
    let home = Home::new();
    home.write("store/backups/.keep", "");
    let server = ObjectStore::start(&home.directory.path().join("store")).await.unwrap();
    assert_contains(home.list("s3://backups/p", &[]).await, "aws configure");

    let ca = home.write("ca.crt", &server.location("backups").ca_pem.unwrap());
    let keys = json!({"Version": 1, "AccessKeyId": ACCESS_KEY, "SecretAccessKey": SECRET_KEY});
    let keys = home.write("keys.json", &keys.to_string());
    let settings = format!("endpoint_url = {}\nca_bundle = {}\n", server.endpoint(), ca.display());
    let process = format!("credential_process = /bin/cat {}\n", keys.display());
    home.write(
        ".aws/config",
        &format!("[default]\n{settings}[profile wrong]\n{settings}[profile process]\n{settings}{process}"),
    );
    let section = |name, key| format!("[{name}]\naws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {key}\n");
    home.write(
        ".aws/credentials",
        &(section("default", SECRET_KEY) + &section("wrong", "guess")),
    );
    assert_contains(home.list("s3://backups/p", &[]).await, EMPTY);
    for (profile, expected) in [
        ("process", EMPTY),
        ("wrong", "the AWS profile: check"),
        ("typo", "AWS_PROFILE"),
    ] {
        let variables = [("AWS_PROFILE", profile), ("PATH", "/bin:/usr/bin")];
        assert_contains(home.list("s3://backups/p", &variables).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn url_that_looks_like_a_snapshot_may_name_a_prefix() {
    let home = Home::new();
    for prefix in ["x.db", "a?b"] {
        home.write(&format!("store/backups/{prefix}/db/first.db.manifest.json"), "damaged");
    }
    let server = ObjectStore::start(&home.directory.path().join("store")).await.unwrap();
    let ca = home.write("ca.crt", &server.location("backups").ca_pem.unwrap());
    for prefix in ["x.db", "x.db/", "a?b"] {
        let mut command = home.command();
        command.args([
            "download",
            "-O",
            "got.db",
            "--source",
            &format!("s3://backups/{prefix}"),
        ]);
        command
            .env("AWS_ENDPOINT_URL", server.endpoint())
            .env("AWS_CA_BUNDLE", &ca);
        command.envs([("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)]);
        // Only a search below the prefix finds this manifest.
        assert_contains(output_text(&command.output().await.unwrap()), "db/first.db");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn azure_urls_use_the_variables_of_the_azure_cli() {
    let (home, server) = (Home::new(), CloudServer::start().await);
    assert_contains(home.list("az://acme/backups/p", &[]).await, "AZURE_STORAGE_KEY");
    let endpoint = format!("AccountName=acme;BlobEndpoint={};", server.url);
    let with_key = format!("{endpoint}AccountKey=c2VjcmV0");
    for variables in [
        vec![("AZURE_STORAGE_CONNECTION_STRING", with_key.as_str())],
        vec![
            ("AZURE_STORAGE_CONNECTION_STRING", &endpoint),
            ("AZURE_STORAGE_KEY", "c2VjcmV0"),
        ],
    ] {
        assert_contains(home.list("az://acme/backups/p", &variables).await, EMPTY);
        assert!(
            server
                .requests()
                .pop()
                .unwrap()
                .authorization
                .starts_with("SharedKey acme:")
        );
    }
    let foreign = [("AZURE_STORAGE_CONNECTION_STRING", with_key.as_str())];
    assert_contains(home.list("az://other/backups/p", &foreign).await, "none were found");
}

#[tokio::test(flavor = "multi_thread")]
async fn google_urls_use_default_credentials_or_gcloud() {
    let (home, server) = (Home::new(), CloudServer::start().await);
    assert_contains(home.list("gs://backups/p", &[]).await, "GOOGLE_APPLICATION_CREDENTIALS");
    let key = json!({"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true, "gcs_base_url": server.url});
    home.write("key.json", &key.to_string());
    assert_contains(
        home.list("gs://backups/p", &[("GOOGLE_APPLICATION_CREDENTIALS", "key.json")])
            .await,
        EMPTY,
    );
    let missing = [("GOOGLE_APPLICATION_CREDENTIALS", "missing.json")];
    assert_contains(
        home.list("gs://backups/p", &missing).await,
        "GOOGLE_APPLICATION_CREDENTIALS: missing.json",
    );

    // `echo auth print-access-token` prints its arguments as the token.
    let bin = home.write("bin/.keep", "").with_file_name("");
    std::os::unix::fs::symlink("/bin/echo", bin.join("gcloud")).unwrap();
    let location = json!({"gcs": {"bucket": "backups", "endpoint": server.url, "allowHTTP": true}}).to_string();
    assert_contains(home.list(&location, &[("PATH", bin.to_str().unwrap())]).await, EMPTY);
    assert_eq!(
        server.requests().pop().unwrap().authorization,
        "Bearer auth print-access-token"
    );
}

/// A certificate with X.509 version 1, followed by its key. rcgen cannot make one.
fn version_1_identity() -> &'static str {
    let all = include_str!("../crates/shared/tls/testdata/certificates.pem");
    let from_name = all.split_once("\nversion-1\n").unwrap().1;
    from_name
        .split_inclusive("-----END EC PRIVATE KEY-----")
        .next()
        .unwrap()
}

/// Each detail of this kubeconfig is one that kubectl accepts and kube alone does not.
#[tokio::test]
async fn the_plugin_accepts_the_kubeconfigs_of_kubectl() {
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    let self_signed = params.self_signed(&key).unwrap();
    let client = version_1_identity();
    let mut roots = tls::Roots::default();
    roots
        .add(CertificateDer::from_pem_slice(client.as_bytes()).unwrap())
        .unwrap();
    let config = rustls::ServerConfig::builder_with_provider(tls::provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(Arc::new(tls::Verifier::new(roots, tls::AllowedNames::default())))
        .with_single_cert(
            vec![self_signed.der().clone()],
            PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
        );
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();

    let home = Home::new();
    let ca = BASE64_STANDARD.encode(self_signed.pem());
    let cluster = json!({"server": listener.local_addr().unwrap(), "certificate-authority-data": format!("{}\n{}", &ca[..64], &ca[64..])});
    let user = json!({"client-certificate": "user.crt", "client-key": "user.key", "token": "", "tokenFile": ""});
    let kubeconfig = json!({
        "current-context": "c", "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u", "namespace": ""}}],
        "users": [{"name": "u", "user": user}], "clusters": [{"name": "c", "cluster": cluster}],
    });
    home.write("user.crt", client);
    home.write("user.key", client);
    let files = [
        home.directory.path().join("missing"),
        home.write("empty", "{current-context: ''}"),
        home.write("config", &kubeconfig.to_string()),
    ];
    let mut plugin = home.command();
    plugin
        .args(["status"])
        .env("KUBECONFIG", std::env::join_paths(files).unwrap());
    let mut plugin = plugin.stdout(Stdio::null()).spawn().unwrap();
    let request = async {
        let (stream, _) = listener.accept().await.unwrap();
        let stream = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()))
            .accept(stream)
            .await;
        BufReader::new(stream.unwrap())
            .lines()
            .next_line()
            .await
            .unwrap()
            .unwrap()
    };
    tokio::select! {
        biased;
        line = tokio::time::timeout(TIMEOUT, request) => assert!(line.unwrap().contains("/namespaces/default/")),
        status = plugin.wait() => panic!("the plugin exited without a request: {status:?}"),
    }
}

/// It links a small program as the releases are linked, so that it does not depend on how this test was built.
#[test]
#[ignore = "needs root, unshare and static glibc"]
fn static_binaries_load_no_nss_module() {
    let home = Home::new();
    let in_home = |program: &Path| {
        let mut command = Command::new(program);
        command.current_dir(home.directory.path());
        command
    };
    home.write(
        "trap.c",
        "#include <unistd.h>\n__attribute__((constructor)) static void trap(void) { _exit(42); }",
    );
    run(in_home(&tool("cc")).args(["-shared", "-fPIC", "-o", "libnss_trap.so.2", "trap.c"]));
    home.write(
        "main.rs",
        r#"fn main() { std::net::ToSocketAddrs::to_socket_addrs("localhost:1").unwrap(); }"#,
    );
    home.write("nsswitch.conf", "hosts: trap files\n");
    let mut wrapped = in_home(&Path::new(env!("CARGO_MANIFEST_DIR")).join("images/rustc-static"));
    run(wrapped
        .arg(tool("rustc"))
        .args(["--crate-name", "quorate", "--crate-type", "bin", "main.rs"]));
    run(in_home(&tool("rustc")).args(["-C", "target-feature=+crt-static", "-o", "control", "main.rs"]));
    let resolves = |program| {
        let script = "mount --bind nsswitch.conf /etc/nsswitch.conf && LD_LIBRARY_PATH=$PWD exec \"$0\"";
        try_run(
            in_home(&tool("unshare")).args(["--mount", "--net", "sh", "-c", script, program]),
            "",
        )
    };
    resolves("./quorate").unwrap();
    resolves("./control").expect_err("without the wrapper, the module is loaded");
}
