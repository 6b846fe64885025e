//! Finds the backup for a restore, by the status of its `EtcdBackup` or by the manifests in a store, and downloads it.
//!
//! Invariants:
//! 1. A backup is never chosen among those of several clusters. The user chooses from a list.
//! 2. A file with a manifest is checked against it. A file without one, such as a snapshot of `etcdctl snapshot save`,
//!    is checked by `etcdutl snapshot restore` with the hash at its end.

use super::continuous::replay;
use super::location::StoreLocation;
use super::{Error, Etcdutl, Manifest, fetch};
use crate::api::etcd_cluster::EtcdClusterSpec;
use crate::api::parts::Store;
use crate::api::{EtcdBackup, convert};
use crate::planner::backup::{Fingerprint, Phase, Run, Search};
use crate::planner::continuous::Target;
use crate::planner::reason::rounded;
use crate::planner::spec::BackupSource;
use crate::planner::{ClusterId, Timestamp};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// The list of clusters must fit into a status.
const LISTED_MAX: usize = 8;

/// Selects one backup in a location. Unset fields match everything. It is passed to pods as JSON.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Selection {
    /// The key of the artifact. The store is searched only if neither this nor the location has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// A [`Fingerprint`] that the backup must have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expected: Option<String>,
    /// Name of the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// In hexadecimal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Backups of this EtcdCluster match too, whatever their cluster id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_uid: Option<String>,
    /// Name of a backup, or of the policy that created it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// Checksums of backups that are known to be unusable.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub except: Vec<String>,
    /// How far the archive is replayed on top of the backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<Target>,
}

impl Selection {
    /// What a recovery of the cluster with this name and uid searches for.
    pub fn of_search(search: &Search, cluster: &str, uid: &str) -> Selection {
        Selection {
            key: None,
            expected: search.expected.as_ref().map(Fingerprint::encode),
            cluster: Some(cluster.to_owned()),
            cluster_id: Some(search.cluster_id.to_string()),
            cluster_uid: Some(uid.to_owned()),
            backup: search.name.clone(),
            except: search.except.clone(),
            target: None,
        }
    }

    pub(super) fn matches(&self, manifest: &Manifest) -> bool {
        let is_own = self.cluster_uid.is_some() && self.cluster_uid == manifest.cluster_uid;
        manifest.verified.is_some()
            && self
                .expected
                .as_ref()
                .is_none_or(|expected| *expected == manifest.fingerprint().encode())
            && self.cluster.as_ref().is_none_or(|name| manifest.cluster == *name)
            && (is_own
                || self
                    .cluster_id
                    .as_ref()
                    .is_none_or(|id| ClusterId::parse(id) == ClusterId::parse(&manifest.cluster_id)))
            && self.backup.as_ref().is_none_or(|name| is_named(&manifest.backup, name))
            && !self.except.contains(&manifest.artifact_sha256)
    }
}

/// Whether a backup has this name, or was created by the policy with this name.
fn is_named(backup: &str, name: &str) -> bool {
    backup
        .strip_prefix(name)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

/// A store that may hold a backup.
#[derive(Debug)]
pub struct Candidate<'a> {
    pub store: Store,
    pub selection: Selection,
    /// The EtcdBackup that has this store as its destination.
    pub object: Option<&'a EtcdBackup>,
}

/// The stores that may hold a backup for `cluster`, the most likely one first. `objects` are all known `EtcdBackup`s;
/// `found_in` names the one in whose destination a search has found the backup.
pub fn locate<'a>(
    source: &BackupSource,
    (expected, target): (Option<&Fingerprint>, Option<Target>),
    (cluster, spec): (&str, &EtcdClusterSpec),
    objects: &[&'a EtcdBackup],
    found_in: Option<&str>,
) -> Result<Vec<Candidate<'a>>, String> {
    let restore = spec.bootstrap.as_ref().and_then(|bootstrap| bootstrap.restore.as_ref());
    let requested = restore
        .and_then(|restore| restore.target.as_ref())
        .filter(|_| expected.is_none());
    let mut selection = Selection {
        target: requested.map(convert::restore_target).transpose()?.or(target),
        expected: expected.map(Fingerprint::encode),
        cluster_id: restore
            .and_then(|restore| restore.cluster_id.clone())
            .filter(|_| expected.is_none()),
        ..Selection::default()
    };
    let BackupSource::Backup(name) = source else {
        let store = restore.and_then(|restore| restore.source.clone());
        let store = store.ok_or("spec.bootstrap.restore.source is not set")?;
        return Ok(vec![Candidate {
            store,
            selection,
            object: None,
        }]);
    };
    let named = |name: &str| {
        objects
            .iter()
            .copied()
            .find(|object| object.metadata.name.as_deref() == Some(name))
    };
    if let Some(object) = named(name)
        && let Some(stored) =
            convert::fingerprint(object).filter(|stored| expected.is_none_or(|expected| expected == stored))
    {
        (selection.key, selection.expected) = (object.artifact_key().map(str::to_owned), Some(stored.encode()));
        return Ok(vec![Candidate {
            store: object.spec.destination.clone(),
            selection,
            object: Some(object),
        }]);
    }
    // The object of a scheduled backup may be gone.
    let mut candidates: Vec<&EtcdBackup> = match found_in.and_then(named).or(named(name)) {
        Some(object) => vec![object],
        None => objects.iter().copied().filter(|object| object.is_of(cluster)).collect(),
    };
    candidates.sort_by_key(|object| !is_named(name, object.metadata.name.as_deref().unwrap_or_default()));
    if candidates.is_empty() {
        return Err(format!(
            "there is no EtcdBackup {name}: create it with the destination that holds the backup, or set bootstrap.restore.source"
        ));
    }
    selection.backup = Some(name.clone());
    // A single backup whose status is lost stays that snapshot. Only a policy stands for its latest state.
    if expected.is_none() && named(name).is_some_and(|object| object.spec.schedule.is_some()) {
        selection.target.get_or_insert(Target::Latest);
    }
    let search = |object: &'a EtcdBackup| Candidate {
        store: object.spec.destination.clone(),
        selection: Selection {
            cluster: object.spec.cluster_ref.as_ref().map(|of| of.name.clone()),
            ..selection.clone()
        },
        object: Some(object),
    };
    Ok(candidates.into_iter().map(search).collect())
}

/// The verified backups that match, oldest first. Uses only manifests, so it works when all objects are lost.
pub async fn search(location: &StoreLocation, selection: &Selection) -> Result<Vec<Manifest>, Error> {
    let mut found = fetch::list(&location.store, &location.below()).await?;
    found.retain(|manifest| selection.matches(manifest));
    Ok(found)
}

/// The key of the newest backup that matches, and the one before it.
pub(super) async fn newest(
    location: &StoreLocation,
    selection: &Selection,
) -> Result<(String, Option<Manifest>), Error> {
    let mut found = search(location, selection).await?;
    let newest = choose(&found, &location.store.uri(&location.below()), jiff::Timestamp::now())?;
    found.pop();
    Ok((newest, found.pop()))
}

/// Downloads the selected backup as a snapshot file, and describes it. A search of a whole location also replays the archive.
pub async fn download(
    location: &StoreLocation,
    selection: &Selection,
    into: &Path,
    etcdutl: &Etcdutl,
) -> Result<String, Error> {
    let expected = selection.expected.as_deref().and_then(Fingerprint::decode);
    let (key, older) = match selection.key.clone().or_else(|| location.key.clone()) {
        Some(key) => (key, None),
        None => newest(location, selection).await?,
    };
    let is_named = selection.key.is_some() || location.key.is_some();
    let is_open = !is_named && selection.backup.is_none() && expected.is_none();
    if let Some(target) = selection.target.or(is_open.then_some(Target::Latest)) {
        let accepts = |manifest: &Manifest| match is_named {
            true => {
                manifest.artifact == key
                    && expected
                        .as_ref()
                        .is_none_or(|expected| *expected == manifest.fingerprint())
            }
            false => selection.matches(manifest),
        };
        if let Some(description) = replay::restore(location, (&key, &accepts), target, into, etcdutl).await? {
            return Ok(description);
        }
    }
    let uri = location.store.uri(&key);
    match (
        fetch::fetch(location, &key, expected.as_ref(), into, etcdutl).await,
        older,
    ) {
        (Ok(None), _) => Ok(uri),
        (Ok(Some(manifest)), _) => Ok(format!(
            "{uri}, according to its manifest: backup {} of cluster {} (id {}), revision {}, taken {}",
            manifest.backup, manifest.cluster, manifest.cluster_id, manifest.revision, manifest.taken_at
        )),
        (Err(error), Some(older)) if error.defect().is_some() => Err(Error::Search(format!(
            "the newest backup cannot be restored. The next older one lacks all writes after revision {} ({}); to restore it, name {} as \
             the key or path. Cause: {error}",
            older.revision, older.taken_at, older.artifact
        ))),
        (Err(error), _) => Err(error),
    }
}

/// The key of the newest backup, if all belong to one cluster.
fn choose(found: &[Manifest], below: &str, now: jiff::Timestamp) -> Result<String, Error> {
    // The newest backup of each cluster. A recovery changes the id, but not the uid.
    let mut clusters: Vec<&Manifest> = Vec::new();
    for (index, manifest) in found.iter().enumerate().rev() {
        let is_same = |other: &Manifest| {
            other.cluster == manifest.cluster
                && match (&other.cluster_uid, &manifest.cluster_uid) {
                    (Some(a), Some(b)) => a == b,
                    _ => other.cluster_id == manifest.cluster_id,
                }
        };
        if !found[index + 1..].iter().any(is_same) {
            clusters.push(manifest);
        }
    }
    let describe = |manifest: &&Manifest| {
        let age = now.duration_since(manifest.taken_at).try_into().unwrap_or_default();
        let (keys, size) = (
            manifest.live_keys.unwrap_or(manifest.keys),
            manifest.artifact_bytes.div_ceil(1024),
        );
        format!(
            "clusterID {} ({}): newest backup {}, {} old, {keys} keys, {size} KiB",
            manifest.cluster_id,
            manifest.cluster,
            manifest.artifact,
            rounded(age)
        )
    };
    match clusters.as_slice() {
        [] => Err(Error::Search(format!(
            "no matching verified backup was found in {below}"
        ))),
        [only] => Ok(only.artifact.clone()),
        several => Err(Error::Search(format!(
            "{below} contains backups of several clusters ({}). Choose one with restore.clusterID, or name its key or path: {}",
            several.len(),
            several
                .iter()
                .take(LISTED_MAX)
                .map(describe)
                .collect::<Vec<_>>()
                .join("; ")
        ))),
    }
}

/// A backup of which only the manifest exists.
pub fn run_from_manifest(manifest: &Manifest) -> Run {
    let taken = Timestamp(u64::try_from(manifest.taken_at.as_millisecond()).unwrap_or(0));
    Run {
        name: manifest.backup.clone(),
        scheduled: taken,
        phase: Phase::Completed,
        completed: Some(taken),
        verified: manifest.verified.is_some(),
        stored: manifest.fingerprint(),
        keys: manifest.live_keys.unwrap_or(manifest.keys),
        ..Run::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(key: &str, id: &str, uid: Option<&str>, keys: u64) -> Manifest {
        serde_json::from_value(serde_json::json!({
            "format": 1, "backup": key, "cluster": "db", "clusterID": id, "clusterUID": uid, "memberID": "1", "etcdVersion": "3.7.3",
            "revision": 1, "raftTerm": 1, "keys": keys, "hash": 1, "compactRevision": -1, "snapshotBytes": 1, "snapshotSha256": "",
            "artifact": key, "artifactBytes": 2048, "artifactSha256": key, "compression": "none",
            "takenAt": "2026-01-01T00:00:00Z", "verified": "2026-01-01T00:00:00Z",
        }))
        .unwrap()
    }

    fn chosen(found: &[Manifest]) -> Result<String, String> {
        choose(found, "s3://b/", "2026-01-01T03:00:00Z".parse().unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn an_empty_namesake_does_not_hide_the_real_backups() {
        let found = [
            manifest("real", "a1", Some("u1"), 700),
            manifest("empty", "b2", Some("u2"), 0),
        ];
        let list = chosen(&found).unwrap_err();
        assert!(
            list.contains("clusterID a1 (db): newest backup real, 3 h old, 700 keys, 2 KiB"),
            "{list}"
        );
        assert!(
            list.contains("clusterID b2 (db): newest backup empty, 3 h old, 0 keys"),
            "{list}"
        );
        let selection = Selection {
            cluster_id: Some("a1".into()),
            ..Selection::default()
        };
        assert_eq!(found.map(|manifest| selection.matches(&manifest)), [true, false]);
    }

    #[test]
    fn a_cluster_stays_the_same_through_an_upgrade_and_a_recovery() {
        let found = [
            manifest("old", "a1", None, 1),
            manifest("upgraded", "a1", Some("u"), 1),
            manifest("recovered", "b2", Some("u"), 1),
        ];
        assert_eq!(chosen(&found).as_deref(), Ok("recovered"));
    }
}
