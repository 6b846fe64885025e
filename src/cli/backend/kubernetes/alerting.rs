//! Finds the alert rules for etcd.

use crate::cli::backend::Alerting;
use crate::cli::describe;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client, ResourceExt};

/// Searches all namespaces for a PrometheusRule with Quorate's alerts.
pub async fn rules(client: &Client) -> Alerting {
    let kind = GroupVersionKind::gvk("monitoring.coreos.com", "v1", "PrometheusRule");
    let api: Api<DynamicObject> = Api::all_with(
        client.clone(),
        &ApiResource::from_gvk_with_plural(&kind, "prometheusrules"),
    );
    match api.list(&ListParams::default()).await {
        Ok(list) => match list.items.iter().find(|rule| are_ours(&rule.data.to_string())) {
            Some(rule) => Alerting::Rules(format!("{}/{}", rule.namespace().unwrap_or_default(), rule.name_any())),
            None => Alerting::None,
        },
        Err(kube::Error::Api(status)) if status.code == 404 => {
            Alerting::Unseen("the Prometheus operator is not installed".to_owned())
        }
        Err(error) => Alerting::Unseen(format!(
            "PrometheusRules could not be listed: {}",
            describe::error(error)
        )),
    }
}

/// Rules for etcd in general know nothing of backups, or of a cluster without pods.
fn are_ours(rules: &str) -> bool {
    rules.contains("quorate_cluster_condition")
}

#[test]
fn general_etcd_rules_do_not_count() {
    assert!(are_ours(include_str!(
        "../../../../charts/quorate/monitoring/rules.yaml"
    )));
    assert!(!are_ours(
        "etcd_server_leader_changes_seen_total etcd_disk_wal_fsync_duration_seconds_bucket"
    ));
}
