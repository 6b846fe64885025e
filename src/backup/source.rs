//! Finds the backup for a restore, by the status of its `EtcdBackup` or by the [catalog](super::catalog) of a store, and downloads it.
//!
//! Invariants:
//! 1. A backup is never chosen among those of several clusters. The user chooses from a list. An optional restore starts
//!    empty only if the store was read, and holds nothing of the cluster.
//! 2. A file with a manifest is checked against it. A file without one, such as a snapshot of `etcdctl snapshot save`,
//!    is checked by `etcdutl snapshot restore` with the hash at its end.

use super::catalog::{Catalog, Refusal, milliseconds};
use super::continuous::replay::Replay;
use super::listing::Listing;
use super::location::StoreLocation;
use super::{Error, Manifest, fetch};
use crate::api::etcd_cluster::EtcdClusterSpec;
use crate::api::parts::Store;
use crate::api::{EtcdBackup, convert};
use crate::planner::backup::{Fingerprint, Phase, Provenance, Run, Search};
use crate::planner::cause::abridge;
use crate::planner::continuous::Target;
use crate::planner::spec::BackupSource;
use crate::planner::{ClusterId, Timestamp};
use crate::system::environment::{Environment, SystemEnvironment};
use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use std::path::Path;

/// A description must fit into a termination message and an annotation.
const TEXT_BYTES_MAX: usize = 1200;

/// Selects one backup in a location. Unset fields match everything. It is passed to pods as JSON.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupFilter {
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
    /// The lineage matches too, although it has no backup of the cluster id or the UID yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lineage: Option<String>,
    /// If the location holds nothing of the cluster, the result is an empty snapshot.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
}

impl BackupFilter {
    /// What a recovery of the cluster with this name and uid searches for.
    pub fn of_search(search: &Search, cluster: &str, uid: &str) -> BackupFilter {
        BackupFilter {
            expected: search.expected.as_ref().map(Fingerprint::encode),
            cluster: Some(cluster.to_owned()),
            cluster_id: Some(search.cluster_id.to_string()),
            cluster_uid: Some(uid.to_owned()),
            backup: search.name.clone(),
            except: search.except.clone(),
            ..BackupFilter::default()
        }
    }

    /// Whether it names particular snapshots, and not a lineage.
    pub(super) fn is_pinned(&self) -> bool {
        self.key.is_some() || self.expected.is_some() || self.backup.is_some()
    }

    /// Whether a snapshot may be used, whichever cluster it belongs to.
    pub(super) fn permits(&self, manifest: &Manifest) -> bool {
        (manifest.verified.is_some() || self.key.is_some()) && !self.except.contains(&manifest.artifact_sha256)
    }

    pub(super) fn has_name_of(&self, manifest: &Manifest) -> bool {
        self.backup.as_ref().is_none_or(|name| is_named(&manifest.backup, name))
    }

    pub(super) fn matches(&self, manifest: &Manifest) -> bool {
        let is_own = self.cluster_uid.is_some() && self.cluster_uid == manifest.cluster_uid;
        self.permits(manifest)
            && self.key.as_ref().is_none_or(|key| *key == manifest.artifact)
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
            && self.has_name_of(manifest)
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
    pub selection: BackupFilter,
    /// The EtcdBackup that has this store as its destination.
    pub object: Option<&'a EtcdBackup>,
}

#[derive(Debug, thiserror::Error)]
pub enum InvalidRestore {
    #[error("{0}")]
    Target(String),
    #[error("spec.bootstrap.restore.source is not set")]
    NoSource,
    #[error(
        "there is no EtcdBackup {0}: create it with the destination that holds the backup, or set \
         bootstrap.restore.source"
    )]
    UnknownBackup(String),
}

/// The stores that may hold a backup for `cluster`, the most likely one first. `objects` are all known `EtcdBackup`s;
/// `found_in` names the one in whose destination a search has found the backup.
pub fn locate<'a>(
    source: &BackupSource,
    (expected, target): (Option<&Fingerprint>, Option<Target>),
    (cluster, spec): (&str, &EtcdClusterSpec),
    objects: &[&'a EtcdBackup],
    found_in: Option<&str>,
) -> Result<Vec<Candidate<'a>>, InvalidRestore> {
    let restore = spec.bootstrap.as_ref().and_then(|bootstrap| bootstrap.restore.as_ref());
    let requested = restore
        .and_then(|restore| restore.target.as_ref())
        .filter(|_| expected.is_none());
    let requested = requested.map(convert::restore_target).transpose();
    let mut selection = BackupFilter {
        target: requested.map_err(InvalidRestore::Target)?.or(target),
        expected: expected.map(Fingerprint::encode),
        cluster_id: restore
            .and_then(|restore| restore.cluster_id.clone())
            .filter(|_| expected.is_none()),
        ..BackupFilter::default()
    };
    // Whoever names a cluster id or a target expects data.
    selection.optional = restore.is_some_and(|restore| restore.optional) && selection == BackupFilter::default();
    let BackupSource::Backup(name) = source else {
        let store = restore.and_then(|restore| restore.source.clone());
        let store = store.ok_or(InvalidRestore::NoSource)?;
        selection.cluster = restore.filter(|restore| restore.optional).map(|_| cluster.to_owned());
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
        selection.optional = false;
        let policy = object
            .labels()
            .get(convert::SCHEDULED_BY_LABEL)
            .and_then(|name| named(name));
        return Ok(vec![reach(object, policy, selection)]);
    }
    // The object of a scheduled backup may be gone.
    let mut candidates: Vec<&EtcdBackup> = match found_in.and_then(named).or(named(name)) {
        Some(object) => vec![object],
        None => objects.iter().copied().filter(|object| object.is_of(cluster)).collect(),
    };
    candidates.sort_by_key(|object| !is_named(name, object.metadata.name.as_deref().unwrap_or_default()));
    if candidates.is_empty() {
        return Err(InvalidRestore::UnknownBackup(name.clone()));
    }
    // A single backup whose status is lost stays that snapshot. Only a policy stands for the latest state of its lineage.
    let is_policy = named(name).is_some_and(|object| object.spec.schedule.is_some());
    match is_policy {
        true => selection.target = selection.target.or(Some(Target::Latest)),
        false => (selection.backup, selection.optional) = (Some(name.clone()), false),
    }
    let search = |object: &'a EtcdBackup| {
        let cluster = object.spec.cluster_ref.as_ref().map(|of| of.name.clone());
        Candidate {
            store: match is_policy {
                true => convert::child(object, name, Timestamp(0)).spec.destination,
                false => object.spec.destination.clone(),
            },
            selection: BackupFilter {
                cluster: cluster.or(is_policy.then(|| name.clone())),
                ..selection.clone()
            },
            object: Some(object),
        }
    };
    Ok(candidates.into_iter().map(search).collect())
}

/// How to reach a completed backup. Its policy has the current credentials, and the address and the key of the archive.
fn reach<'a>(backup: &'a EtcdBackup, policy: Option<&'a EtcdBackup>, mut selection: BackupFilter) -> Candidate<'a> {
    let mut store = convert::effective_backup(backup, policy).spec.destination;
    let mut object = backup;
    if let Some(policy) = policy.filter(|_| selection.target.is_some()) {
        let mut current = convert::child(policy, "", Timestamp(0)).spec.destination;
        let (archive, run) = (convert::continuous(policy), convert::run(backup));
        // The recorder has found the backup in its destination, which may be a copy.
        if archive
            .zip(run)
            .is_some_and(|(archive, run)| archive.end_from(&run).is_some())
        {
            selection.key.take_if(|_| !current.is_same_place(&store));
            current.encryption_secret_ref = current.encryption_secret_ref.or(store.encryption_secret_ref);
            (store, object) = (current, policy);
        } else if current.is_same_place(&store) {
            store.encryption_secret_ref = store.encryption_secret_ref.or(current.encryption_secret_ref);
        }
    }
    Candidate {
        store,
        selection,
        object: Some(object),
    }
}

/// The verified backups that match, oldest first. Uses only manifests, so it works when all objects are lost.
pub async fn search(location: &StoreLocation, selection: &BackupFilter) -> Result<Vec<Manifest>, Error> {
    let manifests = Listing::read(location, None).await?.contents.manifests.into_values();
    let mut found: Vec<Manifest> = manifests.filter(|manifest| selection.matches(manifest)).collect();
    found.sort_by_key(|manifest| manifest.taken_at);
    Ok(found)
}

/// What a downloaded snapshot holds.
#[derive(Debug, Default)]
pub struct Fetched {
    pub provenance: Provenance,
    /// The highest revision that the store has of the lineage.
    pub highest_revision: Option<i64>,
    /// The restore is optional, and there was nothing to restore.
    pub is_empty: bool,
    /// The revision of the last record, if the file has been verified completely.
    pub verified_revision: Option<i64>,
}

impl Fetched {
    /// Data of which no catalog knows.
    pub fn described(source: String) -> Fetched {
        let provenance = Provenance {
            source: abridge(&source, TEXT_BYTES_MAX),
            ..Provenance::default()
        };
        Fetched {
            provenance,
            ..Fetched::default()
        }
    }

    fn verified(source: String, last_record: i64) -> Fetched {
        Fetched {
            verified_revision: Some(last_record),
            ..Fetched::described(source)
        }
    }

    fn placed(mut self, catalog: &Catalog<'_>, cluster_id: u64, revision: i64) -> Fetched {
        self.highest_revision = Some(catalog.highest_revision());
        self.provenance = Provenance {
            lineage: Some(catalog.lineage.id()),
            cluster_id: Some(ClusterId(cluster_id).to_string()),
            revision,
            warning: catalog.newer_than(cluster_id, revision),
            ..self.provenance
        };
        self
    }
}

impl std::fmt::Display for Fetched {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.provenance.source)?;
        self.provenance
            .warning
            .iter()
            .try_for_each(|warning| write!(f, "; warning: {warning}"))
    }
}

/// Downloads the selected state as a snapshot file.
pub async fn download(location: &StoreLocation, selection: &BackupFilter, into: &Path) -> Result<Fetched, Error> {
    let mut selection = selection.clone();
    selection.key = selection.key.or_else(|| location.key.clone());
    let expected = selection.expected.as_deref().and_then(Fingerprint::decode);
    if let (Some(key), None, false) = (&selection.key, selection.target, selection.optional) {
        return download_snapshot(location, (key, expected.as_ref()), None, into).await;
    }
    let listing = Listing::read(location, selection.key.as_deref()).await?;
    let contents = &listing.contents;
    if selection.optional {
        // A location that is the directory of one cluster means that cluster, whatever its name.
        let is_directly_below = |key: &String| {
            key.strip_prefix(&location.below())
                .is_some_and(|name| !name.contains('/'))
        };
        selection
            .cluster
            .take_if(|_| selection.key.is_some() || contents.manifests.keys().any(is_directly_below));
        let exists = match &selection.key {
            Some(key) => contents.keys.contains(key),
            None => contents.holds_anything(selection.cluster.as_deref()),
        };
        if !exists {
            return write_empty(into, location).await;
        }
    }
    let is_exact = matches!(selection.target, Some(Target::Revision(_) | Target::Time(_)));
    let is_stored = contents.manifests.values().any(|manifest| selection.matches(manifest));
    // A file without a manifest has no archive.
    let is_whole = match selection.target {
        Some(Target::Latest | Target::AtLeast(0)) => !is_stored,
        target => target.is_none(),
    };
    if let Some(key) = selection.key.as_ref().filter(|_| is_whole) {
        return download_snapshot(location, (key, expected.as_ref()), Some(listing), into).await;
    }
    // Any snapshot of that cluster id leads to the same state.
    if let Some(id) = expected
        .as_ref()
        .and_then(|expected| expected.cluster_id)
        .filter(|_| is_exact && !is_stored)
    {
        selection = BackupFilter {
            cluster: selection.cluster,
            cluster_id: Some(id.to_string()),
            target: selection.target,
            ..BackupFilter::default()
        };
    }
    let (target, is_pinned) = (selection.target, selection.is_pinned());
    let mut replay = Replay::new(listing, selection);
    let needs_archive = !matches!(target, None | Some(Target::Latest | Target::AtLeast(0)));
    if !needs_archive && (replay.catalog()?.timelines.is_empty() || (is_pinned && target.is_none())) {
        let key = match is_pinned {
            true => {
                replay
                    .catalog()?
                    .bases
                    .pop()
                    .ok_or_else(|| replay.listing.refuse(Refusal::NoUsableBackup))?
                    .name
            }
            false => replay.resolve(target.unwrap_or(Target::Latest)).await?.base.name,
        };
        let older = replay
            .catalog()?
            .bases
            .into_iter()
            .take_while(|base| base.name != key)
            .last();
        let fetched = download_snapshot(location, (&key, expected.as_ref()), Some(replay.listing), into).await;
        return fetched.map_err(|error| match older.filter(|_| error.defect().is_some()) {
            Some(older) => Error::Search(format!(
                "the newest backup cannot be restored. The next older one lacks all writes after revision {} ({}); to restore it, name {} as \
                 the key or path. Cause: {error}",
                older.revision,
                Timestamp(older.taken).exact(),
                older.name
            )),
            None => error,
        });
    }
    let (point, last_record) = replay.restore(target.unwrap_or(Target::Latest), into).await?;
    let source = format!("revision {} from {}", point.revision, replay.describe(&point));
    Ok(Fetched::verified(source, last_record).placed(&replay.catalog()?, point.base.cluster_id, point.revision))
}

/// Downloads one snapshot. That needs no permission to list the store.
async fn download_snapshot(
    location: &StoreLocation,
    (key, expected): (&str, Option<&Fingerprint>),
    listing: Option<Listing>,
    into: &Path,
) -> Result<Fetched, Error> {
    let uri = location.store.uri(key);
    let Some(manifest) = fetch::fetch(location, key, expected, into).await? else {
        return Ok(Fetched::described(uri));
    };
    if manifest.verified.is_none() && !manifest.disputed_by.is_empty() {
        tracing::warn!("{uri} may contain damaged data: the members disagreed when it was taken");
    }
    // Only a manifest connects a file to a lineage, so the surroundings of other files are not listed.
    let listing = match listing {
        None => Listing::read(location, Some(key)).await.ok(),
        known => known,
    };
    let mut contents = listing.map(|listing| listing.contents).unwrap_or_default();
    let unreadable = contents.unreadable.keys().next_back();
    let unreadable = unreadable.map(|key| format!("; the manifest of {key} cannot be read"));
    let source = format!(
        "{uri}, according to its manifest: backup {} of cluster {} (id {}), revision {}, taken {:.0}{}",
        manifest.backup,
        manifest.cluster,
        manifest.cluster_id,
        manifest.revision,
        manifest.taken_at,
        unreadable.unwrap_or_default()
    );
    let fetched = Fetched::verified(source, manifest.revision);
    let id = ClusterId::parse(&manifest.cluster_id).map_or(0, |id| id.0);
    let revision = manifest.current_revision();
    contents.manifests.insert(key.to_owned(), manifest);
    let selection = BackupFilter {
        key: Some(key.to_owned()),
        ..BackupFilter::default()
    };
    Ok(
        match Catalog::select(&contents, &selection, SystemEnvironment.timestamp()) {
            Ok(catalog) => fetched.placed(&catalog, id, revision),
            Err(_) => fetched,
        },
    )
}

async fn write_empty(into: &Path, location: &StoreLocation) -> Result<Fetched, Error> {
    tokio::fs::remove_file(into).await.ok();
    archive::database::write_empty(into).map_err(|error| Error::Tool(format!("writing an empty snapshot: {error}")))?;
    let uri = location.store.uri(&location.below());
    Ok(Fetched {
        is_empty: true,
        ..Fetched::described(format!("no backup of this cluster in {uri}, so it starts empty"))
    })
}

/// A backup of which only the manifest exists.
pub fn run_from_manifest(manifest: &Manifest) -> Run {
    let taken = Timestamp(milliseconds(manifest.taken_at));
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
    use crate::backup::catalog::{Contents, Resolution};

    /// Snapshots of the cluster `db`, taken one minute apart. Each has its key, cluster id, UID and number of keys.
    fn store(snapshots: &[(&str, &str, Option<&str>, u64)]) -> Contents {
        let mut contents = Contents::default();
        for (minute, (key, id, uid, keys)) in snapshots.iter().enumerate() {
            let manifest = serde_json::json!({
                "format": 1, "backup": key, "cluster": "db", "clusterID": id, "clusterUID": uid, "memberID": "1", "etcdVersion": "3.7.3",
                "revision": 1, "raftTerm": 1, "keys": keys, "hash": 1, "compactRevision": -1, "snapshotBytes": 1, "snapshotSha256": "",
                "artifact": key, "artifactBytes": 2048, "artifactSha256": key, "compression": "none",
                "takenAt": format!("2026-01-01T00:{minute:02}:00Z"), "verified": "2026-01-01T01:00:00Z",
            });
            contents.keys.insert((*key).to_owned());
            contents
                .manifests
                .insert((*key).to_owned(), serde_json::from_value(manifest).unwrap());
        }
        contents
    }

    /// The key of the snapshot with the latest state.
    fn latest(contents: &Contents, cluster_id: Option<&str>) -> Result<String, Refusal> {
        let now = Timestamp(milliseconds("2026-01-01T03:01:00Z".parse().unwrap()));
        let selection = BackupFilter {
            cluster_id: cluster_id.map(str::to_owned),
            ..BackupFilter::default()
        };
        match Catalog::select(contents, &selection, now)?.resolve(Target::Latest, now) {
            Resolution::Point(point) => Ok(point.base.name),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn empty_cluster_with_same_name_does_not_shadow_backups() {
        let contents = store(&[("real", "a1", Some("u1"), 700), ("empty", "b2", Some("u2"), 0)]);
        let list = latest(&contents, None).unwrap_err().to_string();
        for choice in [
            "clusterID a1 (db): newest backup real, 3 h old, 700 keys, 2 KiB",
            "clusterID b2 (db): newest backup empty, 3 h old, 0 keys",
        ] {
            assert!(list.contains(choice), "{list}");
        }
        assert_eq!(latest(&contents, Some("a1")).unwrap(), "real");
    }

    #[test]
    fn a_cluster_stays_the_same_through_an_upgrade_and_a_recovery() {
        let contents = store(&[
            ("old", "a1", None, 1),
            ("upgraded", "a1", Some("u"), 1),
            ("recovered", "b2", Some("u"), 1),
        ]);
        for cluster_id in [None, Some("a1"), Some("b2")] {
            assert_eq!(latest(&contents, cluster_id).unwrap(), "recovered");
        }
    }

    #[test]
    fn a_restore_is_optional_only_if_it_names_no_particular_data() {
        let object = |name, fields: &str| {
            let spec = format!("{{clusterRef: {{name: db}}, destination: {{directory: {{path: b}}}}, {fields}}}");
            EtcdBackup::new(name, serde_yaml::from_str(&spec).unwrap())
        };
        let (policy, single) = (object("policy", "schedule: '0 3 * * *'"), object("single", ""));
        for (name, fields, expected) in [
            ("policy", "optional: true", true),
            ("policy", "", false),
            ("policy", "optional: true, clusterID: a1", false),
            ("policy", "optional: true, target: {revision: 7}", false),
            ("single", "optional: true", false),
        ] {
            let spec = format!("bootstrap: {{restore: {{backupRef: {{name: {name}}}, {fields}}}}}");
            let spec: EtcdClusterSpec = serde_yaml::from_str(&spec).unwrap();
            let source = BackupSource::Backup(name.to_owned());
            let found = locate(&source, (None, None), ("db", &spec), &[&policy, &single], None).unwrap();
            assert_eq!(found[0].selection.optional, expected, "{name}: {fields}");
        }
    }
}
