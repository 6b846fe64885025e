//! Other releases of the operator that manage the same clusters, such as a second `helm install`. Each has a Lease of
//! its own, so leader election does not keep them apart.
//!
//! Invariants:
//! 1. A cluster belongs to the release that wrote its record. Another one neither changes it nor its objects.
//! 2. A release has stopped if its Lease is gone, or was not renewed for [`TAKEOVER_AFTER`], measured by this process's
//!    own clock.
//! 3. A cluster that is reserved for one release is not claimed by another, unless it is being deleted. A reservation
//!    does not take a cluster away from a running release that manages it already.

use crate::api::EtcdCluster;
use crate::api::keys::OPERATOR_LEASE;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::{CLUSTER, RELEASE};
use crate::operator::runtime::kubernetes::observation::observer::KubernetesObserver;
use crate::system::clock::{self, Instant};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Longer than an upgrade of the other release, which must not lose its clusters.
const TAKEOVER_AFTER: Duration = Duration::from_secs(120);

/// The clusters that another release manages, by namespace and name. Their backups are its business too.
#[derive(Debug, Clone, Default)]
pub struct ManagedElsewhere(Arc<Mutex<BTreeSet<(String, String)>>>);

impl ManagedElsewhere {
    fn clusters(&self) -> MutexGuard<'_, BTreeSet<(String, String)>> {
        self.0.lock()
    }

    pub fn contains(&self, namespace: &str, cluster: &str) -> bool {
        self.clusters().contains(&(namespace.to_owned(), cluster.to_owned()))
    }
}

/// The Lease of another release.
#[derive(Debug, Default)]
struct OtherRelease {
    /// Its last known resource version, and since when.
    renewed: Option<(Option<String>, Instant)>,
}

impl OtherRelease {
    fn has_stopped(&mut self, lease_version: Option<String>, now: Instant) -> bool {
        match &self.renewed {
            Some((known, since)) if *known == lease_version => now.saturating_duration_since(*since) >= TAKEOVER_AFTER,
            _ => {
                self.renewed = Some((lease_version, now));
                false
            }
        }
    }
}

/// Decides whether this release manages a cluster.
pub(crate) struct Ownership {
    /// Namespace and name of this release's Lease.
    release: Option<String>,
    managed_elsewhere: ManagedElsewhere,
    other_release: OtherRelease,
}

impl Ownership {
    pub fn new(release: Option<String>, managed_elsewhere: ManagedElsewhere) -> Ownership {
        Ownership {
            release,
            managed_elsewhere,
            other_release: OtherRelease::default(),
        }
    }

    /// Whether the cluster is reserved for another release. Unlike a conflict between releases, that is not an error.
    pub async fn is_reserved_elsewhere(&self, client: &Client, cluster: &EtcdCluster) -> Result<bool, Failure> {
        let (namespace, name) = (cluster.namespace().unwrap_or_default(), cluster.name_any());
        let reserved_for = cluster
            .annotations()
            .get(OPERATOR_LEASE)
            .map(|lease| format!("{namespace}/{lease}"));
        // The deletion of a namespace also deletes the operator in it, so another one may have to remove the finalizer.
        if reserved_for.is_none() || reserved_for == self.release || cluster.metadata.deletion_timestamp.is_some() {
            return Ok(false);
        }

        // A reservation does not take a cluster away from the release that already manages it.
        if !self.managed_elsewhere.contains(&namespace, &name) {
            let maps: Api<ConfigMap> = Api::namespaced(client.clone(), &namespace);
            let maps = maps
                .list_metadata(&ListParams::default().labels(&format!("{CLUSTER}={name}")))
                .await?;
            let uid = cluster.uid().unwrap_or_default();
            let records = maps
                .iter()
                .filter(|map| map.owner_references().iter().any(|owner| owner.uid == uid));
            let mut writers = records.filter_map(|record| record.annotations().get(RELEASE));
            if writers.any(|writer| Some(writer) == self.release.as_ref()) {
                return Ok(false);
            }
            self.managed_elsewhere.clusters().insert((namespace, name));
        }
        Ok(true)
    }

    /// Refuses a cluster that another release manages.
    pub(crate) async fn must_be_managed_here(
        &mut self,
        observer: &mut KubernetesObserver,
        client: &Client,
    ) -> Result<(), Failure> {
        let refused = self.check_release(observer, client).await;
        if refused.is_err() {
            // The other release keeps writing it.
            observer.record = None;
        }
        let key = (
            observer.render.desired.namespace.clone(),
            observer.render.desired.name.clone(),
        );
        let mut clusters = self.managed_elsewhere.clusters();
        match &refused {
            Ok(()) => clusters.remove(&key),
            Err(_) => clusters.insert(key),
        };
        refused
    }

    async fn check_release(&mut self, observer: &KubernetesObserver, client: &Client) -> Result<(), Failure> {
        let release = observer.record.as_ref().and_then(|record| record.release.clone());
        let Some(other) = release.filter(|other| Some(other) != self.release.as_ref()) else {
            return Ok(());
        };
        let (namespace, name) = other.split_once('/').unwrap_or_default();
        let leases: Api<Lease> = Api::namespaced(client.clone(), namespace);
        let found = leases.get_metadata_opt(name).await;
        let problem = match found {
            Ok(None) => return Ok(()),
            Ok(Some(lease)) if self.other_release.has_stopped(lease.resource_version(), clock::now()) => return Ok(()),
            Ok(Some(_)) => format!(
                "this one takes over {} s after the other has stopped",
                TAKEOVER_AFTER.as_secs()
            ),
            Err(error) => format!("cannot determine whether the other release has stopped: {error}"),
        };
        Err(Failure::Other(format!(
            "this cluster is managed by another release of the operator, in namespace {namespace} (Lease {name}), so \
             this release ignores it: uninstall one of the two, or set watchNamespaces so that they manage different \
             namespaces; {problem}"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_has_stopped_when_its_lease_is_not_renewed() {
        let version = |number: u32| Some(number.to_string());
        let (mut other, start) = (OtherRelease::default(), Instant::now());
        assert!(!other.has_stopped(version(1), start));
        assert!(!other.has_stopped(version(2), start + TAKEOVER_AFTER), "renewed since");
        assert!(other.has_stopped(version(2), start + TAKEOVER_AFTER * 2));
    }
}
