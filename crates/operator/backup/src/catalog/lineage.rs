//! The snapshots that belong to the past of a cluster, among which users look for those that they can delete.
//!
//! Invariant: no snapshot of an ancestor is returned if one may still be running. The cluster may then be a drill, and
//! the snapshots those of the original.

use super::{Contents, home, milliseconds};
use crate::Manifest;
use planner::resolver::Identity;
use planner::resolver::graph::Graph;
use planner::{ClusterId, Timestamp};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LineageSnapshot {
    pub key: String,
    pub uri: String,
    /// The name of its EtcdBackup, which may be gone.
    pub backup: String,
    pub cluster_id: ClusterId,
    pub revision: i64,
    pub taken: Timestamp,
    pub bytes: u64,
    pub keys: u64,
    pub is_verified: bool,
}

impl Contents {
    /// The snapshots in `directory` that the cluster has taken, or whose data it continues. There are none until it has
    /// a verified one of its own there.
    pub fn lineage_snapshots(
        &self,
        directory: &str,
        identity: &Identity,
        uri: impl Fn(&str) -> String,
    ) -> Vec<LineageSnapshot> {
        let is_stored =
            |manifest: &&Manifest| home(&manifest.artifact) == directory && self.keys.contains(&manifest.artifact);
        let stored = || self.manifests.values().filter(is_stored);
        let own = || stored().filter(|manifest| manifest.cluster_id == identity.cluster_id);
        let Some(start) = own().map(|manifest| Timestamp(milliseconds(manifest.taken_at))).min() else {
            return Vec::new();
        };

        let branches = self.branches();
        let graph = Graph::new(branches.iter().map(|branch| (0, branch)), Some(identity));
        let head = graph.node(identity.cluster_id);
        let shares = head.map(|head| graph.shares(head)).unwrap_or_default();
        let is_ancestor = |id| id != identity.cluster_id && shares.iter().any(|share| share.id == id);
        let has_running_ancestor = (branches.iter()).any(|branch| is_ancestor(branch.id) && branch.to > start);
        if has_running_ancestor || !own().any(|manifest| manifest.verified.is_some()) {
            return Vec::new();
        }

        let is_in_past = |manifest: &&Manifest| {
            let (id, revision) = (manifest.cluster_id, manifest.current_revision());
            shares.iter().any(|share| share.contains(id, revision))
        };
        let snapshot = |manifest: &Manifest| LineageSnapshot {
            key: manifest.artifact.clone(),
            uri: uri(&manifest.artifact),
            backup: manifest.backup.clone(),
            cluster_id: manifest.cluster_id,
            revision: manifest.current_revision(),
            taken: Timestamp(milliseconds(manifest.taken_at)),
            bytes: manifest.artifact_bytes,
            keys: manifest.live_keys.unwrap_or(manifest.keys),
            is_verified: manifest.verified.is_some(),
        };
        stored().filter(is_in_past).map(snapshot).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use planner::resolver::REBUILD_MARGIN;
    use serde_json::json;

    /// The names of the snapshots of cluster b, which was restored from revision 20 of a. Each stored one has a name
    /// that starts with its cluster id, an hour, a revision, and whether it is verified.
    fn names(stored: &[(&str, u8, i64, bool)]) -> Vec<String> {
        let mut contents = Contents::default();
        for (name, hour, revision, is_verified) in stored {
            let (key, id, time) = (format!("db/{name}"), &name[..1], format!("2026-03-01T{hour:02}:00:00Z"));
            let manifest = json!({
                "format": 1, "backup": name, "cluster": "db", "clusterID": id, "clusterUID": id, "memberID": "1",
                "parent": (id == "b").then(|| format!("a_a_20_{}", 20 + REBUILD_MARGIN)), "etcdVersion": "3.7.3",
                "revision": revision, "raftTerm": 1, "keys": 1, "hash": 1, "compactRevision": -1, "snapshotBytes": 1,
                "snapshotSha256": "", "artifact": key, "artifactBytes": 1, "artifactSha256": "", "compression": "none",
                "takenAt": time, "verified": is_verified.then_some(&time),
            });
            contents.keys.insert(key.clone());
            contents
                .manifests
                .insert(key, serde_json::from_value(manifest).unwrap());
        }
        let identity = Identity {
            cluster_id: ClusterId(0xb),
            uid: Some("b".to_owned()),
            links: Vec::new(),
        };
        let snapshots = contents.lineage_snapshots("db/", &identity, str::to_owned);
        snapshots.into_iter().map(|snapshot| snapshot.backup).collect()
    }

    #[test]
    fn ancestors_count_once_they_have_ended_and_the_cluster_has_a_verified_snapshot() {
        let earlier = [("a1", 1, 10, true), ("a2", 2, 20, true), ("c1", 1, 5, true)];
        let with = |more: &[_]| names(&[&earlier, more].concat());
        let own = ("b1", 4, 30 + REBUILD_MARGIN, true);
        assert_eq!(with(&[own]), ["a1", "a2", "b1"]);
        assert_eq!(
            with(&[own, ("a3", 3, 25, true)]),
            ["a1", "a2", "b1"],
            "a3 has other writes"
        );

        assert!(with(&[]).is_empty());
        assert!(with(&[("b1", 4, 30 + REBUILD_MARGIN, false)]).is_empty());
        assert!(with(&[own, ("a3", 5, 25, true)]).is_empty(), "b is a drill");
    }
}
