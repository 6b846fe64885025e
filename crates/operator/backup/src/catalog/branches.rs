//! Sorts the objects of a store by cluster id, and reads what they say about the origin of each branch.
//!
//! Three kinds of objects describe a branch: the manifests of its snapshots, the segments of its timelines, and
//! markers. A marker is an empty object whose name says that the branch existed at a time, and what it was restored
//! from. The name of another empty object records the site of a branch's archive.

use super::{Contents, base, home};
use crate::Manifest;
use planner::backup::Parent;
use planner::resolver::{Branch, Summary};
use planner::resources::short_hash;
use planner::{ClusterId, Timestamp};
use std::collections::BTreeMap;

const MARKER_SUFFIX: &str = ".branch";
pub(super) const SITE_SUFFIX: &str = ".site";

/// An empty object in the directory of a cluster.
/// Its name says that a branch existed at a time, and what it was restored from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marker {
    pub cluster_id: ClusterId,
    pub uid: Option<String>,
    pub at: Timestamp,
    pub parent: Option<Parent>,
}

impl Marker {
    /// `CLUSTERID_UID_MILLISECONDS_PARENT.branch`. The UID and the parent may be empty.
    pub fn name(&self) -> String {
        let (uid, parent) = (
            self.uid.as_deref().unwrap_or_default(),
            self.parent.as_ref().map(Parent::encode),
        );
        format!(
            "{}_{uid}_{}_{}{MARKER_SUFFIX}",
            self.cluster_id,
            self.at.0,
            parent.unwrap_or_default()
        )
    }

    pub fn parse(key: &str) -> Option<Marker> {
        let name = key.strip_suffix(MARKER_SUFFIX)?.rsplit('/').next()?;
        let [cluster_id, uid, at, parent] = name.splitn(4, '_').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Marker {
            cluster_id: ClusterId::parse(cluster_id)?,
            uid: (!uid.is_empty()).then(|| uid.to_owned()),
            at: Timestamp(at.parse().ok()?),
            parent: if parent.is_empty() {
                None
            } else {
                Some(Parent::decode(parent)?)
            },
        })
    }
}

/// The name of the empty object by which a recorder says where a branch runs. The name of a segment cannot hold that.
pub fn site_name(cluster_id: ClusterId, site: &str) -> String {
    format!("{cluster_id}_{site}{SITE_SUFFIX}")
}

fn parse_site(key: &str) -> Option<(ClusterId, &str)> {
    let name = key.strip_suffix(SITE_SUFFIX)?.rsplit('/').next()?;
    let (cluster_id, site) = name.split_once('_')?;
    Some((ClusterId::parse(cluster_id)?, site))
}

/// Notes that a branch has an object from these times.
fn extend<'b>(
    found: &'b mut BTreeMap<ClusterId, Branch>,
    id: ClusterId,
    key: &str,
    (from, to): (u64, u64),
) -> &'b mut Branch {
    let branch = found.entry(id).or_insert_with(|| Branch {
        id,
        // A manifest has the name itself.
        cluster: home(key)
            .trim_end_matches('/')
            .rsplit('/')
            .next()
            .unwrap_or_default()
            .to_owned(),
        from: Timestamp(from),
        ..Branch::default()
    });
    branch.from = branch.from.min(Timestamp(from));
    branch.to = branch.to.max(Timestamp(to));
    branch
}

impl Contents {
    pub fn markers(&self) -> impl Iterator<Item = (&String, Marker)> {
        self.keys.iter().filter_map(|key| Some((key, Marker::parse(key)?)))
    }

    /// Returns each branch with its owner, its parent, its last revision and the times (`from`, `to`) between which it
    /// is known to have existed. Routes are not filled in.
    pub fn branches(&self) -> Vec<Branch> {
        let mut found: BTreeMap<ClusterId, Branch> = BTreeMap::new();
        let mut manifests: Vec<&Manifest> = self.manifests.values().collect();
        manifests.sort_by_key(|manifest| manifest.position());
        for manifest in manifests {
            let base = base(manifest);
            // A large snapshot may finish only after a restore has already ended its branch, so its start time counts.
            // `started` is 0 if the manifest does not record it.
            let time = if base.started > 0 { base.started } else { base.taken };
            let start = found.get(&base.cluster_id).map(|branch| branch.from);
            let branch = extend(&mut found, base.cluster_id, &base.name, (time, time));
            // `extend` has widened the branch's span to include this time, so one wrong time could make it overlap with
            // another branch. The span is therefore reset to the times of the first and the last snapshot by revision.
            // That is not possible if revisions may have been reused, because they then do not order the snapshots.
            if !base.may_reuse_revisions {
                (branch.from, branch.to) = (start.unwrap_or(branch.from), Timestamp(time));
            }

            branch.cluster.clone_from(&manifest.cluster);
            branch.namespace = manifest.namespace.clone().or(branch.namespace.take());
            branch.last_revision = branch.last_revision.max(base.revision);
            branch.has_snapshots = true;
            branch.sites.extend(manifest.site.clone());
            branch.uid = manifest.cluster_uid.clone().or(branch.uid.take());
            branch.parent = manifest
                .parent
                .as_deref()
                .and_then(Parent::decode)
                .or(branch.parent.take());
            if manifest.verified.is_some() {
                branch.newest = Some(Summary {
                    key: base.name,
                    taken: Timestamp(base.taken),
                    keys: manifest.live_keys.unwrap_or(manifest.keys),
                    bytes: manifest.artifact_bytes,
                });
            }
        }

        for (key, marker) in self.markers() {
            let branch = extend(&mut found, marker.cluster_id, key, (marker.at.0, marker.at.0));
            branch.uid = branch.uid.take().or(marker.uid);
            branch.parent = branch.parent.take().or(marker.parent);
        }

        for timeline in self.stored_timelines() {
            let Some(tip) = timeline.tip() else { continue };
            let from = timeline.segments().first().unwrap_or(tip).from;
            let branch = extend(&mut found, timeline.id.cluster_id, &timeline.key(tip), (from, tip.to));
            branch.last_revision = branch.last_revision.max(tip.last);
            branch.parent = branch.parent.take().or_else(|| self.parent(&timeline));
            // A merge renames segments, but keeps their end.
            let others = branch.archive_end.take().unwrap_or_default();
            let (revision, clock, time) = tip.end();
            branch.archive_end = Some(short_hash(&format!("{others} {revision} {clock} {time}")));
        }

        for (cluster_id, site) in self.keys.iter().filter_map(|key| parse_site(key)) {
            if let Some(branch) = found.get_mut(&cluster_id) {
                branch.sites.insert(site.to_owned());
            }
        }

        found.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_names_keep_their_format() {
        assert_eq!(site_name(ClusterId(0xa1), "5e"), "a1_5e.site");
        assert_eq!(parse_site("db/a1_5e.site"), Some((ClusterId(0xa1), "5e")));
        assert_eq!(parse_site("db/web.site"), None);
    }

    #[test]
    fn marker_names_keep_their_format() {
        for name in ["b2_uid-1_1800000000000_uid-0_a1_7_1000000009.branch", "a1__5_.branch"] {
            assert_eq!(Marker::parse(&format!("db/{name}")).unwrap().name(), name);
        }
        for key in ["db/x.branch", "db/b2_u_5_nonsense.branch", "db/b2_u_5_"] {
            assert_eq!(Marker::parse(key), None, "{key}");
        }
    }
}
