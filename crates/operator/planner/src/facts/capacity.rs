//! The room that a member's data needs, in its quota and on its volume. A recovery and a restore need no more than a
//! running member.

use super::view::ClusterView;
use crate::ClusterSpec;
use crate::prelude::*;
use crate::vocabulary::limits::percent;
use crate::vocabulary::reason::{Reason, in_units};
use crate::vocabulary::state::{Member, MemberReport};

/// Six log segments of 64 MB, the log that a recovery creates beside them, and the file system's own structures.
const LOG_BYTES: u64 = 512 << 20;
const OVERSHOOT_BYTES: u64 = 16 << 20;
/// NOSPACE is disarmed if every member is charged less than this share of its quota. Members have the same threshold.
pub const SHORT_PERCENT: u32 = 90;
/// `StorageReady` turns `False` at this share of the quota, in percent.
pub(crate) const QUOTA_NEARLY_USED_PERCENT: u32 = 85;

/// The smallest volume on which a database of this size can be recovered, in bytes.
pub fn needed_for(db_bytes: u64) -> u64 {
    db_bytes.saturating_add(LOG_BYTES)
}

/// The reported quota, else the configured one.
pub(crate) fn quota(spec: &ClusterSpec, report: &MemberReport) -> u64 {
    if report.quota_bytes > 0 {
        report.quota_bytes
    } else {
        spec.options.quota_bytes
    }
}

/// What counts against a member's quota. For one that frees space itself, free pages are room.
pub(crate) fn charged_bytes(report: &MemberReport) -> u64 {
    if report.frees_space {
        report.db_in_use_bytes
    } else {
        report.db_bytes
    }
}

pub(crate) fn charged_percent(spec: &ClusterSpec, report: &MemberReport) -> u32 {
    percent(charged_bytes(report), quota(spec, report))
}

/// The share of the quota that a member cannot free by itself, as far as that is known.
pub(crate) fn needed_percent(spec: &ClusterSpec, report: &MemberReport) -> u32 {
    let live_bytes = report.space.live_bytes.filter(|_| report.frees_space);
    percent(live_bytes.unwrap_or(charged_bytes(report)), quota(spec, report))
}

/// The size of a member's volume. Where the platform reports none, it is that of the spec.
fn volume_bytes(view: &ClusterView<'_>, member: &Member) -> u64 {
    match member.volume.size_bytes {
        0 => view.spec.storage.size_bytes,
        size => size,
    }
}

pub(crate) fn is_small(view: &ClusterView<'_>, member: &Member) -> bool {
    let size = member.volume.size_bytes;
    size > 0 && size < view.spec.storage.size_bytes
}

/// Why a quota does not suit a member: its volume has not grown, or its database is larger. The default quota is smaller
/// with upstream etcd.
pub(crate) fn quota_obstacle(view: &ClusterView<'_>, member: &Member, quota: u64) -> Option<Reason> {
    let report = member.report.as_ref();
    let is_raised = report.is_none_or(|report| report.quota_bytes < quota);
    // A kubelet starts no container before it has expanded the file system.
    let stays_small = is_small(view, member) && !member.volume.grows_at_start;
    if is_raised && stays_small && quota > member.volume.size_bytes / 3 * 2 {
        return Some(Reason::VolumeNotGrown {
            member: member.name.clone(),
            size: member.volume.size_bytes,
            quota,
        });
    }

    let report = report?;
    (quota < report.quota_bytes && report.db_bytes >= quota).then(|| Reason::QuotaTooSmall {
        member: member.name.clone(),
        size: report.db_bytes,
        quota,
    })
}

/// Describes the first volume on which a recovery of the current database may not fit.
pub(crate) fn shortfall(view: &ClusterView<'_>) -> Option<String> {
    view.own_members().find_map(|member| {
        let (report, size) = (member.report.as_ref()?, volume_bytes(view, member));
        // The last writes take a database slightly beyond its quota, and the manual's rule allows for that.
        let quota = quota(view.spec, report);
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
