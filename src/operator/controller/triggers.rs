//! Which workers a change of an object wakes.

use super::watches::{Change, Kind, Watches};
use super::workers::Workers;
use super::{Context, Controllers, clusters};
use crate::api::summary::{BackupView, Summarizer};
use crate::operator::runtime::kubernetes::api_client::cache::Key;
use crate::operator::runtime::kubernetes::api_client::watched::{
    OWNED, Owner, owning_backup, trim, trim_node, trim_pod,
};
use crate::operator::runtime::kubernetes::backups::batches;
use crate::operator::runtime::kubernetes::names::CLUSTER;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolume, Pod, Secret, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::ResourceExt;
use kube::core::PartialObjectMeta;
use std::sync::Arc;

/// Starts all watches.
pub(super) fn watch(watches: &mut Watches, context: &Context, controllers: &Controllers) {
    let workers = || (controllers.clusters.clone(), controllers.backups.clone());
    let watched = &context.runtime.watched;

    let ((cluster_workers, backup_workers), known_backups) = (workers(), context.backups.clone());
    let fleet = context.runtime.fleet.clone();
    watches.cache(&context.clusters, trim, move |change| {
        if let (Some(deleted), None) = (change.before, change.now) {
            fleet.forget(deleted);
        }
        let needs_reconcile = clusters::needs_reconcile(&change);
        // Policies depend on their cluster: one may have been created before it, or hold a finalizer until the
        // cluster's last backup is taken. A pending backup can start once a member serves.
        if needs_reconcile || clusters::starts_serving(&change) {
            for backup in known_backups
                .of_cluster(change.key)
                .iter()
                .filter_map(|entry| entry.whole())
            {
                backup_workers.wake(&Key::of(backup));
            }
        }
        if needs_reconcile {
            cluster_workers.wake(change.key);
        }
    });

    let (cluster_workers, backup_workers) = workers();
    let (stored_workers, summarizer) = (controllers.stored.clone(), Arc::new(Summarizer::default()));
    let keep = move |object| summarizer.entry(trim(object));
    watches.cache(&context.backups, keep, move |change| {
        if let Some(backup) = change.now.or(change.before) {
            wake(&cluster_workers, change.key, backup.cluster_name());
            // The status of a policy depends on its backups.
            wake(&backup_workers, change.key, backup.policy_name());
            wake(&stored_workers, change.key, Some(backup.directory()));
        }
        backup_workers.wake(change.key);
    });

    let (cluster_workers, backup_workers) = workers();
    let stored_workers = controllers.stored.clone();
    watches.selected(&owned(), &watched.pods, trim_pod, move |change| {
        if let Some(pod) = change.now.or(change.before) {
            wake(&cluster_workers, change.key, pod.labels().get(CLUSTER));
            wake(&backup_workers, change.key, owning_backup(pod));
            wake(&stored_workers, change.key, batches::directory_of(pod));
        }
    });

    let (cluster_workers, _) = workers();
    // Claims are selected by the cluster label alone, as in a live list. They outlive their cluster, and the tools that
    // restore or relabel them may change the other labels.
    watches.selected(CLUSTER, &watched.claims, trim, move |change| {
        let claim = change.now.or(change.before);
        wake(
            &cluster_workers,
            change.key,
            claim.and_then(|claim| claim.labels().get(CLUSTER)),
        );
    });

    // This watch only fills a cache, which the next observation of a cluster reads.
    let is_terminating = |volume: PersistentVolume| volume.metadata.deletion_timestamp.is_some();
    watches.optional(&watched.terminating_volumes, is_terminating, |_| {});

    let ((cluster_workers, _), pods) = (workers(), watched.pods.clone());
    let known_clusters = context.clusters.clone();
    watches.optional(&watched.nodes, trim_node, move |change| {
        let differs = |before: &Node| {
            change
                .now
                .is_none_or(|now| now.status != before.status || now.spec != before.spec)
        };
        if change.before.is_some_and(differs) {
            let is_on_node =
                |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref()) == Some(&change.key.name);
            for pod in pods.filter(None, is_on_node) {
                wake(&cluster_workers, &Key::of(pod.as_ref()), pod.labels().get(CLUSTER));
            }
            // A hibernating cluster has volumes on its nodes, but no pods.
            for cluster in known_clusters.filter(None, |cluster| cluster.spec.replicas == 0) {
                let mut members = cluster.status.iter().flat_map(|status| &status.members);
                if members.any(|member| member.node.as_ref() == Some(&change.key.name)) {
                    cluster_workers.wake(&Key::of(cluster.as_ref()));
                }
            }
        }
    });

    let (cluster_workers, _) = workers();
    watch_versions::<Secret>(watches, context, &cluster_workers);
    watch_versions::<ConfigMap>(watches, context, &cluster_workers);
    watch_versions::<Service>(watches, context, &cluster_workers);
    watch_versions::<PodDisruptionBudget>(watches, context, &cluster_workers);
    watch_versions::<NetworkPolicy>(watches, context, &cluster_workers);
}

/// Selects the objects that the operator has created.
fn owned() -> String {
    format!("{}={}", OWNED.0, OWNED.1)
}

/// Watches only the metadata of a kind.
fn watch_versions<K: Kind<Scope = NamespaceResourceScope>>(
    watches: &mut Watches,
    context: &Context,
    workers: &Workers,
) {
    let (cache, workers) = (context.runtime.watched.versions::<K>(), workers.clone());
    let owner = |object: PartialObjectMeta<K>| object.labels().get(CLUSTER).cloned();
    watches.selected(&owned(), &cache, owner, move |change: Change<'_, Owner>| {
        wake(
            &workers,
            change.key,
            change.now.or(change.before).and_then(Option::as_ref),
        );
    });
}

/// Wakes the worker of `name` in the namespace of the object that has changed.
fn wake(workers: &Workers, changed: &Key, name: Option<impl AsRef<str>>) {
    if let Some(name) = name {
        workers.wake(&Key::new(&changed.namespace, name.as_ref()));
    }
}
