//! Kubernetes 1.37 lists with `RangeStream`. It falls back to `Range` silently, so only the store's metrics show which one it uses.

use super::control_plane::{ControlPlane, NEWEST, http_get};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, ListParams, PostParams, VersionMatch};
use kube::{Api, ResourceExt};
use test_support::{etcdctl, run, wait_for};

/// Together they fill several chunks of a stream.
const OBJECTS: usize = 40;
const OBJECT_BYTES: usize = 100_000;

/// The number of streams that have ended with this gRPC code.
fn streams(plane: &ControlPlane, code: &str) -> u64 {
    let parts = [
        "grpc_server_handled_total{",
        "grpc_method=\"RangeStream\"",
        &format!("grpc_code=\"{code}\""),
    ];
    let metrics = http_get(&plane.store.client, "/metrics");
    let line = metrics
        .lines()
        .find(|line| parts.iter().all(|part| line.contains(part)));
    line.map_or(0, |line| line.rsplit(' ').next().unwrap().parse().unwrap())
}

/// Makes a list request, and checks that the store has responded to a stream with this code.
async fn streamed<T>(plane: &ControlPlane, code: &str, list: impl Future<Output = T>) -> T {
    let before = streams(plane, code);
    let result = list.await;
    wait_for(&format!("a RangeStream ends with {code}"), || {
        streams(plane, code) > before
    });
    result
}

fn assert_same(listed: &[ConfigMap], expected: &[ConfigMap]) {
    let names = |maps: &[ConfigMap]| maps.iter().map(ResourceExt::name_any).collect::<Vec<_>>();
    assert_eq!(names(listed), names(expected));
    assert!(listed == expected, "the contents differ");
}

#[tokio::test]
#[ignore = "needs kube-apiserver-newest, kubectl and etcdctl"]
async fn newest_api_server_lists_with_range_stream_across_a_compaction() {
    // Without their watch cache, every list of ConfigMaps reaches the store.
    let plane = ControlPlane::start(NEWEST, &["--watch-cache-sizes=configmaps#0"]).await;
    assert!(streams(&plane, "OK") > 0, "the watch caches are filled from streams");
    let api: Api<ConfigMap> = Api::namespaced(plane.client.clone(), "default");
    let mut written = Vec::new();
    for number in 0..OBJECTS {
        let mut map = ConfigMap::default();
        map.metadata.name = Some(format!("map-{number:02}"));
        map.data = Some([("text".to_owned(), format!("{number:02}").repeat(OBJECT_BYTES / 2))].into());
        written.push(api.create(&PostParams::default(), &map).await.unwrap());
    }
    let all = ListParams::default();
    assert_same(&streamed(&plane, "OK", api.list(&all)).await.unwrap().items, &written);

    let page = streamed(&plane, "OK", api.list(&all.clone().limit(25))).await.unwrap();
    assert_same(&page.items, &written[..25]);
    assert_eq!(page.metadata.remaining_item_count, Some(15));
    let next_page = all.clone().limit(25).continue_token(&page.metadata.continue_.unwrap());
    let old_revision = all
        .clone()
        .at(&page.metadata.resource_version.unwrap())
        .matching(VersionMatch::Exact);
    api.delete(&written[OBJECTS - 1].name_any(), &DeleteParams::default())
        .await
        .unwrap();
    assert_same(
        &streamed(&plane, "OK", api.list(&next_page)).await.unwrap().items,
        &written[25..],
    );

    let revision = api
        .list(&all.clone().limit(1))
        .await
        .unwrap()
        .metadata
        .resource_version
        .unwrap();
    run(etcdctl(&plane.store.client.url()).args(["compact", "--physical", &revision]));
    for expired in [&next_page, &old_revision] {
        let result = streamed(&plane, "OutOfRange", api.list(expired)).await.map(drop);
        assert!(
            matches!(&result, Err(kube::Error::Api(status)) if status.code == 410),
            "{result:?}"
        );
    }
    assert_same(
        &streamed(&plane, "OK", api.list(&all)).await.unwrap().items,
        &written[..OBJECTS - 1],
    );
    assert_eq!(streams(&plane, "Unimplemented"), 0);
}
