//! Leader election, the write guard, watches and events on a real API server.

use crate::test_namespace::Cluster;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference};
use k8s_openapi::api::events::v1::Event as ApiEvent;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::client::ClientBuilder;
use kube::{Api, ResourceExt};
use quorate::operator::controller::guard::Guard;
use quorate::operator::controller::lease::{Election, Gate, LeaseConfig};
use quorate::operator::controller::metrics::Metrics;
use quorate::operator::controller::watchdog::Watchdog;
use quorate::operator::controller::watches::Watches;
use quorate::operator::reconciler::runtime::Event;
use quorate::operator::runtime::kubernetes::api_client::cache::Cache;
use quorate::operator::runtime::kubernetes::publish::events::Recorder;
use quorate::system::environment::SystemEnvironment;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use test_support::eventually;

fn config_map(name: &str) -> ConfigMap {
    let mut map = ConfigMap::default();
    map.metadata.name = Some(name.into());
    map
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kube-apiserver"]
async fn lease_has_one_holder_and_moves_after_release_or_expiry() {
    let cluster = Cluster::open().await;
    let (gate_a, gate_b) = (Gate::default(), Gate::default());
    let election = |lease: &str, identity: &str, duration: Duration, gate: &Gate| {
        let config = LeaseConfig {
            duration,
            deadline: duration * 2 / 3,
            retry: Duration::from_millis(300),
            ..LeaseConfig::new(lease, identity)
        };
        Election::new(
            cluster.api::<Lease>(),
            config,
            gate.clone(),
            Arc::new(SystemEnvironment),
        )
    };
    // So long that it cannot expire during the test.
    let hour = Duration::from_secs(3600);
    let (mut a, mut b) = (
        election("released", "a", hour, &gate_a),
        election("released", "b", hour, &gate_b),
    );
    a.acquire().await;
    assert!(gate_a.open() && !gate_b.open());
    tokio::select! {
        lost = a.renew() => panic!("a lost the lease: {lost}"),
        () = b.acquire() => panic!("b acquired a held lease"),
        () = tokio::time::sleep(Duration::from_secs(5)) => {}
    }
    a.release().await;
    b.acquire().await;
    assert!(!gate_a.open() && gate_b.open());

    // b stops renewing. Before a can acquire the lease, the gate of b is closed.
    let duration = Duration::from_secs(15);
    let mut b = election("operator", "b", duration, &gate_b);
    b.acquire().await;
    let mut a = election("operator", "a", duration, &gate_a);
    a.acquire().await;
    assert!(gate_a.open() && !gate_b.open(), "two leaders");
    let lost = b.renew().await;
    assert!(lost.contains('a'), "{lost}");
    let lease = cluster.api::<Lease>().get("operator").await.unwrap();
    let spec = lease.spec.unwrap();
    assert_eq!(spec.holder_identity.as_deref(), Some("a"));
    assert!(spec.lease_transitions >= Some(1), "{:?}", spec.lease_transitions);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kube-apiserver"]
async fn client_without_lease_reads_but_does_not_write() {
    let cluster = Cluster::open().await;
    let guard = Guard::new(Gate::default(), Arc::new(Metrics::default()));
    let client = ClientBuilder::try_from(cluster.config.clone())
        .unwrap()
        .with_layer(&guard)
        .build();
    let maps: Api<ConfigMap> = Api::namespaced(client, &cluster.namespace);
    maps.list(&ListParams::default()).await.unwrap();
    let error = maps.create(&PostParams::default(), &config_map("m")).await.unwrap_err();
    assert!(error.to_string().contains("write rejected: not the leader"), "{error}");
    assert!(cluster.api::<ConfigMap>().get_opt("m").await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kube-apiserver"]
async fn cache_follows_changes_and_repeated_events_are_merged() {
    let cluster = Cluster::open().await;
    let maps: Api<ConfigMap> = cluster.api();
    maps.create(&PostParams::default(), &config_map("before"))
        .await
        .unwrap();
    let cache = Cache::<ConfigMap>::default();
    let changes = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&changes);
    let namespaces = [cluster.namespace.clone()];
    let mut watches = Watches::new(
        cluster.client.clone(),
        &namespaces,
        Arc::new(Metrics::default()),
        Watchdog::default(),
    );
    watches.cache(&cache, std::convert::identity::<ConfigMap>, move |_| {
        count.fetch_add(1, Ordering::SeqCst);
    });
    watches.synced().await;
    let names = || -> Vec<String> {
        let all = cache.all().iter().map(|map| map.name_any()).collect::<Vec<_>>();
        all.into_iter().filter(|name| name != "kube-root-ca.crt").collect()
    };
    assert_eq!(names(), ["before"]);
    maps.create(&PostParams::default(), &config_map("later")).await.unwrap();
    maps.delete("before", &DeleteParams::default()).await.unwrap();
    eventually("the cache has both changes", async || names() == ["later"]).await;
    assert!(changes.load(Ordering::SeqCst) >= 3);

    let recorder = Recorder::new(cluster.client.clone(), "test", Arc::new(SystemEnvironment));
    let about = ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("ConfigMap".into()),
        name: Some("later".into()),
        namespace: Some(cluster.namespace.clone()),
        uid: Some("u".into()),
        ..ObjectReference::default()
    };
    for message in ["one", "one", "one", "two"] {
        let event = Event {
            normal: true,
            reason: quorate::api::events::EventReason::Platform,
            message: message.to_owned(),
        };
        recorder.emit(&about, &event).await;
    }
    let events = cluster.api::<ApiEvent>().list(&ListParams::default()).await.unwrap();
    let mut notes: Vec<_> = events.items.into_iter().filter_map(|event| event.note).collect();
    notes.sort();
    assert_eq!(notes, ["one", "two"]);
}
