//! Credentials and errors of Google Cloud Storage and Azure Blob Storage, against a small server that speaks the parts of both
//! protocols that the stores use. tests/store_contract tests their objects.

use crate::cloud_server::CloudServer;
use quorate::api::parts::{Azure, Gcs};
use quorate::backup::storage::cloud::location::CloudContext;
use quorate::backup::storage::location::Secrets;
use quorate::backup::storage::store::{Destination, Error, Store};
use std::collections::BTreeMap;

struct Entries(&'static [(&'static str, &'static str)]);

impl Secrets for Entries {
    fn entries(&self, _: &str) -> std::io::Result<Option<BTreeMap<String, Vec<u8>>>> {
        let entries = self.0.iter().map(|(key, text)| ((*key).into(), text.as_bytes().into()));
        Ok(Some(entries.collect()))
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

fn open(container: quorate::backup::storage::cloud::Container) -> Store {
    Store::open(&Destination::Cloud(container)).unwrap()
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
