//! Finds the operators of a namespace, and reads their Leases.

use crate::cli::backend::Operator;
use crate::operator::runtime::kubernetes::names::{CLUSTER, RELEASE};
use crate::planner::Timestamp;
use anyhow::Context;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use std::collections::BTreeSet;

/// Namespaces and Leases of the operators that manage clusters of a namespace. An empty name selects all.
pub async fn releases(client: &Client, namespace: &str) -> Result<BTreeSet<(String, String)>, kube::Error> {
    let records: Api<ConfigMap> = match namespace {
        "" => Api::all(client.clone()),
        _ => Api::namespaced(client.clone(), namespace),
    };
    let records = records.list_metadata(&ListParams::default().labels(CLUSTER)).await?;
    let releases = records.iter().filter_map(|record| record.annotations().get(RELEASE));
    let parts = releases.filter_map(|release| release.split_once('/'));
    Ok(parts
        .map(|(namespace, lease)| (namespace.to_owned(), lease.to_owned()))
        .collect())
}

pub async fn find(client: &Client, namespace: &str) -> anyhow::Result<Operator> {
    let mut specs = Vec::new();
    for (namespace, lease) in releases(client, namespace).await? {
        let leases: Api<Lease> = Api::namespaced(client.clone(), &namespace);
        specs.push(leases.get(&lease).await?.spec.unwrap_or_default());
    }
    of_leases(specs).context("no operator has managed a cluster here yet")
}

/// Of several operators, the one that renewed its Lease longest ago counts.
fn of_leases(leases: Vec<LeaseSpec>) -> Option<Operator> {
    let oldest = leases.into_iter().min_by_key(|lease| lease.renew_time.clone())?;
    Some(Operator::Kubernetes {
        renewed: Timestamp(u64::try_from(oldest.renew_time?.0.as_millisecond()).ok()?),
        is_held: oldest.holder_identity.is_some_and(|holder| !holder.is_empty()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operator_runs_while_it_holds_and_renews_its_lease() {
        for (holder, seconds, expected) in [
            ("pod", 2, "operator: running"),
            ("pod", 61, "operator: not running since"),
            ("", 2, "operator: not running since"),
        ] {
            let lease = serde_json::json!({"holderIdentity": holder, "renewTime": "1970-01-01T00:00:00.000000Z"});
            let operator = of_leases(vec![serde_json::from_value(lease).expect("a Lease")]).expect("known");
            let line = operator.describe(Timestamp(seconds * 1000));
            assert!(line.starts_with(expected), "{line}");
        }
    }
}
