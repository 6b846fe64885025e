//! Finds the backups that no policy expires: those from before a rebuild, and those of a policy that was renamed.
//!
//! Invariants:
//! 1. A backup is named only if a schedule has taken it, it belongs to the cluster's past, and the retention of the
//!    current policies would have deleted it.
//! 2. Objects are named one by one. Earlier and current backups share their directory, their prefix and their label.

use crate::api::summary::BackupView;
use crate::api::{EtcdBackup, convert};
use crate::backup::artifact::manifest::SUFFIX;
use crate::backup::catalog::LineageSnapshot;
use crate::backup::recovery::query::{Query, Response};
use crate::cli::backend::{Backend, KnownCluster};
use crate::planner::Timestamp;
use crate::planner::backup::{self, Fingerprint, Lineage, Phase, Policy, Run};
use crate::system::environment::{Environment, SystemEnvironment};
use anyhow::{Context, bail, ensure};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Unexpired {
    pub uri: String,
    #[serde(rename = "manifestURI")]
    pub manifest_uri: String,
    /// The name of its EtcdBackup, if that still exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etcd_backup: Option<String>,
    pub size_bytes: u64,
}

fn policy_names(objects: &[EtcdBackup]) -> BTreeSet<&str> {
    let policies = objects.iter().filter(|object| object.spec.schedule.is_some());
    policies.map(BackupView::backup_name).collect()
}

/// Whether reading the stores is worth a pod.
pub fn may_exist(cluster: &KnownCluster, objects: &[EtcdBackup]) -> bool {
    let policies = policy_names(objects);
    let has_orphans = (objects.iter().filter_map(BackupView::policy_name)).any(|name| !policies.contains(name));
    let is_verified =
        |run: Run| run.verified && run.stored.cluster_id.map(|id| id.to_string()) == cluster.status.cluster_id;
    let has_own = objects.iter().filter_map(convert::run).any(is_verified);
    !policies.is_empty() && has_own && (cluster.status.restored.is_some() || has_orphans)
}

/// Reads each store that a policy writes to, for at most `timeout`.
pub async fn find(
    backend: &dyn Backend,
    cluster: &KnownCluster,
    objects: &[EtcdBackup],
    timeout: Option<Duration>,
) -> anyhow::Result<Vec<Unexpired>> {
    let identity = backend.identity(cluster)?.context("the cluster has not started yet")?;
    let lineage = Lineage {
        cluster_id: Some(identity.cluster_id),
        since: backend.creation(cluster)?.map(|creation| creation.time),
    };
    let query = Query::Lineage {
        cluster: cluster.name.clone(),
        identity,
    };

    // Policies with different encryption keys can share a place, and all of their retentions count there.
    let now = SystemEnvironment.timestamp();
    let mut places: BTreeMap<String, (&EtcdBackup, Vec<Policy>)> = BTreeMap::new();
    for (object, policy) in objects
        .iter()
        .filter_map(|object| Some((object, convert::policy(object, now)?)))
    {
        let place = places.entry(object.spec.destination.place());
        place.or_insert((object, Vec::new())).1.push(policy);
    }

    let (mut found, mut has_snapshots) = (Vec::new(), false);
    for (object, policies) in places.into_values() {
        let mut reader = backend.store(cluster, object, None)?;
        let out = tempfile::tempfile()?;
        let response = tokio::time::timeout(timeout.unwrap_or(Duration::MAX), reader.query(&query, &out)).await;
        reader.close().await;
        let context = || format!("reading the store of EtcdBackup {}", object.backup_name());
        let Response::Lineage(snapshots) = response.with_context(context)?.with_context(context)? else {
            bail!("{}: its reader did not list it", context());
        };
        has_snapshots |= !snapshots.is_empty();
        let is_here = |other: &&EtcdBackup| other.spec.destination.is_same_place(&object.spec.destination);
        let here = Vec::from_iter(objects.iter().filter(is_here));
        found.extend(select(
            &snapshots,
            &policies,
            &here,
            &policy_names(objects),
            lineage,
            now,
        ));
    }
    ensure!(
        has_snapshots,
        "no backup is named while the cluster has no verified one of its own in a policy's store, or while the cluster \
         that it was restored from still writes there"
    );
    Ok(found)
}

/// `policies` and `objects` are those of the place that has the snapshots. `existing` names the policies of all places.
fn select(
    snapshots: &[LineageSnapshot],
    policies: &[Policy],
    objects: &[&EtcdBackup],
    existing: &BTreeSet<&str>,
    lineage: Lineage,
    now: Timestamp,
) -> Vec<Unexpired> {
    let by_key: BTreeMap<&str, &EtcdBackup> = (objects
        .iter()
        .filter_map(|object| Some((object.artifact_key()?, *object))))
    .collect();
    let labels = objects.iter().filter_map(|object| object.policy_name());
    let names = BTreeSet::from_iter(labels.chain(existing.iter().copied()));
    // Without its object, only the name of a tick shows that a schedule has taken a backup. `quorate backup` also starts
    // a name with that of the policy, but adds the seconds.
    let policy_of = |snapshot: &LineageSnapshot| match by_key.get(snapshot.key.as_str()) {
        Some(object) => object.policy_name(),
        None => names.iter().copied().find(|name| {
            backup::is_created_by(&snapshot.backup, name)
                && snapshot.backup.len() == backup::child_name(name, now).len()
        }),
    };
    let scheduled = Vec::from_iter(snapshots.iter().filter_map(|one| Some((one, policy_of(one)?))));

    // The backups of a policy that no longer exists may be those of any current one, so each must let them go.
    let applies = |policy: &Policy, name: &str| policy.name == name || !existing.contains(name);
    let expired_by = |policy: &Policy| {
        let candidates = scheduled.iter().filter(|(_, name)| applies(policy, name));
        let run = |(snapshot, _): &(&LineageSnapshot, &str)| {
            // An unusable backup must not displace a good one.
            let known = by_key
                .get(snapshot.key.as_str())
                .and_then(|object| convert::run(object));
            Run {
                name: snapshot.key.clone(),
                policy: Some(policy.name.clone()),
                scheduled: snapshot.taken,
                phase: known.map_or(Phase::Completed, |known| known.phase),
                completed: Some(snapshot.taken),
                verified: snapshot.is_verified,
                stored: Fingerprint {
                    revision: snapshot.revision,
                    ..Fingerprint::default()
                },
                keys: snapshot.keys,
                ..Run::default()
            }
        };
        BTreeSet::from_iter(backup::plan(policy, &Vec::from_iter(candidates.map(run)), None, now).prune)
    };
    let expired = Vec::from_iter(policies.iter().map(|policy| (policy, expired_by(policy))));

    let mut found = Vec::new();
    for (snapshot, name) in scheduled {
        let mut verdicts = expired.iter().filter(|(policy, _)| applies(policy, name)).peekable();
        let is_beyond = verdicts.peek().is_some() && verdicts.all(|(_, keys)| keys.contains(&snapshot.key));
        let object = by_key.get(snapshot.key.as_str());
        let expires_anyway = object
            .is_some_and(|object| convert::run(object).is_none_or(|run| existing.contains(name) && lineage.owns(&run)));
        if is_beyond && !expires_anyway {
            found.push(Unexpired {
                uri: snapshot.uri.clone(),
                manifest_uri: format!("{}{SUFFIX}", snapshot.uri),
                etcd_backup: object.map(|object| object.backup_name().to_owned()),
                size_bytes: snapshot.bytes,
            });
        }
    }
    found
}

/// One name in each line. The manifest precedes its snapshot, so that an interrupted deletion leaves no broken backup.
pub fn text(found: &[Unexpired]) -> String {
    let objects = found.iter().filter_map(|backup| backup.etcd_backup.as_ref());
    let stored = found.iter().flat_map(|backup| [&backup.manifest_uri, &backup.uri]);
    let lines = objects.map(|name| format!("etcdbackup/{name}")).chain(stored.cloned());
    // Names come from the store, and must not control the terminal.
    String::from_iter(lines.map(|line| line.replace(user_text::is_control, "?") + "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planner::ClusterId;

    const HOUR: u64 = 3_600_000;
    const NOW: Timestamp = Timestamp(100 * HOUR);

    fn policy(name: &str, fields: &str) -> EtcdBackup {
        let spec = format!("{{clusterRef: {{name: db}}, schedule: '@hourly', destination: {{}}, {fields}}}");
        let mut object = EtcdBackup::new(name, serde_yaml::from_str(&spec).unwrap());
        object.metadata.creation_timestamp = serde_yaml::from_str("1970-01-01T00:00:00Z").unwrap();
        object
    }

    /// The cluster was rebuilt at the hour 90.
    fn snapshot(name: &str, hour: u64) -> LineageSnapshot {
        LineageSnapshot {
            key: hour.to_string(),
            uri: hour.to_string(),
            backup: name.replace('*', &backup::child_name("", Timestamp(hour * HOUR))),
            cluster_id: ClusterId(if hour < 90 { 1 } else { 2 }),
            revision: hour.cast_signed(),
            taken: Timestamp(hour * HOUR),
            bytes: 1,
            keys: 1,
            is_verified: true,
        }
    }

    fn object_of(policy: &EtcdBackup, snapshot: &LineageSnapshot) -> EtcdBackup {
        let mut object = convert::child(policy, &snapshot.backup, snapshot.taken);
        let status = serde_json::json!({
            "phase": "Completed", "completedAt": crate::api::schedule::rfc3339(snapshot.taken),
            "artifact": {
                "uri": "", "sizeBytes": 1, "checksum": "", "revision": 1, "clusterID": snapshot.cluster_id,
                "store": {"key": snapshot.key},
            },
        });
        object.status = serde_json::from_value(status).unwrap();
        object
    }

    fn hours(snapshots: &[LineageSnapshot], objects: &[EtcdBackup]) -> Vec<String> {
        let policies = Vec::from_iter(objects.iter().filter_map(|object| convert::policy(object, NOW)));
        let lineage = Lineage {
            cluster_id: Some(ClusterId(2)),
            since: Some(Timestamp(90 * HOUR)),
        };
        let here = Vec::from_iter(objects);
        let found = select(snapshots, &policies, &here, &policy_names(objects), lineage, NOW);
        found.into_iter().map(|backup| backup.uri).collect()
    }

    #[test]
    fn after_a_rebuild_only_scheduled_backups_beyond_the_retention_are_named() {
        let stored = [
            ("p*", 1),
            ("p*00", 2),
            ("mine", 3),
            ("q*", 4),
            ("p*", 5),
            ("p*", 80),
            ("p*", 91),
            ("p*", 99),
        ];
        let snapshots = stored.map(|(name, hour)| snapshot(name, hour));
        let with = |fields: &str| {
            let policy = policy("p", fields);
            let known = [4, 6, 7].map(|index| object_of(&policy, &snapshots[index]));
            hours(&snapshots, &[&known[..], &[policy]].concat())
        };
        assert_eq!(with("retention: {maxAge: 24h}"), ["1", "5"]);
        assert_eq!(
            with("retention: {keepLast: 1}"),
            ["1", "5", "80"],
            "the policy deletes 91"
        );
        assert_eq!(with("retention: {maxAge: 24h, minKeep: 4}"), ["1"]);
        assert!(with("retention: {maxAge: 24h}, suspend: true").is_empty());
    }

    #[test]
    fn backups_of_a_renamed_policy_must_be_beyond_every_retention() {
        let snapshots =
            [("old*", 91), ("old*", 95), ("short*", 98), ("long*", 99)].map(|(name, hour)| snapshot(name, hour));
        let mut objects = Vec::from_iter(snapshots[..2].iter().map(|one| object_of(&policy("old", ""), one)));
        objects.push(policy("short", "retention: {maxAge: 3h}"));
        assert_eq!(hours(&snapshots, &objects), ["91", "95"]);
        objects.push(policy("long", "retention: {maxAge: 6h}"));
        assert_eq!(hours(&snapshots, &objects), ["91"]);
    }
}
