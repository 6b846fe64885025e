//! Members that were restored separately compare their data when they first meet. If they were restored from different
//! files, they still have the same cluster ID and log, so Raft cannot tell them apart. The replica repairs a minority
//! before it serves. This check finds what remains: no majority has the same data, or some members announce no
//! origin, as etcd does.
//!
//! Invariants:
//! - Every member checks its peers, because only the one with fewer revisions can tell a difference from a lag.
//! - Two hashes are compared only if they cover the same revisions.
//! - An alarm names a member only if a majority has other data, because that member then stops serving reads.
//! - A check that cannot be completed raises no alarm.

use std::sync::Arc;
use std::time::Duration;

use proto::etcdserverpb::{AlarmType, Member as ClusterMember};
use replica::state_machine::membership::Member as StoredMember;

use super::monitor::{fetch_hash, raise_alarm};
use crate::error::Error;
use crate::member::Member;
use crate::start::serve::published;

/// A peer reads its whole database in this time.
const HASH_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A comparison is retried if the peer had not applied the latest compaction when it hashed its data.
const ATTEMPTS: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
enum Verdict {
    Equal,
    Different,
    Unknown,
}

/// The other members of a cluster that has not run yet.
#[derive(Debug)]
pub(in crate::start) struct FirstPeers {
    ids: Vec<u64>,
    /// This member has data, which only a restore can have brought.
    is_restored: bool,
}

pub(in crate::start) fn peers(own_id: u64, revision: i64, members: &[StoredMember]) -> FirstPeers {
    let is_new = members.iter().all(|member| member.client_urls.is_empty());
    let ids = members.iter().map(|member| member.id);
    FirstPeers {
        ids: ids.filter(|id| is_new && *id != own_id).collect(),
        is_restored: revision > 1,
    }
}

/// Compares the data whenever one of the peers has started, and raises the CORRUPT alarm if it differs.
pub(in crate::start) async fn check(member: Arc<Member>, peers: FirstPeers) {
    published(&member.handle).await;
    let status = member.handle.status();
    if status.has_mixed_origins {
        report_mixed_origins(&member).await;
    }
    // The replica of an empty member knows whether all others are empty too, unless they do not tell their origin.
    if !peers.is_restored && !status.has_unchecked_origin && !status.has_mixed_origins {
        return;
    }

    let mut unchecked = peers.ids;
    while !unchecked.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let members = member.handle.members();
        let is_awaited = |id: &u64| {
            members
                .iter()
                .any(|peer| peer.id == *id && peer.client_ur_ls.is_empty())
        };
        if is_awaited(&member.handle.member_id()) || unchecked.iter().all(is_awaited) {
            continue;
        }
        unchecked.retain(is_awaited);

        // A peer that has not joined may still run with the data from before the restore.
        let has_joined = |peer: &&ClusterMember| peer.id != member.handle.member_id() && !is_awaited(&peer.id);
        let (mut equal, mut different) = (0, Vec::new());
        for peer in members.iter().filter(has_joined) {
            let remote_peer_id = format!("{:x}", peer.id);
            match compare_with(&member, peer).await {
                Ok(Verdict::Equal) => {
                    tracing::info!(remote_peer_id, "a peer has the same restored data");
                    equal += 1;
                }
                Ok(Verdict::Different) => {
                    tracing::error!(
                        remote_peer_id,
                        "a peer has other data: restore all members from one snapshot"
                    );
                    different.push(peer.id);
                }
                Ok(Verdict::Unknown) => tracing::warn!(
                    remote_peer_id,
                    "cannot compare restored data with a peer: found no hash of the same revisions"
                ),
                Err(error) => tracing::warn!(remote_peer_id, %error, "cannot compare restored data with a peer"),
            }
        }
        for id in minority(member.handle.member_id(), members.len(), equal, different) {
            raise_alarm(&member, id).await;
        }
    }
}

/// Raises the alarm for the whole cluster. The hashes may not show the difference, because they cover only keys.
async fn report_mixed_origins(member: &Member) {
    tracing::error!("no majority has started from the same data: restore all members from one snapshot");
    while let Err(error) = member.raise_alarm(0, AlarmType::Corrupt).await {
        tracing::warn!(%error, "failed to raise the CORRUPT alarm");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The members for which to raise the alarm, given the peers whose data is equal to this member's or different. The id
/// 0 stands for the cluster: there is a difference, but no majority yet.
fn minority(own_id: u64, members: usize, equal: usize, different: Vec<u64>) -> Vec<u64> {
    let majority = members / 2 + 1;
    if different.is_empty() || equal + 1 >= majority {
        different
    } else if different.len() >= majority {
        vec![own_id]
    } else {
        vec![0]
    }
}

async fn compare_with(member: &Member, peer: &ClusterMember) -> Result<Verdict, Error> {
    for _ in 0..ATTEMPTS {
        // etcd 3.5 does not report which revision it has hashed.
        let theirs = fetch_hash(member, peer, 0, HASH_TIMEOUT).await;
        let Some(theirs) = theirs.filter(|hash| hash.revision > 0) else {
            break;
        };

        // After the barrier, this member has applied every entry that the peer had applied.
        member.handle.read_barrier().await?;
        let view = member.kv.view();
        if theirs.revision > view.current_revision() || theirs.compact_revision > view.compact_revision() {
            return Ok(Verdict::Different);
        }

        if theirs.compact_revision == view.compact_revision() {
            // The view has no stored hashes. That of a compaction at this revision would start at the previous one.
            let own = member
                .read_threads
                .hash(move || view.hash_kv(theirs.revision))
                .await??;
            return Ok(if own.hash == theirs.hash {
                Verdict::Equal
            } else {
                Verdict::Different
            });
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(Verdict::Unknown)
}
