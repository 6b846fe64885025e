//! Collects the stores in which a cluster may find its data: the destinations of its `EtcdBackup`s, and the source of
//! its bootstrap. Both runtimes and the command line use it. Pure.
//!
//! An `EtcdBackup` with a schedule is a policy, and one without is a single backup. A continuous policy also has a
//! recorder, which uploads every write. A place is where a destination keeps its objects, such as a bucket and prefix.
//!
//! Invariant: a store is opened with the newest settings that name it. The spec of a backup is immutable, but its
//! Secret, ServiceAccount or node pool may be gone.

use crate::catalog;
use api::etcd_backup::CHECK;
use api::etcd_cluster::{EtcdClusterSpec, Restore};
use api::parts::Store;
use api::status::ConditionType;
use api::summary::BackupView;
use api::{EtcdBackup, EtcdBackupSpec, convert};
use planner::Timestamp;
use planner::backup::{Phase, Provenance};
use planner::resolver::{KnownStore, RestorePlan, Scope, Snapshot, StoredBackup};
use planner::resources::short_hash;
use planner::survey::Stores;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// How a job opens a store.
#[derive(Clone, Debug)]
pub struct Access {
    pub store: Store,
    /// The object whose pod settings apply. The source of a bootstrap has none.
    pub object: Option<EtcdBackup>,
}

impl Access {
    /// The directory that a plan restores from, see [`Provenance::origin`].
    pub fn origin(&self, plan: &RestorePlan) -> String {
        address(&self.store, catalog::home(&plan.route.snapshot.key))
    }
}

/// Names a directory, which is given as in the keys of `store`. The endpoint is left out, because one server can have
/// several addresses.
fn address(store: &Store, directory: &str) -> String {
    let (scheme, root) = match (&store.s3, &store.gcs, &store.azure, &store.pvc) {
        (Some(s3), ..) => ("s3://", PathBuf::from(&s3.bucket)),
        (_, Some(gcs), ..) => ("gs://", PathBuf::from(&gcs.bucket)),
        (_, _, Some(azure), _) => ("az://", Path::new(&azure.account).join(&azure.container)),
        (.., Some(pvc)) => (
            "pvc://",
            Path::new(&pvc.claim_name).join(pvc.sub_path.as_deref().unwrap_or_default()),
        ),
        (None, None, None, None) => (
            "",
            PathBuf::from_iter(store.directory.iter().map(|directory| &directory.path)),
        ),
    };
    let path = root.join(directory.trim_start_matches('/'));
    format!("{scheme}{}", PathBuf::from_iter(path.components()).display())
}

/// The directory into which a backup with the settings of `policy` must not be written, because the cluster was created
/// from it, and has not written there yet. The cluster may be a drill, and a rebuild of the original would get its data.
///
/// `uid` is that of the cluster, and `objects` are its `EtcdBackup`s.
pub fn protected_origin<'a>(
    policy: &EtcdBackup,
    objects: &[EtcdBackup],
    restored: &'a Provenance,
    uid: Option<&str>,
) -> Option<&'a str> {
    // A lineage has the UID of its first cluster. That cluster has only gone back to its own backups.
    let is_own_data = uid.is_some() && restored.lineage.as_deref() == uid;
    let origin = restored.origin.as_deref().filter(|_| !is_own_data)?;
    let writes_there = |object: &EtcdBackup| {
        let store = destination(object);
        let prefix = store.object_names().and_then(|names| names.prefix.as_deref());
        address(
            &store,
            &format!("{}/{}", prefix.unwrap_or_default(), object.directory()),
        ) == origin
    };
    let is_unused = objects
        .iter()
        .filter(|object| writes_there(object))
        .all(is_unused_policy);
    (writes_there(policy) && is_unused).then_some(origin)
}

#[derive(Clone, Debug, Default)]
pub struct ClusterStores {
    /// The planner's input.
    pub stores: Stores,
    /// In the order of [`Stores::known`].
    access: Vec<Access>,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the store of the planned backup is no longer the destination of an EtcdBackup, or the source of the bootstrap"
)]
pub struct UnknownStore;

/// Whether it is a suspended policy that has started neither a backup nor an archive. Its status still shows them when
/// the objects of its backups are gone, as in a namespace that is being deleted.
fn is_unused_policy(object: &EtcdBackup) -> bool {
    let status = object.status.as_ref();
    let has_run = status.is_some_and(|status| status.last_schedule_time.is_some()) || object.archive().is_some();
    object.spec.suspend == Some(true) && !has_run
}

impl ClusterStores {
    /// Collects the stores of `cluster`. `objects` are all known `EtcdBackup`s. Those of other clusters count only if
    /// the bootstrap refers to one of them.
    pub fn new(cluster: &str, spec: Option<&EtcdClusterSpec>, objects: &[&impl BackupView]) -> ClusterStores {
        let restore = spec.and_then(|spec| spec.bootstrap.as_ref()?.restore.as_ref());
        let referenced = restore.and_then(|restore| Some(restore.backup_ref.as_ref()?.name.as_str()));
        let mut objects = objects.to_vec();
        let referenced_object = referenced.and_then(|name| {
            let mut all = objects.iter().copied();
            all.find(|object| object.backup_name() == name || object.policy_name() == Some(name))
        });
        // The origin is the directory from which the cluster bootstraps. It is the cluster's own directory if the
        // referenced backup has no object and must be found by name, or if the restore is optional, which brings the
        // same cluster back after a loss.
        let origin = match referenced_object {
            Some(object) => Some(object.directory()),
            None => restore
                .filter(|restore| restore.optional || referenced.is_some())
                .map(|_| cluster),
        };

        let mut all = ClusterStores::default();
        if let Some(restore) = restore {
            all.add_location(cluster, restore);
        }

        objects.retain(|object| object.cluster_name() == Some(cluster) || Some(object.directory()) == origin);
        // A store is opened with the settings of the first object that names it. Policies have the current settings, so
        // they come first, led by the continuous ones. Backups follow, newest first.
        objects.sort_by_cached_key(|&object| {
            let spec = object.backup_spec();
            let created = std::cmp::Reverse(object.created().filter(|_| spec.schedule.is_none()));
            (
                spec.schedule.is_none(),
                spec.continuous.is_none(),
                created,
                object.backup_name(),
            )
        });

        // Thousands of summaries share one spec, and so one store.
        let mut indexes: BTreeMap<(*const EtcdBackupSpec, &str), usize> = BTreeMap::new();
        for &object in &objects {
            let (is_own, is_origin) = (
                object.cluster_name() == Some(cluster),
                Some(object.directory()) == origin,
            );
            let index = *indexes
                .entry((std::ptr::from_ref(object.backup_spec()), object.directory()))
                .or_insert_with(|| all.store_of(object, is_own, is_origin));
            all.add_object(index, object, is_own);
        }
        for store in &mut all.stores.known {
            store.backups.sort_by_key(|backup| backup.snapshot.taken);
        }
        for policy in objects.iter().filter_map(|&object| as_policy(object)) {
            all.add_windows(policy);
        }
        all.add_bounds(&objects);
        all
    }

    /// How to open the store with this id.
    pub fn access(&self, id: &str) -> Result<&Access, UnknownStore> {
        let index = self.stores.known.iter().position(|store| store.id == id);
        index.and_then(|index| self.access.get(index)).ok_or(UnknownStore)
    }

    /// The same for a restore. An unencrypted snapshot does not need the encryption Secret.
    pub fn access_for(&self, plan: &RestorePlan) -> Result<Access, UnknownStore> {
        let (mut access, route) = (self.access(&plan.store)?.clone(), &plan.route);
        if route.timeline.is_none() && route.snapshot.fingerprint.is_some() && !route.snapshot.is_encrypted {
            access.store.encryption_secret_ref = None;
        }
        Ok(access)
    }

    fn push(&mut self, mut store: KnownStore, access: Access) -> usize {
        let key = access.store.encryption_secret_ref.as_ref().map(|secret| &secret.name);
        store.id = short_hash(&format!(
            "{} {key:?} {} {:?}",
            access.store.place(),
            store.cluster,
            store.scope
        ));
        store.key = access.store.object_names().and_then(|names| names.key.clone());
        store.has_key = key.is_some();
        let pod = access
            .object
            .as_ref()
            .map(|object| (&object.spec.pod_template, &object.spec.resources));
        store.version = short_hash(&serde_json::to_string(&(&access.store, pod)).unwrap_or_default());
        self.stores.known.push(store);
        self.access.push(access);
        self.access.len() - 1
    }

    fn add_location(&mut self, cluster: &str, restore: &Restore) {
        let Some(source) = &restore.source else { return };
        let scope = if restore.cluster_id.is_some() {
            Scope::Everything
        } else if restore.optional {
            Scope::ClusterOrLocation
        } else {
            Scope::Children
        };
        let store = KnownStore {
            name: "bootstrap.restore.source".to_owned(),
            cluster: cluster.to_owned(),
            scope,
            is_origin: true,
            ..KnownStore::default()
        };
        let access = Access {
            store: source.clone(),
            object: None,
        };
        self.push(store, access);
    }

    /// The index of the store of a policy or a backup, which is added if it is new. `is_own` means that the object
    /// belongs to this cluster, and `is_origin` that it is in the directory from which the cluster bootstraps.
    fn store_of(&mut self, object: &impl BackupView, is_own: bool, is_origin: bool) -> usize {
        let (name, cluster, is_policy) = (object.backup_name(), object.directory(), as_policy(object).is_some());
        let destination = destination(object);

        let can_open = |(store, access): (&KnownStore, &Access)| {
            let key = &destination.encryption_secret_ref;
            // An unencrypted backup can be read whatever the key of its store is. A policy must have the same key.
            let has_key = *key == access.store.encryption_secret_ref || (key.is_none() && !is_policy);
            let is_bootstrap_source = access.object.is_none();
            !is_bootstrap_source && store.cluster == cluster && access.store.is_same_place(&destination) && has_key
        };
        self.stores
            .known
            .iter()
            .zip(&self.access)
            .position(can_open)
            .unwrap_or_else(|| {
                let store = KnownStore {
                    name: format!("the store of EtcdBackup {name}"),
                    cluster: cluster.to_owned(),
                    is_origin,
                    is_own,
                    is_read_only: is_own,
                    ..KnownStore::default()
                };
                let access = Access {
                    store: destination.clone(),
                    object: Some(object.settings()),
                };
                self.push(store, access)
            })
    }

    fn add_object(&mut self, index: usize, object: &impl BackupView, is_own: bool) {
        let (store, name) = (&mut self.stores.known[index], object.backup_name().to_owned());
        store.is_read_only &= !is_own || as_policy(object).is_some_and(is_unused_policy);
        if let Some(object) = as_policy(object) {
            let is_archiving = object
                .condition(ConditionType::Archiving)
                .is_some_and(|condition| condition.is_true());
            // A recovery that ignored the recorder's backlog would lose the writes in it.
            let queued = object.archive().and_then(|archive| archive.queued_revision);
            if is_own {
                store.queued_revision = store.queued_revision.max(queued);
            }
            // A new `version` makes the store's last survey stale. It changes when the recorder starts or stops
            // working, when a backlog appears or drains, and when the user requests a check.
            store.version = short_hash(&format!(
                "{} {is_archiving} {} {:?}",
                store.version,
                queued.is_some(),
                object.annotation(CHECK)
            ));
            store.policies.extend(is_own.then(|| name.clone()));
            self.stores.policies.push(name);
        } else {
            store.backups.extend(stored_backup(object));
            self.stores.singles.push(name);
            // The policy may have been deleted, but its name still stands for the backups that it has taken.
            let is_new = |policy: &&str| self.stores.policies.iter().all(|known| known != policy);
            let policy = object.policy_name().filter(is_new);
            self.stores.policies.extend(policy.map(str::to_owned));
        }
    }

    /// The status of a policy describes its previous destination until its new recorder has reported.
    fn add_windows(&mut self, policy: &EtcdBackup) {
        let (current, cluster) = (destination(policy), policy.directory());
        for window in convert::continuous(policy)
            .map(|archive| archive.windows)
            .unwrap_or_default()
        {
            let stores = || self.stores.known.iter().zip(&self.access);
            let has_base = stores()
                .position(|(store, _)| store.backups.iter().any(|backup| backup.snapshot.backup == window.base));
            let is_current = |(store, access): (&KnownStore, &Access)| {
                access.object.is_some() && store.cluster == cluster && access.store == current
            };
            if let Some(index) = has_base.or_else(|| stores().position(is_current)) {
                self.stores.known[index].windows.push(window);
            }
        }
    }

    /// Sets `revision_max`, the highest revision that a store can contain, for the stores that no policy uses any more.
    ///
    /// A policy's recorder may have written beyond the last snapshot there, but not beyond the first snapshot that the
    /// same policy took in another store. The snapshots of other policies do not show when that recorder stopped.
    fn add_bounds(&mut self, objects: &[&impl BackupView]) {
        if self.stores.known.iter().all(|store| !store.policies.is_empty()) {
            return;
        }
        let policies: BTreeMap<&str, &str> = objects
            .iter()
            .filter_map(|object| Some((object.backup_name(), object.policy_name()?)))
            .collect();
        let policy_of = |backup: &StoredBackup| policies.get(backup.snapshot.backup.as_str()).copied();
        let active = self.stores.known.iter().filter(|store| !store.policies.is_empty());
        let elsewhere: Vec<StoredBackup> = active.flat_map(|store| store.backups.clone()).collect();

        let places: Vec<&Store> = self
            .stores
            .known
            .iter()
            .zip(&self.access)
            .filter(|(store, _)| !store.policies.is_empty())
            .map(|(_, access)| &access.store)
            .collect();
        // One place can appear as several stores, for example with different encryption keys. A policy may still write
        // to it through another of them.
        let is_written: Vec<bool> = self
            .access
            .iter()
            .map(|access| places.iter().any(|place| place.is_same_place(&access.store)))
            .collect();

        for (store, is_written) in self
            .stores
            .known
            .iter_mut()
            .zip(is_written)
            .filter(|(store, _)| store.policies.is_empty())
        {
            let snapshots = store.backups.iter().map(|backup| backup.snapshot.revision);
            let highest = snapshots
                .chain(store.windows.iter().map(|window| window.last))
                .max()
                .unwrap_or(0);

            // Writes to a place that is still in use count for the store that has the policy. This map then stays
            // empty, and the bound is `highest`.
            let mut last_by_policy: BTreeMap<&str, Timestamp> = BTreeMap::new();
            if !is_written {
                let backups = store.backups.iter();
                last_by_policy.extend(backups.filter_map(|backup| Some((policy_of(backup)?, backup.snapshot.taken))));
            }
            // There is no bound while one of these policies has no later snapshot elsewhere.
            store.revision_max = last_by_policy.into_iter().try_fold(highest, |bound, (policy, last)| {
                let following = elsewhere
                    .iter()
                    .filter(|backup| policy_of(backup) == Some(policy) && backup.snapshot.taken > last);
                Some(bound.max(following.map(|backup| backup.snapshot.revision).min()?))
            });
        }
    }
}

fn as_policy(object: &impl BackupView) -> Option<&EtcdBackup> {
    object.whole().filter(|object| object.spec.schedule.is_some())
}

/// Where an object stores. Earlier releases accepted a policy with a key, and used its directory.
fn destination(object: &impl BackupView) -> Store {
    match as_policy(object) {
        Some(policy) => convert::child(policy, "", Timestamp(0)).spec.destination,
        None => object.backup_spec().destination.clone(),
    }
}

fn stored_backup(object: &impl BackupView) -> Option<StoredBackup> {
    let run = (object.run()).filter(|run| matches!(run.phase, Phase::Completed | Phase::Unusable))?;
    Some(StoredBackup {
        cluster_id: run.stored.cluster_id?,
        is_verified: run.verified,
        defect: (run.phase == Phase::Unusable).then(|| run.problem.unwrap_or_default()),
        checked: run.checked,
        snapshot: Snapshot {
            key: object.stored_key()?,
            backup: run.name,
            revision: run.stored.revision.max(1),
            fingerprint: Some(run.stored),
            taken: run.completed.unwrap_or(run.scheduled),
            keys: run.keys,
            is_encrypted: object.key_id().is_some(),
            is_confirmed: false,
            raft_index: None,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUSPENDED: &str = "schedule: '@daily', suspend: true,";

    fn object(fields: &str, destination: &str) -> EtcdBackup {
        let spec = format!("{{clusterRef: {{name: db}}, {fields} destination: {{{destination}}}}}");
        EtcdBackup::new("main", serde_yaml::from_str(&spec).unwrap())
    }

    fn restored_from(source: &str, key: &str) -> Provenance {
        let mut plan = RestorePlan::default();
        plan.route.snapshot.key = key.to_owned();
        let store = serde_yaml::from_str(source).unwrap();
        Provenance {
            lineage: Some("original".to_owned()),
            origin: Some(Access { store, object: None }.origin(&plan)),
            ..Provenance::default()
        }
    }

    #[test]
    fn origin_is_recognized_however_the_source_has_named_it() {
        let bucket = "s3: {bucket: b, prefix: p/}";
        for (source, key, destination, expected) in [
            ("s3: {bucket: b, prefix: p}", "p/db/a.db", bucket, Some("s3://b/p/db")),
            (
                "s3: {bucket: b, key: p/db/a.db}",
                "p/db/a.db",
                bucket,
                Some("s3://b/p/db"),
            ),
            ("s3: {bucket: b, prefix: p}", "p/other/a.db", bucket, None),
            ("s3: {bucket: b, prefix: q}", "q/db/a.db", bucket, None),
            ("gcs: {bucket: b, prefix: p}", "p/db/a.db", bucket, None),
            (
                "gcs: {bucket: b, prefix: db}",
                "db/a.db",
                "gcs: {bucket: b}",
                Some("gs://b/db"),
            ),
            (
                "pvc: {claimName: c, subPath: db}",
                "a.db",
                "pvc: {claimName: c}",
                Some("pvc://c/db"),
            ),
            ("pvc: {claimName: c}", "db/a.db", "pvc: {claimName: d}", None),
            (
                "directory: {path: /b/db/}",
                "a.db",
                "directory: {path: /b}",
                Some("/b/db"),
            ),
        ] {
            let (objects, restored) = ([object(SUSPENDED, destination)], restored_from(source, key));
            let protected = protected_origin(&objects[0], &objects, &restored, Some("drill"));
            assert_eq!(protected, expected, "{source}, {key}");
        }
    }

    #[test]
    fn origin_is_protected_until_the_cluster_uses_it() {
        let (here, elsewhere) = ("s3: {bucket: b}", "s3: {bucket: b, prefix: drill}");
        let restored = restored_from(here, "db/a.db");
        let is_protected =
            |objects: &[EtcdBackup], uid| protected_origin(&objects[0], objects, &restored, Some(uid)).is_some();
        assert!(is_protected(&[object(SUSPENDED, here), object("", elsewhere)], "drill"));
        assert!(!is_protected(&[object(SUSPENDED, here), object("", here)], "drill"));
        assert!(!is_protected(&[object("schedule: '@daily',", here)], "drill"));
        assert!(!is_protected(&[object(SUSPENDED, here)], "original"));
    }
}
