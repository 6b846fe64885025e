//! The log line that describes the configuration at the start, with etcd's message and fields (etcd
//! server/embed/etcd.go, print).

use serde_json::{Value, json};

use crate::config::{Config, DEFAULT_QUOTA_BYTES, Nanos, Url, VERSION, url_strings};
use crate::logging::json_fields;

/// The only stage that etcd 3.7 uses, whatever `--v2-deprecation` is.
const V2_DEPRECATION: &str = "write-only";

/// `has_data`: whether the member resumes with its own data.
pub(super) fn log_config(config: &Config, has_data: bool) {
    tracing::info!(
        fields = json_fields(&fields(config, has_data)),
        "starting an etcd server"
    );
}

fn fields(config: &Config, has_data: bool) -> Vec<(&'static str, Value)> {
    let urls = |urls: &[Url]| json!(url_strings(urls));
    let millis = |millis: u64| json!(Nanos::from_millis(i64::try_from(millis).unwrap_or(i64::MAX)).to_string());
    let wal_dir = config.wal_dir.as_deref().unwrap_or("".as_ref()).display().to_string();
    let features: Vec<String> = config
        .features
        .all()
        .into_iter()
        .map(|(name, _, enabled)| format!("{name}={enabled}"))
        .collect();
    let quota = match config.quota_backend_bytes {
        0 => DEFAULT_QUOTA_BYTES,
        bytes => bytes,
    };

    vec![
        ("etcd-version", json!(VERSION)),
        (
            "max-cpu-available",
            json!(std::thread::available_parallelism().map_or(0, usize::from)),
        ),
        ("max-cpu-set", json!(crate::config::parallelism())),
        ("thread-layout", json!(config.effective_thread_layout().name())),
        ("member-initialized", json!(has_data)),
        ("name", json!(config.name)),
        ("data-dir", json!(config.data_dir.display().to_string())),
        ("wal-dir", json!(wal_dir)),
        ("wal-dir-dedicated", json!(wal_dir)),
        (
            "member-dir",
            json!(config.data_dir.join("member").display().to_string()),
        ),
        ("force-new-cluster", json!(config.force_new_cluster)),
        ("heartbeat-interval", millis(config.heartbeat_interval_ms)),
        ("election-timeout", millis(config.election_timeout_ms)),
        (
            "initial-election-tick-advance",
            json!(config.initial_election_tick_advance),
        ),
        ("snapshot-count", json!(config.snapshot_count)),
        ("max-wals", json!(config.max_wals)),
        ("max-snapshots", json!(config.max_snapshots)),
        ("snapshot-catchup-entries", json!(config.snapshot_catchup_entries)),
        ("initial-advertise-peer-urls", urls(&config.initial_advertise_peer_urls)),
        ("listen-peer-urls", urls(&config.listen_peer_urls)),
        ("advertise-client-urls", urls(&config.advertise_client_urls)),
        ("listen-client-urls", urls(&config.listen_client_urls)),
        ("listen-metrics-urls", urls(&config.listen_metrics_urls)),
        ("cors", json!(config.cors)),
        ("host-whitelist", json!(config.host_whitelist)),
        ("initial-cluster", json!(config.initial_cluster)),
        (
            "initial-cluster-state",
            json!(if config.new_cluster { "new" } else { "existing" }),
        ),
        ("initial-cluster-token", json!(config.initial_cluster_token)),
        ("quota-backend-bytes", json!(quota)),
        ("max-request-bytes", json!(config.max_request_bytes)),
        ("max-concurrent-streams", json!(config.max_concurrent_streams)),
        ("pre-vote", json!(config.pre_vote)),
        ("feature-gates", json!(features.join(","))),
        ("initial-corrupt-check", json!(config.features.initial_corrupt_check)),
        (
            "corrupt-check-time-interval",
            json!(config.corrupt_check_time.to_string()),
        ),
        (
            "compact-check-time-interval",
            json!(config.compact_hash_check_time.to_string()),
        ),
        ("auto-compaction-mode", json!(config.auto_compaction_mode)),
        ("auto-compaction-retention", json!(config.auto_compaction_retention)),
        (
            "downgrade-check-interval",
            json!(config.downgrade_check_time.to_string()),
        ),
        ("max-learners", json!(config.max_learners)),
        ("v2-deprecation", json!(V2_DEPRECATION)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_the_configuration_like_etcd() {
        let config = Config {
            snapshot_catchup_entries: 1000,
            ..Config::default()
        };
        let text = json_fields(&fields(&config, false));
        for expected in [
            r#"["snapshot-catchup-entries",1000]"#,
            r#"["v2-deprecation","write-only"]"#,
            r#"["heartbeat-interval","100ms"]"#,
            r#"["listen-peer-urls",["http://localhost:2380"]]"#,
            r#"["quota-backend-bytes",2147483648]"#,
        ] {
            assert!(text.contains(expected), "{expected} is not in {text}");
        }
    }
}
