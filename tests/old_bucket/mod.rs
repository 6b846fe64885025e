//! Surveys of a bucket with versioning that has held an archive for a long time.

mod server;
mod status;

use archive::{Segment, TimelineId};
use bytes::Bytes;
use quorate::backup::Manifest;
use quorate::backup::artifact::manifest::SUFFIX;
use quorate::backup::catalog::{self, Contents, Lookups, Marker, Place};
use quorate::backup::recovery::survey;
use quorate::backup::storage::location::StoreLocation;
use quorate::planner::backup::Parent;
use quorate::planner::continuous::Target;
use quorate::planner::resolver::{Inventory, Question, Request};
use quorate::planner::{ClusterId, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use server::{Object, PAGE_ENTRIES, Server};
use std::collections::BTreeMap;
use std::path::Path;

const ID: ClusterId = ClusterId(0xa1);
/// The cluster has one write every five minutes, so durations are counted in revisions.
const DAY: i64 = 288;

fn time(revision: i64) -> u64 {
    1_700_000_000_000 + revision.unsigned_abs() * 300_000
}

fn manifest(revision: i64) -> Bytes {
    let time = Timestamp(time(revision)).exact();
    let manifest = serde_json::json!({
        "format": 1, "backup": format!("policy-{revision}"), "cluster": "db", "clusterID": ID, "clusterUID": "uid",
        "memberID": "1", "etcdVersion": "3.7.0", "revision": revision, "raftTerm": 1, "keys": 1, "hash": 0,
        "compactRevision": -1, "snapshotBytes": 0, "snapshotSha256": "", "artifact": "", "artifactBytes": 0,
        "artifactSha256": "", "compression": "none", "takenAt": time, "verified": time,
    });
    manifest.to_string().into()
}

/// A policy with daily snapshots and a retention of two days, in a bucket whose delete markers never expire.
#[derive(Clone, Copy, Debug)]
struct History {
    end: i64,
    /// How long the version of a deleted object stays.
    expiry: i64,
    /// The revision of the first snapshot, which never expires.
    first_snapshot: i64,
}

impl History {
    fn objects(self) -> BTreeMap<String, Object> {
        let object = |data, deleted: i64| Object {
            data: (deleted + self.expiry > self.end).then_some(data),
            is_deleted: deleted <= self.end,
        };
        let mut objects = Vec::new();
        for revision in (self.first_snapshot..self.end).step_by(DAY as usize) {
            let deleted = if revision == self.first_snapshot {
                self.end + 1
            } else {
                revision + 2 * DAY
            };
            objects.push((format!("db/policy-{revision}.db"), object(Bytes::new(), deleted)));
            objects.push((
                format!("db/policy-{revision}.db{SUFFIX}"),
                object(manifest(revision), deleted),
            ));
        }

        let timeline = TimelineId {
            start: time(0),
            cluster_id: ID,
        };
        for (length, merged) in [(1, Some(3)), (3, Some(72)), (72, None)] {
            for after in (0..self.end / length).map(|number| number * length) {
                let last = after + length;
                let segment = Segment {
                    after,
                    last,
                    from: time(after),
                    to: time(last),
                    ..Segment::default()
                };
                let deleted = merged.map_or(last + 2 * DAY, |merged| (after / merged + 1) * merged);
                objects.push((
                    format!("db/policy.archive/{timeline}/{}", segment.name()),
                    object(Bytes::new(), deleted),
                ));
            }
        }
        objects.into_iter().collect()
    }
}

fn delete_all(server: &Server) {
    server
        .state()
        .objects
        .values_mut()
        .for_each(|object| object.is_deleted = true);
}

fn question(target: Target) -> Question {
    Question {
        cluster: "db".into(),
        request: Request::State(target),
        ..Question::default()
    }
}

async fn survey(location: &StoreLocation, target: Target) -> Inventory {
    survey::run(location, &question(target), Path::new("")).await.unwrap()
}

/// The highest stored revision, and the first and last revision of each route.
fn outline(inventory: &Inventory) -> (i64, Vec<(i64, i64)>) {
    assert_eq!(inventory.incomplete, None);
    let branch = inventory.branches.iter().find(|branch| branch.id == ID).unwrap();
    let routes = branch
        .routes
        .iter()
        .map(|route| (route.snapshot.revision, route.revision));
    (branch.verified_revision, routes.collect())
}

fn inventory_of_every_version(server: &Server, target: Target) -> Inventory {
    let mut contents = Contents::default();
    for (key, object) in &server.state().objects {
        let Some(data) = &object.data else { continue };
        contents.keys.insert(key.clone());
        if let Some(artifact) = key.strip_suffix(SUFFIX) {
            let manifest = Manifest {
                artifact: artifact.to_owned(),
                ..Manifest::parse(data).unwrap()
            };
            contents.manifests.insert(artifact.to_owned(), manifest);
        }
    }
    catalog::inventory(
        &contents,
        &Place::default(),
        &question(target),
        &Lookups::new(),
        Timestamp(0),
    )
    .inventory
}

#[tokio::test]
async fn latest_state_needs_few_of_the_pages() {
    let server = Server::start().await;
    let (location, end) = (server.location(), 100 * DAY + 100);
    for (expiry, requests_max) in [(7 * DAY, 100), (end, 200)] {
        server.state().objects = History {
            end,
            expiry,
            first_snapshot: 150,
        }
        .objects();
        assert!(server.state().objects.len() / PAGE_ENTRIES > 1800);
        for is_deleted in [false, true] {
            let inventory = survey(&location, Target::Latest).await;
            assert_eq!(outline(&inventory), (end, vec![(99 * DAY + 150, end)]));
            assert_eq!(inventory.branches[0].is_deleted, is_deleted);
            let requests = std::mem::take(&mut server.state().requests);
            assert!(requests < requests_max, "{requests} requests");
            delete_all(&server);
        }
    }
}

#[tokio::test]
async fn skipped_pages_change_no_route_and_hide_no_loss() {
    let server = Server::start().await;
    let location = server.location();
    for seed in 0..24 {
        let mut random = StdRng::seed_from_u64(seed);
        let end = random.random_range(2 * DAY..6 * DAY);
        let history = History {
            end,
            expiry: random.random_range(1..2 * DAY),
            first_snapshot: random.random_range(1..DAY),
        };
        let mut objects = history.objects();
        let drill = Marker {
            cluster_id: ClusterId(0xb2),
            uid: None,
            at: Timestamp(time(end)),
            parent: Some(Parent::decode(&format!("uid_{ID}_{}_1000000009", random.random_range(1..end))).unwrap()),
        };
        objects.insert(
            format!("db/{}", drill.name()),
            Object {
                data: Some(Bytes::new()),
                is_deleted: false,
            },
        );
        if seed % 3 == 0 {
            let hole = random.random_range(end - DAY..end - 80);
            objects.retain(|key, _| {
                Segment::from_key(key).is_none_or(|segment| !(segment.after..segment.last).contains(&hole))
            });
        }
        server.state().objects = objects;
        server.state().omits_segments = seed % 4 == 1;
        if seed % 2 == 0 {
            delete_all(&server);
        }

        for target in [Target::Latest, Target::Revision(random.random_range(1..end))] {
            let expected = outline(&inventory_of_every_version(&server, target));
            assert_eq!(
                outline(&survey(&location, target).await),
                expected,
                "seed {seed}, {target}: {history:?}"
            );
        }
    }
}

#[tokio::test]
async fn version_listing_that_cannot_continue_is_incomplete() {
    let server = Server::start().await;
    server.state().objects = History {
        end: DAY,
        expiry: DAY,
        first_snapshot: 1,
    }
    .objects();
    server.state().refuses_markers = true;
    let inventory = survey(&server.location(), Target::Latest).await;
    assert!(inventory.incomplete.unwrap().contains("InvalidArgument"));
    assert_eq!(inventory.branches[0].routes[0].revision, DAY);
}
