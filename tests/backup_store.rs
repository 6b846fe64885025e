//! Backup stores: a directory, and an S3 server with TLS and signed requests.

#![cfg(feature = "local")]

use std::io::{Read, Write};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use aws_credential_types::provider::SharedCredentialsProvider;
use quorate::backup::identity::CloudIdentity;
use quorate::backup::s3::{Location, static_credentials};
use quorate::backup::store::{Destination, Error, Store};
use quorate::cli::s3_server::{ACCESS_KEY, ObjectStore, SECRET_KEY};
use test_support::ReservedPort;
use tokio::io::AsyncReadExt;

/// For one upload, on a busy machine.
const LIMIT: Duration = Duration::from_secs(600);

async fn read(store: &Store, key: &str) -> Option<Vec<u8>> {
    let mut reader = store.get(key).await.unwrap()?;
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes).await.unwrap();
    Some(bytes)
}

async fn check_store(store: &Store, scratch: &Path) {
    // 37 MiB are uploaded in three parts, the others in one request.
    let large: Vec<u8> = (0..37u32 << 20).map(|i| (i % 251) as u8).collect();
    for (key, bytes) in [
        ("main/a.db", large.as_slice()),
        ("main/a.db.manifest.json", b"{}"),
        ("other/empty", b""),
    ] {
        let file = scratch.join("file");
        std::fs::write(&file, bytes).unwrap();
        store.put_file(key, &file, LIMIT).await.unwrap();
        assert!(read(store, key).await.unwrap() == bytes, "{key} came back changed");
    }
    assert_eq!(
        store.list("main/").await.unwrap(),
        ["main/a.db", "main/a.db.manifest.json"]
    );
    for (key, bytes) in [
        ("main/a.db.manifest.json", b"other".as_slice()),
        ("other/empty", &large),
    ] {
        let (file, before) = (scratch.join("file"), read(store, key).await);
        std::fs::write(&file, bytes).unwrap();
        let refused = store.put_file(key, &file, LIMIT).await.unwrap_err();
        assert!(matches!(refused, Error::Exists { .. }), "{refused}");
        assert!(read(store, key).await == before, "{key} was overwritten");
    }
    assert_eq!(read(store, "main/missing").await, None);
    store.delete("main/a.db").await.unwrap();
    store.delete("main/a.db").await.unwrap();
    assert_eq!(store.list("main/").await.unwrap(), ["main/a.db.manifest.json"]);

    let file = scratch.join("file");
    std::fs::write(&file, large).unwrap();
    let late = store.put_file("main/late.db", &file, Duration::ZERO).await.unwrap_err();
    assert!(matches!(late, Error::Late { .. }), "{late}");
    assert_eq!(store.list("main/").await.unwrap(), ["main/a.db.manifest.json"]);
}

#[tokio::test]
async fn directory_stores_and_lists_files() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("backups");
    let store = Store::open(&Destination::Directory(root)).unwrap();
    check_store(&store, dir.path()).await;
    let outside = store.delete("../elsewhere").await.unwrap_err();
    assert!(matches!(outside, Error::Key { .. }), "{outside}");
}

#[tokio::test]
async fn s3_bucket_stores_and_lists_files() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("s3");
    std::fs::create_dir_all(root.join("backups")).unwrap();
    let server = ObjectStore::start(&root).await.unwrap();
    let store = Store::open(&Destination::S3(server.location("backups"))).unwrap();
    check_store(&store, dir.path()).await;
    // The server names parts of unfinished uploads like this.
    let files = std::fs::read_dir(&root).unwrap();
    let parts = files.filter(|file| {
        file.as_ref()
            .unwrap()
            .file_name()
            .to_string_lossy()
            .starts_with(".upload_id")
    });
    assert_eq!(parts.count(), 0, "a failed upload left parts");
}

#[tokio::test]
async fn destination_errors_name_field() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("backups")).unwrap();
    let server = ObjectStore::start(dir.path()).await.unwrap();
    let right = server.location("backups");

    let mut wrong = right.clone();
    wrong.credentials = static_credentials(ACCESS_KEY, "guess", None);
    let text = Store::open(&Destination::S3(wrong))
        .unwrap()
        .list("")
        .await
        .unwrap_err()
        .to_string();
    assert!(text.starts_with("destination.s3.credentialsSecretRef"), "{text}");
    assert!(!text.contains("guess"), "the error contains a secret: {text}");

    let mut wrong = right.clone();
    wrong.bucket = "missing".into();
    let text = Store::open(&Destination::S3(wrong))
        .unwrap()
        .list("")
        .await
        .unwrap_err()
        .to_string();
    assert!(text.starts_with("destination.s3.bucket"), "{text}");

    let mut wrong = right.clone();
    wrong.ca_pem = None;
    let text = Store::open(&Destination::S3(wrong))
        .unwrap()
        .list("")
        .await
        .unwrap_err()
        .to_string();
    assert!(text.starts_with("destination.s3.endpoint"), "{text}");

    let unused = ReservedPort::new();
    let mut wrong = right.clone();
    wrong.endpoint = Some(unused.url());
    let text = Store::open(&Destination::S3(wrong)).unwrap_err().to_string();
    assert!(text.contains("allowHTTP"), "{text}");
}

/// Starts an HTTP server that answers one request. Returns its URL, and receives the request.
fn serve_once(status: &'static str, body: String) -> (String, mpsc::Receiver<String>) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let (mut text, mut buffer) = (String::new(), [0; 4096]);
        let complete = |text: &str| {
            let (head, body) = text.split_once("\r\n\r\n")?;
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            (body.len() >= length.map_or(0, |length| length.parse().unwrap())).then_some(())
        };
        while complete(&text).is_none() {
            let read = stream.read(&mut buffer).unwrap();
            assert!(read > 0, "incomplete request: {text}");
            text.push_str(std::str::from_utf8(&buffer[..read]).unwrap());
        }
        let length = body.len();
        let head = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n");
        stream.write_all((head + &body).as_bytes()).unwrap();
        sender.send(text).unwrap();
    });
    (url, receiver)
}

/// Buckets with Object Lock refuse uploads without it.
#[tokio::test(flavor = "multi_thread")]
async fn uploads_have_a_checksum() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("backups")).unwrap();
    let server = ObjectStore::start(dir.path()).await.unwrap();
    let (url, request) = serve_once("200 OK", String::new());
    let location = Location {
        endpoint: Some(url),
        allow_http: true,
        ..server.location("backups")
    };
    let file = dir.path().join("file");
    std::fs::write(&file, "hello").unwrap();
    let store = Store::open(&Destination::S3(location)).unwrap();
    store.put_file("a", &file, LIMIT).await.unwrap();
    let request = request.recv().unwrap();
    assert!(request.contains("content-md5: XUFAKrxLKna5cZ2REBfFkg=="), "{request}");
}

/// The same bucket with the identity of a pod that has these environment variables.
fn with_identity(right: &Location, environment: &[(&str, &str)]) -> Store {
    let variable = |name: &str| {
        let mut variables = environment.iter().filter(|(known, _)| *known == name);
        variables.next().map(|(_, value)| (*value).to_owned())
    };
    let identity = CloudIdentity::from_environment(variable, "us-east-1", right.ca_pem.clone()).expect("an identity");
    let location = Location {
        credentials: SharedCredentialsProvider::new(identity),
        ..right.clone()
    };
    Store::open(&Destination::S3(location)).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_identity_opens_bucket() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("backups")).unwrap();
    let server = ObjectStore::start(dir.path()).await.unwrap();
    let right = server.location("backups");
    let (id, secret) = (ACCESS_KEY, SECRET_KEY);
    let token = dir.path().join("token");
    std::fs::write(&token, "header.body.signature\n").unwrap();
    let token = token.to_str().unwrap();
    let role = ("AWS_ROLE_ARN", "arn:aws:iam::1:role/backups");

    let (url, request) = serve_once(
        "200 OK",
        format!(
            "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>{id}</AccessKeyId>\
             <SecretAccessKey>{secret}</SecretAccessKey><SessionToken>s</SessionToken><Expiration>2100-01-01T00:00:00Z\
             </Expiration></Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
        ),
    );
    let service = [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token),
        role,
        ("AWS_ENDPOINT_URL_STS", &url),
    ];
    let store = with_identity(&right, &service);
    // The second call reuses the credentials: the server responds only once.
    for _ in 0..2 {
        assert!(store.list("").await.unwrap().is_empty());
    }
    let request = request.recv().unwrap();
    for part in [
        "POST / ",
        "Action=AssumeRoleWithWebIdentity",
        "RoleArn=arn%3Aaws%3Aiam%3A%3A1%3Arole%2Fbackups",
        "WebIdentityToken=header.body.signature",
    ] {
        assert!(request.contains(part), "{part} is not in {request}");
    }

    let response = format!(
        r#"{{"AccessKeyId":"{id}","SecretAccessKey":"{secret}","Token":"s","Expiration":"2100-01-01T00:00:00Z"}}"#
    );
    let (url, request) = serve_once("200 OK", response);
    let agent = [
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", url.as_str()),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token),
    ];
    assert!(with_identity(&right, &agent).list("").await.unwrap().is_empty());
    let request = request.recv().unwrap();
    assert!(request.contains("authorization: header.body.signature"), "{request}");

    let refusal =
        "<ErrorResponse><Error><Code>AccessDenied</Code><Message>not this role</Message></Error></ErrorResponse>";
    let (url, _request) = serve_once("403 Forbidden", refusal.to_owned());
    let service = [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token),
        role,
        ("AWS_ENDPOINT_URL_STS", &url),
    ];
    let error = with_identity(&right, &service).list("").await.unwrap_err();
    let text = error.to_string();
    assert!(text.starts_with("destination.s3.credentialsSecretRef"), "{text}");
    assert!(text.contains("not this role") && !text.contains("signature"), "{text}");
    assert!(!error.retryable());
    let busy = "<ErrorResponse><Error><Code>Throttling</Code><Message>Rate exceeded</Message></Error></ErrorResponse>";
    let (url, _request) = serve_once("400 Bad Request", busy.to_owned());
    let service = [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token),
        role,
        ("AWS_ENDPOINT_URL_STS", &url),
    ];
    let error = with_identity(&right, &service).list("").await.unwrap_err();
    assert!(error.retryable(), "{error}");
    let unused = ReservedPort::new();
    let url = unused.url();
    let unreachable = [("AWS_CONTAINER_CREDENTIALS_FULL_URI", url.as_str())];
    let error = with_identity(&right, &unreachable).list("").await.unwrap_err();
    assert!(error.retryable(), "{error}");
}
