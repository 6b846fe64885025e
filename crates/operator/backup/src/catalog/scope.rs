//! Reduces the contents of a store to the objects that a question is about.
//!
//! Invariant: an object counts for the directory that it is in, and for no directory above that. Another environment
//! may use a prefix below this one.

use super::{Contents, home};
use crate::Manifest;
use archive::{Segment, Timeline};
use planner::ClusterId;
use planner::resolver::{BackupRef, Question, Request, Scope};
use std::collections::BTreeSet;

/// Where a question is asked in a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// The start of all keys, empty or with a trailing slash.
    pub prefix: String,
    /// The last component of the location's path.
    pub name: String,
    /// The only object, if the location has a key.
    pub key: Option<String>,
}

impl Place {
    /// The key that the request or the location names.
    pub fn named_key<'a>(&'a self, question: &'a Question) -> Option<&'a str> {
        match &question.request {
            Request::Backup {
                backup: BackupRef::Key(key),
                ..
            } => Some(key),
            _ => self.key.as_deref(),
        }
    }

    /// The directory that must be listed.
    pub fn directory(&self, question: &Question) -> String {
        match (self.named_key(question), question.scope) {
            (Some(key), _) => home(key).to_owned(),
            (None, Scope::Cluster) => format!("{}{}/", self.prefix, question.cluster),
            (None, Scope::ClusterOrLocation | Scope::Children | Scope::Everything) => self.prefix.clone(),
        }
    }
}

impl Contents {
    fn retain(&mut self, keeps: impl Fn(&str) -> bool) {
        self.keys.retain(|key| keeps(key));
        self.hidden.retain(|key| keeps(key));
        self.manifests.retain(|key, _| keeps(key));
        self.unreadable.retain(|key, _| keeps(key));
        self.defects.retain(|key, _| keeps(key));
    }

    /// Removes the objects outside the scope. Returns whether backups in deeper directories were among them.
    pub(super) fn narrow(&mut self, place: &Place, question: &Question) -> bool {
        let (listed, own) = (
            place.directory(question),
            format!("{}{}/", place.prefix, question.cluster),
        );
        let has_backups_at_top = self.manifests.keys().any(|key| home(key) == listed);
        let depth = |key: &str| {
            home(key)
                .strip_prefix(&listed)
                .map_or(usize::MAX, |rest| rest.matches('/').count())
        };
        let has_deeper = question.scope == Scope::Children && self.manifests.keys().any(|key| depth(key) > 1);
        self.retain(|key| match question.scope {
            _ if place.named_key(question).is_some() => depth(key) == 0,
            Scope::Cluster => depth(key) == 0,
            Scope::ClusterOrLocation => home(key) == own || (depth(key) == 0 && has_backups_at_top),
            Scope::Children => depth(key) <= 1,
            Scope::Everything => true,
        });
        has_deeper
    }

    /// Removes the manifests, timelines and branch markers of clusters whose name is not the requested one. Filtering
    /// by directory is not enough, because a backup with a user-chosen `key` can be in any directory.
    pub(super) fn drop_other_names(&mut self, place: &Place, question: &Question) {
        let is_request_by_key = matches!(
            question.request,
            Request::Backup {
                backup: BackupRef::Key(_),
                ..
            }
        );
        let is_named = |manifest: &Manifest| match question.scope {
            // A request by key selects its backup regardless of the cluster's name.
            _ if is_request_by_key => true,
            Scope::Cluster => manifest.cluster == question.cluster,
            // The user may have pointed the location at a cluster's directory, which has that cluster's name.
            Scope::ClusterOrLocation => {
                manifest.cluster == question.cluster
                    || (manifest.cluster == place.name && home(&manifest.artifact) == place.prefix)
            }
            Scope::Children | Scope::Everything => true,
        };

        let mut others: BTreeSet<ClusterId> = BTreeSet::new();
        others.extend(
            self.manifests
                .extract_if(.., |_, manifest| !is_named(manifest))
                .map(|(_, other)| other.cluster_id),
        );
        // A branch keeps its timelines and markers if any of its manifests is left.
        for manifest in self.manifests.values() {
            others.remove(&manifest.cluster_id);
        }
        if others.is_empty() {
            return;
        }

        let timelines = self
            .stored_timelines()
            .into_iter()
            .filter(|timeline| others.contains(&timeline.id.cluster_id));
        let mut keys: Vec<String> = timelines
            .flat_map(|timeline| self.keys_below(&timeline.directory).cloned().collect::<Vec<_>>())
            .collect();
        keys.extend(
            self.markers()
                .filter(|(_, marker)| others.contains(&marker.cluster_id))
                .map(|(key, _)| key.clone()),
        );
        for key in keys {
            self.keys.remove(&key);
        }
    }

    /// If there is a key, removes the unencrypted snapshots and segments from each directory that has an encrypted
    /// snapshot, because anyone who can write to the store can forge them. Returns the highest revision that was
    /// removed.
    pub(super) fn drop_unencrypted(&mut self) -> Option<i64> {
        let encrypted = self
            .manifests
            .values()
            .filter(|manifest| manifest.encryption.is_some() && manifest.verified.is_some());
        let directories: BTreeSet<String> = encrypted.map(|manifest| home(&manifest.artifact).to_owned()).collect();
        if self.key_ids.is_empty() || self.allows_unencrypted || directories.is_empty() {
            return None;
        }
        let snapshots = self.manifests.extract_if(.., |key, manifest| {
            manifest.encryption.is_none() && directories.contains(home(key))
        });
        let mut highest = snapshots.map(|(_, manifest)| manifest.current_revision()).max();
        self.keys.retain(|key| match unencrypted_segment(key) {
            Some(segment) if directories.contains(home(key)) => {
                highest = highest.max(Some(segment.last));
                false
            }
            _ => true,
        });
        highest
    }
}

fn unencrypted_segment(key: &str) -> Option<Segment> {
    Segment::from_key(key).filter(|segment| segment.key_id.is_none())
}

/// Stops using the segments of a timeline that anyone could have written.
pub fn exclude_unencrypted(timeline: &mut Timeline) {
    timeline.exclude(|segment| segment.key_id.is_none());
}
