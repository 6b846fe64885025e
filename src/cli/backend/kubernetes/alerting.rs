//! Finds the alert rules for etcd.

use crate::cli::backend::Alerting;
use crate::cli::describe;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client, ResourceExt};

/// Searches all namespaces for a PrometheusRule about elections and disk latency.
pub async fn rules(client: &Client) -> Alerting {
    let kind = GroupVersionKind::gvk("monitoring.coreos.com", "v1", "PrometheusRule");
    let api: Api<DynamicObject> = Api::all_with(
        client.clone(),
        &ApiResource::from_gvk_with_plural(&kind, "prometheusrules"),
    );
    match api.list(&ListParams::default()).await {
        Ok(list) => {
            let watches = |object: &&DynamicObject| {
                let text = object.data.to_string();
                text.contains("etcd_server_leader_changes_seen_total") && text.contains("etcd_disk_wal_fsync")
            };
            match list.items.iter().find(watches) {
                Some(rule) => Alerting::Rules(format!("{}/{}", rule.namespace().unwrap_or_default(), rule.name_any())),
                None => Alerting::None,
            }
        }
        Err(kube::Error::Api(status)) if status.code == 404 => {
            Alerting::Unseen("the Prometheus operator is not installed".to_owned())
        }
        Err(error) => Alerting::Unseen(format!(
            "PrometheusRules could not be listed: {}",
            describe::error(error)
        )),
    }
}
