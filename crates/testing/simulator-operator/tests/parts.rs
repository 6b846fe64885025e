//! Parts of the simulator on their own: field managers, RBAC rules and the scan of the log.

use serde_json::json;
use simulator_operator::api::managed_fields::{Managers, apply, update};
use simulator_operator::api::rbac::is_allowed;
use simulator_operator::api::resources::ResourcePath;
use simulator_operator::logs::scan;

#[test]
fn apply_removes_abandoned_fields_except_those_of_others() {
    let first = json!({"metadata": {"finalizers": ["a"], "labels": {"x": "1"}}, "spec": {"n": 1}});
    let (live, managers) = apply(&json!({}), &Managers::new(), "m", &first, false, false).unwrap();
    assert_eq!(live, first);
    let mut edited = live.clone();
    edited["metadata"]["finalizers"] = json!(["a", "b"]);
    let mut owners = managers.clone();
    update(&mut owners, "user", &live, &edited, false);
    let second = json!({"metadata": {"finalizers": []}, "spec": {"n": 1}});
    let (live, _) = apply(&edited, &owners, "m", &second, false, true).unwrap();
    assert_eq!(live, json!({"metadata": {"finalizers": ["b"]}, "spec": {"n": 1}}));
}

#[test]
fn foreign_fields_conflict_unless_forced() {
    let mut owners = Managers::new();
    let live = json!({"spec": {"n": 1}});
    update(&mut owners, "user", &json!({}), &live, false);
    let config = json!({"spec": {"n": 2}});
    assert!(apply(&live, &owners, "m", &config, false, false).is_err());
    let (now, owners) = apply(&live, &owners, "m", &config, false, true).unwrap();
    assert_eq!(now, config);
    assert!(!owners.contains_key("user"));
}

#[test]
fn rules_match_group_subresource_verb_and_namespace() {
    let allowed = |verb: &str, path: &str| is_allowed(verb, &ResourcePath::parse(path).unwrap());
    assert!(allowed(
        "patch",
        "/apis/quorate.dev/v1alpha1/namespaces/n/etcdclusters/db/status"
    ));
    assert!(!allowed(
        "update",
        "/apis/quorate.dev/v1alpha1/namespaces/n/etcdclusters/db"
    ));
    assert!(allowed("get", "/api/v1/nodes/one") && !allowed("delete", "/api/v1/nodes/one"));
    assert!(!allowed("get", "/apis/metrics.k8s.io/v1/nodes/one"));
    let leases = |namespace: &str| format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/l");
    assert!(allowed("update", &leases("quorate-system")) && !allowed("update", &leases("n")));
}

#[test]
fn detects_logged_private_keys() {
    let (_guard, leaks) = scan();
    tracing::info!(target: "quorate::a", "all is well");
    assert_eq!(leaks.targets(), Vec::<String>::new());
    let pem = "-----BEGIN PRIVATE KEY-----";
    tracing::debug!(target: "quorate::b", secret = ?pem, "read");
    tracing::info!(target: "quorate::c", "the key is {pem}");
    assert_eq!(leaks.targets(), ["quorate::b", "quorate::c"]);
}
