//! Tests of the text that Prometheus scrapes.

use std::time::Duration;

use super::*;
use crate::method::Method;

fn rendered() -> String {
    let config = Config::default();
    let metrics = Metrics::new(false);
    metrics.puts.add(3);
    metrics.wal_write_bytes.set(16_777_216);
    metrics.wal_fsync.observe(0.003);
    let range = metrics.grpc.method(Method::Range);
    range.started();
    range.handled(0, Duration::from_millis(1));
    metrics.client_requests.with(&["unary", "3.7"]).inc();
    metrics.client_requests.with(&["unary", "3.7"]).inc();
    let status = Status {
        member_id: 0xab,
        leader: 0xab,
        applied: 7,
        ..Status::default()
    };
    let membership = Membership {
        cluster_version: Some("3.7.0".into()),
        ..Membership::default()
    };
    let peers = [(Arc::new(Statistics::new(0xcd)), true)];
    render(&Scrape {
        metrics: &metrics,
        status: &status,
        membership: &membership,
        peers: &peers,
        config: &config,
    })
}

#[test]
fn metric_names_match_etcd() {
    let text = rendered();
    for line in [
        "# TYPE etcd_mvcc_put_total counter\netcd_mvcc_put_total 3\n",
        "# TYPE etcd_server_proposals_applied_total gauge\netcd_server_proposals_applied_total 7\n",
        "# TYPE etcd_server_health_success counter\netcd_server_health_success 0\n",
        "# TYPE etcd_disk_wal_write_bytes_total gauge\netcd_disk_wal_write_bytes_total 16777216\n",
        "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.002\"} 0\netcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.004\"} 1\n",
        "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 1\netcd_disk_wal_fsync_duration_seconds_sum 0.003\netcd_disk_wal_fsync_duration_seconds_count 1\n",
        "grpc_server_started_total{grpc_method=\"Range\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1\n",
        "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Range\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1\n",
        "grpc_server_handled_total{grpc_code=\"DataLoss\",grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"} 0\n",
        "etcd_server_client_requests_total{type=\"unary\",client_api_version=\"3.7\"} 2\n",
        "etcd_server_id{server_id=\"ab\"} 1\n",
        "etcd_cluster_version{cluster_version=\"3.7\"} 1\n",
        "etcd_server_feature_enabled{name=\"FastLeaseKeepAlive\",stage=\"BETA\"} 1\n",
        "etcd_network_peer_sent_bytes_total{To=\"cd\"} 0\n",
        "etcd_network_active_peers{Local=\"ab\",Remote=\"cd\"} 1\n",
        "process_open_fds ",
        "os_fd_limit ",
    ] {
        assert!(text.contains(line), "missing {line:?}");
    }
    let names: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect();
    assert!(names.is_sorted());
}
