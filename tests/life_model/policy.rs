//! A policy and its backups as real API objects. The real planner decides which backups are taken and pruned.

use super::archiver::Archiver;
use super::model::Commit;
use super::store::{Body, Cloud};
use quorate::api::etcd_backup::{Artifact, BackupPhase, EtcdBackupStatus, VerificationResult};
use quorate::api::parts::Store;
use quorate::api::schedule::rfc3339;
use quorate::api::{EtcdBackup, convert};
use quorate::backup::artifact::manifest::{Encryption, SCHEME, SUFFIX};
use quorate::backup::{Compression, Manifest};
use quorate::planner::backup::{Parent, Run};
use quorate::planner::{ClusterId, Timestamp};
use serde_json::json;

pub const CLUSTER: &str = "db";
pub const HOUR: u64 = 3_600_000;

pub struct Policy {
    pub name: &'static str,
    pub object: EtcdBackup,
    /// In milliseconds.
    pub max_age: u64,
    pub backups: Vec<EtcdBackup>,
    /// Pruned backups whose objects have not been deleted yet.
    pruned: Vec<EtcdBackup>,
    pub archiver: Option<Archiver>,
}

impl Policy {
    /// `keepLast` is too small for `maxAge`, so the archive depends on the snapshots that the planner protects.
    pub fn new(
        name: &'static str,
        (schedule, hours): (&str, u64),
        continuous: bool,
        store: &Store,
        now: u64,
    ) -> Policy {
        let object = json!({
            "apiVersion": "quorate.dev/v1alpha1",
            "kind": "EtcdBackup",
            "metadata": {"name": name, "creationTimestamp": rfc3339(Timestamp(now))},
            "spec": {
                "clusterRef": {"name": CLUSTER},
                "schedule": schedule,
                "immediate": !continuous,
                "continuous": continuous.then(|| json!({})),
                "retention": {"keepLast": 1, "maxAge": format!("{hours}h")},
                "destination": store,
            },
        });
        Policy {
            name,
            object: serde_json::from_value(object).unwrap(),
            max_age: hours * HOUR,
            backups: Vec::new(),
            pruned: Vec::new(),
            archiver: continuous.then(|| Archiver::new(format!("{CLUSTER}/{name}{}/", archive::timeline::SUFFIX))),
        }
    }

    /// The same manifest, applied again.
    pub fn recreated(&self, now: u64) -> Policy {
        let spec = &self.object.spec;
        let schedule = (spec.schedule.as_deref().unwrap(), self.max_age / HOUR);
        Policy::new(self.name, schedule, self.archiver.is_some(), &spec.destination, now)
    }

    pub fn runs(&self) -> Vec<Run> {
        self.backups.iter().filter_map(convert::run).collect()
    }

    /// Marks the backups that cannot be read, as their daily check does.
    pub fn check_backups(&mut self, cloud: &Cloud) {
        for backup in &mut self.backups {
            let (bucket, key) = (
                &backup.spec.destination.s3.as_ref().unwrap().bucket,
                backup.artifact_key().unwrap(),
            );
            let objects = &cloud.buckets[bucket].objects;
            let is_lost = |key: &str| {
                objects
                    .get(key)
                    .is_none_or(|object| object.is_damaged || object.is_hidden)
            };
            if is_lost(key) || is_lost(&format!("{key}{SUFFIX}")) {
                let status = backup.status.as_mut().unwrap();
                (status.phase, status.message) = (Some(BackupPhase::Unusable), Some("it is damaged".to_owned()));
            }
        }
    }

    /// Deletes these backups, and those that could not be deleted before.
    pub fn prune(&mut self, cloud: &mut Cloud, is_pruned: impl Fn(&String) -> bool) {
        let named = |backup: &mut EtcdBackup| is_pruned(backup.metadata.name.as_ref().unwrap());
        self.pruned.extend(self.backups.extract_if(.., named));
        self.pruned.retain(|backup| {
            let Some(access) = cloud.open(&convert::effective_backup(backup, Some(&self.object)).spec.destination)
            else {
                return true;
            };
            let key = backup.artifact_key().unwrap();
            cloud.delete(&access, &format!("{key}{SUFFIX}"));
            cloud.delete(&access, key);
            false
        });
    }

    /// Stores a snapshot with the settings of `backup`. During an outage, nothing happens.
    pub fn take(
        &mut self,
        mut backup: EtcdBackup,
        cloud: &mut Cloud,
        (state, uid, parent): (&Commit, &str, Option<&Parent>),
        (now, job_time): (u64, u64),
    ) {
        let Some(access) = cloud.open(&backup.spec.destination) else {
            return;
        };
        let name = backup.metadata.name.clone().unwrap();
        if self
            .backups
            .iter()
            .any(|known| known.metadata.name == backup.metadata.name)
        {
            return;
        }
        backup.metadata.creation_timestamp = serde_json::from_value(json!(rfc3339(Timestamp(now)))).unwrap();
        let key = format!("{CLUSTER}/{name}-{now:x}.db.zst");
        let mut manifest = manifest(&name, &key, state.position, job_time);
        manifest.cluster_uid = Some(uid.to_owned());
        manifest.parent = parent.map(Parent::encode);
        manifest.encryption = access.key_ids.first().map(|id| Encryption {
            scheme: SCHEME.to_owned(),
            key_id: id.clone(),
        });
        let entries = access
            .key_ids
            .first()
            .map(|id| ("encryptionKeyID", id))
            .into_iter()
            .chain([("key", &key)]);
        backup.status = Some(EtcdBackupStatus {
            phase: Some(BackupPhase::Completed),
            completed_at: Some(rfc3339(Timestamp(job_time))),
            artifact: Some(Artifact {
                checksum: manifest.artifact_sha256.clone(),
                revision: manifest.revision,
                cluster_id: manifest.cluster_id.to_string(),
                keys: state.data.len() as i64,
                store: entries.map(|(name, value)| (name.to_owned(), value.clone())).collect(),
                ..Artifact::default()
            }),
            verified: Some(VerificationResult::default()),
            ..EtcdBackupStatus::default()
        });
        cloud.put(
            &access,
            key.clone(),
            Body::Snapshot(state.data.clone()),
            (state.position, now),
        );
        cloud.put(
            &access,
            key + SUFFIX,
            Body::Manifest(manifest.into()),
            (state.position, now),
        );
        self.backups.push(backup);
    }
}

/// The manifest of a verified snapshot that was complete at `now`.
pub fn manifest(backup: &str, key: &str, (cluster_id, revision): (u64, i64), now: u64) -> Manifest {
    let time = |time: u64| jiff::Timestamp::from_millisecond(time as i64).unwrap();
    Manifest {
        format: 1,
        backup: backup.to_owned(),
        cluster: CLUSTER.to_owned(),
        cluster_id: ClusterId(cluster_id),
        namespace: None,
        cluster_uid: None,
        site: None,
        backup_uid: None,
        parent: None,
        member_id: "1".to_owned(),
        etcd_version: "3.6.0".to_owned(),
        revision,
        raft_term: 1,
        raft_index: None,
        keys: 1,
        live_keys: None,
        hash: 0,
        compact_revision: -1,
        snapshot_bytes: 1,
        snapshot_sha256: String::new(),
        artifact: key.to_owned(),
        artifact_bytes: 1,
        artifact_sha256: format!("{now:x}"),
        compression: Compression::Zstd,
        encryption: None,
        started_at: Some(time(now - 500)),
        taken_at: time(now),
        confirmed_by: Vec::new(),
        disputed_by: Vec::new(),
        verified: Some(time(now)),
        settings: None,
    }
}
