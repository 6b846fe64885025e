//! Families that etcd registers but never counts in a server: those of its gRPC proxy, a separate sub-command, and of
//! the v2 store, which clients cannot reach since 3.6. They are always 0, here as in etcd, so that queries for them
//! still find a series.

use super::text::{Kind, TextEncoder};

const INACTIVE: &[(&str, Kind, &str)] = &[
    (
        "etcd_debugging_store_expires_total",
        Kind::Counter,
        "Total number of expired keys.",
    ),
    (
        "etcd_debugging_store_watch_requests_total",
        Kind::Counter,
        "Total number of incoming watch requests (new or reestablished).",
    ),
    (
        "etcd_debugging_store_watchers",
        Kind::Gauge,
        "Count of currently active watchers.",
    ),
    (
        "etcd_grpc_proxy_cache_hits_total",
        Kind::Gauge,
        "Total number of cache hits",
    ),
    (
        "etcd_grpc_proxy_cache_keys_total",
        Kind::Gauge,
        "Total number of keys/ranges cached",
    ),
    (
        "etcd_grpc_proxy_cache_misses_total",
        Kind::Gauge,
        "Total number of cache misses",
    ),
    (
        "etcd_grpc_proxy_events_coalescing_total",
        Kind::Counter,
        "Total number of events coalescing",
    ),
    (
        "etcd_grpc_proxy_watchers_coalescing_total",
        Kind::Gauge,
        "Total number of current watchers coalescing",
    ),
];

pub(super) fn write(text: &mut TextEncoder) {
    for (name, kind, help) in INACTIVE {
        text.single(name, *kind, help, 0.0);
    }
}
