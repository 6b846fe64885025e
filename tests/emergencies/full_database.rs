//! `explain` while live keys fill the quota.

use super::{LocalCluster, object};

#[test]
fn explain_says_what_must_go_until_it_is_gone() {
    let spec = "replicas: 1, tls: {insecure: true}, options: {quotaBackendBytes: 16Mi}";
    let cluster = LocalCluster::start(&object("EtcdCluster", "db", spec));
    cluster.client(&["put", "/small/keys/a", "1"]);
    let value = "z".repeat(120_000);
    let is_full = (0..300).any(|n| {
        cluster
            .etcdctl(&["put", &format!("/large/keys/{n}"), &value])
            .1
            .contains("space exceeded")
    });
    assert!(is_full);

    let explained = cluster.wait_for_output("explain db", "too much; delete keys");
    assert!(explained.contains("largest prefixes: /large/keys/ "), "{explained}");

    // As when a lease expires.
    cluster.client(&["del", "/small/keys/a"]);
    let (_, explained) = cluster.run("explain db");
    assert!(!explained.contains("enough has been removed"), "{explained}");

    cluster.client(&["del", "--prefix", "/large/"]);
    let (_, explained) = cluster.run("explain db");
    let present = explained.split("last events").next().unwrap_or_default();
    assert!(!present.contains("delete keys"), "{explained}");

    cluster.client(&["put", "after", "1"]);
    cluster.wait_for_output("explain db -o wide", "SpaceUsed");
}
