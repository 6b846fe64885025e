//! The replays that a reader of a store may need. An old bucket has millions of deleted segments outside of them.
//!
//! Invariant: a snapshot is left out only for a later one of its branch that a restore would accept in its place.

use super::{Contents, home};
use crate::Manifest;
use archive::TimelineId;
use planner::ClusterId;
use planner::backup::Parent;
use planner::resolver::{Question, Request, Subject};
use std::ops::RangeInclusive;

#[derive(Clone, Debug, Default)]
pub enum Replays {
    /// From every snapshot.
    #[default]
    All,
    /// To the end of each branch, and to where another one has left it. The store may lack these parent links.
    Latest(Vec<Parent>),
    /// From the snapshot with this revision.
    From(i64),
}

impl Replays {
    pub fn of(question: &Question) -> Replays {
        let needs_no_past = question.request == Request::LATEST || question.request.target().is_none();
        match &question.subject {
            _ if question.lists_parts || !needs_no_past => Replays::All,
            Subject::Known(identity) => {
                Replays::Latest(identity.links.iter().map(|link| link.parent.clone()).collect())
            }
            Subject::New { .. } => Replays::Latest(Vec::new()),
        }
    }

    /// The revisions of each replay in the timeline whose keys start with `directory`.
    pub fn revisions(&self, contents: &Contents, directory: &str) -> Vec<RangeInclusive<i64>> {
        let name = directory.trim_end_matches('/').rsplit('/').next();
        let id = name.and_then(TimelineId::parse).map(|timeline| timeline.cluster_id);
        let all = || {
            let own = contents
                .manifests
                .values()
                .filter(|manifest| Some(manifest.cluster_id) == id);
            own.map(|manifest| manifest.current_revision()..=i64::MAX).collect()
        };
        let segment = format!("{directory}segment");
        match (self, id) {
            (Replays::From(revision), _) => vec![*revision..=i64::MAX],
            (Replays::Latest(links), Some(id)) => latest(contents, home(&segment), id, links).unwrap_or_else(all),
            (Replays::All | Replays::Latest(_), _) => all(),
        }
    }
}

/// `None` if it is not certain which snapshots a restore would use.
fn latest(contents: &Contents, directory: &str, id: ClusterId, links: &[Parent]) -> Option<Vec<RangeInclusive<i64>>> {
    let is_trusted = |manifest: &Manifest| {
        contents.can_open(manifest) && (manifest.encryption.is_some() || contents.key_ids.is_empty())
    };
    let bases = contents
        .bases(|manifest| manifest.cluster_id == id && home(&manifest.artifact) == directory && is_trusted(manifest));
    // After a restore by hand, the highest revision may belong to a discarded history.
    if bases.iter().any(|base| base.may_reuse_revisions) && !bases.is_sorted_by_key(|base| base.taken) {
        return None;
    }

    let stored = contents.branches().into_iter().filter_map(|branch| branch.parent);
    let cuts = stored
        .chain(links.iter().cloned())
        .filter(|parent| parent.cluster_id == Some(id));
    let has_snapshot = |end: &i64| {
        let mut manifests = contents.manifests.values();
        manifests.any(|manifest| manifest.cluster_id == id && manifest.current_revision() <= *end)
    };
    let ends = cuts
        .map(|parent| parent.revision)
        .chain([i64::MAX])
        .filter(has_snapshot);
    ends.map(|end| Some(bases.iter().rfind(|base| base.revision <= end)?.revision..=end))
        .collect()
}
