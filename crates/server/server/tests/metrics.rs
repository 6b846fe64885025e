//! Compares `/metrics` with that of a real etcd in the same cluster: names, types, labels and buckets.

use std::collections::{BTreeMap, BTreeSet};

use crate::fixture::cluster::Cluster;
use crate::fixture::member::http;
use crate::fixture::process::quorate;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{DefragmentRequest, HashKvRequest, LeaseGrantRequest};
use test_support::{eventually, tool};

#[derive(Debug, Default, PartialEq, Eq)]
struct Family {
    kind: String,
    /// The label names of each kind of sample.
    labels: BTreeSet<BTreeSet<String>>,
    buckets: BTreeSet<String>,
}

type Families = BTreeMap<String, Family>;

fn parse(text: &str) -> Families {
    let mut families = Families::new();
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').unwrap();
            families.entry(name.to_owned()).or_default().kind = kind.to_owned();
            continue;
        }
        let Some((sample, _)) = line.rsplit_once(' ').filter(|_| !line.starts_with('#')) else {
            continue;
        };
        let (name, labels) = sample.split_once('{').unwrap_or((sample, ""));
        let base = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| {
            let base = name.strip_suffix(suffix)?;
            families.contains_key(base).then_some(base)
        });
        let family = families.get_mut(base.unwrap_or(name)).unwrap();
        let mut names = BTreeSet::new();
        for label in labels.trim_end_matches('}').split("\",") {
            match label.split_once("=\"") {
                Some(("le", bound)) => {
                    // Go and Rust format some numbers differently, such as 1e-04.
                    let bound = bound.trim_end_matches('"');
                    let number = bound.parse::<f64>().map(|number| number.to_string());
                    family.buckets.insert(number.unwrap_or_else(|_| bound.to_owned()));
                }
                Some((name, _)) => {
                    names.insert(name.to_owned());
                }
                None => {}
            }
        }
        family.labels.insert(names);
    }
    families
}

async fn scrape(cluster: &Cluster, n: usize) -> Families {
    let response = http(&cluster.client_address(n), "GET", "/metrics", "", "").await;
    let mut families = parse(&response.body);
    families.retain(|name, _| !name.starts_with("go_"));
    families
}

/// Starts a cluster in which member 0 is this server and member 2 is real etcd, and makes requests that fill the
/// metrics of both.
async fn start_cluster(flags: &[&str]) -> Cluster {
    let etcd = tool("etcd");
    let mut cluster = Cluster::new([quorate(), quorate(), etcd]);
    for n in 0..3 {
        cluster.start(n, flags);
    }
    for leader in [2, 0] {
        cluster.move_leader(leader).await;
        for n in [0, 2] {
            cluster.put(n, "key", b"value").await.unwrap();
            let grant = LeaseGrantRequest { ttl: 60, id: 0 };
            LeaseClient::new(cluster.channel(n)).lease_grant(grant).await.unwrap();
            let mut maintenance = MaintenanceClient::new(cluster.channel(n));
            maintenance.hash_kv(HashKvRequest { revision: 0 }).await.unwrap();
            maintenance.defragment(DefragmentRequest {}).await.unwrap();
            for path in ["/health", "/livez", "/readyz", "/metrics"] {
                http(&cluster.client_address(n), "GET", path, "", "").await;
            }
        }
    }
    cluster
}

/// The families of etcd that this server lacks or has with another type, labels or buckets.
fn differences(ours: &Families, theirs: &Families) -> Vec<String> {
    let mut differences = Vec::new();
    for (name, family) in theirs {
        match ours.get(name) {
            None => differences.push(format!("{name} ({}) is missing", family.kind)),
            Some(own) if own != family => differences.push(format!("{name}: {own:?}, etcd has {family:?}")),
            Some(_) => {}
        }
    }
    differences
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn metrics_match_etcd() {
    let cluster = start_cluster(&["--metrics=extensive"]).await;
    // Some samples, such as round trip times, appear only after the first measurement.
    let (ours, theirs) = eventually("the metrics are equal", async || {
        let (ours, theirs) = (scrape(&cluster, 0).await, scrape(&cluster, 2).await);
        let differences = differences(&ours, &theirs);
        differences
            .is_empty()
            .then_some((ours, theirs))
            .ok_or(differences.join("\n"))
    })
    .await;
    assert!(theirs.len() > 100, "{theirs:?}");
    // A family of etcd appears with its first sample, which only this server may have had.
    let extra: Vec<&String> = ours.keys().filter(|name| !theirs.contains_key(*name)).collect();
    println!("{} equal families; only in this server: {extra:?}", theirs.len());
    let known_prefixes = [
        "quorate_server_",
        "etcd_network_",
        "etcd_server_learner_promote_failures",
        "etcd_debugging_server_alarms",
    ];
    let is_known = |name: &String| known_prefixes.iter().any(|prefix| name.starts_with(prefix));
    assert!(extra.iter().all(|name| is_known(name)), "{extra:?}");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn basic_metrics_omit_call_durations() {
    let cluster = start_cluster(&["--metrics=basic"]).await;
    for n in [0, 2] {
        let families = scrape(&cluster, n).await;
        assert!(families.contains_key("grpc_server_handled_total"));
        assert!(!families.contains_key("grpc_server_handling_seconds"));
    }
}
