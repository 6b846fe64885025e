//! What every store must do, also when its server has quirks or its link is slow or stalls.
//!
//! `make store-contract` also runs the module `nightly`, whose servers take long to install.

mod backends;
mod locked;
mod policy;
mod proxy;

use backends::{BUCKET, Backend, Protocol, open};
use futures_util::future::join_all;
use proxy::{Proxy, Quirk};
use quorate::api::EtcdBackup;
use quorate::backup::jobs::run;
use quorate::backup::storage::location::StoreLocation;
use quorate::backup::storage::store::{Error, ErrorCause, STALL_TIMEOUT, Store};
use serde_json::json;
use std::time::Duration;
use tokio::io::AsyncReadExt;

/// It only ends a test that hangs.
const LIMIT: Duration = Duration::from_secs(600);
/// It is uploaded in two parts.
const LARGE: usize = 17 << 20;

fn content(length: usize) -> Vec<u8> {
    let pattern: Vec<u8> = (0..251).collect();
    let mut bytes = pattern.repeat(length / pattern.len() + 1);
    bytes.truncate(length);
    bytes
}

async fn put_within(store: &Store, key: &str, bytes: &[u8], limit: Duration) -> Result<(), Error> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bytes).unwrap();
    store.put_file(key, file.path(), limit).await
}

async fn put(store: &Store, key: &str, bytes: &[u8]) -> Result<(), Error> {
    put_within(store, key, bytes, LIMIT).await
}

async fn read(store: &Store, key: &str) -> Result<Option<Vec<u8>>, Error> {
    let Some(mut reader) = store.get(key).await? else {
        return Ok(None);
    };
    let mut bytes = Vec::new();
    let read = reader.read_to_end(&mut bytes).await;
    read.map_err(|error| store.read_error(key, error))?;
    Ok(Some(bytes))
}

#[track_caller]
fn assert_cause<T>(result: Result<T, Error>, expected: ErrorCause) {
    let Err(error) = result else {
        panic!("it succeeded instead of failing with {expected:?}")
    };
    assert_eq!(error.cause(), Some(expected), "{error}");
}

/// The reason with which a policy's probe fails.
async fn probe(location: &StoreLocation) -> Option<String> {
    let spec = json!({"clusterRef": {"name": "db"}, "schedule": "@daily", "destination": {}});
    let (policy, spool) = (
        EtcdBackup::new("daily", serde_json::from_value(spec).unwrap()),
        tempfile::tempdir().unwrap(),
    );
    let outcome = run::probe(&policy, Ok(location.clone()), spool.path()).await;
    outcome
        .error()
        .map(|error| outcome.defect.clone().unwrap_or(format!("unknown: {error}")))
}

async fn stores_lists_and_deletes(location: &StoreLocation, large: usize, is_strict: bool) {
    let (store, large) = (&location.store, content(large));
    let objects = [
        ("main/a.db", large.as_slice()),
        ("main/a.db.manifest.json", b"{}"),
        ("main/b.archive/1/a+b=c", b"1"),
        ("main-2/empty", b""),
    ];
    for (key, bytes) in objects {
        put(store, key, bytes).await.unwrap();
        assert!(
            read(store, key).await.unwrap().unwrap() == bytes,
            "{key} came back changed"
        );
    }
    let keys = objects.map(|(key, _)| key);
    assert_eq!(store.list("main/").await.unwrap(), keys[..3]);
    assert_eq!(store.list("main/a.db.").await.unwrap(), keys[1..2]);
    assert_eq!(store.list("").await.unwrap().len(), keys.len());
    assert!(store.list("nothing/").await.unwrap().is_empty());
    assert_eq!(read(store, "main/missing").await.unwrap(), None);
    if is_strict {
        let refused = put(store, keys[1], b"other").await.unwrap_err();
        assert!(matches!(refused, Error::Exists { .. }), "{refused}");
        assert_eq!(read(store, keys[1]).await.unwrap().unwrap(), b"{}");
    }
    for _ in 0..2 {
        store.delete(keys[0]).await.unwrap();
    }
    if large.len() == LARGE {
        let late = put_within(store, "main/late.db", &large, Duration::ZERO)
            .await
            .unwrap_err();
        assert!(matches!(late, Error::Late { .. }), "{late}");
    }
    assert_eq!(store.list("main/").await.unwrap(), keys[1..3]);
    assert_eq!(probe(location).await, None);
    assert!(store.list("db/").await.unwrap().is_empty(), "the probe left its object");
}

async fn absent_forbidden_and_incomplete_are_told_apart(location: &StoreLocation, proxy: &Proxy) {
    let (store, present, absent) = (&location.store, "quirks/present", "quirks/absent");
    put(store, present, &content(100_000)).await.unwrap();

    proxy.set(Quirk::MissingIsForbidden);
    assert_eq!(read(store, absent).await.unwrap(), None);
    assert_eq!(probe(location).await, None);

    proxy.set(Quirk::NoListing);
    assert_cause(read(store, absent).await, ErrorCause::Undisclosed);
    assert_cause(store.list("quirks/").await, ErrorCause::Forbidden);
    assert_eq!(probe(location).await.unwrap(), "ListingFailed");

    proxy.set(Quirk::NoReading);
    assert_cause(read(store, present).await, ErrorCause::Forbidden);
    assert_eq!(probe(location).await.unwrap(), "ReadFailed");

    proxy.set(Quirk::DeletionOfMissingFails);
    store.delete(absent).await.unwrap();

    proxy.set(Quirk::TruncatedListing);
    assert_cause(store.list("quirks/").await, ErrorCause::Incomplete);

    proxy.set(Quirk::CutListing);
    assert_cause(store.list("quirks/").await, ErrorCause::Incomplete);

    proxy.set(Quirk::PageInsteadOfListing);
    store.list("quirks/").await.unwrap_err();

    proxy.set(Quirk::EmptyListing);
    assert_eq!(probe(location).await.unwrap(), "ListingFailed");

    proxy.set(Quirk::CutResponse);
    assert!(read(store, present).await.unwrap_err().retryable());

    proxy.set(Quirk::Unavailable);
    assert_cause(read(store, absent).await, ErrorCause::Unavailable);
    assert!(probe(location).await.unwrap().starts_with("unknown"));
    proxy.set(Quirk::None);
}

async fn contract(backend: &Backend) {
    let proxy = backend.proxy();
    let location = open(backend.destination(&proxy, BUCKET));
    let large = if backend.has_multipart_uploads { LARGE } else { 1 << 20 };
    stores_lists_and_deletes(&location, large, backend.is_strict).await;
    absent_forbidden_and_incomplete_are_told_apart(&location, &proxy).await;
    if backend.is_strict {
        let missing = open(backend.destination(&proxy, "missing")).store;
        assert_cause(read(&missing, "a").await, ErrorCause::Misconfigured);
        assert_cause(missing.list("").await, ErrorCause::Misconfigured);
    }
}

/// All transfers run at the same time, because each takes more than [`STALL_TIMEOUT`].
async fn only_stalled_transfers_fail(backend: &Backend) {
    const RATE: u32 = 125_000;
    let slow = content(RATE as usize * (STALL_TIMEOUT.as_secs() as usize + 10));
    let with = |quirk| {
        let proxy = backend.proxy();
        proxy.set(quirk);
        (open(backend.destination(&proxy, BUCKET)).store, proxy)
    };
    let (direct, slowed) = (with(Quirk::None), with(Quirk::Slow(RATE)));
    let (deaf, mute) = (with(Quirk::StalledRequest), with(Quirk::StalledResponse));
    put(&direct.0, "links/present", &slow).await.unwrap();
    let stalled = async {
        tokio::join!(
            async { assert_cause(put(&deaf.0, "links/stalled", &slow).await, ErrorCause::Stalled) },
            async { assert_cause(read(&deaf.0, "links/present").await, ErrorCause::Stalled) },
            async { assert_cause(read(&mute.0, "links/present").await, ErrorCause::Stalled) },
            async { assert_cause(mute.0.list("links/").await, ErrorCause::Stalled) },
        );
    };
    let (uploaded, downloaded, stalled) = tokio::join!(
        put(&slowed.0, "links/slow", &slow),
        read(&slowed.0, "links/present"),
        tokio::time::timeout(LIMIT, stalled),
    );
    uploaded.unwrap();
    stalled.expect("a stalled transfer hangs");
    assert!(downloaded.unwrap().unwrap() == slow);
    assert!(read(&direct.0, "links/slow").await.unwrap().unwrap() == slow);
}

#[tokio::test]
async fn directory() {
    let root = tempfile::tempdir().unwrap();
    let location = open(json!({"directory": {"path": root.path().join("backups")}}));
    stores_lists_and_deletes(&location, LARGE, true).await;
    let outside = location.store.delete("../elsewhere").await.unwrap_err();
    assert!(matches!(outside, Error::Key { .. }), "{outside}");
}

#[tokio::test(flavor = "multi_thread")]
async fn embedded_s3_server() {
    contract(&Backend::embedded().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cut_download_from_s3_continues() {
    let backend = Backend::embedded().await;
    let (proxy, bytes) = (backend.proxy(), content(100_000));
    let store = open(backend.destination(&proxy, BUCKET)).store;
    put(&store, "cut", &bytes).await.unwrap();
    proxy.set(Quirk::CutFirstResponse);
    assert!(read(&store, "cut").await.unwrap().unwrap() == bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn imitations_of_google_and_azure() {
    for protocol in [Protocol::Google, Protocol::Azure] {
        contract(&Backend::imitation(protocol).await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs versitygw and curl"]
async fn versitygw() {
    contract(&Backend::versitygw()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs versitygw and curl"]
async fn slow_and_stalled_transfers_with_every_protocol() {
    let backends = [
        Backend::versitygw(),
        Backend::imitation(Protocol::Google).await,
        Backend::imitation(Protocol::Azure).await,
    ];
    let hung_volume = async {
        // Opening a pipe blocks until it has a writer.
        let root = tempfile::tempdir().unwrap();
        let pipe = root.path().join("a.db");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let result = read(&open(json!({"directory": {"path": root.path()}})).store, "a.db").await;
        std::fs::write(pipe, "").unwrap();
        assert_cause(result, ErrorCause::Stalled);
    };
    tokio::join!(join_all(backends.iter().map(only_stalled_transfers_fail)), hung_volume);
}

mod nightly {
    use super::*;
    use futures_util::{StreamExt, TryStreamExt, stream};

    async fn whole_contract(backend: Backend) {
        contract(&backend).await;
        tokio::join!(only_stalled_transfers_fail(&backend), listings_have_all_pages(&backend));
    }

    async fn listings_have_all_pages(backend: &Backend) {
        let page = if backend.protocol == Protocol::Azure {
            5000
        } else {
            1000
        };
        let keys: Vec<String> = (0..=page).map(|number| format!("pages/{number:04}")).collect();
        let proxy = backend.proxy();
        let store = open(backend.destination(&proxy, BUCKET)).store;
        let uploads = stream::iter(&keys)
            .map(|key| put(&store, key, b"1"))
            .buffer_unordered(8);
        uploads.try_collect::<()>().await.unwrap();
        assert!(store.list("pages/").await.unwrap() == keys);
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs minio and curl"]
    async fn minio() {
        whole_contract(Backend::minio()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs minio and curl"]
    async fn minio_with_object_lock() {
        locked::deleted_backups_come_back(Backend::locked_minio()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs weed and curl"]
    async fn seaweedfs() {
        whole_contract(Backend::seaweedfs()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs azurite-blob"]
    async fn azurite() {
        whole_contract(Backend::azurite()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs fake-gcs"]
    async fn fake_gcs_server() {
        whole_contract(Backend::fake_gcs()).await;
    }
}
