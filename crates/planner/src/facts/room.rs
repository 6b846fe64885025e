//! The room that a member's data needs on its volume. A recovery and a restore need no more than a running member.

use super::view::ClusterView;
use crate::data::maintenance;
use crate::prelude::*;
use crate::vocabulary::reason::in_units;
use crate::vocabulary::state::Member;

/// Six log segments of 64 MB, the log that a recovery creates beside them, and the file system's own structures.
const LOG_BYTES: u64 = 512 << 20;
const OVERSHOOT_BYTES: u64 = 16 << 20;

/// The smallest volume on which a database of this size can be recovered, in bytes.
pub fn needed_for(db_bytes: u64) -> u64 {
    db_bytes.saturating_add(LOG_BYTES)
}

/// The size of a member's volume. Where the platform reports none, it is that of the spec.
pub(crate) fn volume_bytes(view: &ClusterView<'_>, member: &Member) -> u64 {
    match member.volume.size_bytes {
        0 => view.spec.storage.size_bytes,
        size => size,
    }
}

/// Describes the first volume on which a recovery of the current database may not fit.
pub(crate) fn shortfall(view: &ClusterView<'_>) -> Option<String> {
    let mut own = view.state.members.iter().filter(|member| member.external_url.is_none());
    own.find_map(|member| {
        let (report, size) = (member.report.as_ref()?, volume_bytes(view, member));
        // The last writes take a database slightly beyond its quota, and the manual's rule allows for that.
        let quota = maintenance::quota(view.spec, report);
        let db_bytes = report
            .db_bytes
            .min(quota)
            .max(report.db_bytes.saturating_sub(OVERSHOOT_BYTES));
        let largest = quota.max(db_bytes).next_multiple_of(1 << 20);
        (size < needed_for(db_bytes)).then(|| {
            format!(
                "the volume of {} has {}, which may be too little for a recovery, because the log takes up to {} \
                 beside the database: raise spec.storage.size to at least {}",
                member.name,
                in_units(size),
                in_units(LOG_BYTES),
                in_units(needed_for(largest))
            )
        })
    })
}
