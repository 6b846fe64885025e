//! What is known about a member's volume. Every runtime stores it with the volume: as an annotation of the
//! PersistentVolumeClaim, or as a file beside the data.
//!
//! Invariants:
//! 1. `started` is stored before the first process can write to the volume.
//! 2. Facts about the content (`copied`, `log`, `refused`, `salvage`, `lost`, `stopped`, `last_write`) are cleared
//!    before the content can change. A start keeps `lost`, because a member that resumes without data writes nothing.
//! 3. The JSON form is released: fields are added with a default and never renamed.

use crate::planner::backup::{Fingerprint, Provenance};
use crate::planner::cause::abridge;
use crate::planner::state::Salvage;
use crate::planner::state::{Data, LastWrite, LogEnd, Origin, Topology, Volume};
use crate::planner::step::CreateMode;
use crate::planner::{ClusterId, MemberId, Timestamp};
use serde::{Deserialize, Serialize};

/// The recorded state of a member's volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeState {
    /// Why the volume was created.
    pub origin: Origin,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<MemberId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// A process was started on it.
    #[serde(default)]
    pub started: bool,
    /// A process wrote data to it. From then on an empty volume is a loss.
    #[serde(default)]
    pub wrote: bool,
    /// A process that resumed from its data found none.
    #[serde(default, skip_serializing_if = "is_false")]
    pub lost: bool,
    /// Stored by earlier releases, and ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copied: Option<Timestamp>,
    /// Stored by earlier releases, and ignored.
    #[serde(default, skip_serializing_if = "is_false")]
    pub has_no_copy: bool,
    /// The end of the current write-ahead log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<LogEnd>,
    /// Hash of the recovery that made it the only member of its cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered: Option<String>,
    /// Hash of the recovery that has started to change its data; cleared once a member responds on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovering: Option<String>,
    /// Why the server refuses its data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<Refusal>,
    /// What can be read from its refused data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub salvage: Option<SalvageRecord>,
    /// When it was taken out of use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retired: Option<Timestamp>,
    /// When its member was stopped together with all others. The last one has the newest data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped: Option<Timestamp>,
    /// Recorded when its cluster is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_write: Option<LastWrite>,
    /// Set if its data was restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provenance: Option<Provenance>,
}

#[allow(clippy::trivially_copy_pass_by_ref)] // serde's signature
fn is_false(value: &bool) -> bool {
    !value
}

impl VolumeState {
    /// The state of an empty volume.
    pub fn new(origin: Origin) -> VolumeState {
        VolumeState {
            origin,
            member_id: None,
            cluster_id: None,
            started: false,
            wrote: false,
            lost: false,
            copied: None,
            has_no_copy: false,
            log: None,
            recovered: None,
            recovering: None,
            refused: None,
            salvage: None,
            retired: None,
            stopped: None,
            last_write: None,
            provenance: None,
        }
    }

    /// The state of the volume of a new member.
    pub fn created(create: &CreateMode) -> VolumeState {
        VolumeState {
            recovering: create.recovery(),
            ..VolumeState::new(create.origin())
        }
    }

    /// Clears the facts about content that is about to change.
    pub fn invalidate_content(&mut self) {
        (self.copied, self.log, self.refused, self.lost) = (None, None, None, false);
        (self.salvage, self.stopped, self.last_write) = (None, None, None);
    }

    /// Stores the identity of the member that answered on this volume, unless it is known.
    pub fn identify(&mut self, member: MemberId, cluster: ClusterId) {
        if self.member_id.is_none() {
            self.member_id = Some(member);
            self.cluster_id = Some(cluster);
        }
    }

    /// The volume as the planner sees it. The caller adds what it observed of the storage itself.
    pub fn observed(&self, uid: &str, created: Timestamp) -> Volume {
        Volume {
            uid: uid.to_owned(),
            created,
            member_id: self.member_id,
            cluster_id: self.cluster_id,
            origin: self.origin.clone(),
            started: self.started,
            recovered: self.recovered.clone(),
            recovering: self.recovering.clone(),
            provenance: self.provenance.clone(),
            topology: Topology::Anywhere,
            size_bytes: 0,
            requested_bytes: 0,
            grows_at_start: false,
            classes: Vec::new(),
            deleted: false,
            is_terminating: false,
        }
    }

    /// A volume whose restore has not finished. It holds no member yet, and its creation is repeated.
    pub fn is_partial_restore(&self) -> bool {
        matches!(self.origin, Origin::Restored { .. }) && !self.wrote
    }
}

/// Data that must not be served.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "kind", content = "what")]
pub enum Refusal {
    /// It belongs to another member or cluster.
    Foreign(String),
    /// It cannot be read.
    Corrupt(String),
}

impl From<&Refusal> for Data {
    fn from(refusal: &Refusal) -> Data {
        match refusal.clone() {
            Refusal::Foreign(found) => Data::Foreign { found },
            Refusal::Corrupt(reason) => Data::Corrupt { reason },
        }
    }
}

/// The stored form of [`Salvage`], as `etcdutl salvage` prints it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SalvageRecord {
    pub complete: bool,
    /// 0 if nothing can be read.
    pub revision: i64,
    /// The result is exactly the key space at this revision; 0 if it is a mixture.
    pub complete_revision: i64,
    pub total_key: u64,
    /// In hexadecimal; empty if it is unknown.
    pub cluster_id: String,
    pub uncertain: Vec<String>,
}

impl SalvageRecord {
    pub fn nothing(why: &str) -> SalvageRecord {
        SalvageRecord {
            uncertain: vec![abridge(why, 600)],
            ..SalvageRecord::default()
        }
    }

    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint {
            cluster_id: ClusterId::parse(&self.cluster_id),
            revision: self.revision,
            checksum: format!(
                "salvage-{}-{}-{}",
                self.revision, self.complete_revision, self.total_key
            ),
        }
    }
}

impl From<&SalvageRecord> for Salvage {
    fn from(record: &SalvageRecord) -> Salvage {
        Salvage {
            content: (record.revision > 0).then(|| record.fingerprint()),
            keys: record.total_key,
            consistent: record.complete || record.complete_revision > 0,
            complete: record.complete,
            problem: record.uncertain.join(" "),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_first_released_format() {
        let stored = r#"{"origin":{"kind":"initial","cluster":["db-a"],"token":"t"},"memberId":"8e9e05c52164694d",
            "clusterId":"cdf818194e3a8c32","started":true,"wrote":true,"lost":false,"copied":1764522000000,
            "log":{"term":3,"index":90,"commit":89,"revision":41},"recovered":"a1","recovering":"b2",
            "refused":{"kind":"corrupt","what":"crc mismatch"},"retired":1764523000000}"#;
        let state: VolumeState = serde_json::from_str(stored).unwrap();
        assert_eq!(state.member_id, Some(MemberId(0x8e9e_05c5_2164_694d)));
        assert_eq!(state.cluster_id, Some(ClusterId(0xcdf8_1819_4e3a_8c32)));
        assert_eq!(state.refused, Some(Refusal::Corrupt("crc mismatch".into())));
        assert_eq!(
            (state.copied, state.retired),
            (Some(Timestamp(1_764_522_000_000)), Some(Timestamp(1_764_523_000_000)))
        );
        let written = serde_json::to_string(&state).unwrap();
        assert_eq!(serde_json::from_str::<VolumeState>(&written).unwrap(), state);
    }

    #[test]
    fn changed_content_clears_recorded_facts() {
        let mut state = VolumeState::new(Origin::Joiner);
        state.refused = Some(Refusal::Corrupt("crc".into()));
        state.copied = Some(Timestamp(1));
        state.member_id = Some(MemberId(10));
        state.invalidate_content();
        assert_eq!((state.refused.as_ref(), state.copied), (None, None));
        assert_eq!(state.member_id, Some(MemberId(10)));
    }
}
