//! Groups the backups in a store into lineages.
//!
//! Every restore and every recovery gives a cluster a new id, and so starts a branch. Branches form a lineage if they have the same
//! EtcdCluster, or if one was restored from another.
//!
//! Invariant: where the user may mean either of two lineages, or either side of a fork, none is chosen.

use super::{Contents, Refusal, base};
use crate::backup::Manifest;
use crate::backup::source::BackupFilter;
use crate::planner::backup::Parent;
use crate::planner::reason::rounded;
use crate::planner::{ClusterId, Timestamp};
use archive::Timeline;
use std::collections::{BTreeMap, BTreeSet};

/// The list of choices must fit into a status.
const LISTED_MAX: usize = 8;

/// What is stored of one cluster id.
#[derive(Clone, Debug, Default)]
pub struct Branch {
    pub cluster_id: u64,
    /// UID of the EtcdCluster. External clusters and old backups have none.
    pub uid: Option<String>,
    pub parent: Option<Parent>,
    /// The cluster is known to have had this id between these times.
    pub from: u64,
    pub to: u64,
    /// The highest stored revision, whether it can be restored or not.
    pub last_revision: i64,
    /// Key of the newest verified snapshot.
    pub newest: Option<String>,
    pub snapshots: usize,
    pub bytes: u64,
    directories: BTreeSet<String>,
}

impl Branch {
    fn extend(&mut self, (from, to): (u64, u64), revision: i64, bytes: u64) {
        self.from = if self.to == 0 { from } else { self.from.min(from) };
        (self.to, self.last_revision) = (self.to.max(to), self.last_revision.max(revision));
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// Branches that share one of these belong to one lineage.
    fn labels(&self) -> impl Iterator<Item = String> {
        let parent = self.parent.iter();
        let parent = parent.flat_map(|parent| [parent.lineage.clone(), format!("{:x}", parent.cluster_id)]);
        let own = self.uid.clone().into_iter().chain([format!("{:x}", self.cluster_id)]);
        own.chain(parent.filter(|label| label != "0"))
    }

    /// The parent, if no write after the restore is known.
    pub fn unchanged_parent(&self) -> Option<&Parent> {
        self.parent.as_ref().filter(|parent| parent.start == self.last_revision)
    }

    fn is_of_same_cluster(&self, other: &Branch) -> bool {
        self.cluster_id == other.cluster_id || (self.uid.is_some() && self.uid == other.uid)
    }
}

/// One body of data, through all its rollbacks, recoveries and rebuilds.
#[derive(Clone, Debug, Default)]
pub struct Lineage {
    /// Name of the cluster.
    pub cluster: String,
    /// The one that was written last comes last.
    pub branches: Vec<Branch>,
    /// Those of all branches.
    cluster_ids: BTreeSet<u64>,
    directories: BTreeSet<String>,
    /// The first and the last time of each EtcdCluster, by its UID.
    spans: BTreeMap<String, (u64, u64)>,
}

impl Lineage {
    fn push(&mut self, branch: Branch) {
        self.cluster_ids.insert(branch.cluster_id);
        self.directories.extend(branch.directories.iter().cloned());
        if let Some(uid) = &branch.uid {
            self.spans.insert(uid.clone(), self.span(&branch));
        }
        self.branches.push(branch);
    }

    /// What the descendants of this lineage record.
    pub fn id(&self) -> String {
        let inherited = self.branches.iter().find_map(|branch| branch.parent.as_ref());
        let first = || self.branches.iter().find_map(|branch| branch.labels().next());
        inherited
            .map(|parent| parent.lineage.clone())
            .or_else(first)
            .unwrap_or_default()
    }

    pub fn has_backup(&self, manifest: &Manifest) -> bool {
        let id = ClusterId::parse(&manifest.cluster_id).map_or(0, |id| id.0);
        manifest.cluster == self.cluster && self.cluster_ids.contains(&id)
    }

    pub fn has_timeline(&self, timeline: &Timeline) -> bool {
        self.directories.contains(&timeline.directory)
    }

    /// The first and the last time of the EtcdCluster that a branch belongs to.
    pub fn span(&self, of: &Branch) -> (u64, u64) {
        let known = of.uid.as_ref().and_then(|uid| self.spans.get(uid));
        known.map_or((of.from, of.to), |(from, to)| (of.from.min(*from), of.to.max(*to)))
    }

    /// The branches of the anchor's EtcdCluster, and of those that started after its end.
    fn line(&self, anchor: Option<&Branch>) -> Vec<Branch> {
        let follows = |branch: &&Branch| {
            anchor.is_none_or(|anchor| branch.is_of_same_cluster(anchor) || self.span(branch).0 > self.span(anchor).1)
        };
        self.branches.iter().filter(follows).cloned().collect()
    }

    /// The newest branch of `line`, and one of another EtcdCluster that was written at the same time.
    pub fn fork<'a>(&self, line: &'a [Branch]) -> Option<[&'a Branch; 2]> {
        // A branch without a snapshot does not say which EtcdCluster it belongs to.
        let mut known = line.iter().rev().filter(|branch| branch.snapshots > 0);
        let newest = known.next()?;
        let since = self.span(newest).0;
        let rival = known.find(|branch| !branch.is_of_same_cluster(newest) && branch.to > since)?;
        Some([newest, rival])
    }
}

/// The directory of a cluster's snapshots and archives.
fn directory_of(key: &str) -> &str {
    key.rsplit_once('/').map_or("", |(directory, _)| directory)
}

fn branches(contents: &Contents) -> Vec<(String, Branch)> {
    let mut found: BTreeMap<(String, u64), Branch> = BTreeMap::new();
    let mut manifests: Vec<&Manifest> = contents.manifests.values().collect();
    manifests.sort_by_key(|manifest| manifest.taken_at);
    let mut names: BTreeMap<(&str, u64), &str> = BTreeMap::new();
    for manifest in manifests {
        let base = base(manifest);
        let directory = directory_of(&manifest.artifact);
        names.extend([base.cluster_id, 0].map(|id| ((directory, id), manifest.cluster.as_str())));
        let branch = found.entry((manifest.cluster.clone(), base.cluster_id)).or_default();
        // A large snapshot may be complete only after the cluster was restored.
        let time = if base.started > 0 { base.started } else { base.taken };
        branch.extend((time, time), base.revision, manifest.artifact_bytes);
        branch.uid = manifest.cluster_uid.clone().or(branch.uid.take());
        branch.parent = manifest
            .parent
            .as_deref()
            .and_then(Parent::decode)
            .or(branch.parent.take());
        branch.newest = manifest.verified.map(|_| base.name).or(branch.newest.take());
        branch.snapshots += 1;
    }
    for timeline in contents.stored_timelines() {
        let (id, segments) = (timeline.id.cluster_id, timeline.segments());
        let Some(tip) = timeline.tip() else { continue };
        let directory = directory_of(directory_of(timeline.directory.trim_end_matches('/')));
        let name = names.get(&(directory, id)).or(names.get(&(directory, 0))).copied();
        let name = name.or(directory.rsplit('/').next()).unwrap_or_default();
        let branch = found.entry((name.to_owned(), id)).or_default();
        let from = segments.iter().map(|segment| segment.from).min().unwrap_or(tip.from);
        let bytes = segments
            .iter()
            .fold(0, |sum: u64, segment| sum.saturating_add(segment.bytes));
        branch.extend((from, tip.to), tip.last, bytes);
        branch.parent = branch.parent.take().or_else(|| contents.parent(&timeline));
        branch.directories.insert(timeline.directory.clone());
    }
    let complete = |((name, cluster_id), branch)| (name, Branch { cluster_id, ..branch });
    found.into_iter().map(complete).collect()
}

/// All lineages, sorted by the name of the cluster. Of those with one name, the one that was written last comes last.
pub fn all(contents: &Contents) -> Vec<Lineage> {
    let mut branches = branches(contents);
    branches.sort_by(|(a, first), (b, second)| (a, first.to).cmp(&(b, second.to)));
    let mut lineages = Vec::new();
    for namesakes in branches.chunk_by(|(a, _), (b, _)| a == b) {
        // Each branch points to a later one of its lineage, and the last one to itself.
        let mut later: Vec<usize> = (0..namesakes.len()).collect();
        let mut last_with_label = BTreeMap::new();
        for (index, (_, branch)) in namesakes.iter().enumerate() {
            let related = branch.labels().filter_map(|label| last_with_label.insert(label, index));
            // A timeline that says nothing about its origin may continue the branch before it, so it must not be overlooked.
            let is_orphan = branch.snapshots == 0 && branch.parent.is_none();
            for mut earlier in related.chain(index.checked_sub(1).filter(|_| is_orphan)) {
                while earlier != index {
                    earlier = std::mem::replace(&mut later[earlier], index);
                }
            }
        }
        for index in (0..later.len()).rev() {
            later[index] = later[later[index]];
        }
        let mut groups: BTreeMap<usize, Lineage> = BTreeMap::new();
        for ((cluster, branch), last) in namesakes.iter().zip(later) {
            let lineage = groups.entry(last).or_default();
            lineage.cluster.clone_from(cluster);
            lineage.push(branch.clone());
        }
        lineages.extend(groups.into_values());
    }
    lineages
}

/// The lineage that a selection means, and those of its branches that can be current.
pub(super) fn choose(
    contents: &Contents,
    selection: &BackupFilter,
    now: Timestamp,
) -> Result<(Lineage, Vec<Branch>), Refusal> {
    let id = selection.cluster_id.as_deref().and_then(ClusterId::parse);
    let is_anchor = |branch: &&Branch| {
        Some(ClusterId(branch.cluster_id)) == id || (branch.uid.is_some() && branch.uid == selection.cluster_uid)
    };
    let is_anchored = selection.cluster_id.is_some() || selection.cluster_uid.is_some();
    let mut found = all(contents);
    found.retain(|lineage| {
        let is_labelled = |branch: &Branch| branch.labels().any(|label| Some(label) == selection.lineage);
        let permitted = |manifest: &Manifest| {
            lineage.has_backup(manifest) && selection.permits(manifest) && selection.has_name_of(manifest)
        };
        selection.cluster.as_ref().is_none_or(|name| *name == lineage.cluster)
            && (!is_anchored
                || lineage
                    .branches
                    .iter()
                    .any(|branch| is_anchor(&branch) || is_labelled(branch)))
            && contents.manifests.values().any(permitted)
    });
    let describe = |cluster: &str, branch: &Branch| {
        let manifest = branch.newest.as_ref().and_then(|key| contents.manifests.get(key));
        let newest = manifest.map_or_else(String::new, |manifest| {
            let (keys, size) = (
                manifest.live_keys.unwrap_or(manifest.keys),
                manifest.artifact_bytes.div_ceil(1024),
            );
            let age = rounded(now.since(Timestamp(base(manifest).taken)));
            format!(
                ": newest backup {}, {age} old, {keys} keys, {size} KiB",
                manifest.artifact
            )
        });
        format!("clusterID {:x} ({cluster}){newest}", branch.cluster_id)
    };
    if found.len() > 1 {
        found.sort_by_key(|lineage| std::cmp::Reverse(lineage.branches.last().map(|branch| branch.to)));
        let choices = found.iter().take(LISTED_MAX).filter_map(|lineage| {
            let branch = lineage.branches.iter().rfind(|branch| branch.snapshots > 0)?;
            Some(describe(&lineage.cluster, branch))
        });
        return Err(Refusal::SeveralClusters {
            count: found.len(),
            choices: choices.collect(),
        });
    }
    let lineage = found.pop().ok_or(Refusal::NoMatch)?;
    let line = lineage.line(lineage.branches.iter().rfind(is_anchor));
    match lineage.fork(&line).filter(|_| !selection.is_pinned()) {
        None => Ok((lineage, line)),
        Some(sides) => Err(Refusal::Forked {
            sides: sides.map(|branch| describe(&lineage.cluster, branch)),
        }),
    }
}
