//! The files of a cluster below its directory.
//!
//! ```text
//! DIR/<cluster>/cluster.json           identity of the cluster, its volumes and their ports
//!               journal.json           the planner's journal
//!               requests.json          annotations that were set by commands
//!               pki/                   CAs and the operator's client certificate
//!               tls/                   for users: ca.crt, client.crt, client.key
//!               clients/<secret>/      for clients in the spec
//!               client.env status.yaml events.log login/ root/
//!               members/<name>/        volume.json process.json pid log tls/ data/
//!               retired/<name>/        the same of a removed member
//! ```
//! Invariants:
//! 1. A volume's identity is stored beside its data and in cluster.json, so that a missing directory is detected.
//! 2. Member names are not reused: they are random, and cluster.json contains them until the retired directory is
//!    deleted.

use super::ports::Ports;
use crate::api::convert::Accepted;
use crate::operator::reconciler::volume::VolumeState;
use crate::planner::{ClusterId, MemberId, Timestamp};
use crate::system::files;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Where everything of one cluster lies.
#[derive(Debug, Clone)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    /// The directory of `cluster` under `directory`.
    pub fn new(directory: &Path, cluster: &str) -> Layout {
        Layout {
            root: directory.join(cluster),
        }
    }

    /// The cluster's own directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Identifies this host and the directory that contains the cluster. `None` if either cannot be read.
    pub fn site(&self) -> Option<String> {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
        let directory = self.root.parent()?.canonicalize().ok()?;
        Some(crate::planner::resources::short_hash(&format!(
            "{} {}",
            host.trim(),
            directory.display()
        )))
    }

    /// A file or directory directly below the root.
    pub fn file(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// The directory of a member.
    pub fn member(&self, name: &str) -> PathBuf {
        self.root.join("members").join(name)
    }

    /// A file or directory of a member.
    pub fn of(&self, member: &str, name: &str) -> PathBuf {
        self.member(member).join(name)
    }

    /// The directory of a former member.
    pub fn retired(&self, name: &str) -> PathBuf {
        self.root.join("retired").join(name)
    }
}

/// A cluster as this directory knows it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterRecord {
    /// Identity: made once, when the cluster is first seen in this directory.
    pub uid: String,
    /// Counts changes of the spec.
    pub generation: i64,
    /// Hash of the spec that `generation` counts.
    pub spec: String,
    /// When the cluster was first seen.
    pub created: u64,
    /// Volumes in use by name.
    #[serde(default)]
    pub volumes: BTreeMap<String, VolumeRecord>,
    /// Volumes of former members by name.
    #[serde(default)]
    pub retired: BTreeMap<String, RetiredRecord>,
    /// The last accepted spec. It is kept as JSON, so that one that cannot be read does not make the record unreadable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted: Option<serde_json::Value>,
    /// Volumes that have changed in memory only.
    #[serde(skip)]
    changed: BTreeSet<String>,
}

/// A member's volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeRecord {
    pub uid: String,
    /// Uid of the cluster that it belongs to.
    pub cluster: String,
    /// In milliseconds since the epoch.
    pub created: u64,
    pub ports: Ports,
    /// Its log was on another file system than the cluster's directory when it was last observed.
    #[serde(default)]
    pub own_disk: bool,
    /// Fingerprint of the data when it was refused. Data that has changed since is tried again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused_print: Option<String>,
    #[serde(flatten)]
    pub state: VolumeState,
}

/// A former member's volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RetiredRecord {
    /// The volume's identity.
    pub uid: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<MemberId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// When it was retired.
    pub at: Timestamp,
}

/// What is known of a member's process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProcessRecord {
    /// It was started and not stopped on purpose: when it does not run, it ended by itself.
    #[serde(rename = "wanted")]
    pub desired: bool,
    /// The planner's template that it was started with.
    pub template: String,
    /// It listens on this port instead of its client port, because the cluster is being deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence_port: Option<u16>,
    /// When it was started.
    pub since: Timestamp,
    /// The length of its log when it was started, in bytes: what follows, it wrote itself. A shorter log was set aside
    /// meanwhile.
    #[serde(default)]
    pub log_from: u64,
    /// How often in a row it ended soon after its start.
    pub restarts: u32,
    /// When it was first seen to have ended by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Timestamp>,
    /// It is known to have ended with an error of its own.
    #[serde(default)]
    pub has_crashed: bool,
    /// How it ended, and its last words.
    #[serde(default)]
    pub message: String,
}

impl ClusterRecord {
    /// A cluster that is seen for the first time.
    pub fn new(uid: String, created: u64) -> ClusterRecord {
        ClusterRecord {
            uid,
            generation: 0,
            spec: String::new(),
            created,
            volumes: BTreeMap::new(),
            retired: BTreeMap::new(),
            accepted: None,
            changed: BTreeSet::new(),
        }
    }

    /// The record in `layout`, or a new one under `uid`.
    pub fn load(layout: &Layout) -> Result<Option<ClusterRecord>, files::Error> {
        files::read_json(&layout.file("cluster.json"))
    }

    pub fn accepted(&self) -> Option<Accepted> {
        serde_json::from_value(self.accepted.clone()?).ok()
    }

    /// Writes it down.
    pub fn save(&self, layout: &Layout) -> Result<(), files::Error> {
        files::write_json(&layout.file("cluster.json"), self).map(drop)
    }

    /// Adds this cluster's volumes that exist but are not recorded: the operator died before it wrote the record, or
    /// the record was lost.
    pub fn adopt_volumes(&mut self, layout: &Layout) -> Result<(), files::Error> {
        let Ok(entries) = std::fs::read_dir(layout.file("members")) else {
            return Ok(());
        };
        for entry in entries.flatten() {
            let Some(name) = entry.file_name().to_str().map(str::to_owned) else {
                continue;
            };
            if self.volumes.contains_key(&name) {
                continue;
            }
            let Some(volume) = files::read_json::<VolumeRecord>(&layout.of(&name, "volume.json"))? else {
                continue;
            };
            if volume.cluster == self.uid {
                self.volumes.insert(name, volume);
            }
        }
        Ok(())
    }

    /// Changes a volume's record in memory.
    pub fn note_volume(&mut self, name: &str, volume: VolumeRecord) {
        if self.volumes.get(name) != Some(&volume) {
            self.volumes.insert(name.to_owned(), volume);
            self.changed.insert(name.to_owned());
        }
    }

    /// Writes the record of each changed volume beside its data, if that exists, and then the record of the cluster.
    pub fn save_changes(&mut self, layout: &Layout) -> Result<(), files::Error> {
        for (name, volume) in &self.volumes {
            if self.changed.contains(name) && layout.member(name).is_dir() {
                files::write_json(&layout.of(name, "volume.json"), volume)?;
            }
        }
        self.changed.clear();
        self.save(layout)
    }

    pub fn put_volume(&mut self, layout: &Layout, name: &str, volume: VolumeRecord) -> Result<(), files::Error> {
        self.note_volume(name, volume);
        self.save_changes(layout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planner::state::Origin;

    fn volume(cluster: &str) -> VolumeRecord {
        let origin = Origin::Initial {
            cluster: vec!["a".into()],
            token: "t".into(),
        };
        let ports = Ports {
            client: 1,
            peer: 2,
            metrics: 3,
        };
        VolumeRecord {
            uid: "v".into(),
            cluster: cluster.into(),
            created: 1,
            ports,
            own_disk: false,
            refused_print: None,
            state: VolumeState::new(origin),
        }
    }

    #[test]
    fn adopts_unrecorded_volumes() {
        let dir = tempfile::tempdir().expect("temp dir");
        let layout = Layout::new(dir.path(), "demo");
        let mut record = ClusterRecord::new("u".into(), 0);
        files::write_json(&layout.of("a", "volume.json"), &volume("u")).expect("writes");
        files::write_json(&layout.of("b", "volume.json"), &volume("another")).expect("writes");
        record.adopt_volumes(&layout).expect("finds");
        assert_eq!(record.volumes.keys().collect::<Vec<_>>(), ["a"]);
        assert_eq!(record.volumes["a"], volume("u"));
    }

    #[test]
    fn keeps_the_record_of_a_missing_volume() {
        let dir = tempfile::tempdir().expect("temp dir");
        let layout = Layout::new(dir.path(), "demo");
        let mut record = ClusterRecord::new("u".into(), 0);
        files::make_directory(&layout.member("a")).expect("makes");
        record.put_volume(&layout, "a", volume("u")).expect("puts");
        files::remove(&layout.member("a")).expect("removes");
        record
            .put_volume(
                &layout,
                "a",
                VolumeRecord {
                    own_disk: true,
                    ..volume("u")
                },
            )
            .expect("puts");
        assert!(!layout.member("a").exists(), "a lost volume is not created again");
        let read = ClusterRecord::load(&layout).expect("loads").expect("is there");
        assert!(read.volumes["a"].own_disk);
    }

    #[test]
    fn reads_the_first_released_format() {
        let stored = r#"{"uid":"v1","cluster":"u1","created":1764522000000,
            "origin":{"kind":"initial","cluster":["demo-a"],"token":"t"},"ports":{"client":1,"peer":2,"metrics":3},
            "memberId":"8e9e05c52164694d","clusterId":"cdf818194e3a8c32","started":true,"wrote":true,"ownDisk":true,
            "copied":1764522000001,"log":{"term":3,"index":90,"commit":89,"revision":41},
            "refused":{"kind":"foreign","what":"member 1 of cluster 2"},"refusedPrint":"abc"}"#;
        let volume: VolumeRecord = serde_json::from_str(stored).unwrap();
        assert_eq!((volume.own_disk, volume.refused_print.as_deref()), (true, Some("abc")));
        assert_eq!(volume.state.copied, Some(Timestamp(1_764_522_000_001)));
        assert_eq!(volume.state.member_id, Some(MemberId(0x8e9e_05c5_2164_694d)));
        let written = serde_json::to_string(&volume).unwrap();
        assert_eq!(serde_json::from_str::<VolumeRecord>(&written).unwrap(), volume);
    }
}
