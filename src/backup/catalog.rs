//! Decides from the contents of a store what can be restored, how a target is reached, and what may be deleted. Pure.
//!
//! ```text
//! lineage     which backups belong together, and which branch is current
//! points      the snapshot and the segments that lead to a target
//! predecessor the backups of an earlier cluster that a new one does not descend from
//! refusal     the reasons why a target cannot be reached
//! retention   the snapshots that a policy can rely on, and the segments that have expired
//! ```
//! Invariants:
//! 1. The latest state is that of the newest branch. A state that a restore has discarded is reached only by its time or revision.
//! 2. An object that cannot be read costs only the points that need it.
//! 3. With a key, the latest state does not rest on unencrypted data if encrypted data leads to a state.

pub mod lineage;
mod points;
mod predecessor;
mod refusal;
mod retention;

pub use points::{Point, Resolution};
pub use predecessor::predecessor;
pub use refusal::Refusal;

use super::Manifest;
use super::source::BackupFilter;
use crate::planner::backup::Parent;
use crate::planner::continuous::Window;
use crate::planner::{ClusterId, Timestamp};
use archive::{Base, Timeline};
use lineage::{Branch, Lineage};
use std::collections::{BTreeMap, BTreeSet};

/// The end of the name of the empty object that records the parent of a timeline.
const PARENT_SUFFIX: &str = ".parent";

/// The objects below one prefix of a store.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    pub keys: BTreeSet<String>,
    /// By the key of their artifact.
    pub manifests: BTreeMap<String, Manifest>,
    /// Keys of the artifacts whose manifests cannot be read, with the cause.
    pub unreadable: BTreeMap<String, String>,
    /// Keys of the segments and artifacts that turned out to be unusable, with the cause.
    pub defects: BTreeMap<String, String>,
    /// Ids of the encryption keys at hand. The first one encrypts new data.
    pub key_ids: Vec<String>,
}

pub(super) fn milliseconds(time: jiff::Timestamp) -> u64 {
    u64::try_from(time.as_millisecond()).unwrap_or(0)
}

fn base(manifest: &Manifest) -> Base {
    Base {
        name: manifest.artifact.clone(),
        cluster_id: ClusterId::parse(&manifest.cluster_id).map_or(0, |id| id.0),
        revision: manifest.current_revision(),
        started: manifest.started_at.map_or(0, milliseconds),
        taken: milliseconds(manifest.taken_at),
    }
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
        for timeline in timelines.iter_mut().filter(|_| !self.defects.is_empty()) {
            let directory = timeline.directory.clone();
            timeline.exclude(|segment| self.defects.contains_key(&format!("{directory}{}", segment.name())));
        }
        timelines
    }

    /// The usable snapshots that `accepts`, oldest first.
    pub fn bases(&self, accepts: impl Fn(&Manifest) -> bool) -> Vec<Base> {
        let is_usable = |manifest: &&Manifest| {
            self.keys.contains(&manifest.artifact) && !self.defects.contains_key(&manifest.artifact)
        };
        let usable = self.manifests.values().filter(is_usable);
        let mut bases: Vec<Base> = usable.filter(|manifest| accepts(manifest)).map(base).collect();
        bases.sort_by_key(|base| base.taken);
        bases
    }

    /// Whether the snapshot is verified, and can be decrypted.
    pub fn can_open(&self, manifest: &Manifest) -> bool {
        let encryption = manifest.encryption.as_ref();
        manifest.verified.is_some() && encryption.is_none_or(|encryption| self.key_ids.contains(&encryption.key_id))
    }

    /// The contents without unencrypted snapshots and segments.
    pub fn encrypted(&self) -> Contents {
        let mut contents = self.clone();
        contents.manifests.retain(|_, manifest| manifest.encryption.is_some());
        contents.keys.retain(|key| {
            let segment = key.rsplit('/').next().and_then(archive::Segment::parse);
            segment.is_none_or(|segment| segment.key_id.is_some())
        });
        contents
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

    /// Whether anything was stored for a cluster with this name, or for any cluster. It need not be usable.
    pub fn holds_anything(&self, cluster: Option<&str>) -> bool {
        let Some(cluster) = cluster else {
            return !self.keys.is_empty();
        };
        let is_in_directory = |key: &String| key.rsplit('/').skip(1).any(|directory| directory == cluster);
        self.keys.iter().any(is_in_directory) || self.manifests.values().any(|manifest| manifest.cluster == cluster)
    }

    fn window(&self, timeline: &Timeline, window: &archive::Window) -> Window {
        Window {
            cluster_id: Some(ClusterId(timeline.id.cluster_id)),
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
        all.sort_by_key(|window| (window.from, window.first));
        all
    }
}

/// The backups of one lineage.
#[derive(Debug)]
pub struct Catalog<'a> {
    contents: &'a Contents,
    pub lineage: Lineage,
    /// The branches that can be current, the newest last. Others are ancestors, or belong to the other side of a fork.
    line: Vec<Branch>,
    /// Oldest first.
    pub timelines: Vec<Timeline>,
    /// The snapshots that a restore may start from, oldest first.
    pub bases: Vec<Base>,
    /// Those and the ones that have turned out to be unusable.
    stored_bases: Vec<Base>,
    /// A particular snapshot was asked for, so the latest state is the one that it leads to.
    is_pinned: bool,
}

impl<'a> Catalog<'a> {
    /// The lineage that a selection means. The error says what to choose from.
    pub fn select(contents: &'a Contents, selection: &BackupFilter, now: Timestamp) -> Result<Catalog<'a>, Refusal> {
        let is_pinned = selection.is_pinned();
        let pinned = contents.manifests.values();
        let pinned = pinned.filter(|manifest| is_pinned && selection.matches(manifest));
        let anchor = match pinned.max_by_key(|manifest| manifest.taken_at) {
            // Backups of different clusters may have the same name.
            Some(manifest) if selection.key.is_some() || selection.expected.is_some() => BackupFilter {
                cluster: Some(manifest.cluster.clone()),
                cluster_id: Some(manifest.cluster_id.clone()),
                ..selection.clone()
            },
            _ => selection.clone(),
        };
        let (lineage, line) = lineage::choose(contents, &anchor, now)?;
        let accepts = |manifest: &Manifest| {
            lineage.has_backup(manifest) && selection.permits(manifest) && (!is_pinned || selection.matches(manifest))
        };
        let stored = contents.manifests.values().filter(|manifest| accepts(manifest));
        let mut timelines = contents.timelines();
        timelines.retain(|timeline| lineage.has_timeline(timeline));
        Ok(Catalog {
            contents,
            line,
            timelines,
            bases: contents.bases(accepts),
            stored_bases: stored.map(base).collect(),
            lineage,
            is_pinned,
        })
    }

    /// The windows of all timelines, and one for each snapshot.
    pub fn windows(&self) -> Vec<Window> {
        let mut all = self.contents.windows(&self.timelines, &self.bases);
        all.extend(self.bases.iter().map(|base| Window {
            cluster_id: Some(ClusterId(base.cluster_id)),
            first: base.revision,
            last: base.revision,
            from: Timestamp(base.taken),
            to: Timestamp(base.taken),
            is_timed: true,
            ..Window::default()
        }));
        all
    }

    /// The highest revision that clients of this lineage are known to have seen.
    pub fn highest_revision(&self) -> i64 {
        let revisions = self.lineage.branches.iter().map(|branch| branch.last_revision);
        revisions.max().unwrap_or(0)
    }

    /// Says what the lineage holds beyond a revision of a branch.
    pub fn newer_than(&self, cluster_id: u64, revision: i64) -> Option<String> {
        let newest = self.lineage.branches.last()?;
        let is_newer = match newest.cluster_id == cluster_id {
            true => newest.last_revision > revision,
            false => {
                newest
                    .unchanged_parent()
                    .map(|parent| (parent.cluster_id, parent.revision))
                    != Some((cluster_id, revision))
            }
        };
        is_newer.then(|| {
            format!(
                "the store has newer data: revision {} of cluster id {:x}, as of {}",
                newest.last_revision,
                newest.cluster_id,
                Timestamp(newest.to).exact()
            )
        })
    }
}
