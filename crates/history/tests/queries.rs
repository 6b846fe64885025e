//! Filters, the search for deletions, the order of an undelete, and the display of values.

use archive::{Change, Sink};
use bytes::Bytes;
use history::display::{self, Content};
use history::excerpt::Writer;
use history::undelete::{self, Write};
use history::{Excerpt, Filter, Part, deletions, kubernetes};
use serde_json::json;

fn put(revision: i64, key: &str, value: impl Into<Bytes>) -> Change {
    let (key, value, time) = (key.to_owned().into(), value.into(), revision as u64 * 1000);
    Change {
        key,
        revision,
        value,
        time,
        version: 1,
        ..Change::default()
    }
}

fn delete(revision: i64, key: &str) -> Change {
    Change {
        deleted: true,
        ..put(revision, key, "")
    }
}

/// Each part has its first and last revision.
fn excerpt(filter: &Filter, parts: Vec<(i64, i64, Vec<Change>)>) -> Excerpt {
    let file = tempfile::tempfile().unwrap();
    let mut writer = Writer::new(filter, file.try_clone().unwrap()).unwrap();
    for (first, last, changes) in parts {
        writer
            .start_part(&Part {
                first,
                last,
                ..Part::default()
            })
            .unwrap();
        changes.into_iter().for_each(|change| writer.add(change).unwrap());
    }
    writer.finish().unwrap();
    Excerpt::open(file).unwrap()
}

fn chosen(filter: &Filter, parts: Vec<(i64, i64, Vec<Change>)>) -> (i64, u64) {
    let all = deletions::find(&excerpt(filter, parts), filter).unwrap();
    deletions::choose(&all)
        .map(|deletion| (deletion.before, deletion.keys))
        .unwrap()
}

fn object(kind: &str, uid: &str, owner: Option<&str>, terminating: bool) -> String {
    let owners = Vec::from_iter(owner.map(|uid| json!({ "uid": uid, "controller": true })));
    let metadata = json!({ "uid": uid, "ownerReferences": owners, "deletionTimestamp": terminating.then_some("2026-01-01T00:00:00Z") });
    json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata }).to_string()
}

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

#[test]
fn finds_mass_deletion_among_small_ones() {
    let all = Filter::Prefix(String::new());
    let mut changes: Vec<Change> = (2..40)
        .map(|revision| put(revision, &format!("k{revision}"), "v"))
        .collect();
    changes.push(delete(100, "k2"));
    changes.extend((3..30).map(|key| delete(200 + key, &format!("k{key}"))));
    changes.push(delete(300, "k31"));
    assert_eq!(chosen(&all, vec![(1, 300, changes.clone())]), (202, 27));
    changes.extend([delete(9000, "k32"), delete(9000, "k33")]);
    assert_eq!(
        chosen(&all, vec![(1, 9000, changes)]),
        (8999, 2),
        "the mass deletion is hours older"
    );
}

#[test]
fn finds_deletion_between_two_snapshots() {
    let (old, new) = (vec![put(2, "a", "1"), put(3, "b", "1")], vec![put(3, "b", "1")]);
    assert_eq!(
        chosen(&Filter::Prefix(String::new()), vec![(1, 5, old), (50, 60, new)]),
        (5, 1)
    );
}

#[test]
fn namespace_counts_as_deleted_from_its_deletion_timestamp() {
    let (namespace, map) = ("/registry/namespaces/shop", "/registry/configmaps/shop/c");
    let changes = vec![
        put(2, namespace, object("Namespace", "n", None, false)),
        put(3, map, object("ConfigMap", "c", None, false)),
        put(50, namespace, object("Namespace", "n", None, true)),
        delete(500, map),
        delete(900, namespace),
    ];
    assert_eq!(chosen(&shop(), vec![(1, 900, changes)]), (49, 2));
}

#[test]
fn owners_and_claims_precede_their_users() {
    let mut changes = vec![
        put(
            2,
            "/registry/apps/shop/a-child",
            object("ReplicaSet", "r", Some("d"), false),
        ),
        put(
            3,
            "/registry/deployments/shop/web",
            object("Deployment", "d", None, false),
        ),
        put(4, "/registry/secrets/shop/s", "k8s:enc:aescbc:v1:key:..."),
        put(
            5,
            "/registry/persistentvolumeclaims/shop/data",
            object("PersistentVolumeClaim", "p", None, false),
        ),
        put(6, "/registry/namespaces/shop", object("Namespace", "n", None, false)),
    ];
    changes.extend((0..61).map(|n| {
        put(
            7,
            &format!("/registry/configmaps/shop/{n}"),
            object("ConfigMap", &n.to_string(), None, false),
        )
    }));
    let excerpt = excerpt(&shop(), vec![(1, 7, changes)]);
    let writes = excerpt.state(0, 7).unwrap().into_values().map(|offset| {
        let change = excerpt.change(offset).unwrap();
        Write::new(&change, offset, kubernetes::metadata(&change.value), 0)
    });
    let transactions = undelete::transactions(writes.collect());
    let keys = |number: usize| Vec::from_iter(transactions[number].iter().map(|write| display::key(&write.key[10..])));
    assert_eq!((keys(0).len(), keys(0)[0].as_str()), (63, "namespaces/shop"));
    assert_eq!(keys(1), ["deployments/shop/web", "apps/shop/a-child", "secrets/shop/s"]);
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
