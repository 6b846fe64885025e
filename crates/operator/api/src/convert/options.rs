//! Validation and conversion of `spec.options` and `spec.extraArgs`.

use std::collections::BTreeMap;

use super::Checker;
use crate::etcd_cluster::{self as spec, AutoCompactionMode, LogLevel};
use crate::quantity::Duration;
use planner::spec as plan;

/// Flags that the operator sets.
const OWNED_FLAGS: [&str; 23] = [
    "name",
    "data-dir",
    "wal-dir",
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "auto-tls",
    "config-file",
    "force-new-cluster",
    "strict-reconfig-check",
    "quota-backend-bytes",
    "snapshot-count",
    "heartbeat-interval",
    "election-timeout",
    "max-request-bytes",
    "max-concurrent-streams",
    "metrics",
    "log-level",
    "client-cert-auth",
    "client-crl-file",
    "client-cert-file",
    "client-key-file",
    "self-signed-cert-validity",
];
const OWNED_PREFIXES: [&str; 7] = [
    "initial-",
    "listen-",
    "advertise-",
    "peer-",
    "discovery",
    "auto-compaction-",
    "experimental-peer-",
];

/// Flags with one of those prefixes that the user may set.
const USER_FLAGS: [&str; 2] = ["peer-cert-allowed-cn", "peer-cert-allowed-hostname"];

/// The CEL rule by which the API server makes the checks of [`extra_args`].
pub(crate) fn extra_args_rule() -> String {
    let flags = OWNED_FLAGS.map(|flag| format!("'{flag}'")).join(", ");
    let prefixes = OWNED_PREFIXES
        .map(|prefix| format!("!k.startsWith('{prefix}')"))
        .join(" && ");
    let allowed = USER_FLAGS.map(|flag| format!("'{flag}'")).join(", ");
    format!("self.all(k, k in [{allowed}] || (k.matches('^[a-z][a-z0-9-]*$') && !(k in [{flags}]) && {prefixes}))")
}

pub(crate) const EXTRA_ARGS_MESSAGE: &str = "extraArgs must contain flag names without dashes, and none that the \
    operator sets (name, data-dir, initial-*, listen-*, advertise-*, peer-* except peer-cert-allowed-*, certificates, force-new-cluster, or what \
    spec.options sets): remove it, or use the field of spec.options or spec.tls";

pub(super) fn extra_args(check: &mut Checker, args: &BTreeMap<String, String>) {
    for flag in args.keys().filter(|flag| !USER_FLAGS.contains(&flag.as_str())) {
        let path = format!("spec.extraArgs.{flag}");
        let well_formed = flag.starts_with(|c: char| c.is_ascii_lowercase())
            && flag
                .chars()
                .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
        if !well_formed {
            check.reject(&path, "use the flag's long name without dashes, e.g. log-outputs");
        } else if OWNED_FLAGS.contains(&flag.as_str()) || OWNED_PREFIXES.iter().any(|p| flag.starts_with(p)) {
            check.reject(
                &path,
                format!("--{flag} is set by the operator: remove it, or use the field of spec.options or spec.tls"),
            );
        }
    }
}

pub(super) fn options(check: &mut Checker, spec: &spec::EtcdClusterSpec) -> plan::Options {
    let options = &spec.options;
    let heartbeat = check.duration("spec.options.heartbeatInterval", &options.heartbeat_interval);
    let election = check.duration("spec.options.electionTimeout", &options.election_timeout);
    let (h, e) = (heartbeat.as_millis(), election.as_millis());
    check.require(
        h >= 1,
        "spec.options.heartbeatInterval",
        "must be at least 1ms; 100ms suits one data center",
    );

    // A member refuses to start with an election timeout outside these two bounds.
    check.require(e <= 50_000, "spec.options.electionTimeout", "may be at most 50s");
    let problem = format!(
        "must be at least 5 times options.heartbeatInterval ({}): use {}ms or more",
        options.heartbeat_interval,
        5 * h
    );
    check.require(e >= 5 * h, "spec.options.electionTimeout", &problem);

    let snapshot_count: u64 = check.count("spec.options.snapshotCount", options.snapshot_count);
    check.require(
        snapshot_count >= 100,
        "spec.options.snapshotCount",
        "must be at least 100",
    );

    let quota_bytes = check.bytes("spec.options.quotaBackendBytes", &spec.quota());

    // The default quota is derived from the volume size, so without an explicit quota the size is at fault.
    let (field, problem) = match options.quota_backend_bytes {
        Some(_) => ("spec.options.quotaBackendBytes", "must be more than 0, e.g. 8Gi"),
        None => (
            "spec.storage.size",
            "is too small for a database: add a suffix, e.g. 10Gi",
        ),
    };
    check.require(quota_bytes > 0, field, problem);

    // A quota of 0 was reported above, and must not cause a second error here.
    let max_request_bytes = check.bytes("spec.options.maxRequestBytes", &options.max_request_bytes);
    check.require(
        max_request_bytes > 0 && (max_request_bytes < quota_bytes || quota_bytes == 0),
        "spec.options.maxRequestBytes",
        "must be more than 0 and less than options.quotaBackendBytes: use e.g. 1536Ki",
    );

    plan::Options {
        quota_bytes,
        auto_compaction: auto_compaction(check, options),
        // `Periodic` is the default mode, so it does not show that the user has made a choice.
        compaction_is_explicit: options.auto_compaction_retention.is_some()
            || options.auto_compaction_mode != AutoCompactionMode::Periodic,
        snapshot_count,
        heartbeat,
        election,
        max_request_bytes,
        max_concurrent_streams: options
            .max_concurrent_streams
            .map(|n| check.count("spec.options.maxConcurrentStreams", n)),
        extensive_metrics: options.metrics == spec::Metrics::Extensive,
        log_level: match options.log_level {
            LogLevel::Debug => "debug",
            LogLevel::Info => "info",
            LogLevel::Warn => "warn",
            LogLevel::Error => "error",
        }
        .into(),
    }
}

fn auto_compaction(check: &mut Checker, options: &spec::Options) -> plan::AutoCompaction {
    let path = "spec.options.autoCompactionRetention";
    let retention = options.auto_compaction_retention.as_deref();
    match options.auto_compaction_mode {
        AutoCompactionMode::Off => plan::AutoCompaction::Off,
        AutoCompactionMode::Periodic => {
            let keep = check.duration(path, &Duration::from(retention.unwrap_or("1h")));
            plan::AutoCompaction::Periodic(keep)
        }
        AutoCompactionMode::Revision => match retention.unwrap_or("10000").parse() {
            Ok(keep) => plan::AutoCompaction::Revisions(keep),
            Err(_) => {
                check.reject(
                    path,
                    "with mode revision, use a number of revisions in quotes, e.g. \"10000\"",
                );
                plan::AutoCompaction::Off
            }
        },
    }
}
