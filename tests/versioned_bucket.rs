//! Deletion in an S3 bucket with versioning and Object Lock: no data stays, except while it is locked.

use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use quorate::backup::storage::s3::{Location, static_credentials};
use quorate::backup::storage::store::{Destination, Error, Store};
use s3s::auth::SimpleAuth;
use s3s::dto::{
    DeleteMarkerEntry, DeleteObjectInput, DeleteObjectOutput, HeadObjectInput, HeadObjectOutput,
    ListObjectVersionsInput, ListObjectVersionsOutput, ObjectVersion, PutObjectInput, PutObjectOutput,
};
use s3s::service::S3ServiceBuilder;
use s3s::{S3, S3Request, S3Response, S3Result, s3_error};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::net::TcpListener;

/// For one upload, on a busy machine.
const LIMIT: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, PartialEq)]
struct Version {
    key: String,
    id: String,
    /// It hides the versions before it.
    is_marker: bool,
    locked_until: Option<SystemTime>,
}

#[derive(Default)]
struct State {
    /// Oldest first.
    versions: Vec<Version>,
    created: u32,
    /// Of new objects.
    locked_until: Option<SystemTime>,
    /// Versions may not be deleted.
    forbidden: bool,
    kms_key: Option<String>,
}

impl State {
    fn add(&mut self, key: &str, is_marker: bool) -> String {
        self.created += 1;
        let id = format!("v{}", self.created);
        self.versions.push(Version {
            key: key.to_owned(),
            id: id.clone(),
            is_marker,
            locked_until: self.locked_until.filter(|_| !is_marker),
        });
        id
    }
}

#[derive(Clone, Default)]
struct VersionedBucket(Arc<Mutex<State>>);

#[async_trait::async_trait]
impl S3 for VersionedBucket {
    async fn put_object(&self, request: S3Request<PutObjectInput>) -> S3Result<S3Response<PutObjectOutput>> {
        let mut state = self.0.lock().unwrap();
        state.kms_key = request.input.ssekms_key_id;
        state.add(&request.input.key, false);
        Ok(S3Response::new(PutObjectOutput::default()))
    }

    async fn delete_object(&self, request: S3Request<DeleteObjectInput>) -> S3Result<S3Response<DeleteObjectOutput>> {
        let mut state = self.0.lock().unwrap();
        let DeleteObjectInput { key, version_id, .. } = request.input;
        let Some(id) = version_id else {
            let marker = state.add(&key, true);
            return Ok(S3Response::new(DeleteObjectOutput {
                delete_marker: Some(true),
                version_id: Some(marker),
                ..DeleteObjectOutput::default()
            }));
        };
        let version = state.versions.iter().find(|version| version.id == id);
        // As AWS S3 answers.
        if version.is_some_and(|version| version.locked_until.is_some_and(|until| until > SystemTime::now())) {
            return Err(s3_error!(
                AccessDenied,
                "Access Denied because object protected by object lock."
            ));
        }
        if state.forbidden {
            return Err(s3_error!(
                AccessDenied,
                "not authorized to perform: s3:DeleteObjectVersion"
            ));
        }
        state.versions.retain(|version| version.id != id);
        Ok(S3Response::new(DeleteObjectOutput::default()))
    }

    async fn head_object(&self, request: S3Request<HeadObjectInput>) -> S3Result<S3Response<HeadObjectOutput>> {
        let state = self.0.lock().unwrap();
        let found = state
            .versions
            .iter()
            .find(|version| Some(&version.id) == request.input.version_id.as_ref());
        let version = found.ok_or_else(|| s3_error!(NoSuchKey))?;
        Ok(S3Response::new(HeadObjectOutput {
            object_lock_retain_until_date: version.locked_until.map(Into::into),
            ..HeadObjectOutput::default()
        }))
    }

    async fn list_object_versions(
        &self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> S3Result<S3Response<ListObjectVersionsOutput>> {
        let state = self.0.lock().unwrap();
        let prefix = request.input.prefix.unwrap_or_default();
        let found = || state.versions.iter().filter(|version| version.key.starts_with(&prefix));
        let (mut versions, mut delete_markers) = (Vec::new(), Vec::new());
        for version in found() {
            let (key, version_id) = (Some(version.key.clone()), Some(version.id.clone()));
            if version.is_marker {
                delete_markers.push(DeleteMarkerEntry {
                    key,
                    version_id,
                    ..DeleteMarkerEntry::default()
                });
            } else {
                versions.push(ObjectVersion {
                    key,
                    version_id,
                    ..ObjectVersion::default()
                });
            }
        }
        Ok(S3Response::new(ListObjectVersionsOutput {
            versions: Some(versions),
            delete_markers: Some(delete_markers),
            ..ListObjectVersionsOutput::default()
        }))
    }
}

/// Serves the bucket until the test ends.
async fn open(bucket: &VersionedBucket) -> Store {
    let mut builder = S3ServiceBuilder::new(bucket.clone());
    builder.set_auth(SimpleAuth::from_single("access", "secret"));
    let service = builder.build();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service.clone();
            tokio::spawn(async move {
                let http = Builder::new(TokioExecutor::new());
                // Clients may disconnect at any time.
                http.serve_connection(TokioIo::new(stream), service).await.ok();
            });
        }
    });
    let location = Location {
        endpoint: Some(endpoint),
        bucket: "backups".into(),
        region: "us-east-1".into(),
        force_path_style: true,
        allow_http: true,
        ca_pem: None,
        credentials: static_credentials("access", "secret", None),
        credentials_origin: quorate::backup::storage::s3::CREDENTIALS_FIELD,
        sse: Some("aws:kms".into()),
        kms_key_id: Some("alias/backups".into()),
        refuse_node_addresses: false,
    };
    Store::open(&Destination::S3(location)).unwrap()
}

async fn put(store: &Store, key: &str) {
    let file = tempfile::NamedTempFile::new().unwrap();
    store.put_file(key, file.path(), LIMIT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_objects_leave_no_version() {
    let bucket = VersionedBucket::default();
    let store = open(&bucket).await;
    for key in ["a.db", "a.db", "a.db.manifest.json"] {
        put(&store, key).await;
    }
    assert_eq!(bucket.0.lock().unwrap().kms_key.as_deref(), Some("alias/backups"));
    store.delete("a.db").await.unwrap();
    store.delete("never-existed").await.unwrap();
    let left: Vec<String> = bucket
        .0
        .lock()
        .unwrap()
        .versions
        .iter()
        .map(|version| version.key.clone())
        .collect();
    assert_eq!(left, ["a.db.manifest.json"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_objects_are_hidden_and_deleted_later() {
    let bucket = VersionedBucket::default();
    let store = open(&bucket).await;
    let until = SystemTime::now() + Duration::from_secs(3600);
    bucket.0.lock().unwrap().locked_until = Some(until);
    put(&store, "a.db").await;
    let error = store.delete("a.db").await.unwrap_err();
    assert!(matches!(&error, Error::Locked { until: Some(_), .. }), "{error}");
    assert!(error.retryable());
    let hidden = bucket.0.lock().unwrap().versions.last().unwrap().is_marker;
    assert!(hidden, "the object is still visible");

    for version in &mut bucket.0.lock().unwrap().versions {
        version.locked_until = None;
    }
    store.delete("a.db").await.unwrap();
    assert_eq!(bucket.0.lock().unwrap().versions, []);
}

/// Their owner may leave old versions to a lifecycle rule, which no stolen key can change.
#[tokio::test(flavor = "multi_thread")]
async fn missing_rights_for_versions_hide_the_object() {
    let bucket = VersionedBucket::default();
    let store = open(&bucket).await;
    put(&store, "a.db").await;
    bucket.0.lock().unwrap().forbidden = true;
    store.delete("a.db").await.unwrap();
    let versions = bucket.0.lock().unwrap().versions.clone();
    assert_eq!(
        versions.iter().map(|version| version.is_marker).collect::<Vec<_>>(),
        [false, true]
    );
}
