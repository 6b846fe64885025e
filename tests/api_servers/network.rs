//! NetworkPolicies as the API server stores or rejects them, and what `doctor` reads from them.

use super::control_plane::{ControlPlane, OLDEST, wait_for_output, wait_for_status};
use quorate::api::{EtcdCluster, crds};
use quorate::operator::runtime::kubernetes::client_port::{self, ClientPort};
use serde_json::{Value, json};
use test_support::eventually;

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

    let clusters = kube::Api::<EtcdCluster>::namespaced(plane.client.clone(), "default");
    let client_port = async || {
        let cluster = clusters.get("db").await.unwrap();
        client_port::read(&plane.client, "default", &cluster).await.unwrap()
    };

    let spec = json!({ "replicas": 1, "networkPolicy": clients("two words") });
    plane.create("EtcdCluster", "default", "db", &spec).await.unwrap();
    wait_for_status(server, "etcd/db", "spec.networkPolicy.clientSelectors");
    assert!(server.kubectl(&policies).contains("port: 2379"));
    assert_eq!(client_port().await, ClientPort::OutdatedPolicy);

    edit(clients("payments"));
    wait_for_output(server, &policies, "team: payments");
    assert_eq!(client_port().await, ClientPort::Selected);
    edit(clients("ends-with-a-dash-"));
    wait_for_status(server, "etcd/db", "ends-with-a-dash-");
    assert!(server.kubectl(&policies).contains("team: payments"));
    assert_eq!(client_port().await, ClientPort::OutdatedPolicy);

    let stores = json!([{ "port": 443, "podSelector": team("two words") }]);
    edit(json!({ "clientSelectors": [], "egress": { "enabled": true, "stores": stores } }));
    wait_for_status(server, "etcd/db", "spec.networkPolicy.egress.stores");

    let empty = json!({ "matchLabels": {}, "matchExpressions": [] });
    let everywhere = json!([{ "namespaceSelector": empty, "podSelector": team("shop") }]);
    edit(json!({ "clientSelectors": everywhere, "egress": null }));
    wait_for_output(server, &policies, "team: shop");
    assert_eq!(client_port().await, ClientPort::Selected);

    let node_port = json!({ "client": { "type": "NodePort" } });
    for (patch, expected) in [
        (json!({ "service": node_port }), ClientPort::Everyone),
        (json!({ "networkPolicy": { "enabled": false } }), ClientPort::NoPolicy),
    ] {
        let patch = json!({ "spec": patch }).to_string();
        server.kubectl(&["patch", "etcd/db", "--type=merge", "--patch", &patch]);
        eventually(&format!("{patch} takes effect"), async || {
            let seen = client_port().await;
            (seen == expected).then_some(()).ok_or(format!("{seen:?}"))
        })
        .await;
    }
}
