//! The manifest stored next to each artifact, which makes a restore possible when everything else is lost.
//!
//! Invariants:
//! - The manifest is written last. An artifact without a manifest is not a backup, even if it is complete.
//! - It contains enough to check the artifact and its content, and identifies the cluster.

use jiff::Timestamp;
use planner::ClusterId;
use planner::backup::Fingerprint;
use serde::{Deserialize, Serialize};

/// Latest format. Newer ones are rejected. Format 2 added encryption and is used only for encrypted artifacts.
pub const FORMAT: u32 = 2;
/// Appended to the key of the artifact.
pub const SUFFIX: &str = ".manifest.json";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    /// An uncompressed snapshot, as written by `etcdctl snapshot save`.
    None,
    #[default]
    Zstd,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Encryption {
    /// Always [`SCHEME`].
    pub scheme: String,
    /// Identifies the key without revealing it.
    #[serde(rename = "keyID")]
    pub key_id: String,
}

/// Encryption scheme of [`super::seal`].
pub const SCHEME: &str = "qrseal1-chacha20poly1305";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verification {
    /// The artifact was read back, and unpacks to the snapshot whose hash was compared.
    Hash,
    /// The artifact was also restored into a temporary member, and hash, revision and key count compared.
    Restore,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// See [`FORMAT`].
    pub format: u32,
    pub backup: String,
    pub cluster: String,
    /// Namespace of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Where the cluster ran, see [`planner::survey::Stores::site`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    #[serde(rename = "clusterID")]
    pub cluster_id: ClusterId,
    /// UID of the EtcdCluster. It stays the same when a recovery changes the cluster id.
    #[serde(default, rename = "clusterUID", skip_serializing_if = "Option::is_none")]
    pub cluster_uid: Option<String>,
    /// UID of the EtcdBackup, by which a later attempt recognizes the result of an earlier one.
    #[serde(default, rename = "backupUID", skip_serializing_if = "Option::is_none")]
    pub backup_uid: Option<String>,
    /// What the cluster was last restored from, see [`planner::backup::Parent::encode`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// Hexadecimal id of the member that the snapshot was taken from.
    #[serde(rename = "memberID")]
    pub member_id: String,
    pub etcd_version: String,
    pub revision: i64,
    pub raft_term: u64,
    /// The member had applied its log up to this index before the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_index: Option<u64>,
    /// Number of revisions and keys, as counted by `etcdutl snapshot status`.
    pub keys: u64,
    /// Number of keys visible to clients; unset if the member could not count them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live_keys: Option<u64>,
    /// HashKV at `revision`.
    pub hash: u32,
    /// Compacted revision at the start of the hash; -1 if nothing was compacted.
    pub compact_revision: i64,
    /// Size before compression, including the SHA-256 trailer.
    pub snapshot_bytes: u64,
    /// Hash before compression, in hexadecimal.
    pub snapshot_sha256: String,
    /// Key or file name of the artifact.
    pub artifact: String,
    pub artifact_bytes: u64,
    pub artifact_sha256: String,
    pub compression: Compression,
    /// Applied after compression.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// When the member started to send the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
    pub taken_at: Timestamp,
    /// Hexadecimal ids of the other members that had the same hash.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub confirmed_by: Vec<String>,
    /// Those of the members that had another hash.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disputed_by: Vec<String>,
    /// Time of the verification; unset with `verify: None`, and if the members could not decide on the hash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified: Option<Timestamp>,
    /// See [`super::settings::seal`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum InvalidManifest {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("its format is {0}, but this binary reads up to {FORMAT}: use a newer one")]
    NewerFormat(u32),
}

impl Manifest {
    /// Returns the revision of a member with this snapshot. The `revision` field has that of the last record, which a
    /// compaction may have removed.
    pub fn current_revision(&self) -> i64 {
        self.revision.max(self.compact_revision).max(1)
    }

    /// Orders the snapshots of one cluster id. Users and leases change the raft index, but not the revision.
    pub fn position(&self) -> (i64, Option<u64>, Timestamp) {
        (self.current_revision(), self.raft_index, self.taken_at)
    }

    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint {
            cluster_id: Some(self.cluster_id),
            revision: self.revision,
            checksum: self.artifact_sha256.clone(),
        }
    }

    pub fn parse(bytes: &[u8]) -> Result<Manifest, InvalidManifest> {
        let manifest: Manifest = serde_json::from_slice(bytes)?;
        if manifest.format > FORMAT {
            return Err(InvalidManifest::NewerFormat(manifest.format));
        }
        Ok(manifest)
    }
}
