//! Data corruption checks: compares this member's data with its peers', once before it starts (feature gate
//! InitialCorruptCheck) and, on the leader, periodically (etcd server/etcdserver/corrupt.go).
//!
//! Invariants: only a different hash at the same revision and the same compaction prevents a member from starting.
//! Peers that do not respond, or cannot hash that revision, cause a warning.

mod compare;
mod monitor;
pub(super) mod restored;

use disk::RealDisk;
use replica::state_machine::membership::Member as StoredMember;
use replica::state_machine::mvcc::KvReader;

pub(super) use self::monitor::monitor;
use super::StartError;
use crate::peer::PeerClient;

pub(super) async fn check_before_start(
    kv: KvReader<RealDisk>,
    client: &PeerClient,
    members: &[StoredMember],
) -> Result<(), StartError> {
    let own_id = client.identity().member_id;
    let own_id_text = format!("{own_id:x}");
    let failed = |error: &dyn std::fmt::Display| StartError::Bootstrap(format!("initial corruption check: {error}"));
    let hashed = tokio::task::spawn_blocking(move || kv.hash_kv(0)).await;
    let (own, _) = hashed
        .map_err(|error| failed(&error))?
        .map_err(StartError::CorruptionCheck)?;
    tracing::info!(
        local_member_id = own_id_text,
        revision = own.revision,
        "starting initial corruption check"
    );

    let mut differing = Vec::new();
    for peer in members.iter().filter(|member| member.id != own_id) {
        let peer_id = format!("{:x}", peer.id);
        match client.fetch_hash_kv(&peer.peer_urls, own.revision).await {
            Ok(theirs) if theirs.hash == own.hash => {}
            Ok(theirs) if theirs.compact_revision == own.compact_revision => {
                tracing::warn!(
                    remote_peer_id = peer_id,
                    hash = own.hash,
                    remote_hash = theirs.hash,
                    "found different hash values from remote peer"
                );
                differing.push(peer_id);
            }
            Ok(_) => tracing::warn!(
                remote_peer_id = peer_id,
                "found different compact revision values from remote peer"
            ),
            Err(error) => tracing::warn!(remote_peer_id = peer_id, %error, "cannot compare data with a peer"),
        }
    }

    if differing.is_empty() {
        tracing::info!(
            local_member_id = own_id_text,
            "initial corruption checking passed; no corruption"
        );
        return Ok(());
    }
    Err(StartError::Bootstrap(format!(
        "{own_id_text} found data inconsistency with peers {}: compare members with 'etcdctl endpoint hashkv', remove \
         the one that differs from the majority, and add a new one with an empty directory",
        differing.join(", ")
    )))
}
