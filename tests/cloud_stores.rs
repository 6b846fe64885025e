//! Backups in Google Cloud Storage and Azure Blob Storage, against a small server that speaks the parts of both protocols that
//! the stores use.

mod cloud_server;

use cloud_server::CloudServer;
use quorate::api::parts::{Azure, Gcs};
use quorate::backup::cloud::location::CloudContext;
use quorate::backup::location::Secrets;
use quorate::backup::store::{Destination, Error, Store};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tokio::io::AsyncReadExt;

/// For one upload, on a busy machine.
const LIMIT: Duration = Duration::from_secs(600);

struct Entries(&'static [(&'static str, &'static str)]);

impl Secrets for Entries {
    fn secret(&self, _: &str) -> Option<BTreeMap<String, Vec<u8>>> {
        let entries = self.0.iter();
        Some(
            entries
                .map(|(key, text)| ((*key).to_owned(), text.as_bytes().to_vec()))
                .collect(),
        )
    }
}

/// Opens a destination with these entries in its Secret and these environment variables.
fn context<'a>(secrets: &'a Entries, variable: &'a dyn Fn(&str) -> Option<String>) -> CloudContext<'a> {
    CloudContext {
        secrets,
        refuse_node_addresses: false,
        variable,
    }
}

fn google(server: &CloudServer, fields: &str) -> Gcs {
    let endpoint = &server.url;
    serde_yaml::from_str(&format!(
        "{{bucket: backups, endpoint: '{endpoint}', allowHTTP: true{fields}}}"
    ))
    .unwrap()
}

fn azure(server: &CloudServer, fields: &str) -> Azure {
    let endpoint = &server.url;
    let written = format!("{{account: acme, container: backups, endpoint: '{endpoint}', allowHTTP: true{fields}}}");
    serde_yaml::from_str(&written).unwrap()
}

const WITH_SECRET: &str = ", credentialsSecretRef: {name: keys}";
/// Fakes need no token, so this key signs none.
const GOOGLE_KEY: &str = r#"{"type": "service_account", "private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;

async fn check_store(store: &Store, scratch: &Path) {
    // 37 MiB are uploaded in three parts, the others in one request.
    let large: Vec<u8> = (0..37u32 << 20).map(|i| (i % 251) as u8).collect();
    let read = async |key: &str| {
        let mut reader = store.get(key).await.unwrap()?;
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).await.unwrap();
        Some(bytes)
    };
    for (key, bytes) in [
        ("main/a.db", large.as_slice()),
        ("main/a.db.manifest.json", b"{}"),
        ("main-2/empty", b""),
    ] {
        let file = scratch.join("file");
        std::fs::write(&file, bytes).unwrap();
        store.put_file(key, &file, LIMIT).await.unwrap();
        assert!(read(key).await.unwrap() == bytes, "{key} came back changed");
    }
    assert_eq!(
        store.list("main/").await.unwrap(),
        ["main/a.db", "main/a.db.manifest.json"]
    );
    assert_eq!(store.list("main/a.db.").await.unwrap(), ["main/a.db.manifest.json"]);
    assert_eq!(store.list("").await.unwrap().len(), 3);
    assert_eq!(read("main/missing").await, None);
    store.delete("main/a.db").await.unwrap();
    store.delete("main/a.db").await.unwrap();
    assert_eq!(store.list("main/").await.unwrap(), ["main/a.db.manifest.json"]);
    let outside = store.get("../a").await.err().unwrap();
    assert!(matches!(outside, Error::Key { .. }), "{outside}");
}

fn open(container: quorate::backup::cloud::Container) -> Store {
    Store::open(&Destination::Cloud(container)).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn both_clouds_store_and_list_objects() {
    let scratch = tempfile::tempdir().unwrap();
    let none = |_: &str| None;
    let server = CloudServer::start().await;
    let store = open(
        context(&Entries(&[("key.json", GOOGLE_KEY)]), &none)
            .google(&google(&server, WITH_SECRET))
            .unwrap(),
    );
    assert_eq!(store.uri("a/b"), "gs://backups/a/b");
    check_store(&store, scratch.path()).await;

    let server = CloudServer::start().await;
    let keys = Entries(&[("accountKey", "c2VjcmV0")]);
    let store = open(context(&keys, &none).azure(&azure(&server, WITH_SECRET)).unwrap());
    assert_eq!(store.uri("a/b"), "az://acme/backups/a/b");
    check_store(&store, scratch.path()).await;
    let requests = server.requests();
    assert!(
        requests
            .iter()
            .all(|request| request.authorization.starts_with("SharedKey acme:"))
    );
}

/// The metadata server of GKE is unavailable in the first seconds of a pod.
#[tokio::test(flavor = "multi_thread")]
async fn the_request_for_a_token_is_retried() {
    let server = CloudServer::start().await;
    let host = server.url.trim_start_matches("http://").to_owned();
    let variable = |name: &str| (name == "GCE_METADATA_HOST").then(|| host.clone());
    let store = open(context(&Entries(&[]), &variable).google(&google(&server, "")).unwrap());
    server.fail_once();
    assert!(store.list("").await.unwrap().is_empty());
    assert_eq!(server.requests().len(), 3);
}

/// The pod has no keys: its environment leads to a token.
#[tokio::test(flavor = "multi_thread")]
async fn workload_identity_works_for_gcs_and_azure() {
    let dir = tempfile::tempdir().unwrap();
    let token = dir.path().join("token");
    std::fs::write(&token, "header.body.signature").unwrap();
    let server = CloudServer::start().await;
    let host = server.url.trim_start_matches("http://").to_owned();
    let variable = |name: &str| {
        Some(match name {
            "GCE_METADATA_HOST" => host.clone(),
            "AZURE_CLIENT_ID" => "client".to_owned(),
            "AZURE_TENANT_ID" => "tenant".to_owned(),
            "AZURE_FEDERATED_TOKEN_FILE" => token.display().to_string(),
            "AZURE_AUTHORITY_HOST" => format!("{}/", server.url),
            _ => return None,
        })
    };
    let context = context(&Entries(&[]), &variable);
    for store in [
        open(context.google(&google(&server, "")).unwrap()),
        open(context.azure(&azure(&server, "")).unwrap()),
    ] {
        // The second call uses the same token.
        for _ in 0..2 {
            assert!(store.list("").await.unwrap().is_empty());
        }
    }
    let requests = server.requests();
    let lists = requests
        .iter()
        .filter(|request| request.authorization == "Bearer of-the-pod");
    assert_eq!(lists.count(), 4);
    let tokens: Vec<_> = requests
        .iter()
        .filter(|request| request.authorization.is_empty())
        .collect();
    assert_eq!(tokens.len(), 2, "{tokens:?}");
    assert!(
        tokens[1].body.contains("client_assertion=header.body.signature"),
        "{tokens:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_name_the_field() {
    let server = CloudServer::start().await;
    let none = |_: &str| None;
    let message = |error: Error| (error.to_string(), error.retryable());
    let user = Entries(&[("key.json", r#"{"type": "authorized_user"}"#)]);
    let (text, _) = message(context(&user, &none).google(&google(&server, WITH_SECRET)).unwrap_err());
    assert!(
        text.starts_with("destination.gcs.credentialsSecretRef") && text.contains("authorized_user"),
        "{text}"
    );
    let (text, _) = message(
        context(&Entries(&[]), &none)
            .azure(&azure(&server, WITH_SECRET))
            .unwrap_err(),
    );
    assert!(text.contains("has no entry accountKey"), "{text}");
    let (text, _) = message(context(&Entries(&[]), &none).azure(&azure(&server, "")).unwrap_err());
    assert!(text.contains("AZURE_FEDERATED_TOKEN_FILE"), "{text}");

    let keys = Entries(&[("accountKey", "c2VjcmV0"), ("key.json", GOOGLE_KEY)]);
    let context = context(&keys, &none);
    for (status, code, field, remedy, retryable) in [
        (
            403,
            "AuthenticationFailed",
            "credentialsSecretRef",
            "check the credentials",
            false,
        ),
        (
            403,
            "AuthorizationPermissionMismatch",
            "credentialsSecretRef",
            "needs the role",
            false,
        ),
        (404, "ContainerNotFound", "container", "create the container", false),
        (409, "AccountBeingCreated", "azure:", "is reachable", true),
    ] {
        server.refuse(status, code);
        let store = open(context.azure(&azure(&server, WITH_SECRET)).unwrap());
        let (text, may_pass) = message(store.list("").await.unwrap_err());
        assert!(text.contains(field) && !text.contains("c2VjcmV0"), "{text}");
        assert!(
            text.ends_with(&format!(": {code} (Refused)")) && text.contains(remedy),
            "{text}"
        );
        assert_eq!(may_pass, retryable, "{text}");
    }
    let mut plain = google(&server, WITH_SECRET);
    plain.allow_http = false;
    let (text, _) = message(context.google(&plain).unwrap_err());
    assert!(text.contains("destination.gcs.allowHTTP"), "{text}");
    let pod = CloudContext {
        refuse_node_addresses: true,
        ..context
    };
    let (text, _) = message(pod.google(&google(&server, WITH_SECRET)).unwrap_err());
    assert!(
        text.starts_with("destination.gcs.endpoint") && text.contains("loopback"),
        "{text}"
    );
}
