//! Finds the backups of an earlier cluster with the same name, whose data a cluster does not have.

use super::Contents;
use super::lineage::{self, Branch};
use crate::backup::Manifest;
use crate::operator::reconciler::REVISION_MARGIN;
use crate::planner::Timestamp;

/// Describes the newest lineage that ended before the lineage of this backup started.
pub fn predecessor(contents: &Contents, backup: &Manifest) -> Option<String> {
    let (own, others): (Vec<_>, Vec<_>) = lineage::all(contents)
        .into_iter()
        .filter(|lineage| lineage.cluster == backup.cluster)
        .partition(|lineage| lineage.has_backup(backup));
    let first: &Branch = own.first()?.branches.iter().min_by_key(|branch| branch.from)?;
    // Earlier releases recorded no parent, but their restores raised the revision too.
    if first.parent.is_none() && first.last_revision > REVISION_MARGIN {
        return None;
    }
    // A lineage that is still being written belongs to a namesake in another namespace.
    let ends = others.iter().filter_map(|lineage| lineage.branches.last());
    let newest = ends.filter(|end| end.to <= first.from).max_by_key(|end| end.to)?;
    Some(format!(
        "cluster id {:x}, up to revision {} at {}",
        newest.cluster_id,
        newest.last_revision,
        Timestamp(newest.to).exact()
    ))
}
