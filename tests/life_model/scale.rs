//! The cost of a large store: the real listing reads a bucket that counts requests, and the catalog answers the usual questions.

use super::policy::{CLUSTER, manifest};
use archive::{Segment, TimelineId};
use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use quorate::backup::artifact::manifest::SUFFIX;
use quorate::backup::catalog::{self, Contents, Lookups, Place, RecordedCluster};
use quorate::backup::objects::listing::Listing;
use quorate::backup::recovery::survey::message;
use quorate::backup::storage::location::StoreLocation;
use quorate::backup::storage::s3::{Location, static_credentials};
use quorate::backup::{Destination, Store};
use quorate::planner::backup::child_name;
use quorate::planner::continuous::Target;
use quorate::planner::resolver::{self, KnownStore, Question, Reading, Source};
use quorate::planner::{ClusterId, Timestamp};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

const START: u64 = 1_800_000_000_000;
const MINUTE: u64 = 60_000;
/// The number of keys in a page of S3.
const PAGE: usize = 1000;
/// A snapshot, its manifest, and segments.
const OBJECTS_PER_SNAPSHOT: usize = 50;

type Objects = BTreeMap<String, Bytes>;

/// The cluster gets a new id and a new timeline after every `per_branch` snapshots.
fn objects(count: usize, per_branch: usize) -> Objects {
    let (mut objects, mut timeline, mut revision) = (Objects::new(), TimelineId::default(), 1);
    let time = |revision: i64| START + revision as u64 * MINUTE;
    for snapshot in 0..count / OBJECTS_PER_SNAPSHOT {
        if snapshot.is_multiple_of(per_branch) {
            revision += 1;
            (timeline.start, timeline.cluster_id) = (time(revision), ClusterId(timeline.cluster_id.0 + 1));
        }
        let name = child_name("daily", Timestamp(time(revision)));
        let key = format!("{CLUSTER}/{name}.db.zst");
        let mut manifest = manifest(&name, &key, (timeline.cluster_id.0, revision), time(revision));
        manifest.cluster_uid = Some("uid".to_owned());
        objects.insert(format!("{key}{SUFFIX}"), serde_json::to_vec(&manifest).unwrap().into());
        objects.insert(key, Bytes::new());
        for _ in 2..OBJECTS_PER_SNAPSHOT {
            let segment = Segment {
                after: revision,
                from: time(revision),
                last: revision + 1,
                to: time(revision + 1),
                ..Segment::default()
            };
            objects.insert(
                format!("{CLUSTER}/daily.archive/{timeline}/{}", segment.name()),
                Bytes::new(),
            );
            revision += 1;
        }
    }
    objects
}

/// Serves GetObject and ListObjectsV2.
fn respond(objects: &Objects, uri: &http::Uri) -> Bytes {
    if let Some(object) = uri.path().strip_prefix("/backups/").and_then(|key| objects.get(key)) {
        return object.clone();
    }
    let token = form_urlencoded::parse(uri.query().unwrap().as_bytes()).find(|(name, _)| name == "continuation-token");
    let start: usize = token.map_or(0, |(_, token)| token.parse().unwrap());
    let keys = objects.keys().skip(start).take(PAGE);
    let mut page: String = keys
        .map(|key| format!("<Contents><Key>{key}</Key></Contents>"))
        .collect();
    if start + PAGE < objects.len() {
        let next = start + PAGE;
        page += &format!("<IsTruncated>true</IsTruncated><NextContinuationToken>{next}</NextContinuationToken>");
    }
    format!("<ListBucketResult>{page}</ListBucketResult>").into()
}

/// Serves the objects until the test ends, and counts the requests. The first requests for some keys are refused, as
/// often as `refusals` says.
async fn serve(objects: Objects, refusals: BTreeMap<String, usize>) -> (StoreLocation, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let bucket = Location {
        endpoint: Some(format!("http://{}", listener.local_addr().unwrap())),
        bucket: "backups".into(),
        region: "us-east-1".into(),
        force_path_style: true,
        allow_http: true,
        ca_pem: None,
        credentials: static_credentials("access", "secret", None),
        credentials_origin: "the test",
        sse: None,
        kms_key_id: None,
        refuse_node_addresses: false,
    };
    let (objects, requests) = (Arc::new(objects), Arc::new(AtomicUsize::new(0)));
    let (counter, refusals) = (Arc::clone(&requests), Arc::new(Mutex::new(refusals)));
    let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
        counter.fetch_add(1, Ordering::Relaxed);
        let mut response = Response::new(Full::new(respond(&objects, request.uri())));
        let key = request.uri().path().trim_start_matches("/backups/");
        if let Some(left @ 1..) = refusals.lock().unwrap().get_mut(key) {
            *left -= 1;
            response = Response::new(Full::from("<Error><Code>SlowDown</Code></Error>"));
            *response.status_mut() = http::StatusCode::SERVICE_UNAVAILABLE;
        }
        std::future::ready(Ok::<_, Infallible>(response))
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let http = hyper::server::conn::http1::Builder::new();
            tokio::spawn(http.serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    let location = StoreLocation {
        store: Store::open(&Destination::S3(bucket)).unwrap(),
        prefix: String::new(),
        key: None,
        keys: Vec::new(),
        key_origin: Default::default(),
        allows_unencrypted: false,
    };
    (location, requests)
}

/// The time for two restores and a round of retention.
fn time_queries(contents: &Contents) -> Duration {
    let (started, now) = (Instant::now(), Timestamp(START + 20_000 * MINUTE));
    let store = KnownStore {
        is_origin: true,
        ..KnownStore::default()
    };
    for target in [Target::Latest, Target::Revision(3)] {
        let question = Question {
            cluster: "db".to_owned(),
            request: resolver::Request::State(target),
            ..Question::default()
        };
        let inventory = catalog::inventory(contents, &Place::default(), &question, &Lookups::new(), now).inventory;
        let inventory = message::decode(&message::encode(inventory, &question, message::BYTES_MAX).unwrap()).unwrap();
        let reading = Reading::Read(&inventory);
        let resolved = resolver::resolve(
            &question.subject,
            &[Source { store: &store, reading }],
            None,
            &question.request,
        );
        assert!(resolved.is_ok(), "{target}: {resolved:?}");
    }
    let bases = contents.bases_of("daily", &[]);
    let cluster = RecordedCluster {
        id: ClusterId(1),
        uid: Some("uid".to_owned()),
    };
    for timeline in &contents.timelines() {
        assert!(contents.expired(timeline, &bases, &cluster, START).is_empty());
    }
    started.elapsed()
}

#[tokio::test]
async fn store_requests_grow_linearly() {
    for (shape, per_branch) in [("one timeline", usize::MAX), ("a restore after every snapshot", 1)] {
        let mut times = Vec::new();
        for count in [1_000, 10_000] {
            let (location, requests) = serve(objects(count, per_branch), BTreeMap::new()).await;
            let (pages, manifests) = (count / PAGE, count / OBJECTS_PER_SNAPSHOT);
            let mut listing = Listing::read(&location).await.unwrap();
            assert_eq!(
                (listing.contents.keys.len(), listing.contents.manifests.len()),
                (count, manifests)
            );
            assert_eq!(requests.swap(0, Ordering::Relaxed), pages + manifests);
            listing.refresh().await.unwrap();
            assert_eq!(requests.swap(0, Ordering::Relaxed), pages, "manifests are read once");
            times.push(time_queries(&listing.contents));
        }
        let ratio = times[1].as_secs_f64() / times[0].as_secs_f64();
        println!(
            "{shape}: {:.0?} for 1,000 objects, {:.0?} for 10,000, ratio {ratio:.1}",
            times[0], times[1]
        );
    }
}

#[tokio::test]
async fn store_that_throttles_is_still_read_completely() {
    const BACKUPS: usize = 600;
    let mut objects = objects(BACKUPS * OBJECTS_PER_SNAPSHOT, usize::MAX);
    objects.retain(|key, _| key.ends_with(SUFFIX));
    // The client gives up after three attempts.
    let refusals = objects.keys().take(10).map(|key| (key.clone(), 3)).collect();
    let (location, requests) = serve(objects, refusals).await;

    let listing = Listing::read(&location).await.unwrap();
    assert!(listing.incomplete.is_none(), "{:?}", listing.incomplete);
    assert_eq!(listing.contents.manifests.len(), BACKUPS);

    requests.store(0, Ordering::Relaxed);
    let mut sample = Listing::beside(&location, &format!("{CLUSTER}/any"));
    sample.is_sample = true;
    sample.refresh().await.unwrap();
    assert_eq!(
        (requests.load(Ordering::Relaxed), sample.skipped),
        (1 + 100, BACKUPS - 100)
    );
}
