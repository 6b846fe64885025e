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

#[test]
fn client_in_a_loop_is_named_without_metrics() {
    let spec = "replicas: 1, tls: {insecure: true}, options: {quotaBackendBytes: 16Mi}";
    let cluster = LocalCluster::start(&object("EtcdCluster", "db", spec));
    let value = "z".repeat(120_000);
    for _ in 0..200 {
        cluster.etcdctl(&["put", "noisy/status", &value]);
    }

    let cause = "because writes to noisy/status fill the quota";
    for command in ["status db", "explain db", "doctor db"] {
        let output = cluster.wait_for_output(command, cause);
        assert!(output.contains("the history was cut to "), "{output}");
        assert!(!output.contains("delete keys"), "{output}");
    }
    let events = std::fs::read_to_string(cluster.cluster().join("events.log")).unwrap();
    let cuts = Vec::from_iter(events.lines().filter(|line| line.contains("HistoryCutShort")));
    assert!(matches!(cuts[..], [event] if event.contains(cause)), "{events}");
}
