//! The snapshots that a policy can rely on, and the parts of its archive that may be deleted.
//!
//! Invariants:
//! - A window rests only on snapshots of its own policy. Others can expire at any time.
//! - The timelines of an earlier cluster with the same name are never deleted.

use super::{Contents, Marker, parent_key};
use crate::Manifest;
use archive::{Base, Timeline};
use planner::backup::{Parent, is_created_by};
use planner::{ClusterId, LineageLabel};

/// The cluster that a recorder watches.
#[derive(Clone, Debug)]
pub struct RecordedCluster {
    pub id: ClusterId,
    /// The UID of its EtcdCluster, if it has one.
    pub uid: Option<String>,
}

impl Contents {
    /// The snapshots that the retention of a policy keeps for its archive, except for the `unusable` ones.
    pub fn bases_of(&self, policy: &str, unusable: &[String]) -> Vec<Base> {
        self.bases(|manifest| {
            self.can_open(manifest) && is_created_by(&manifest.backup, policy) && !unusable.contains(&manifest.backup)
        })
    }

    /// Why the recorder of a timeline needs a new snapshot. `revision` is the last one that it has stored.
    pub fn missing_base(&self, timeline: &Timeline, bases: &[Base], revision: i64) -> Option<&'static str> {
        let id = timeline.id;
        let is_ahead =
            |base: &&Base| base.cluster_id == id.cluster_id && !timeline.may_precede(base) && base.revision > revision;
        let leads_there = |base: &&Base| timeline.reach(base.revision) >= revision;
        let own = timeline.bases(bases);
        let Some(newest) = bases.iter().rfind(is_ahead).or(own.iter().copied().rfind(leads_there)) else {
            return Some(if own.is_empty() {
                "the timeline has no snapshot yet"
            } else {
                "a segment after the newest snapshot is damaged or missing"
            });
        };
        let encryption = self
            .manifests
            .get(&newest.name)
            .and_then(|manifest| manifest.encryption.as_ref());
        if encryption.is_none() && !self.key_ids.is_empty() {
            return Some("encryption was turned on");
        }
        (timeline.auth_changed(revision) > Some((newest.revision, newest.started)))
            .then_some("users or roles have changed")
    }

    /// Returns the keys of a timeline that no restore of a time after `horizon` needs.
    pub fn expired(&self, timeline: &Timeline, bases: &[Base], cluster: &RecordedCluster, horizon: u64) -> Vec<String> {
        // An earlier cluster with the same name shares the directory, and its timelines must not be deleted.
        let is_foreign = |manifest: &Manifest| {
            let is_own = match &cluster.uid {
                Some(uid) => manifest.cluster_uid.as_ref() == Some(uid),
                None => cluster.id == timeline.id.cluster_id,
            };
            manifest.cluster_id == timeline.id.cluster_id && !is_own
        };

        // A manifest that cannot be read may be the one that names another owner. Deleting then needs other evidence:
        // the timeline has the cluster's current id, a readable manifest has the timeline's id, or a marker shows that
        // this cluster had that id or was rolled back from it. A marker is an empty object whose name records a
        // branch's id, owner and parent.
        let is_owner_known = || {
            let id = timeline.id.cluster_id;
            let claims_timeline = |marker: Marker| {
                let is_rollback = |parent: Parent| {
                    parent.cluster_id == Some(id)
                        && Some(parent.lineage) == cluster.uid.as_deref().map(LineageLabel::of_object)
                };
                marker.uid == cluster.uid && (marker.cluster_id == id || marker.parent.is_some_and(is_rollback))
            };
            self.unreadable.is_empty()
                || id == cluster.id
                || self.manifests.values().any(|manifest| manifest.cluster_id == id)
                || self.markers().any(|(_, marker)| claims_timeline(marker))
        };
        if self.manifests.values().any(is_foreign) || !is_owner_known() {
            return Vec::new();
        }

        let mut keys = timeline.expired(bases, horizon);
        // The object that records the timeline's parent is deleted only if no other object would remain.
        let is_one_object_left = keys.len() + 1 == self.keys_below(&timeline.directory).count();
        // A timeline that started after the horizon keeps its parent object, because it may still be waiting for its
        // first segment. An older timeline that is still being recorded always has unexpired segments left.
        if is_one_object_left
            && timeline.id.start < horizon
            && let Some(parent) = self.parent(timeline)
        {
            keys.push(parent_key(&timeline.directory, &parent));
        }
        keys
    }
}
