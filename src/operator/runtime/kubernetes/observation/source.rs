//! Chooses whether an observation reads pods, claims and nodes from the watch caches or from the API server.
//!
//! Invariants:
//! 1. An observation from the caches changes nothing until it is confirmed: the API server has the same versions of the
//!    pods and claims, and the same states of the nodes. Steps, background tasks, changes of the record and chores on
//!    members all require that.
//! 2. After a confirmation, observations read from the API server until the caches have caught up with it. So a cluster
//!    always sees its own writes, and a lost event costs requests but no progress.
//!
//! Live reads cost five requests for each cluster, which is too much with a thousand clusters. But a missing claim or
//! node proves that data is lost, so a stale cache may delay a decision and must never change it. After a lost event,
//! the next full list corrects the cache within eleven minutes.
//!
//! Of Secrets, ConfigMaps, Services, PodDisruptionBudgets and NetworkPolicies, only the resource versions are cached,
//! so that watches never carry private keys. A cluster reads such an object again when its version differs. Objects
//! that are not watched, such as users' Secrets, are read periodically.

use super::observer::KubernetesObserver;
use crate::operator::runtime::kubernetes::api_client::cache::Key;
use crate::operator::runtime::kubernetes::api_client::watched::{trim, trim_pod};
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::planner::ClusterState;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use mutant::Bug;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Resource versions by name.
type Versions = BTreeMap<String, Option<String>>;

fn versions<'a, K: ResourceExt + 'a>(objects: impl IntoIterator<Item = &'a K>) -> Versions {
    let versions = objects
        .into_iter()
        .map(|object| (object.name_any(), object.resource_version()));
    versions.collect()
}

#[derive(Debug, Default)]
pub(crate) struct ObjectSource {
    /// The caches may lack a change that this cluster has made or seen.
    are_caches_behind: bool,
    /// The claims and pods of the last observation, if it came from the caches and is not confirmed.
    unconfirmed: Option<(Versions, Versions)>,
}

impl ObjectSource {
    pub(crate) fn is_cached(&self) -> bool {
        self.unconfirmed.is_some()
    }
}

impl KubernetesObserver {
    /// Observes the cluster, from the caches unless they are behind.
    pub(crate) async fn observe_cluster(&mut self) -> Result<ClusterState, Failure> {
        self.refresh_record().await?;
        let (record, health) = (self.record.clone(), self.health.clone());
        let result = self.observe_once().await;
        let volumes_changed =
            self.record.as_ref().map(|now| &now.volumes) != record.as_ref().map(|before| &before.volumes);
        if self.chores.is_empty() && !volumes_changed {
            return result;
        }
        let confirmed = self.confirm().await;
        if matches!(confirmed, Ok(true)) {
            return result;
        }
        (self.record, self.health) = (record, health);
        confirmed?;
        let result = self.observe_once().await;
        self.source.are_caches_behind = true;
        result
    }

    /// The claims and pods with the cluster's label.
    pub(crate) async fn claims_and_pods(
        &mut self,
    ) -> (kube::Result<Vec<PersistentVolumeClaim>>, kube::Result<Vec<Pod>>) {
        self.source.unconfirmed = None;
        self.nodes.unconfirmed.clear();
        let is_synced = self.watched.claims.is_synced() && self.watched.pods.is_synced();
        if is_synced && !self.source.are_caches_behind {
            let (claims, pods) = self.cached();
            self.source.unconfirmed = Some((versions(&claims), versions(&pods)));
            return (Ok(claims), Ok(pods));
        }
        let of_cluster = self.render.names.list_params();
        let (claims, pods) = (self.api::<PersistentVolumeClaim>(), self.api::<Pod>());
        let (claims, pods) = tokio::join!(claims.list(&of_cluster), pods.list(&of_cluster));
        let pods = pods.map(|pods| pods.into_iter().map(trim_pod).collect::<Vec<_>>());
        let claims = claims.map(|claims| claims.into_iter().map(trim).collect::<Vec<_>>());
        let (cached_claims, cached_pods) = self.cached();
        self.source.are_caches_behind = pods.as_ref().ok().map(versions) != Some(versions(&cached_pods))
            || claims.as_ref().ok().map(versions) != Some(versions(&cached_claims));
        (claims, pods)
    }

    fn cached(&self) -> (Vec<PersistentVolumeClaim>, Vec<Pod>) {
        let cluster = Key::new(&self.render.desired.namespace, &self.render.desired.name);
        let (claims, pods) = (
            self.watched.claims.of_cluster(&cluster),
            self.watched.pods.of_cluster(&cluster),
        );
        (
            claims.into_iter().map(Arc::unwrap_or_clone).collect(),
            pods.into_iter().map(Arc::unwrap_or_clone).collect(),
        )
    }

    /// Whether the last observation may be acted on. Call it before changing anything.
    pub(crate) async fn confirm(&mut self) -> Result<bool, Failure> {
        self.source.are_caches_behind = true;
        let Some(observed) = self.source.unconfirmed.take() else {
            return Ok(true);
        };
        if mutant::planted(Bug::ActOnUnconfirmedCache) {
            self.source.are_caches_behind = false;
            return Ok(true);
        }
        let of_cluster = self.render.names.list_params();
        let (claims, pods) = (self.api::<PersistentVolumeClaim>(), self.api::<Pod>());
        let (claims, pods) = tokio::join!(claims.list_metadata(&of_cluster), pods.list_metadata(&of_cluster));
        Ok(observed == (versions(&claims?), versions(&pods?)) && self.confirm_nodes().await)
    }
}
