//! `etcd_network_*`: metrics of the connections to peers.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Scrape;
use crate::metrics::{Kind, TextEncoder};
use crate::peer::statistics::{self, Statistics};

/// Reads one of a peer's histograms: upper bounds, counts per bucket, and the sum.
type ReadHistogram<'a> = &'a dyn Fn(&Statistics) -> (Vec<f64>, Vec<u64>, f64);

pub(super) fn write(text: &mut TextEncoder, scrape: &Scrape<'_>) {
    let local = format!("{:x}", scrape.status.member_id);
    let load = |value: &AtomicU64| value.load(Ordering::Relaxed) as f64;
    let ids: Vec<String> = scrape
        .peers
        .iter()
        .map(|(peer, _)| format!("{:x}", peer.peer_id))
        .collect();

    let mut pairs = |name, kind, help, of: &dyn Fn(&Statistics, bool) -> f64| {
        let mut family = text.family(name, kind, help);
        for ((peer, active), id) in scrape.peers.iter().zip(&ids) {
            family.sample("", &[("Local", &local), ("Remote", id)], of(peer, *active));
        }
    };
    pairs(
        "etcd_network_active_peers",
        Kind::Gauge,
        "The current number of active peer connections.",
        &|_, active| f64::from(active),
    );
    pairs(
        "etcd_network_disconnected_peers_total",
        Kind::Counter,
        "The total number of disconnected peers.",
        &|peer, _| load(&peer.disconnects),
    );

    let help = "The current number of known peers.";
    let mut known = text.family("etcd_network_known_peers", Kind::Gauge, help);
    // etcd counts the member itself as well.
    for id in std::iter::once(&local).chain(&ids) {
        known.sample("", &[("Local", &local), ("Remote", id)], 1.0);
    }

    let mut inflights = text.family(
        "etcd_network_snapshot_send_inflights_total",
        Kind::Gauge,
        "Total number of inflight snapshot sends",
    );
    for ((peer, _), id) in scrape.peers.iter().zip(&ids) {
        inflights.sample("", &[("To", id)], load(&peer.snapshots_in_flight));
    }

    let mut each = |name, help, label, of: &dyn Fn(&Statistics) -> f64| {
        let mut family = text.family(name, Kind::Counter, help);
        for ((peer, _), id) in scrape.peers.iter().zip(&ids) {
            family.sample("", &[(label, id)], of(peer));
        }
    };
    each(
        "etcd_network_peer_sent_bytes_total",
        "The total number of bytes sent to peers.",
        "To",
        &|peer| load(&peer.sent_bytes),
    );
    each(
        "etcd_network_peer_received_bytes_total",
        "The total number of bytes received from peers.",
        "From",
        &|peer| load(&peer.received_bytes),
    );
    each(
        "etcd_network_peer_sent_failures_total",
        "The total number of send failures from peers.",
        "To",
        &|peer| load(&peer.sent_failures),
    );
    each(
        "etcd_network_peer_received_failures_total",
        "The total number of receive failures from peers.",
        "From",
        &|peer| load(&peer.received_failures),
    );
    each(
        "etcd_network_snapshot_send_success",
        "Total number of successful snapshot sends",
        "To",
        &|peer| load(&peer.snapshots_sent),
    );
    each(
        "etcd_network_snapshot_send_failures",
        "Total number of snapshot send failures",
        "To",
        &|peer| load(&peer.snapshot_failures),
    );

    let mut histogram = |name, help, of: ReadHistogram<'_>| {
        let mut family = text.family(name, Kind::Histogram, help);
        for ((peer, _), id) in scrape.peers.iter().zip(&ids) {
            let (bounds, counts, sum) = of(peer);
            family.histogram(&[("To", id)], &bounds, &counts, sum);
        }
    };
    let read = |from: &statistics::Histogram| {
        let counts = from
            .buckets
            .iter()
            .map(|bucket| bucket.load(Ordering::Relaxed))
            .collect();
        (from.bounds(), counts, load(&from.sum_ns) / 1e9)
    };
    histogram(
        "etcd_network_peer_round_trip_time_seconds",
        "Round-Trip-Time histogram between peers",
        &|peer| read(&peer.round_trips),
    );
    histogram(
        "etcd_network_snapshot_send_total_duration_seconds",
        "Total latency distributions of v3 snapshot sends",
        &|peer| read(&peer.snapshot_durations),
    );
}
