//! Filters, and the decoding and display of values.

use bytes::Bytes;
use history::display::{self, Content};
use history::filter::Range;
use history::{Filter, kubernetes};
use serde_json::json;

fn shop() -> Filter {
    Filter::Namespace {
        root: "/registry/".to_owned(),
        name: "shop".to_owned(),
    }
}

#[test]
fn namespace_filter_knows_key_layouts() {
    for (key, matches) in [
        ("namespaces/shop", true),
        ("pods/shop/web", true),
        ("services/specs/shop/web", true),
        ("example.com/widgets/shop/w", true),
        ("example.com/shop/cluster-scoped", false),
        ("clusterroles/shop", false),
        ("pods/shop2/web", false),
        ("pods/other/shop", false),
    ] {
        assert_eq!(shop().matches(format!("/registry/{key}").as_bytes()), matches, "{key}");
    }
}

#[test]
fn openshift_namespace_includes_the_second_api_server() {
    let filter = Filter::Namespace {
        root: "/kubernetes.io/".to_owned(),
        name: "clients".to_owned(),
    };
    let route = Filter::Key {
        key: "route/web".to_owned(),
        root: "/kubernetes.io/".to_owned(),
        namespace: Some("clients".to_owned()),
    };
    assert!(route.matches(b"/openshift.io/routes/clients/web"));
    for filter in [&filter, &route] {
        assert_eq!(filter.ranges().pop(), Some(Range::Prefix("/kubernetes.io/".to_owned())));
        assert_eq!(
            filter.openshift_range(),
            Some(Range::Prefix("/openshift.io/".to_owned()))
        );
    }
    assert_eq!(shop().openshift_range(), None);
    for (key, matches) in [
        ("/kubernetes.io/pods/clients/web", true),
        ("/openshift.io/routes/clients/web", true),
        ("/openshift.io/oauth/clients/console", false),
        ("/registry/pods/clients/web", false),
    ] {
        assert_eq!(filter.matches(key.as_bytes()), matches, "{key}");
    }
}

#[test]
fn objects_are_named_as_by_kubectl() {
    for (name, key) in [
        ("svc/web", "services/specs/shop/web"),
        ("deployment.apps/web", "deployments/shop/web"),
        ("networkpolicy/web", "networkpolicies/shop/web"),
        ("Node/n1", "minions/n1"),
        ("widget/w", "example.com/widgets/shop/w"),
        ("widgets.example.com/w", "example.com/widgets/shop/w"),
    ] {
        let filter = Filter::Key {
            key: name.to_owned(),
            root: "/registry/".to_owned(),
            namespace: Some("shop".to_owned()),
        };
        assert!(
            filter.matches(format!("/registry/{key}").as_bytes()) && filter.matches(name.as_bytes()),
            "{name}"
        );
        assert!(!filter.matches(format!("/registry/{key}2").as_bytes()), "{name}");
    }
}

fn field(number: u8, content: &[u8]) -> Vec<u8> {
    [&[number << 3 | 2, content.len() as u8], content].concat()
}

fn stored(kind: &str, fields: &[Vec<u8>]) -> Bytes {
    let kind = [field(1, b"v1"), field(2, kind.as_bytes())].concat();
    [b"k8s\0".to_vec(), field(1, &kind), field(2, &fields.concat())]
        .concat()
        .into()
}

#[test]
fn owner_references_are_removed_and_added_again() {
    let pod = |owners: &[&str], spec: &[u8]| {
        let owners = owners.iter().flat_map(|uid| field(13, &field(4, uid.as_bytes())));
        let metadata = [
            field(1, b"web"),
            vec![7 << 3, 1],
            owners.collect(),
            field(14, b"finalizer"),
        ];
        stored("Pod", &[field(1, &metadata.concat()), field(2, spec)])
    };
    let old = pod(&["a", "b"], b"old");
    assert_eq!(kubernetes::with_owners(&old, None), Some(pod(&[], b"old")));
    assert_eq!(
        kubernetes::with_owners(&pod(&["b"], b"new"), Some(&old)),
        Some(pod(&["a", "b"], b"new"))
    );
    assert_eq!(kubernetes::with_owners(&old[..old.len() - 1], None), None);
}

#[test]
fn protobuf_objects_are_shown_as_the_api_shows_them() {
    let metadata = field(1, &[field(1, b"web"), field(2, b""), field(8, &[8, 60])].concat());
    let volume = field(
        1,
        &[field(1, b"data"), field(2, &field(10, &field(1, b"claim")))].concat(),
    );
    let pod = kubernetes::object(&stored("Pod", &[metadata, field(2, &volume)])).unwrap();
    assert_eq!(
        pod["metadata"],
        json!({ "name": "web", "creationTimestamp": "1970-01-01T00:01:00Z" })
    );
    assert_eq!(
        pod["spec"]["volumes"],
        json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "claim" } }])
    );
}

#[test]
fn secret_values_and_control_characters_are_not_shown() {
    let applied = [
        field(1, b"kubectl.kubernetes.io/last-applied-configuration"),
        field(2, b"hunter2"),
    ]
    .concat();
    let data = field(2, &[field(1, b"password"), field(2, b"hunter2")].concat());
    let secret = stored("Secret", &[field(1, &field(12, &applied)), data]);
    let hidden = Content::new(b"k", &secret, false).text();
    assert!(
        hidden.contains("password") && !hidden.contains("hunter2") && !hidden.contains("aHVudGVyMg"),
        "{hidden}"
    );
    assert!(
        Content::new(b"k", &secret, true)
            .text()
            .contains("password: aHVudGVyMg==")
    );
    assert!(
        !Content::new(b"/registry/secrets/a/b", &secret.slice(..secret.len() - 1), false)
            .text()
            .contains("base64")
    );
    assert_eq!(Content::new(b"k", &"a\x1b[2J".into(), false).text(), "a\\u{1b}[2J\n");
    assert_eq!(display::key(b"a\n\xff"), "a\\n\\xff");
}
