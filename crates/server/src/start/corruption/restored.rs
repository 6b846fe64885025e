//! Members that were restored separately compare their data when they first meet. If they were restored from different
//! files, they still have the same cluster ID and log, so Raft cannot tell them apart.
//!
//! Invariants:
//! - Every member checks its peers, because only the one with fewer revisions can tell a difference from a lag.
//! - A check that cannot be completed raises no alarm.

use std::sync::Arc;
use std::time::Duration;

use replica::state_machine::membership::Member as StoredMember;

use super::compare::{KvHash, find_corrupt};
use super::monitor::{fetch_hashes, kv_hash, raise_alarm};
use crate::handle::Error;
use crate::member::Member;

/// A peer reads its whole database in this time.
const HASH_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The other members of a cluster that was restored and has not run yet. Empty for any other cluster.
pub(in crate::start) fn peers(own_id: u64, revision: i64, members: &[StoredMember]) -> Vec<u64> {
    // Without a restore, there is no data before a member has published its client URLs.
    let is_restored = revision > 1 && members.iter().all(|member| member.client_urls.is_empty());
    let peers = members.iter().map(|member| member.id).filter(|id| *id != own_id);
    if is_restored { peers.collect() } else { Vec::new() }
}

/// Compares the data whenever one of the `unchecked` peers has started, and raises the CORRUPT alarm if it differs.
pub(in crate::start) async fn check(member: Arc<Member>, mut unchecked: Vec<u64>) {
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
        let mut hashes = fetch_hashes(&member, 0, HASH_TIMEOUT).await;
        hashes.retain(|(id, _)| !is_awaited(id));
        for (id, hash) in hashes {
            // etcd 3.5 does not report which revision it has hashed.
            let Some(hash) = hash.filter(|hash| hash.revision > 0) else {
                continue;
            };
            let remote_peer_id = format!("{id:x}");
            match differs(&member, id, hash).await {
                Ok(false) => {}
                Ok(true) => {
                    tracing::error!(
                        remote_peer_id,
                        "a peer has other data: restore all members from one snapshot"
                    );
                    return raise_alarm(&member, id).await;
                }
                Err(error) => tracing::warn!(remote_peer_id, %error, "cannot compare restored data with a peer"),
            }
        }
    }
}

async fn differs(member: &Member, peer: u64, theirs: KvHash) -> Result<bool, Error> {
    // After the barrier, this member has applied every entry that the peer had applied.
    member.handle.read_barrier().await?;
    if theirs.revision > member.kv.current_revision() {
        return Ok(true);
    }
    let own = kv_hash(&member.hash_kv(theirs.revision).await?);
    Ok(find_corrupt(member.handle.member_id(), own, own, &[(peer, Some(theirs))]).is_some())
}
