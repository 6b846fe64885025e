//! NetworkPolicies with selectors that only the API server rejects.

use super::control_plane::{ControlPlane, OLDEST, wait_for_output, wait_for_status};
use quorate::api::crds;
use serde_json::{Value, json};

#[tokio::test]
#[ignore = "needs kube-apiserver and kubectl"]
async fn an_invalid_selector_is_reported_and_neither_opens_a_cluster_nor_cuts_off_clients() {
    let plane = ControlPlane::start(OLDEST, &[]).await;
    let server = &plane.server;
    server.install_crds(&crds::yaml());
    let _operator = plane.start_operator(&server.kubeconfig());
    let team = |name: &str| json!({ "matchLabels": { "team": name } });
    let clients = |name: &str| json!({ "clientSelectors": [{ "namespaceSelector": team(name) }] });
    let edit = |policy: Value| {
        let patch = json!({ "spec": { "networkPolicy": policy } }).to_string();
        server.kubectl(&["patch", "etcd/db", "--type=merge", "--patch", &patch]);
    };
    let policies = ["get", "networkpolicies", "--output=yaml"];

    let spec = json!({ "replicas": 1, "networkPolicy": clients("two words") });
    plane.create("EtcdCluster", "default", "db", &spec).await.unwrap();
    wait_for_status(server, "etcd/db", "spec.networkPolicy.clientSelectors");
    assert!(server.kubectl(&policies).contains("port: 2379"));

    edit(clients("payments"));
    wait_for_output(server, &policies, "team: payments");
    edit(clients("ends-with-a-dash-"));
    wait_for_status(server, "etcd/db", "ends-with-a-dash-");
    assert!(server.kubectl(&policies).contains("team: payments"));

    let stores = json!([{ "port": 443, "podSelector": team("two words") }]);
    edit(json!({ "clientSelectors": [], "egress": { "enabled": true, "stores": stores } }));
    wait_for_status(server, "etcd/db", "spec.networkPolicy.egress.stores");
}
