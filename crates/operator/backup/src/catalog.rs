//! Describes the contents of one store for the [resolver](planner::resolver),
//! and says what may be deleted. Pure.
//!
//! ```text
//! scope       the objects that a question is about       branches    what is stored of each cluster id
//! routes      the objects that lead to a target          inventory   the answer to a question
//! predecessor the backups of an earlier cluster that a new one does not descend from
//! retention   the snapshots that a policy can rely on, and the segments that have expired
//! latest      the end of a branch                        thinning    leaves out the segments that others contain
//! replays     the revisions for which deleted segments are listed
//! lineage     the snapshots that belong to the past of a cluster
//! ```
//! Invariants:
//! 1. An object that cannot be read costs only the points that need it.
//! 2. With a key, the latest state does not rest on unencrypted data if its directory has an encrypted snapshot.
//! 3. Revisions order the objects of a branch. A time only names a revision, or raises a doubt.

mod branches;
mod inventory;
mod latest;
mod lineage;
mod predecessor;
mod replays;
mod retention;
mod routes;
mod scope;
mod thinning;

pub use branches::{Marker, site_name};
pub use inventory::{Draft, inventory};
pub use lineage::LineageSnapshot;
pub use predecessor::predecessor;
pub use replays::Replays;
pub use retention::RecordedCluster;
pub use routes::{Lookups, Unread};
pub use scope::{Place, exclude_unencrypted};
pub use thinning::Thinning;

use super::Manifest;
use super::artifact::manifest::SUFFIX;
use archive::{Base, Timeline};
use planner::backup::Parent;
use planner::continuous::Window;
use planner::resolver::graph::{Graph, Share};
use planner::resolver::{Identity, Snapshot};
use planner::{ClusterId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};

/// The end of the name of the empty object in which earlier releases recorded the parent of a timeline.
const PARENT_SUFFIX: &str = ".parent";
/// The end of the name of the object with which a policy tests its store.
pub const PROBE_SUFFIX: &str = ".probe";

/// The objects below one prefix of a store.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    pub keys: BTreeSet<String>,
    /// Those of the keys that were deleted, and are read from their last versions.
    pub hidden: BTreeSet<String>,
    /// By the key of their artifact.
    pub manifests: BTreeMap<String, Manifest>,
    /// Keys of the artifacts whose manifests cannot be read.
    pub unreadable: BTreeMap<String, Unreadable>,
    /// Keys of the segments and artifacts that turned out to be unusable, with the cause.
    pub defects: BTreeMap<String, String>,
    /// Ids of the encryption keys at hand. The first one encrypts new data.
    pub key_ids: Vec<String>,
    /// See [`crate::storage::location::StoreLocation::allows_unencrypted`].
    pub allows_unencrypted: bool,
}

/// A backup whose manifest is damaged or inaccessible.
#[derive(Clone, Debug)]
pub struct Unreadable {
    pub cause: String,
    /// Only its owner can make it readable, so it is not requested again.
    pub is_inaccessible: bool,
    /// The modification time of the snapshot, or of the manifest if the snapshot is missing.
    /// `None` if it could not be read.
    pub stored: Option<Timestamp>,
}

pub(super) fn milliseconds(time: jiff::Timestamp) -> u64 {
    u64::try_from(time.as_millisecond()).unwrap_or(0)
}

fn base(manifest: &Manifest) -> Base {
    Base {
        name: manifest.artifact.clone(),
        cluster_id: manifest.cluster_id,
        revision: manifest.current_revision(),
        started: manifest.started_at.map_or(0, milliseconds),
        taken: milliseconds(manifest.taken_at),
        may_reuse_revisions: manifest.cluster_uid.is_none() && manifest.parent.is_none(),
    }
}

/// The directory of the cluster that an object belongs to. It is empty, or has a trailing slash.
pub fn home(key: &str) -> &str {
    let parent = |path: &str| path.trim_end_matches('/').rfind('/').map_or(0, |at| at + 1);
    let directory = &key[..parent(key)];
    let archive = &directory[..parent(directory)];
    if archive.trim_end_matches('/').ends_with(archive::timeline::SUFFIX) {
        return &archive[..parent(archive)];
    }
    directory
}

/// The key of the object that records the parent of the timeline in `directory`.
pub fn parent_key(directory: &str, parent: &Parent) -> String {
    format!("{directory}{}{PARENT_SUFFIX}", parent.encode())
}

impl Contents {
    /// Oldest first, with all their segments.
    fn stored_timelines(&self) -> Vec<Timeline> {
        Timeline::parse(self.keys.iter().map(String::as_str))
    }

    /// Oldest first, without the segments that are known to be unusable.
    pub fn timelines(&self) -> Vec<Timeline> {
        let mut timelines = self.stored_timelines();
        if !self.defects.is_empty() {
            for timeline in &mut timelines {
                let directory = timeline.directory.clone();
                timeline.exclude(|segment| self.defects.contains_key(&format!("{directory}{}", segment.name())));
            }
            Timeline::find_rewinds(&mut timelines);
        }
        timelines
    }

    /// The usable snapshots that `accepts`, by revision.
    pub fn bases(&self, accepts: impl Fn(&Manifest) -> bool) -> Vec<Base> {
        let is_usable = |manifest: &&Manifest| {
            self.keys.contains(&manifest.artifact) && !self.defects.contains_key(&manifest.artifact)
        };
        let usable = self.manifests.values().filter(is_usable);
        let mut accepted: Vec<&Manifest> = usable.filter(|manifest| accepts(manifest)).collect();
        accepted.sort_by_key(|manifest| manifest.position());
        accepted.into_iter().map(base).collect()
    }

    /// Whether a snapshot or its manifest is read from a deleted version.
    fn is_deleted(&self, artifact: &str) -> bool {
        self.hidden.contains(artifact) || self.hidden.contains(&format!("{artifact}{SUFFIX}"))
    }

    /// Whether the snapshot is verified, and can be decrypted.
    pub fn can_open(&self, manifest: &Manifest) -> bool {
        let encryption = manifest.encryption.as_ref();
        manifest.verified.is_some() && encryption.is_none_or(|encryption| self.key_ids.contains(&encryption.key_id))
    }

    pub fn snapshot(&self, base: &Base) -> Snapshot {
        let manifest = self.manifests.get(&base.name);
        Snapshot {
            key: base.name.clone(),
            backup: self.backup_name(&base.name),
            fingerprint: manifest.map(Manifest::fingerprint),
            revision: base.revision,
            taken: Timestamp(base.taken),
            keys: manifest.map_or(0, |manifest| manifest.live_keys.unwrap_or(manifest.keys)),
            is_encrypted: manifest.is_some_and(|manifest| manifest.encryption.is_some()),
            is_confirmed: manifest.is_some_and(|manifest| !manifest.confirmed_by.is_empty()),
            raft_index: manifest.and_then(|manifest| manifest.raft_index),
        }
    }

    pub fn backup_name(&self, artifact: &str) -> String {
        let manifest = self.manifests.get(artifact);
        manifest.map_or(artifact, |manifest| &manifest.backup).to_owned()
    }

    fn keys_below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a String> {
        let following = self.keys.range(prefix.to_owned()..);
        following.take_while(move |key| key.starts_with(prefix))
    }

    /// The parent that is recorded in the directory of a timeline.
    pub fn parent(&self, timeline: &Timeline) -> Option<Parent> {
        let mut keys = self.keys_below(&timeline.directory);
        keys.find_map(|key| Parent::decode(key.strip_prefix(&timeline.directory)?.strip_suffix(PARENT_SUFFIX)?))
    }

    fn window(&self, timeline: &Timeline, window: &archive::Window) -> Window {
        Window {
            cluster_id: Some(timeline.id.cluster_id),
            timeline: timeline.id.to_string(),
            first: window.first,
            last: window.last,
            from: Timestamp(window.from),
            to: Timestamp(window.to),
            is_timed: window.is_timed,
            base: self.backup_name(&window.base),
        }
    }

    /// What these timelines can restore from these snapshots, oldest first.
    pub fn windows(&self, timelines: &[Timeline], bases: &[Base]) -> Vec<Window> {
        let mut all: Vec<Window> = Vec::new();
        for timeline in timelines {
            let windows = timeline.windows(bases);
            all.extend(windows.iter().map(|window| self.window(timeline, window)));
        }
        // Every restore by the operator raises the revision. Only times can order the histories of a restore by hand.
        let is_rewound = timelines.iter().any(|timeline| timeline.rewound_at.is_some());
        if !is_rewound && !bases.iter().any(|base| base.may_reuse_revisions) {
            all.sort_by_key(|window| window.first);
        } else {
            all.sort_by_key(|window| (window.from, window.first));
        }
        all
    }

    /// The timelines and the windows that belong to a cluster, according to the resolver. Without an identity, all do.
    pub fn own_windows(
        &self,
        timelines: &[Timeline],
        bases: &[Base],
        identity: Option<&Identity>,
    ) -> (Vec<Timeline>, Vec<Window>) {
        let Some(identity) = identity else {
            return (timelines.to_vec(), self.windows(timelines, bases));
        };
        let branches = self.branches();
        let graph = Graph::new(branches.iter().map(|branch| (0, branch)), Some(identity));
        let shares = graph
            .node(identity.cluster_id)
            .map(|head| graph.shares(head))
            .unwrap_or_default();
        let shares: BTreeMap<ClusterId, Share> = shares.into_iter().map(|share| (share.id, share)).collect();
        let own = timelines
            .iter()
            .filter(|timeline| shares.contains_key(&timeline.id.cluster_id));
        let own: Vec<Timeline> = own.cloned().collect();
        let windows = self.windows(&own, bases).into_iter();
        let windows = windows
            .filter_map(|window| window.clipped(shares.get(&window.cluster_id?)?))
            .collect();
        (own, windows)
    }
}
