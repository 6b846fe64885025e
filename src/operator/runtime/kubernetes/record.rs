//! The record of a cluster: the planner's journal, the volumes and the last accepted spec, in a ConfigMap that is
//! deleted with the cluster (docs/decisions/0004).
//!
//! Invariants:
//! 1. It is written with the resource version that it was read at. An operator that has not read the latest record
//!    cannot write it, and so cannot act either: the journal is written before the step that it records.
//! 2. It is written only after a change that decisions rest on. Terms, indices and times of an idle cluster are not
//!    worth a write.
//! 3. A volume belongs to the cluster if the record contains its uid. An unrecorded volume is adopted if it carries the
//!    cluster's uid and the journal says that it was being created, or if there is no record at all.
//!
//! The highest revision is written at a low rate, well within the margin of a recovery.

pub mod unreadable;

use crate::api::journal::JournalRecord;
use crate::operator::reconciler::volume::VolumeState;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::api_client::digest::Digest;
use crate::operator::runtime::kubernetes::api_client::reader::ReadApi;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::{CLUSTER_UID, RELEASE, VOLUME};
use crate::planner::state::Origin;
use crate::planner::{Journal, Timestamp};
use crate::system::clock::{self, Instant};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use kube::api::Api;
use mutant::Bug;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use unreadable::UnreadableEntries;

/// A higher revision alone is written at most this often...
const REVISION_WRITE_INTERVAL: Duration = Duration::from_secs(300);
/// ... unless it has grown by this much, which is far below the margin of a recovery.
const REVISION_WRITE_DELTA: i64 = 100_000;

/// A volume in the record of its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeRecord {
    /// Uid of its PersistentVolumeClaim.
    pub uid: String,
    /// In milliseconds since the epoch.
    pub created: u64,
    #[serde(rename = "note")]
    pub state: VolumeState,
    /// The last node of its member. It is recorded only while the cluster is being deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// The state that is stored on a claim; `None` if there is none that can be read.
pub fn state_of(claim: &PersistentVolumeClaim) -> Option<VolumeState> {
    serde_json::from_str(claim.annotations().get(VOLUME)?).ok()
}

/// The record of one cluster.
#[derive(Debug, Clone, Default)]
pub struct Record {
    pub journal: Journal,
    /// All volumes by member, retired ones too.
    pub volumes: BTreeMap<String, VolumeRecord>,
    /// The last accepted spec, as [`crate::api::convert::Accepted`] in JSON.
    pub accepted: Option<String>,
    /// There was no readable record.
    pub missing: bool,
    /// The release of the operator that wrote it.
    pub release: Option<String>,
    pub unreadable: UnreadableEntries,
    written: Option<Written>,
}

#[derive(Debug, Clone)]
struct Written {
    resource_version: String,
    /// See [`Record::decisions`].
    decisions: Digest,
    revision_high_water: i64,
    at: Instant,
}

impl Record {
    /// Reads the record `name` from the API server. It must be owned by the cluster with the uid `owner`.
    pub(crate) async fn read(api: &ReadApi<ConfigMap>, name: &str, owner: &str) -> Result<Record, Failure> {
        let Some(map) = api.get_opt(name).await? else {
            return Ok(Record {
                missing: true,
                ..Record::default()
            });
        };
        apply::must_be_ours(&map, owner)?;
        let record = Record::decode(&map);
        // The event follows the next write, which may never happen.
        for warning in &record.unreadable.warnings {
            tracing::warn!(namespace = map.namespace(), "{warning}");
        }
        Ok(record)
    }

    pub fn decode(map: &ConfigMap) -> Record {
        let data = map.data.clone().unwrap_or_default();
        let journal: Option<JournalRecord> = data.get("journal").and_then(|text| serde_json::from_str(text).ok());
        let volumes: Option<BTreeMap<String, VolumeRecord>> =
            data.get("volumes").and_then(|text| serde_json::from_str(text).ok());
        // An unreadable record is treated as missing: the volumes and the status are used instead.
        let missing = journal.is_none() || volumes.is_none();
        let (journal, volumes) = (Journal::from(&journal.unwrap_or_default()), volumes.unwrap_or_default());
        let mut record = Record {
            journal: journal.clone(),
            volumes,
            accepted: data.get("spec").cloned(),
            missing,
            release: map.annotations().get(RELEASE).cloned(),
            unreadable: UnreadableEntries::of(map),
            written: None,
        };
        record.note_written(map, &journal);
        record
    }

    pub fn resource_version(&self) -> Option<&str> {
        self.written.as_ref().map(|written| written.resource_version.as_str())
    }

    /// Writes the record if a relevant part has changed. A conflict means that another operator has written it.
    pub async fn write(
        &mut self,
        api: &Api<ConfigMap>,
        mut meta: ObjectMeta,
        journal: &Journal,
        release: Option<&String>,
    ) -> Result<(), Failure> {
        self.journal = journal.clone();
        // Other operators learn from the record which release manages the cluster, so a new one is always written.
        let is_same_release = self.release.as_ref() == release;
        if self
            .written
            .as_ref()
            .is_some_and(|written| is_same_release && !self.has_relevant_change(written, journal))
        {
            return Ok(());
        }

        meta.annotations = release.map(|release| BTreeMap::from([(RELEASE.to_owned(), release.clone())]));
        let name = meta.name.clone().unwrap_or_default();
        let mut map = ConfigMap {
            metadata: meta,
            data: Some(BTreeMap::from([
                (
                    "journal".to_owned(),
                    serde_json::to_string_pretty(&JournalRecord::from(journal)).unwrap_or_default(),
                ),
                (
                    "volumes".to_owned(),
                    serde_json::to_string_pretty(&self.volumes).unwrap_or_default(),
                ),
            ])),
            ..ConfigMap::default()
        };
        let data = map.data.get_or_insert_default();
        data.extend(self.accepted.clone().map(|spec| ("spec".to_owned(), spec)));
        self.unreadable.add_to(data);

        let stored = match &self.written {
            Some(written) => {
                // An operator that has not read the latest record gets a conflict here, and so cannot execute its step.
                map.metadata.resource_version = Some(written.resource_version.clone());
                api.replace(&name, &apply::post(), &map).await?
            }
            None => api.create(&apply::post(), &map).await?,
        };

        self.missing = false;
        self.release = release.cloned();
        self.note_written(&stored, journal);
        Ok(())
    }

    fn note_written(&mut self, stored: &ConfigMap, journal: &Journal) {
        self.written = Some(Written {
            resource_version: stored.resource_version().unwrap_or_default(),
            decisions: self.decisions(journal),
            revision_high_water: journal.revision_high_water,
            at: clock::now(),
        });
    }

    /// Covers the record with this journal, except for terms, revisions and times.
    fn decisions(&self, journal: &Journal) -> Digest {
        Digest::of(&(without_progress(journal), &self.volumes, &self.accepted))
    }

    /// Whether storing this journal would change a decision or a fact.
    pub fn is_changed_by(&self, journal: &Journal) -> bool {
        let decisions = self.decisions(journal);
        self.written
            .as_ref()
            .is_none_or(|written| written.decisions != decisions)
    }

    fn has_relevant_change(&self, written: &Written, journal: &Journal) -> bool {
        if self.decisions(journal) != written.decisions || !self.unreadable.warnings.is_empty() {
            return true;
        }
        let moved = journal.revision_high_water - written.revision_high_water;
        moved >= REVISION_WRITE_DELTA || (moved > 0 && clock::since(written.at) >= REVISION_WRITE_INTERVAL)
    }

    /// Whether an unrecorded volume is one that this cluster was creating.
    pub fn expects(&self, claim: &PersistentVolumeClaim, cluster_uid: &str) -> bool {
        let name = claim.name_any();
        let ours = claim
            .annotations()
            .get(CLUSTER_UID)
            .is_some_and(|uid| uid == cluster_uid);
        if !ours {
            return false;
        }
        let Some(state) = state_of(claim) else {
            return false;
        };
        let journal = &self.journal;
        let initial = journal
            .bootstrap
            .as_ref()
            .is_some_and(|decision| decision.members.contains(&name));
        let step = format!("CreateMember {name}");
        let being_created = journal.next_since.as_ref().is_some_and(|next| next.what == step)
            || journal.failures.iter().any(|failure| failure.step == step);
        // Requested by an operator that then hung, and created after its successor had moved on. Nobody else would ever
        // delete it, and it holds no data.
        let untouched = state == VolumeState::new(Origin::Joiner);
        self.missing || initial || ((being_created || untouched) && !mutant::planted(Bug::ForgetInterruptedStep))
    }
}

/// The journal without values that change while nothing happens.
fn without_progress(journal: &Journal) -> JournalRecord {
    let mut plain = journal.clone();
    plain.revision_high_water = 0;
    plain.revision_seen = None;
    for member in &mut plain.members {
        (member.term, member.index, member.revision, member.seen) = (0, 0, 0, None);
    }
    if let Some(led) = &mut plain.last_leader {
        led.at = Timestamp::default();
    }
    JournalRecord::from(&plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn journal(revision: i64) -> Journal {
        Journal {
            revision_high_water: revision,
            revision_seen: Some(Timestamp(revision.unsigned_abs())),
            ..Journal::default()
        }
    }

    #[test]
    fn writes_revisions_rarely_and_decisions_at_once() {
        let record = Record::default();
        let last_written = |age: Duration| Written {
            resource_version: "1".into(),
            decisions: record.decisions(&journal(10)),
            revision_high_water: 10,
            at: Instant::now().checked_sub(age).unwrap(),
        };
        let fresh = last_written(Duration::ZERO);
        assert!(!record.has_relevant_change(&fresh, &journal(10)));
        assert!(!record.has_relevant_change(&fresh, &journal(11)));
        assert!(record.has_relevant_change(&fresh, &journal(10 + REVISION_WRITE_DELTA)));
        assert!(record.has_relevant_change(&last_written(REVISION_WRITE_INTERVAL), &journal(11)));
        let decided = Journal {
            cluster_id: Some(crate::planner::ClusterId(10)),
            ..journal(10)
        };
        assert!(record.has_relevant_change(&fresh, &decided));
    }
}
