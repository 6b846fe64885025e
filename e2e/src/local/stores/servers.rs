//! The servers of the suite `stores`. Their buckets are created and listed by other clients than ours.

use crate::harness::process::{BackgroundProcess, Programs, run};
use crate::harness::s3::launch;
use std::process::Command;
use std::time::Duration;
use test_support::store::{BUCKET, Bucket, GOOGLE_KEY, StoreKind, StoreSetup};

const TIMEOUT: Duration = Duration::from_secs(60);
/// More than one part of an upload.
const LARGE_MIB: usize = 20;
const ACCOUNT: &str = "quorate";
/// In base64, as Azure needs it.
const KEY: &str = "YS1zZWNyZXQtb2YtdGhlLXN1aXRl";
const WRONG_KEY: &str = "d3Jvbmc=";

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
    _process: BackgroundProcess,
    setup: StoreSetup,
    /// With the placeholders BUCKET and SECRET.
    destination: String,
    /// The path and query that list the bucket, with all versions.
    list: String,
    /// The Secrets `valid` and `wrong`, as documents of a manifest.
    pub secrets: String,
    pub mistakes: Vec<Mistake>,
    pub expiry: Expiry,
    /// The amount of data to back up.
    pub mib: usize,
}

impl Store {
    pub async fn s3(programs: &Programs, expiry: Expiry) -> anyhow::Result<Store> {
        let bucket = match expiry {
            Expiry::Deleted => Bucket::Versioned,
            Expiry::Locked => Bucket::Locked,
        };
        let (process, setup) = start(programs, StoreKind::Versitygw(bucket)).await?;
        for request in setup.s3_bucket_requests() {
            send(request).await?;
        }

        Ok(Store {
            destination: destination("s3", &setup, "bucket: BUCKET, region: us-east-1, forcePathStyle: true"),
            list: format!("/{BUCKET}?versions="),
            secrets: secrets(&format!("accessKeyID: {ACCOUNT}, secretAccessKey"), KEY, WRONG_KEY),
            mistakes: vec![
                Mistake::no_bucket("destination.s3.bucket"),
                Mistake::wrong_key("destination.s3.credentialsSecretRef"),
            ],
            expiry,
            mib: LARGE_MIB,
            _process: process,
            setup,
        })
    }

    /// `entry` is that of the Secret: accountKey or sasToken.
    pub async fn azure(programs: &Programs, entry: &str) -> anyhow::Result<Store> {
        let (process, setup) = start(programs, StoreKind::Azurite).await?;
        let signature = send(setup.azure_container_request(&programs.upstream("azure-container")?)).await?;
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
            destination: destination("azure", &setup, &format!("account: {ACCOUNT}, container: BUCKET")),
            list: format!("/{BUCKET}{signature}&restype=container&comp=list"),
            secrets,
            mistakes,
            expiry: Expiry::Deleted,
            mib: LARGE_MIB,
            _process: process,
            setup,
        })
    }

    /// This server checks no credentials, and has no uploads in parts. tests/cloud_stores.rs covers those.
    pub async fn google(programs: &Programs) -> anyhow::Result<Store> {
        let (process, setup) = start(programs, StoreKind::FakeGcs).await?;
        Ok(Store {
            destination: destination("gcs", &setup, "bucket: BUCKET"),
            list: format!("/storage/v1/b/{BUCKET}/o"),
            secrets: secrets("key.json", GOOGLE_KEY, "no JSON"),
            mistakes: vec![
                Mistake::no_bucket("destination.gcs.bucket"),
                Mistake::wrong_key("destination.gcs.credentialsSecretRef"),
            ],
            expiry: Expiry::Deleted,
            mib: 2,
            _process: process,
            setup,
        })
    }

    pub fn destination(&self, bucket: &str, secret: &str) -> String {
        self.destination.replace("BUCKET", bucket).replace("SECRET", secret)
    }

    /// A document that contains the names of all objects.
    pub async fn listing(&self) -> anyhow::Result<String> {
        send(self.setup.request(&self.list)).await
    }
}

fn destination(kind: &str, setup: &StoreSetup, fields: &str) -> String {
    let url = setup.endpoint();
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

async fn start(programs: &Programs, kind: StoreKind) -> anyhow::Result<(BackgroundProcess, StoreSetup)> {
    let setup = StoreSetup::new(kind, ACCOUNT, KEY)?;
    Ok((launch(&programs.upstream(kind.binary())?, &setup).await?, setup))
}

async fn send(request: Command) -> anyhow::Result<String> {
    run(request.into(), TIMEOUT).await?.success()
}
