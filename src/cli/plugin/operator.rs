//! Whether an operator keeps the status of clusters up to date, and so how old it is.

use super::target::{KnownCluster, Target};
use crate::api::schedule::{parse_rfc3339, rfc3339};
use crate::planner::Timestamp;
use crate::runtime::kubernetes::names::{CLUSTER, RELEASE};
use crate::runtime::local::lock;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use std::collections::BTreeSet;
use std::time::Duration;

/// An operator renews its Lease every 2 s. Clocks of other machines may be wrong by a part of this.
const LEASE_MAX_AGE: Duration = Duration::from_secs(60);

pub enum Operator {
    /// `quorate local up`, which writes every observation.
    Local {
        pid: Option<i32>,
    },
    /// It only writes changes, so the status of a cluster holds until the last renewal of its Lease.
    Kubernetes {
        renewed: Timestamp,
        /// An operator that shuts down releases its Lease.
        is_held: bool,
    },
    Unknown,
}

impl Operator {
    pub async fn find(target: &Target) -> Operator {
        match target {
            Target::Directory(directory) => Operator::Local {
                pid: lock::holder(directory),
            },
            Target::Kubernetes { client, namespace, .. } => {
                on_kubernetes(client, namespace).await.unwrap_or(Operator::Unknown)
            }
            Target::Endpoints { .. } => Operator::Unknown,
        }
    }

    /// The first line of `status`.
    pub fn describe(&self, now: Timestamp) -> String {
        match self {
            Operator::Local { pid: Some(pid) } => format!("operator: pid {pid}"),
            Operator::Local { pid: None } => "operator: not running; showing the last known state".to_owned(),
            Operator::Kubernetes { renewed, is_held: true } if now.since(*renewed) < LEASE_MAX_AGE => {
                "operator: running".to_owned()
            }
            Operator::Kubernetes { renewed, .. } => format!(
                "operator: not running since {}; showing the last known state",
                rfc3339(*renewed)
            ),
            Operator::Unknown => "operator: unknown, because its Lease cannot be read; the state may be old".to_owned(),
        }
    }

    /// The time of the state that a status shows.
    pub fn observed_at(&self, known: &KnownCluster) -> Option<Timestamp> {
        let written = known.observed_at().and_then(parse_rfc3339);
        match self {
            Operator::Kubernetes { renewed, .. } => written.map(|written| written.max(*renewed)),
            Operator::Local { .. } | Operator::Unknown => written,
        }
    }
}

/// Namespaces and Leases of the operators that manage clusters of a namespace.
pub async fn releases(client: &Client, namespace: &str) -> Result<BTreeSet<(String, String)>, kube::Error> {
    let records: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    let records = records.list(&ListParams::default().labels(CLUSTER)).await?;
    let releases = records.iter().filter_map(|record| record.annotations().get(RELEASE));
    let parts = releases.filter_map(|release| release.split_once('/'));
    Ok(parts
        .map(|(namespace, lease)| (namespace.to_owned(), lease.to_owned()))
        .collect())
}

async fn on_kubernetes(client: &Client, namespace: &str) -> Option<Operator> {
    let mut specs = Vec::new();
    for (namespace, lease) in releases(client, namespace).await.ok()? {
        let leases: Api<Lease> = Api::namespaced(client.clone(), &namespace);
        specs.push(leases.get(&lease).await.ok()?.spec?);
    }
    of_leases(specs)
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
