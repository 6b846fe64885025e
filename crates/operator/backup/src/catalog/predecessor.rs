//! Finds the backups of an earlier cluster with the same name, whose data a cluster does not have.

use super::Contents;
use crate::Manifest;
use planner::resolver::REVISION_MARGIN;
use planner::resolver::graph::{Graph, Node};

/// Describes the newest lineage that ended before the lineage of this backup started.
pub fn predecessor(contents: &Contents, backup: &Manifest) -> Option<String> {
    let mut branches = contents.branches();
    branches.retain(|branch| branch.cluster == backup.cluster);
    let graph = Graph::new(branches.iter().map(|branch| (0, branch)), None);
    let own = graph.node(backup.cluster_id)?;
    let first = *graph.lineage(own).first()?;
    // The origin of restored data is unknown if it came from a plain file, or if an earlier release has restored it.
    if first.parent.is_none_or(|parent| parent.cluster_id.is_none()) && first.rank() > REVISION_MARGIN {
        return None;
    }
    let (start, _) = first.span?;
    let is_elsewhere = |other: &Node<'_>| {
        backup
            .namespace
            .as_ref()
            .is_some_and(|own| graph.is_elsewhere(other, own))
    };
    let others = graph
        .lineages()
        .filter(|other| !graph.are_related(own, other) && !is_elsewhere(other));
    let ends = others.filter_map(|other| graph.lineage(other).into_iter().max_by_key(|node| node.end_time()));
    // A lineage that is still being written belongs to a namesake, even if its backups name no namespace.
    let newest: &Node<'_> = ends
        .filter(|end| end.end_time() <= start)
        .max_by_key(|end| end.end_time())?;
    Some(format!(
        "cluster id {}, up to revision {} at {}",
        newest.id,
        newest.rank(),
        newest.end_time().exact()
    ))
}
