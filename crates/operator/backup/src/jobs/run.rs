//! The jobs of an `EtcdBackup`. A pod or a task runs one attempt; `reconciler::backups` decides when.
//!
//! Invariants:
//! - A failure names the field and the remedy, and whether a retry may help.
//! - The snapshot is taken from the member that `spec.source` prefers, or from the next one if that member fails.

use super::{recheck, store_probe};
use crate::catalog;
use crate::objects::listing::Listing;
use crate::storage::store;
use api::etcd_backup::BackupPhase;
use api::status::ConditionReason;
use api::status::ConditionStatus;
use api::status::ConditionType;
use quorate_adapters::system::clock::scaled_to_size;
use quorate_adapters::system::environment::{Environment, SystemEnvironment};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;

use crate::artifact::manifest::SUFFIX;
pub use crate::snapshot::source::SourceCluster;
use crate::snapshot::take::BackupJob;
use crate::snapshot::trial_restore;
use crate::snapshot::witnesses::Voter;
use crate::storage::location::{KEY_FIELD, StoreLocation};
use crate::{Compression, Error, Etcdutl, Manifest, Verification};
use api::EtcdBackup;
use api::convert;
use api::etcd_backup::{self as spec, Artifact, EtcdBackupStatus, VerificationResult};
use api::status::Condition;
use planner::backup::Fingerprint;
use planner::resources::short_hash;

/// The local tools and spool directory.
#[derive(Debug, Clone)]
pub struct BackupTools {
    pub spool: PathBuf,
    pub etcdutl: Etcdutl,
    /// Opens restored snapshots for verification.
    pub server: trial_restore::Server,
}

/// The result of one attempt.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Outcome {
    /// The new status of the `EtcdBackup`.
    pub status: EtcdBackupStatus,
    /// Whether a retry may succeed without manual action.
    #[serde(default, rename = "mayPass")]
    pub retryable: bool,
    /// A Secret lacks an entry. Attempts are not limited then, because the entry may be added later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waits_for_secret: bool,
    /// The job could not connect to any member.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reached_no_member: bool,
    /// The stored backup cannot be deleted yet, but perhaps after this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locked_until: Option<jiff::Timestamp>,
    /// Why the stored backup cannot be restored, see [`Error::defect`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub defect: Option<String>,
    /// See [`Batch::results`](super::batch::Batch::results).
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub results: String,
}

impl Outcome {
    pub fn failure(error: &str, retryable: bool) -> Outcome {
        let status = EtcdBackupStatus {
            phase: Some(BackupPhase::Failed),
            message: Some(error.to_owned()),
            ..EtcdBackupStatus::default()
        };
        Outcome {
            status,
            retryable,
            ..Outcome::default()
        }
    }

    /// Why the attempt failed, if it did.
    pub fn error(&self) -> Option<&str> {
        let failed = self.status.phase == Some(BackupPhase::Failed);
        failed.then(|| self.status.message.as_deref().unwrap_or_default())
    }

    pub(super) fn timeout(limit: Duration) -> Outcome {
        Outcome::failure(&format!("the store did not respond within {}s", limit.as_secs()), true)
    }

    pub(super) fn not_opened(error: &store::Error) -> Outcome {
        Outcome {
            waits_for_secret: matches!(error, store::Error::Secret { .. }),
            defect: matches!(error, store::Error::Secret { field: KEY_FIELD, .. })
                .then(|| ConditionReason::KeyMissing.to_string()),
            ..Outcome::failure(&format!("spec.{error}"), error.retryable())
        }
    }
}

impl From<Error> for Outcome {
    fn from(error: Error) -> Outcome {
        Outcome {
            locked_until: error.locked_until(),
            defect: error.defect().map(str::to_owned),
            ..Outcome::failure(&error.to_string(), error.retryable())
        }
    }
}

/// Time limit for the deletion of a stored backup, and at least that for its check.
pub(super) const STORE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time limit for the listings that delay the completion of a backup.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) async fn in_time(limit: Duration, work: impl Future<Output = Result<(), Error>>) -> Outcome {
    match tokio::time::timeout(limit, work).await {
        Ok(result) => result.err().map(Outcome::from).unwrap_or_default(),
        Err(_) => Outcome::timeout(limit),
    }
}

/// Checks that the stored backup can still be restored.
pub async fn check(object: &EtcdBackup, location: Result<StoreLocation, store::Error>) -> Outcome {
    let (Some(artifact), Some(key), Some(expected)) =
        (object.artifact(), object.artifact_key(), convert::fingerprint(object))
    else {
        return Outcome::failure("the status does not contain the location of the backup", false);
    };
    let key_id = object.artifact_entry(spec::KEY_ID);
    let reads_all = recheck::must_read_all(object, SystemEnvironment.timestamp());
    // Reading all of it may take as long as the backup did.
    let limit = if reads_all {
        object.spec.timeout.get().ok()
    } else {
        None
    };
    let limit = scaled_to_size(limit.unwrap_or_default(), artifact.size_bytes.unsigned_abs()).max(STORE_TIMEOUT);
    let location = match location {
        Ok(location) => location,
        Err(error) => return Outcome::not_opened(&error),
    };
    check_key(&location, key, &expected, key_id, reads_all, limit).await
}

pub(super) async fn check_key(
    location: &StoreLocation,
    key: &str,
    expected: &Fingerprint,
    key_id: Option<&str>,
    reads_all: bool,
    limit: Duration,
) -> Outcome {
    let with_hidden = location.with_hidden();
    let mut outcome = in_time(limit, recheck::check(&with_hidden, key, expected, key_id, reads_all)).await;
    if outcome.error().is_none() {
        outcome.status.conditions.extend(listed_condition(location, key).await);
    }
    outcome
}

/// Tests whether a restore could find and read what a policy writes. The step that fails is the outcome's defect.
pub async fn probe(policy: &EtcdBackup, location: Result<StoreLocation, store::Error>, spool: &Path) -> Outcome {
    let name = policy.metadata.name.as_deref().unwrap_or_default();
    let cluster = policy.spec.cluster_ref.as_ref().map_or(name, |cluster| &cluster.name);
    let result = match location {
        Ok(location) => store_probe::probe(&location, cluster, name, spool).await,
        Err(error) => return Outcome::not_opened(&error),
    };
    match result {
        Ok(protection) => {
            let mut outcome = Outcome::default();
            outcome.status.message = protection.map(str::to_owned);
            outcome
        }
        Err(failure) => Outcome {
            defect: failure.reason().map(|reason| reason.to_string()),
            ..Outcome::failure(&failure.to_string(), true)
        },
    }
}

/// Whether a restore of the latest state would find a stored backup.
/// `None` if the user has chosen its key, and restores it by that.
async fn listed_condition(location: &StoreLocation, key: &str) -> Option<Condition> {
    if location.key.is_some() {
        return None;
    }

    let found = tokio::time::timeout(SEARCH_TIMEOUT, store_probe::find(&location.store, key, key)).await;
    let now = Timestamp::now().to_string();
    let unknown = |why: &str| Condition {
        status: ConditionStatus::Unknown.to_string(),
        ..condition(
            ConditionType::Listed,
            false,
            ConditionReason::StoreUnreachable,
            why,
            &now,
        )
    };

    Some(match found {
        Ok(Ok(())) => condition(
            ConditionType::Listed,
            true,
            ConditionReason::Found,
            "a listing of the store has it",
            &now,
        ),
        Ok(Err(failure)) => match failure.reason() {
            Some(reason) => condition(ConditionType::Listed, false, reason, &failure.to_string(), &now),
            // `reason()` is `None` for a temporary outage, which does not show whether the backup is listed.
            None => unknown(&failure.to_string()),
        },
        Err(_) => unknown(&format!("the store did not respond within {SEARCH_TIMEOUT:?}")),
    })
}

/// Takes the backup. `on_verify` is called when it is stored and is being read back.
pub async fn take(
    object: &EtcdBackup,
    source: &SourceCluster,
    location: Result<StoreLocation, store::Error>,
    tools: BackupTools,
    on_verify: &(dyn Fn() + Sync),
) -> Outcome {
    let started_at = Some(Timestamp::now().to_string());
    let (location, timeout) = match (location, object.spec.timeout.get()) {
        (Err(error), _) => return Outcome::not_opened(&error),
        (_, Err(error)) => return Outcome::failure(&format!("spec.timeout: {error}"), false),
        (Ok(location), Ok(timeout)) => (location, timeout),
    };
    let (cluster_id, members) = match source.members(object.spec.source).await {
        Ok(found) => found,
        Err(error) => {
            return Outcome {
                reached_no_member: error.is_unreachable,
                ..Outcome::failure(&error.to_string(), true)
            };
        }
    };

    // A retry recognizes an earlier attempt's manifest by the UID. An object without one must not match any manifest.
    let uid = object
        .metadata
        .uid
        .clone()
        .unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
    let job = BackupJob {
        name: object.metadata.name.clone().unwrap_or_default(),
        cluster: source.cluster.clone(),
        namespace: source.namespace.clone(),
        site: source.site.clone(),
        cluster_id,
        cluster_uid: source.cluster_uid.clone(),
        parent: source.parent.clone(),
        undecided: source.undecided.clone(),
        settings: source.settings.clone(),
        keys: location.artifact_keys(&source.cluster, object, &short_hash(&format!("{cluster_id} {uid}"))),
        uid,
        location,
        compression: match object.spec.compression {
            spec::Compression::Zstd => Compression::Zstd,
            spec::Compression::None => Compression::None,
        },
        verify: match object.spec.verify {
            spec::Verify::Hash => Some(Verification::Hash),
            spec::Verify::Restore => Some(Verification::Restore),
            spec::Verify::None => None,
        },
        timeout,
        spool: tools.spool,
        etcdutl: tools.etcdutl,
        server: tools.server,
    };

    let mut outcome = Outcome::default();
    for Voter { id, member } in &members {
        let others: Vec<Voter> = members.iter().filter(|other| other.id != *id).cloned().collect();
        match job.take(member, &others, on_verify).await {
            Ok(manifest) => {
                outcome = Outcome::default();
                mark_completed(
                    &mut outcome.status,
                    &manifest,
                    job.location.store.uri(&manifest.artifact),
                );
                let (listed, predecessor) = tokio::join!(
                    listed_condition(&job.location, &manifest.artifact),
                    find_predecessor(&job.location, &manifest, source.earlier_search.as_deref()),
                );
                outcome.status.conditions.extend(listed);
                if let Some(artifact) = &mut outcome.status.artifact {
                    artifact.store.extend(match predecessor {
                        Some(found) => (!found.is_empty()).then(|| (spec::PREDECESSOR.to_owned(), found)),
                        None => Some((spec::SEARCH_FAILED.to_owned(), "true".to_owned())),
                    });
                }
                break;
            }
            // Try the next member only if this one caused the error.
            Err(error @ (Error::Member(_) | Error::Stream { .. })) => {
                tracing::warn!("{error}");
                outcome = error.into();
            }
            Err(error) => return error.into(),
        }
    }
    outcome.status.started_at = started_at;
    outcome
}

/// Searches the directory of a new backup. The result is empty if there is no earlier cluster, and `None` if that is
/// unknown. The backup is complete, so a failure is only logged. `earlier` is [`SourceCluster::earlier_search`].
async fn find_predecessor(location: &StoreLocation, backup: &Manifest, earlier: Option<&str>) -> Option<String> {
    if location.key.is_some() || backup.cluster_uid.is_none() {
        return Some(String::new());
    }
    let mut listing = Listing::beside(location, &backup.artifact);
    listing.is_sample = earlier.is_some();
    let result = tokio::time::timeout(SEARCH_TIMEOUT, listing.refresh()).await;
    match result.unwrap_or(Err(Error::Timeout(SEARCH_TIMEOUT))) {
        // A sample does not show the lineages.
        Ok(()) if listing.skipped > 0 => {}
        Ok(()) => match (catalog::predecessor(&listing.contents, backup), listing.incomplete) {
            (None, Some(error)) => tracing::warn!(%error, "cannot read all backups to search for an earlier cluster"),
            (found, _) => return Some(found.unwrap_or_default()),
        },
        Err(error) => tracing::warn!(%error, "cannot search the store for backups of an earlier cluster"),
    }
    earlier.map(str::to_owned)
}

fn mark_completed(status: &mut EtcdBackupStatus, manifest: &Manifest, uri: String) {
    let now = Timestamp::now().to_string();
    status.phase = Some(BackupPhase::Completed);
    status.completed_at = Some(now.clone());

    let message = format!("stored as {uri}");
    status.conditions = vec![condition(
        ConditionType::Ready,
        true,
        ConditionReason::Stored,
        &message,
        &now,
    )];
    status.conditions.extend(verified_condition(manifest, &now));
    if let Some(time) = manifest.verified {
        status.verified = Some(VerificationResult {
            time: time.to_string(),
            hash: format!("{:08x}", manifest.hash),
            revision: manifest.revision,
            keys: signed(manifest.keys),
        });
    }
    status.artifact = Some(artifact(manifest, uri));
}

/// Returns the `Verified` condition, which names the members that confirmed or disputed the snapshot's hash. An
/// unverified backup that no member disputes gets no condition, as is usual with `verify: None`.
fn verified_condition(manifest: &Manifest, now: &str) -> Option<Condition> {
    let mut text = format!("hash {:08x} at revision {}", manifest.hash, manifest.revision);
    for (verb, ids) in [
        ("confirmed", &manifest.confirmed_by),
        ("disputed", &manifest.disputed_by),
    ] {
        if !ids.is_empty() {
            text += &format!("; {verb} by member {}", ids.join(" and "));
        }
    }

    match (manifest.verified, manifest.disputed_by.is_empty()) {
        (None, true) => None,
        (None, false) => Some(condition(
            ConditionType::Verified,
            false,
            ConditionReason::MembersDisagree,
            &text,
            now,
        )),
        (Some(_), _) => {
            if manifest.confirmed_by.is_empty() {
                text += "; no other member could confirm it";
            }
            Some(condition(
                ConditionType::Verified,
                true,
                ConditionReason::HashMatches,
                &text,
                now,
            ))
        }
    }
}

fn artifact(manifest: &Manifest, uri: String) -> Artifact {
    Artifact {
        uri,
        size_bytes: signed(manifest.artifact_bytes),
        size: Some(api::quantity::format_bytes(manifest.artifact_bytes)),
        checksum: format!("sha256:{}", manifest.artifact_sha256),
        revision: manifest.revision,
        raft_term: signed(manifest.raft_term),
        cluster_id: manifest.cluster_id.to_string(),
        etcd_version: manifest.etcd_version.clone(),
        keys: signed(manifest.keys),
        compression: match manifest.compression {
            Compression::None => "none".into(),
            Compression::Zstd => "zstd".into(),
        },
        store: [
            Some(("key".to_owned(), manifest.artifact.clone())),
            manifest.live_keys.map(|keys| ("liveKeys".to_owned(), keys.to_string())),
            (!manifest.disputed_by.is_empty()).then(|| (spec::DISPUTED_BY.to_owned(), manifest.disputed_by.join(","))),
            Some(("manifest".to_owned(), format!("{}{SUFFIX}", manifest.artifact))),
            manifest
                .encryption
                .as_ref()
                .map(|e| (spec::KEY_ID.to_owned(), e.key_id.clone())),
        ]
        .into_iter()
        .flatten()
        .collect(),
    }
}

/// Numbers in the Kubernetes API are signed.
fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn condition(kind: ConditionType, is_true: bool, reason: ConditionReason, message: &str, now: &str) -> Condition {
    let status = if is_true {
        ConditionStatus::True
    } else {
        ConditionStatus::False
    };
    Condition {
        kind: kind.to_string(),
        status: status.to_string(),
        reason: reason.to_string(),
        message: message.into(),
        last_transition_time: now.into(),
        observed_generation: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::pod::MountedSecrets;
    use crate::storage::location::StoreContext;

    #[tokio::test]
    async fn search_has_no_result_unless_it_has_read_every_manifest() {
        let volume = tempfile::tempdir().unwrap();
        let store = serde_yaml::from_str("pvc: {claimName: c}").unwrap();
        let secrets = MountedSecrets(volume.path().into());
        let location = StoreLocation::open(&store, &secrets, StoreContext::Pod(volume.path())).unwrap();
        let backup = serde_json::json!({
            "format": 1, "backup": "new", "cluster": "db", "clusterID": "b", "clusterUID": "b", "memberID": "1",
            "etcdVersion": "3.7.3", "revision": 1, "raftTerm": 1, "keys": 1, "hash": 1, "compactRevision": -1,
            "snapshotBytes": 1, "snapshotSha256": "", "artifact": "db/new.db", "artifactBytes": 1, "artifactSha256": "",
            "compression": "none", "takenAt": "2026-03-01T00:00:00Z",
        });
        let backup = serde_json::from_value(backup).unwrap();
        assert_eq!(find_predecessor(&location, &backup, None).await.as_deref(), Some(""));

        std::fs::create_dir(volume.path().join("db")).unwrap();
        std::os::unix::fs::symlink("nowhere", volume.path().join("db/old.db.manifest.json")).unwrap();
        assert_eq!(find_predecessor(&location, &backup, None).await, None);
        let with_earlier = find_predecessor(&location, &backup, Some("one")).await;
        assert_eq!(with_earlier.as_deref(), Some("one"));
    }
}
