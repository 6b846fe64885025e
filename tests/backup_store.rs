//! The settings, certificates and credentials of S3 stores. tests/store_contract tests their objects.

use std::io::{Read, Write};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use aws_credential_types::provider::SharedCredentialsProvider;
use quorate::backup::jobs::pod::MountedSecrets;
use quorate::backup::storage::location::{StoreContext, StoreLocation};
use quorate::backup::storage::s3::identity::CloudIdentity;
use quorate::backup::storage::s3::{Location, static_credentials};
use quorate::backup::storage::store::{Destination, Error, ErrorCause, Store};
use quorate::s3_server::{ACCESS_KEY, ObjectStore, SECRET_KEY};
use test_support::ReservedPort;

/// For one upload, on a busy machine.
const LIMIT: Duration = Duration::from_secs(600);

#[tokio::test]
async fn a_large_upload_that_is_refused_leaves_no_parts() {
    let dir = tempfile::tempdir().unwrap();
    let (root, file) = (dir.path().join("s3"), dir.path().join("file"));
    std::fs::create_dir_all(root.join("backups")).unwrap();
    std::fs::write(root.join("backups/a.db"), "first").unwrap();
    std::fs::write(&file, vec![0; 17 << 20]).unwrap();
    let server = ObjectStore::start(&root).await.unwrap();
    let store = Store::open(&Destination::S3(server.location("backups"))).unwrap();
    let refused = store.put_file("a.db", &file, LIMIT).await.unwrap_err();
    assert!(matches!(refused, Error::Exists { .. }), "{refused}");
    assert_eq!(std::fs::read(root.join("backups/a.db")).unwrap(), b"first");
    // The server names parts of unfinished uploads like this.
    let mut names = std::fs::read_dir(&root).unwrap().map(|file| file.unwrap().file_name());
    assert!(!names.any(|name| name.to_string_lossy().starts_with(".upload_id")));
}

/// MinIO's certgen and `openssl req -x509` make such certificates.
#[tokio::test]
async fn a_self_signed_ca_certificate_identifies_a_store() {
    let mut params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    let (pem, port) = (params.self_signed(&key).unwrap().pem(), ReservedPort::new());
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("backups")).unwrap();
    let identity =
        serde_json::json!({"port": port.number(), "authority": pem, "certificate": pem, "key": key.serialize_pem()});
    std::fs::write(dir.path().join("object-store.json"), identity.to_string()).unwrap();
    let server = ObjectStore::open(dir.path()).await.unwrap();
    let list = async |location| Store::open(&Destination::S3(location)).unwrap().list("").await;
    assert!(list(server.location("backups")).await.unwrap().is_empty());
    let other_name = Location {
        endpoint: Some(format!("https://{}", port.address())),
        ..server.location("backups")
    };
    assert_eq!(list(other_name).await.unwrap_err().cause(), Some(ErrorCause::Untrusted));
}

#[tokio::test]
async fn an_endpoint_with_the_bucket_is_named_when_a_listing_fails() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("backups")).unwrap();
    let server = ObjectStore::start(dir.path()).await.unwrap();
    let location = Location {
        endpoint: Some(format!("{}/backups", server.endpoint())),
        ..server.location("backups")
    };
    let error = Store::open(&Destination::S3(location))
        .unwrap()
        .list("")
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("destination.s3.endpoint: remove the bucket"),
        "{error}"
    );
}

#[test]
fn malformed_settings_are_errors_that_name_their_field() {
    let secrets = tempfile::tempdir().unwrap();
    std::fs::create_dir(secrets.path().join("s")).unwrap();
    for entry in ["accessKeyID", "secretAccessKey", "accountKey", "ca.crt"] {
        std::fs::write(secrets.path().join("s").join(entry), "c2VjcmV0").unwrap();
    }
    let open = |kind: &str, fields: &str| {
        let store = serde_yaml::from_str(&format!("{kind}: {{credentialsSecretRef: {{name: s}}, {fields}}}")).unwrap();
        let opened = StoreLocation::open(
            &store,
            &MountedSecrets(secrets.path().into()),
            StoreContext::Local(Path::new("")),
        );
        opened.unwrap_err().to_string()
    };
    for (kind, names) in [
        ("s3", "bucket: abc"),
        ("gcs", "bucket: abc"),
        ("azure", "account: abc, container: abc"),
    ] {
        for endpoint in [
            "https://a b",
            "https://a:port",
            "https://a:99999",
            "https://a?x=1",
            "https://[::1",
            "https://:1",
        ] {
            let error = open(kind, &format!("{names}, endpoint: '{endpoint}'"));
            assert!(
                error.starts_with(&format!("destination.{kind}.endpoint")),
                "{endpoint}: {error}"
            );
        }
        let error = open(kind, &format!("{names}, caSecretRef: {{name: s}}"));
        assert!(error.starts_with(&format!("destination.{kind}.caSecretRef")), "{error}");
    }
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
    assert!(text.starts_with("destination.s3.caSecretRef"), "{text}");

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
    for (file, expected) in [(token, "header.body.signature"), ("", "of-the-shell")] {
        let (url, request) = serve_once("200 OK", response.clone());
        let agent = [
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", url.as_str()),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", file),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "of-the-shell"),
        ];
        assert!(with_identity(&right, &agent).list("").await.unwrap().is_empty());
        let request = request.recv().unwrap();
        assert!(request.contains(&format!("authorization: {expected}")), "{request}");
    }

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
