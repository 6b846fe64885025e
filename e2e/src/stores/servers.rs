//! The servers of the suite `stores`. Their buckets are created and listed by other clients than ours.

use crate::harness::process::{BackgroundProcess, Programs, run};
use std::time::Duration;
use test_support::ReservedPort;
use tokio::process::Command;

pub const BUCKET: &str = "backups";
const TIMEOUT: Duration = Duration::from_secs(60);
/// More than one part of an upload.
const LARGE_MIB: usize = 20;
const ACCOUNT: &str = "quorate";
/// In base64, as Azure needs it.
const KEY: &str = "YS1zZWNyZXQtb2YtdGhlLXN1aXRl";
const WRONG_KEY: &str = "d3Jvbmc=";
const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
const DEFAULT_RETENTION: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
    <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
const DEFAULT_RETENTION_MD5: &str = "Content-MD5: bAtV4GhRHjlhyrqo+OfhYg==";
const VERSIONING: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";

/// What happens to a backup that retention no longer keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    Deleted,
    Locked,
}

/// A destination that fails, and a part of its error.
pub struct Mistake {
    pub name: &'static str,
    pub bucket: &'static str,
    pub secret: &'static str,
    pub error: &'static str,
}

impl Mistake {
    fn no_bucket(error: &'static str) -> Mistake {
        Mistake {
            name: "no-bucket",
            bucket: "nowhere",
            secret: "valid",
            error,
        }
    }

    fn wrong_key(error: &'static str) -> Mistake {
        Mistake {
            name: "wrong-key",
            bucket: BUCKET,
            secret: "wrong",
            error,
        }
    }
}

/// A running server with an empty bucket. It is killed when this value is dropped.
pub struct Store {
    _server: Server,
    /// With the placeholders BUCKET and SECRET.
    destination: String,
    /// Arguments of curl that list the bucket, with all versions.
    list: Vec<String>,
    /// The Secrets `valid` and `wrong`, as documents of a manifest.
    pub secrets: String,
    pub mistakes: Vec<Mistake>,
    pub expiry: Expiry,
    /// The amount of data to back up.
    pub mib: usize,
}

struct Server {
    _process: BackgroundProcess,
    _directory: tempfile::TempDir,
    _port: ReservedPort,
    url: String,
}

impl Server {
    /// Runs a program in an empty directory. `arguments` has the placeholder PORT.
    async fn start(mut command: Command, arguments: &str) -> anyhow::Result<Server> {
        let (port, directory) = (ReservedPort::new(), tempfile::tempdir()?);
        for name in ["objects", "versions"] {
            std::fs::create_dir(directory.path().join(name))?;
        }
        let arguments = arguments.replace("PORT", &port.number().to_string());
        command.current_dir(directory.path()).args(arguments.split(' '));
        let process = BackgroundProcess::start(command, &directory.path().join("log"))?;
        let address = format!("127.0.0.1:{}", port.number());
        process.wait_listening(&address, TIMEOUT).await?;
        Ok(Server {
            _process: process,
            _directory: directory,
            _port: port,
            url: format!("http://{address}"),
        })
    }
}

impl Store {
    pub async fn s3(programs: &Programs, expiry: Expiry) -> anyhow::Result<Store> {
        let command = Command::new(programs.upstream("versitygw")?);
        let arguments = format!(
            "--access {ACCOUNT} --secret {KEY} --port 127.0.0.1:PORT posix --versioning-dir ../versions objects"
        );
        let server = Server::start(command, &arguments).await?;
        let url = &server.url;
        // curl does not add the = that the signature needs after a parameter without a value.
        let request = |query: &str, hash: &str, more: &[&str]| {
            let (user, hash) = (format!("{ACCOUNT}:{KEY}"), format!("x-amz-content-sha256: {hash}"));
            let url = format!("{url}/{BUCKET}{query}");
            let signed = [
                "--aws-sigv4",
                "aws:amz:us-east-1:s3",
                "--user",
                &user,
                "-H",
                &hash,
                &url,
            ];
            signed
                .iter()
                .chain(more)
                .map(|argument| (*argument).to_owned())
                .collect::<Vec<_>>()
        };
        let lock = format!("x-amz-bucket-object-lock-enabled: {}", expiry == Expiry::Locked);
        curl(&request("", EMPTY_SHA256, &["-X", "PUT", "-H", &lock])).await?;
        let (query, settings): (_, &[&str]) = match expiry {
            Expiry::Deleted => ("?versioning=", &["-X", "PUT", "-d", VERSIONING]),
            Expiry::Locked => (
                "?object-lock=",
                &["-X", "PUT", "-d", DEFAULT_RETENTION, "-H", DEFAULT_RETENTION_MD5],
            ),
        };
        curl(&request(query, "UNSIGNED-PAYLOAD", settings)).await?;
        Ok(Store {
            destination: destination("s3", url, "bucket: BUCKET, region: us-east-1, forcePathStyle: true"),
            list: request("?versions=", EMPTY_SHA256, &[]),
            secrets: secrets(&format!("accessKeyID: {ACCOUNT}, secretAccessKey"), KEY, WRONG_KEY),
            mistakes: vec![
                Mistake::no_bucket("destination.s3.bucket"),
                Mistake::wrong_key("destination.s3.credentialsSecretRef"),
            ],
            expiry,
            mib: LARGE_MIB,
            _server: server,
        })
    }

    /// `entry` is that of the Secret: accountKey or sasToken.
    pub async fn azure(programs: &Programs, entry: &str) -> anyhow::Result<Store> {
        let mut command = Command::new(programs.upstream("azurite-blob")?);
        command.env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{KEY}"));
        let arguments = "--blobHost 127.0.0.1 --blobPort PORT --disableTelemetry --skipApiVersionCheck";
        let server = Server::start(command, arguments).await?;
        let url = format!("{}/{ACCOUNT}", server.url);
        let mut create = Command::new(programs.upstream("azure-container")?);
        create.args([&url, ACCOUNT, KEY, BUCKET]);
        let signature = run(create, TIMEOUT).await?.success()?;
        let signature = signature.trim();
        let mut mistakes = vec![Mistake::wrong_key("check the credentials")];
        let secrets = if entry == "sasToken" {
            secrets(entry, signature, &signature.replace("sig=", "sig=A"))
        } else {
            // A signature is valid for one container only.
            mistakes.push(Mistake::no_bucket("destination.azure.container"));
            secrets(entry, KEY, WRONG_KEY)
        };
        Ok(Store {
            destination: destination("azure", &url, &format!("account: {ACCOUNT}, container: BUCKET")),
            list: vec![format!("{url}/{BUCKET}{signature}&restype=container&comp=list")],
            secrets,
            mistakes,
            expiry: Expiry::Deleted,
            mib: LARGE_MIB,
            _server: server,
        })
    }

    /// This server checks no credentials, and has no uploads in parts. tests/cloud_stores.rs covers those.
    pub async fn google(programs: &Programs) -> anyhow::Result<Store> {
        let command = Command::new(programs.upstream("fake-gcs")?);
        let server = Server::start(command, &format!("127.0.0.1:PORT {BUCKET}")).await?;
        let key = r#"{"type": "service_account", "private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;
        Ok(Store {
            destination: destination("gcs", &server.url, "bucket: BUCKET"),
            list: vec![format!("{}/storage/v1/b/{BUCKET}/o", server.url)],
            secrets: secrets("key.json", key, "no JSON"),
            mistakes: vec![
                Mistake::no_bucket("destination.gcs.bucket"),
                Mistake::wrong_key("destination.gcs.credentialsSecretRef"),
            ],
            expiry: Expiry::Deleted,
            mib: 2,
            _server: server,
        })
    }

    pub fn destination(&self, bucket: &str, secret: &str) -> String {
        self.destination.replace("BUCKET", bucket).replace("SECRET", secret)
    }

    /// A document that contains the names of all objects.
    pub async fn listing(&self) -> anyhow::Result<String> {
        curl(&self.list).await
    }
}

fn destination(kind: &str, url: &str, fields: &str) -> String {
    format!(
        "{{{kind}: {{endpoint: '{url}', allowHTTP: true, prefix: db, credentialsSecretRef: {{name: SECRET}}, {fields}}}}}"
    )
}

fn secrets(entry: &str, valid: &str, wrong: &str) -> String {
    let secret = |name: &str, value: &str| {
        format!("---\napiVersion: v1\nkind: Secret\nmetadata: {{name: {name}}}\nstringData: {{{entry}: '{value}'}}\n")
    };
    secret("valid", valid) + &secret("wrong", wrong)
}

async fn curl(arguments: &[String]) -> anyhow::Result<String> {
    let mut command = Command::new("curl");
    command
        .args(["--silent", "--show-error", "--fail-with-body", "--noproxy", "*"])
        .args(arguments);
    run(command, TIMEOUT).await?.success()
}
