//! The leader periodically compares its data with the followers' (`--corrupt-check-time`, `--compact-hash-check-time`),
//! and raises the CORRUPT alarm for members that differ (etcd server/etcdserver/server.go, monitorKVHash and
//! monitorCompactHash).
//!
//! Invariants: only the leader sends requests. A check that cannot be completed raises no alarm.

use std::sync::Arc;
use std::time::Duration;

use proto::etcdserverpb::{AlarmType, HashKvResponse, Member as ClusterMember};

use super::compare::{self, Comparison, KvHash};
use crate::error::Error;
use crate::member::Member;

/// Runs the configured checks until the member stops.
pub(in crate::start) async fn monitor(member: Arc<Member>) {
    let config = &member.config;
    let interval = config.corrupt_check_time.positive();
    let compaction_interval = config
        .compact_hash_check_time
        .positive()
        .filter(|_| config.features.compact_hash_check);
    if let Some(interval) = interval {
        tracing::info!(?interval, "enabled corruption checking");
    }
    tokio::join!(
        monitor_data(&member, interval),
        monitor_compactions(&member, compaction_interval)
    );
}

/// Never returns.
async fn monitor_data(member: &Member, interval: Option<Duration>) {
    loop {
        sleep(interval).await;
        if is_leader(member)
            && let Err(error) = check_data(member).await
        {
            tracing::warn!(%error, "failed to check hash KV");
        }
    }
}

/// Never returns.
async fn monitor_compactions(member: &Member, interval: Option<Duration>) {
    let mut progress = CompactionProgress::default();
    loop {
        sleep(interval).await;
        if is_leader(member) {
            let local_member_id = format!("{:x}", member.handle.member_id());
            tracing::info!(local_member_id, "starting compact hash check");
            let number_of_hashes_checked = check_compactions(member, &mut progress).await;
            tracing::info!(number_of_hashes_checked, "finished compaction hash check");
        }
    }
}

/// Sleeps forever if the check is disabled.
async fn sleep(interval: Option<Duration>) {
    match interval {
        Some(interval) => tokio::time::sleep(interval).await,
        None => std::future::pending().await,
    }
}

fn is_leader(member: &Member) -> bool {
    member.leader() == member.handle.member_id()
}

async fn check_data(member: &Member) -> Result<(), Error> {
    let before = kv_hash(&member.hash_kv(0).await?);
    let followers = fetch_hashes(member, before.revision).await;
    member.handle.read_barrier().await?;
    let after = kv_hash(&member.hash_kv(0).await?);
    if let Some((id, reason)) = compare::find_corrupt(member.handle.member_id(), before, after, &followers) {
        tracing::error!(
            member_id = format!("{id:x}"),
            leader_revision = before.revision,
            leader_hash = before.hash,
            ?followers,
            "found data inconsistency: {reason}"
        );
        raise_alarm(member, id).await;
    }
    tracing::info!(
        number_of_peers_checked = followers.iter().filter(|(_, hash)| hash.is_some()).count(),
        "finished peer corruption check"
    );
    Ok(())
}

/// What previous checks found.
#[derive(Default)]
struct CompactionProgress {
    /// The last revision at which all members had the same hash.
    checked_revision: i64,
    /// The last check found different hashes, but a member that could decide had not finished the compaction.
    is_undecided: bool,
}

/// Checks compactions from the latest back to the last one that was equal on all members. Returns the number of checked
/// ones.
async fn check_compactions(member: &Member, progress: &mut CompactionProgress) -> usize {
    let mut checked = 0;
    let leader = member.handle.member_id();
    for own in member.kv.compaction_hashes().into_iter().rev() {
        if own.revision <= progress.checked_revision {
            return checked;
        }
        let followers = fetch_hashes(member, own.revision).await;
        // Unreachable followers are listed too, so an empty list means that the leader is the only member.
        if followers.is_empty() {
            return checked;
        }
        checked += 1;

        let own = KvHash {
            hash: own.hash,
            current_revision: member.kv.current_revision(),
            revision: own.revision,
            compact_revision: own.compact_revision,
        };
        let comparison = compare::compare_compactions(leader, own, &followers);
        match &comparison {
            Comparison::Equal => {
                tracing::info!(revision = own.revision, "successfully checked hash on whole cluster");
                *progress = CompactionProgress {
                    checked_revision: own.revision,
                    is_undecided: false,
                };
                return checked;
            }
            Comparison::Incomplete => {
                tracing::warn!(
                    revision = own.revision,
                    "skipped revision in compaction hash check; was not able to check all peers"
                );
                continue;
            }
            // The missing hash usually decides which member is corrupt, so the alarm is postponed, but only by one
            // check. etcd raises it for the whole cluster immediately.
            Comparison::NoMajority { complete: false } if !progress.is_undecided => {
                tracing::warn!(
                    revision = own.revision,
                    ?followers,
                    "compaction hashes differ and a member has not finished the compaction, checking again"
                );
                progress.is_undecided = true;
                return checked;
            }
            Comparison::Minority(_) | Comparison::NoMajority { .. } => {}
        }

        tracing::error!(
            leader_revision = own.revision,
            leader_compact_revision = own.compact_revision,
            leader_hash = own.hash,
            ?followers,
            "detected compaction hash mismatch"
        );
        match comparison {
            Comparison::Minority(ids) => {
                for id in ids {
                    raise_alarm(member, id).await;
                }
            }
            // The corrupt member is unknown. As in etcd, the alarm then names no member.
            _ => raise_alarm(member, 0).await,
        }
        return checked;
    }
    checked
}

pub(super) async fn raise_alarm(member: &Member, id: u64) {
    if let Err(error) = member.raise_alarm(id, AlarmType::Corrupt).await {
        tracing::warn!(%error, member_id = format!("{id:x}"), "failed to raise the CORRUPT alarm");
    }
}

/// Fetches the hashes of all other members at a revision.
async fn fetch_hashes(member: &Member, revision: i64) -> Vec<(u64, Option<KvHash>)> {
    let timeout = member.handle.limits().request_timeout;
    let mut hashes = Vec::new();
    for peer in member.handle.members() {
        if peer.id != member.handle.member_id() && !peer.peer_ur_ls.is_empty() {
            hashes.push((peer.id, fetch_hash(member, &peer, revision, timeout).await));
        }
    }
    hashes
}

/// Logs the reason if it returns `None`.
pub(super) async fn fetch_hash(
    member: &Member,
    peer: &ClusterMember,
    revision: i64,
    timeout: Duration,
) -> Option<KvHash> {
    let client = member.transport.client().with_timeout(timeout);
    match client.fetch_hash_kv(&peer.peer_ur_ls, revision).await {
        Ok(response) => Some(kv_hash(&response)),
        Err(error) => {
            tracing::warn!(remote_peer_id = format!("{:x}", peer.id), revision, %error, "failed hash kv request");
            None
        }
    }
}

fn kv_hash(response: &HashKvResponse) -> KvHash {
    KvHash {
        hash: response.hash,
        current_revision: response.header.as_ref().map_or(0, |header| header.revision),
        revision: response.hash_revision,
        compact_revision: response.compact_revision,
    }
}
