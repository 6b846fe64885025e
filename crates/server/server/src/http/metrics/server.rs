//! `etcd_server_*` and other metrics of the member's own state.

use std::sync::atomic::Ordering;

use replica::Stall;

use super::Scrape;
use crate::config::VERSION;
use crate::metrics::{Kind, TextEncoder};

pub(super) fn write(text: &mut TextEncoder, scrape: &Scrape<'_>) {
    let Scrape {
        status,
        membership,
        config,
        ..
    } = scrape;

    let mut gauge = |name, help, value: f64| text.single(name, Kind::Gauge, help, value);
    let has_leader = status.leader != 0;
    let is_leader = has_leader && status.leader == status.member_id;
    gauge(
        "etcd_server_has_leader",
        "Whether or not a leader exists. 1 is existence, 0 is not.",
        f64::from(has_leader),
    );
    gauge(
        "etcd_server_is_leader",
        "Whether or not this member is a leader. 1 if is, 0 otherwise.",
        f64::from(is_leader),
    );
    gauge(
        "etcd_server_is_learner",
        "Whether or not this member is a learner. 1 if is, 0 otherwise.",
        f64::from(status.is_learner),
    );
    gauge(
        "etcd_server_proposals_applied_total",
        "The total number of consensus proposals applied.",
        status.applied as f64,
    );
    gauge(
        "etcd_server_proposals_committed_total",
        "The total number of consensus proposals committed.",
        status.commit as f64,
    );
    gauge(
        "etcd_server_proposals_pending",
        "The current number of pending proposals to commit.",
        status.proposals_pending as f64,
    );
    gauge(
        "etcd_server_quota_backend_bytes",
        "Current backend storage quota size in bytes.",
        status.quota as f64,
    );
    gauge(
        "etcd_mvcc_db_total_size_in_bytes",
        "Total size of the underlying database physically allocated in bytes.",
        status.db_size as f64,
    );
    gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Total size of the underlying database logically in use in bytes.",
        status.db_size_in_use as f64,
    );
    gauge(
        "etcd_debugging_mvcc_current_revision",
        "The current revision of store.",
        status.revision as f64,
    );

    let mut counter = |name, help, value: u64| text.single(name, Kind::Counter, help, value as f64);
    counter(
        "etcd_server_leader_changes_seen_total",
        "The number of leader changes seen.",
        status.leader_changes,
    );
    counter(
        "etcd_server_proposals_failed_total",
        "The total number of failed proposals seen.",
        status.proposals_failed,
    );
    counter(
        "etcd_network_client_grpc_received_bytes_total",
        "The total number of bytes received from grpc clients.",
        scrape.metrics.traffic.received.load(Ordering::Relaxed),
    );
    counter(
        "etcd_network_client_grpc_sent_bytes_total",
        "The total number of bytes sent to grpc clients.",
        scrape.metrics.traffic.sent.load(Ordering::Relaxed),
    );

    let id = format!("{:x}", status.member_id);
    let mut labelled = |name, help, labels: &[(&str, &str)], value: f64| {
        text.family(name, Kind::Gauge, help).sample("", labels, value);
    };
    labelled(
        "etcd_server_id",
        "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
        &[("server_id", &id)],
        1.0,
    );
    labelled(
        "etcd_server_version",
        "Which version is running. 1 for 'server_version' label with current version.",
        &[("server_version", VERSION)],
        1.0,
    );
    labelled(
        "quorate_server_debug_build",
        "1 if this is a debug build, which is too slow for production.",
        &[],
        f64::from(cfg!(debug_assertions)),
    );
    labelled(
        "etcd_server_go_version",
        "Always 'none': this server is not written in Go.",
        &[("server_go_version", "none")],
        1.0,
    );
    if let Some(version) = &membership.cluster_version {
        // The label is major.minor, as in etcd.
        let minor = version.rsplit_once('.').map_or(version.as_str(), |(minor, _)| minor);
        labelled(
            "etcd_cluster_version",
            "Which version is running. 1 for 'cluster_version' label with current cluster version",
            &[("cluster_version", minor)],
            1.0,
        );
    }

    let mut stalls = text.family(
        "quorate_server_writes_stalled",
        Kind::Gauge,
        "1 while writes do not complete because of this member's disk, or for lack of a quorum that stores them.",
    );
    for (cause, stall) in [("disk", Stall::Disk), ("quorum", Stall::Quorum)] {
        stalls.sample("", &[("cause", cause)], f64::from(status.stall == Some(stall)));
    }

    let mut features = text.family(
        "etcd_server_feature_enabled",
        Kind::Gauge,
        "Whether or not a feature is enabled. 1 is enabled, 0 is not.",
    );
    for (name, stage, on) in config.features.all() {
        features.sample("", &[("name", name), ("stage", stage.label())], f64::from(on));
    }

    if !membership.alarms.is_empty() {
        let mut alarms = text.family(
            "etcd_debugging_server_alarms",
            Kind::Gauge,
            "Alarms for every member in cluster. 1 for 'server_id' label with current ID. 2 for 'alarm_type' label \
             with type of this alarm",
        );
        for alarm in &membership.alarms {
            let member = format!("{:x}", alarm.member_id);
            alarms.sample(
                "",
                &[("alarm_type", alarm.alarm().as_str_name()), ("server_id", &member)],
                1.0,
            );
        }
    }
}
