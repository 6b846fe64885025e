//! The member's Prometheus metrics, under etcd's names. `GET /metrics` renders them.
//!
//! Invariants:
//! - Names, types and labels are exactly those of etcd 3.7 (etcd server `**/metrics.go`), because dashboards and alerts
//!   query them: some gauges are named `…_total` and some counters `…_success`. An OpenMetrics library would append
//!   `_total` to counters.
//! - Recording is a few atomic additions, without locks or allocations except on the first use of a label value.
//! - Every `grpc_server_*` series exists from the start with the value 0, as in go-grpc-prometheus.

mod family;
mod grpc;
mod inactive;
mod instruments;
pub(crate) mod process;
mod scrapes;
mod text;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use replica::state_machine::{lease, mvcc};

pub use self::family::Family;
pub use self::grpc::{GrpcMetrics, MethodMetrics};
use self::instruments::exponential_buckets;
pub use self::instruments::{Counter, Gauge, Histogram, Instrument};
pub use self::scrapes::Scrapes;
pub use self::text::{Kind, TextEncoder};

type CounterFamily = Family<Counter>;
type GaugeFamily = Family<Gauge>;
type HistogramFamily = Family<Histogram>;

/// Bytes received from and sent to clients, not counting TLS.
#[derive(Debug, Default)]
pub struct Traffic {
    pub received: std::sync::atomic::AtomicU64,
    pub sent: std::sync::atomic::AtomicU64,
}

macro_rules! metrics {
    ($($field:ident: $type:ident $name:literal $create:expr, $help:literal;)*) => {
        #[derive(Debug)]
        pub struct Metrics {
            $(#[doc = concat!("`", $name, "`: ", $help)] pub $field: $type,)*
            /// `grpc_server_*`.
            pub grpc: GrpcMetrics,
            /// `promhttp_metric_handler_*`.
            pub scrapes: Scrapes,
            /// `etcd_network_client_grpc_{received,sent}_bytes_total`.
            pub traffic: Arc<Traffic>,
        }

        impl Metrics {
            /// `extensive` is `--metrics=extensive`.
            pub fn new(extensive: bool) -> Metrics {
                Metrics {
                    $($field: $create,)*
                    grpc: GrpcMetrics::new(extensive),
                    scrapes: Scrapes::default(),
                    traffic: Arc::default(),
                }
            }

            /// Writes everything that is counted here, and the metrics of the process.
            pub fn write(&self, text: &mut TextEncoder) {
                $(self.$field.write(text, $name, $help);)*
                self.grpc.write(text);
                self.scrapes.write(text);
                inactive::write(text);
                process::write(text);
            }
        }
    };
}

/// Each cause has a series from the start, so that a member which is well differs from one that cannot tell.
fn causes_of_sickness() -> GaugeFamily {
    let family = Family::new(&["cause"], Gauge::default);
    for cause in replica::Sickness::CAUSES {
        family.with(&[cause]).set(0);
    }
    family
}

/// Buckets from 1 ms to 8 s, which etcd uses for most durations.
fn millis() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 14))
}

metrics! {
    backend_commit: Histogram "etcd_disk_backend_commit_duration_seconds" millis(),
        "The latency distributions of commit called by backend.";
    backend_commit_rebalance: Histogram "etcd_debugging_disk_backend_commit_rebalance_duration_seconds" millis(),
        "Always empty: rebalancing pages is not a separate step here.";
    backend_commit_spill: Histogram "etcd_debugging_disk_backend_commit_spill_duration_seconds" millis(),
        "Always empty: spilling pages is not a separate step here.";
    backend_commit_write: Histogram "etcd_debugging_disk_backend_commit_write_duration_seconds" millis(),
        "The latency distributions of writing a commit.";
    backend_defrag: Histogram "etcd_disk_backend_defrag_duration_seconds" Histogram::new(exponential_buckets(0.1, 13)),
        "The latency distribution of backend defragmentation.";
    backend_snapshot: Histogram "etcd_disk_backend_snapshot_duration_seconds"
        Histogram::new(exponential_buckets(0.01, 17)),
        "The latency distribution of backend snapshots.";
    defrag_inflight: Gauge "etcd_disk_defrag_inflight" Gauge::default(),
        "Whether or not defrag is active on the member. 1 means active, 0 means not.";
    wal_fsync: Histogram "etcd_disk_wal_fsync_duration_seconds" millis(),
        "The latency distributions of fsync called by WAL.";
    wal_write: Histogram "etcd_disk_wal_write_duration_seconds" millis(),
        "The latency distributions of write called by WAL.";
    wal_write_bytes: Gauge "etcd_disk_wal_write_bytes_total" Gauge::default(), "Total number of bytes written in WAL.";
    lease_granted: Counter "etcd_debugging_lease_granted_total" Counter::default(),
        "The total number of granted leases.";
    lease_renewed: Counter "etcd_debugging_lease_renewed_total" Counter::default(),
        "The number of renewed leases seen by the leader.";
    lease_revoked: Counter "etcd_debugging_lease_revoked_total" Counter::default(),
        "The total number of revoked leases.";
    lease_ttl: Histogram "etcd_debugging_lease_ttl_total" Histogram::new(exponential_buckets(1.0, 24)),
        "Bucketed histogram of lease TTLs.";
    lease_expired: Counter "etcd_debugging_server_lease_expired_total" Counter::default(),
        "The total number of expired leases.";
    compact_revision: Gauge "etcd_debugging_mvcc_compact_revision" Gauge::default(),
        "The revision of the last compaction in store.";
    compaction_keys: Counter "etcd_debugging_mvcc_db_compaction_keys_total" Counter::default(),
        "Total number of db keys compacted.";
    compaction_last: Gauge "etcd_debugging_mvcc_db_compaction_last" Gauge::default(),
        "The unix time of the last db compaction. Resets to 0 on start.";
    compaction_pause: Histogram "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds"
        Histogram::new(exponential_buckets(1.0, 13)),
        "Bucketed histogram of db compaction pause duration.";
    compaction_total: Histogram "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds"
        Histogram::new(exponential_buckets(100.0, 14)),
        "Bucketed histogram of db compaction total duration.";
    index_compaction_pause: Histogram "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds"
        Histogram::new(exponential_buckets(0.5, 14)),
        "Bucketed histogram of index compaction pause duration.";
    events: Counter "etcd_debugging_mvcc_events_total" Counter::default(),
        "Total number of events sent by this member.";
    keys: Gauge "etcd_debugging_mvcc_keys_total" Gauge::default(), "Total number of keys.";
    pending_events: Gauge "etcd_debugging_mvcc_pending_events_total" Gauge::default(),
        "Total number of pending events to be sent.";
    slow_watchers: Gauge "etcd_debugging_mvcc_slow_watcher_total" Gauge::default(),
        "Total number of unsynced slow watchers.";
    put_bytes: Gauge "etcd_debugging_mvcc_total_put_size_in_bytes" Gauge::default(),
        "The total size of put kv pairs seen by this member.";
    watch_streams: Gauge "etcd_debugging_mvcc_watch_stream_total" Gauge::default(), "Total number of watch streams.";
    watchers: Gauge "etcd_debugging_mvcc_watcher_total" Gauge::default(), "Total number of watchers.";
    watch_send_control: Histogram "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds" millis(),
        "The total duration in seconds of running through the send loop control stream response.";
    watch_send_progress: Histogram "etcd_debugging_server_watch_send_loop_progress_duration_seconds" millis(),
        "The total duration in seconds of running through the progress loop control stream response.";
    watch_send_event: Histogram "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds"
        millis(),
        "The average duration in seconds of running through the send loop watch stream response, per event.";
    watch_send: Histogram "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds" millis(),
        "The total duration in seconds of running through the send loop watch stream response all events.";
    snap_save_marshalling: Histogram "etcd_debugging_snap_save_marshalling_duration_seconds" millis(),
        "The marshalling cost distributions of save called by snapshot.";
    snap_save: Histogram "etcd_debugging_snap_save_total_duration_seconds" millis(),
        "The total latency distributions of save called by snapshot.";
    snap_fsync: Histogram "etcd_snap_fsync_duration_seconds" millis(),
        "The latency distributions of fsync called by snap.";
    snap_db_fsync: Histogram "etcd_snap_db_fsync_duration_seconds" millis(),
        "The latency distributions of fsyncing .snap.db file";
    snap_db_save: Histogram "etcd_snap_db_save_total_duration_seconds" Histogram::new(exponential_buckets(0.1, 10)),
        "The total latency distributions of v3 snapshot save";
    open_read_transactions: Gauge "etcd_mvcc_db_open_read_transactions" Gauge::default(),
        "The number of currently open read transactions";
    deletes: Counter "etcd_mvcc_delete_total" Counter::default(), "Total number of deletes seen by this member.";
    puts: Counter "etcd_mvcc_put_total" Counter::default(), "Total number of puts seen by this member.";
    ranges: Counter "etcd_mvcc_range_total" Counter::default(), "Total number of ranges seen by this member.";
    txns: Counter "etcd_mvcc_txn_total" Counter::default(), "Total number of txns seen by this member.";
    hash: Histogram "etcd_mvcc_hash_duration_seconds" Histogram::new(exponential_buckets(0.01, 15)),
        "The latency distribution of storage hash operation.";
    hash_rev: Histogram "etcd_mvcc_hash_rev_duration_seconds" Histogram::new(exponential_buckets(0.01, 15)),
        "The latency distribution of storage hash by revision operation.";
    apply: HistogramFamily "etcd_server_apply_duration_seconds"
        Family::new(&["version", "op", "success"], || Histogram::new(exponential_buckets(0.0001, 20))),
        "The latency distributions of apply.";
    range_duration: HistogramFamily "etcd_server_range_duration_seconds"
        Family::new(&["success"], || Histogram::new(exponential_buckets(0.0001, 20))),
        "The latency distributions of ranges.";
    request_duration: HistogramFamily "etcd_server_request_duration_seconds" Family::new(&["type", "success"], millis),
        "Response latency distribution in seconds for each type.";
    client_requests: CounterFamily "etcd_server_client_requests_total"
        Family::new(&["type", "client_api_version"], Counter::default),
        "The total number of client requests per client version.";
    health_success: Counter "etcd_server_health_success" Counter::default(),
        "The total number of successful health checks";
    health_failures: Counter "etcd_server_health_failures" Counter::default(),
        "The total number of failed health checks";
    health_check: GaugeFamily "etcd_server_healthcheck" Family::new(&["type", "name"], Gauge::default),
        "The result of each kind of healthcheck.";
    health_checks: CounterFamily "etcd_server_healthchecks_total"
        Family::new(&["type", "name", "status"], Counter::default),
        "The total number of each kind of healthcheck.";
    heartbeat_failures: Counter "etcd_server_heartbeat_send_failures_total" Counter::default(),
        "The total number of leader heartbeat send failures (likely overloaded from slow disk).";
    promote_successes: Counter "etcd_server_learner_promote_successes" Counter::default(),
        "The total number of successful learner promotions while this member is leader.";
    promote_failures: CounterFamily "etcd_server_learner_promote_failures" Family::new(&["Reason"], Counter::default),
        "The total number of failed learner promotions (likely learner not ready) while this member is leader.";
    read_indexes_failed: Counter "etcd_server_read_indexes_failed_total" Counter::default(),
        "The total number of failed read indexes seen.";
    slow_read_indexes: Counter "etcd_server_slow_read_indexes_total" Counter::default(),
        "The total number of pending read indexes not in sync with leader's or timed out read index requests.";
    slow_apply: Counter "etcd_server_slow_apply_total" Counter::default(),
        "The total number of slow apply requests (likely overloaded from slow disk).";
    snapshot_apply: Gauge "etcd_server_snapshot_apply_in_progress_total" Gauge::default(),
        "1 if the server is applying the incoming snapshot. 0 if none.";
    stream_failures: CounterFamily "etcd_network_server_stream_failures_total"
        Family::new(&["Type", "API"], Counter::default),
        "The total number of stream failures from the local server.";
    snapshot_receive_inflights: GaugeFamily "etcd_network_snapshot_receive_inflights_total"
        Family::new(&["From"], Gauge::default),
        "Total number of inflight snapshot receives";
    snapshot_receive_duration: HistogramFamily "etcd_network_snapshot_receive_total_duration_seconds"
        Family::new(&["From"], || Histogram::new(exponential_buckets(0.1, 10))),
        "Total latency distributions of v3 snapshot receives";
    snapshot_receive_success: CounterFamily "etcd_network_snapshot_receive_success"
        Family::new(&["From"], Counter::default),
        "Total number of successful snapshot receives.";
    snapshot_receive_failures: CounterFamily "etcd_network_snapshot_receive_failures"
        Family::new(&["From"], Counter::default),
        "Total number of snapshot receive failures.";
    audit_dropped: Counter "quorate_server_audit_lines_dropped_total" Counter::default(),
        "Lines that are missing from the audit log, because its output was too slow or failed.";
    limited_requests: CounterFamily "quorate_server_limited_requests_total" Family::new(&["limit"], Counter::default),
        "Requests that were rejected because their client exceeded a limit.";
    delayed_requests: CounterFamily "quorate_server_delayed_requests_total" Family::new(&["limit"], Counter::default),
        "Requests that were delayed because their client exceeded a limit.";
    memory_limit: Gauge "quorate_server_memory_limit_bytes" Gauge::default(),
        "The memory limit of the member's control group; 0 without one.";
    memory_anonymous: Gauge "quorate_server_memory_anonymous_bytes" Gauge::default(),
        "The member's memory that the kernel cannot reclaim. Cached pages of the database are not part of it.";
    response_budget: Gauge "quorate_server_response_budget_bytes" Gauge::default(),
        "The size of the account for responses, watch events, requests, buffers and the log for followers.";
    response_reserved: Gauge "quorate_server_response_reserved_bytes" Gauge::default(),
        "The memory that is charged to that account.";
    responses_waiting: Gauge "quorate_server_responses_waiting" Gauge::default(),
        "Large responses and requests that wait for memory, at most one of each for a connection.";
    stalled_clients: Counter "quorate_server_stalled_clients_disconnected_total" Counter::default(),
        "Clients that were disconnected because they did not read their responses while memory was short.";
    database_commit: Histogram "quorate_server_database_commit_duration_seconds" millis(),
        "The duration of whole database commits, which may share the disk with the log for seconds.";
    sick: GaugeFamily "quorate_server_sick" causes_of_sickness(),
        "1 for the cause by which this member is much slower than most others, or cut off from them.";
    frees_space: Gauge "quorate_server_frees_space" Gauge::default(),
        "1 if the member compacts and defragments by itself near its quota, so that only live data can fill it.";
    quota_compactions: Counter "quorate_server_quota_compactions_total" Counter::default(),
        "Compactions that this member has started because it was near its quota.";
    quota_delayed_writes: Counter "quorate_server_quota_delayed_writes_total" Counter::default(),
        "Writes that have waited while the member made room for them.";
    quota_rejected_writes: Counter "quorate_server_quota_rejected_writes_total" Counter::default(),
        "Those of them that could not wait long enough, and failed with 'too many requests'.";
    resource_refused: GaugeFamily "quorate_server_resource_refused" Family::new(&["prefix"], Gauge::default),
        "1 while a prefix gets no new keys, because it floods the store of Kubernetes.";
    background_defragmentations: Counter "quorate_server_background_defragmentations_total" Counter::default(),
        "Defragmentations that this member has started by itself.";
    database_damaged: Gauge "quorate_server_database_damaged" Gauge::default(),
        "1 if a damaged page was found in the database. Only a member with --on-damage=report continues then.";
    database_verified: Gauge "quorate_server_database_verified_timestamp_seconds" Gauge::default(),
        "When a scrub last found all pages of the database intact. 0 before the first one of this process.";
    scrubbed_bytes: Counter "quorate_server_scrubbed_bytes_total" Counter::default(),
        "Bytes of the database that scrubs have compared with their checksums.";
    scrub_failures: Counter "quorate_server_scrub_failures_total" Counter::default(),
        "Scrubs that found damage or could not read the database.";
    auth_revision: Gauge "etcd_debugging_auth_revision" Gauge::default(), "The current revision of auth store.";
}

impl Metrics {
    /// Copies the totals that the state machine counts itself.
    pub fn update_totals(&self, keys: &mvcc::Counts, leases: lease::Totals) {
        let load = |total: &AtomicU64| total.load(Ordering::Relaxed);
        self.ranges.set_total(load(&keys.ranges));
        self.puts.set_total(load(&keys.puts));
        self.put_bytes.set(load(&keys.put_bytes) as i64);
        self.deletes.set_total(load(&keys.deletes));
        self.txns.set_total(load(&keys.txns));
        self.lease_granted.set_total(leases.granted);
        self.lease_revoked.set_total(leases.revoked);
    }
}
