//! Log messages with etcd's wording, which operators and tools search for.

use std::time::Duration;

use disk::RealDisk;
use proto::etcdserverpb::AlarmType;
use replica::{Output, Replica};

use crate::handle::Membership;

/// A longer sync is logged (etcd server/storage/wal/wal.go, warnSyncDuration).
const SYNC_EXPECTED: Duration = Duration::from_secs(1);

pub(super) fn log_synced(took: Duration) {
    if took > SYNC_EXPECTED {
        tracing::warn!(?took, expected_duration = ?SYNC_EXPECTED, "slow fdatasync");
    }
}

pub(super) fn disk_stalled(stalled: bool) {
    if stalled {
        tracing::error!("the disk does not respond: writes to this member fail until it does; check the volume");
    } else {
        tracing::info!("the disk responds again");
    }
}

pub(super) fn heartbeat_late(interval: Duration, late: Duration) {
    tracing::warn!(
        heartbeat_interval = ?interval,
        expected_duration = ?(2 * interval),
        exceeded_duration = ?late.saturating_sub(interval),
        "leader failed to send out heartbeat on time; the process was paused, or lacks CPU time"
    );
}

pub(super) fn leader_changed(member_id: u64, previous: u64, leader: u64, term: u64) {
    match (previous, leader) {
        (0, leader) => tracing::info!("raft.node: {member_id:x} elected leader {leader:x} at term {term}"),
        (previous, 0) => tracing::info!("raft.node: {member_id:x} lost leader {previous:x} at term {term}"),
        _ => tracing::info!("raft.node: {member_id:x} changed leader from {previous:x} to {leader:x} at term {term}"),
    }
}

pub(super) fn output(output: &Output<RealDisk>, replica: &Replica<RealDisk>) {
    match output {
        Output::Compacted(revision) => {
            let backend = replica.state().backend();
            tracing::info!(
                compact_revision = revision,
                current_db_size_bytes = backend.size(),
                current_db_size_in_use_bytes = backend.size_in_use(),
                "finished scheduled compaction"
            );
        }
        Output::Published => {
            let (identity, config) = (replica.identity(), replica.config());
            tracing::info!(
                local_member_id = format!("{:x}", identity.member_id),
                local_member_attributes = format!("{{Name:{} ClientURLs:{:?}}}", config.name, config.client_urls),
                cluster_id = format!("{:x}", identity.cluster_id),
                "published local member to cluster through raft"
            );
        }
        _ => {}
    }
}

/// `previous` has no members at the first call.
pub(super) fn membership_changed(replica: &Replica<RealDisk>, previous: &Membership, current: &Membership) {
    let identity = replica.identity();
    let cluster_id = format!("{:x}", identity.cluster_id);
    let local_member_id = format!("{:x}", identity.member_id);

    match (&previous.cluster_version, &current.cluster_version) {
        (None, Some(cluster_version)) if previous.members.is_empty() => {
            tracing::info!(cluster_version, "set cluster version from store");
        }
        (None, Some(cluster_version)) => {
            tracing::info!(
                cluster_id,
                local_member_id,
                cluster_version,
                "set initial cluster version"
            );
        }
        (Some(from), Some(to)) if from != to => {
            tracing::info!(cluster_id, local_member_id, from, to, "updated cluster version");
        }
        _ => {}
    }

    for alarm in current.alarms.iter().filter(|alarm| !previous.alarms.contains(alarm)) {
        let from = format!("{:x}", alarm.member_id);
        tracing::warn!(alarm = alarm.alarm().as_str_name(), from, "alarm raised");
        if alarm.alarm() == AlarmType::Nospace && alarm.member_id == identity.member_id {
            own_nospace_raised(replica);
        }
    }
    for alarm in previous.alarms.iter().filter(|alarm| !current.alarms.contains(alarm)) {
        let from = format!("{:x}", alarm.member_id);
        tracing::info!(alarm = alarm.alarm().as_str_name(), from, "alarm disarmed");
    }
}

fn own_nospace_raised(replica: &Replica<RealDisk>) {
    let remedy = if replica.pressure().compacts_for_room {
        "delete keys, or raise --quota-backend-bytes and then run: etcdctl alarm disarm"
    } else if replica.config().quota_compaction {
        "the history is kept, because nothing shows that it is disposable; compact it, or set \
         --auto-compaction-retention so that this member does"
    } else {
        "the history is kept, because --quota-compaction is false; compact, defragment and disarm the alarm"
    };
    tracing::warn!("the database is full: {remedy}");
}
