//! Finds the IDs with which a new member joins a running cluster.
//!
//! Invariant: no single peer decides. A peer that is partitioned, or whose disk hangs, returns a stale member list.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use proto::etcdserverpb::Member as PbMember;
use replica::state_machine::membership::Member as StoredMember;
use tokio::time::{Instant, timeout};

use super::{StartError, resolve};
use crate::config::{Url, join_urls, url_strings};
use crate::peer::PeerClient;

/// Limit for each request for the member list.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit for further responses once a list matches `--initial-cluster`.
const OTHER_PEERS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a joining member retries. Where DNS names are published only once a process runs, as for pods of a headless
/// Service, peers reject a certificate whose names do not resolve to the sender's address yet.
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);
const JOIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct JoinedCluster {
    pub cluster_id: u64,
    pub member_id: u64,
    pub members: Vec<StoredMember>,
}

/// Queries all peers, and retries while no list matches and some peer has not responded.
pub(super) async fn join(client: &PeerClient, own: &[Url], others: &[&Vec<Url>]) -> Result<JoinedCluster, StartError> {
    let client = client.with_timeout(MEMBERS_TIMEOUT);
    let peers: Vec<Vec<String>> = others.iter().map(|urls| url_strings(urls)).collect();
    let deadline = Instant::now() + JOIN_TIMEOUT;
    loop {
        // No single peer decides: one that is partitioned, or whose disk hangs, returns a stale member list.
        let mut requests: FuturesUnordered<_> = peers.iter().map(|urls| client.fetch_members(urls)).collect();
        let (mut matches, mut mismatch, mut failure) = (Vec::new(), None, None);
        // Each request has its own timeout. Once a list matches, slow peers delay the start only briefly.
        let mut patience = Duration::MAX;
        while let Ok(Some(response)) = timeout(patience, requests.next()).await {
            match response {
                Ok((cluster_id, members)) => match identify(own, others, cluster_id, members).await {
                    Ok(joined) => {
                        matches.push(joined);
                        patience = OTHER_PEERS_TIMEOUT;
                    }
                    Err(error) => mismatch = Some(error),
                },
                Err(error) => failure = Some(error.to_string()),
            }
        }

        if let Some(joined) = most_credible(&matches) {
            return Ok(joined.clone());
        }
        // Only failed requests are retried: peers may reject this member's certificate until its DNS name is published.
        if failure.is_none() || Instant::now() >= deadline {
            let failure = failure
                .as_deref()
                .unwrap_or("--initial-cluster contains no other member");
            let failure = StartError::Bootstrap(format!("cannot fetch cluster info from peer urls: {failure}"));
            return Err(mismatch.unwrap_or(failure));
        }
        tokio::time::sleep(JOIN_RETRY_INTERVAL).await;
    }
}

/// A stale list can have a removed member with the same URLs. Prefers an ID that has never run, then the most common.
fn most_credible(matches: &[JoinedCluster]) -> Option<&JoinedCluster> {
    let has_run = |id| {
        let mut members = matches.iter().flat_map(|joined| &joined.members);
        members.any(|member| member.id == id && !member.client_urls.is_empty())
    };
    let count = |id| matches.iter().filter(|joined| joined.member_id == id).count();
    matches
        .iter()
        .max_by_key(|joined| (!has_run(joined.member_id), count(joined.member_id)))
}

/// Finds this member in one peer's list. Members are matched by their peer URLs in `--initial-cluster`; those of this
/// member were announced by `member add`, so `--initial-advertise-peer-urls` is not needed.
async fn identify(
    own: &[Url],
    others: &[&Vec<Url>],
    cluster_id: u64,
    members: Vec<PbMember>,
) -> Result<JoinedCluster, StartError> {
    check_same_members(own, others, &members).await?;

    let own_urls = resolve::with_addresses(own).await;
    let mut member_id = None;
    for member in &members {
        if !own_urls.is_disjoint(&member_urls(member).await) {
            member_id = Some(member.id);
        }
    }
    let Some(member_id) = member_id else {
        return Err(StartError::Bootstrap(format!(
            "error validating peerURLs: no member of the cluster has the peer URLs {}: add it with 'etcdctl member \
             add' first",
            join_urls(own)
        )));
    };

    let members = members.into_iter().map(|member| StoredMember {
        id: member.id,
        peer_urls: member.peer_ur_ls,
        is_learner: member.is_learner,
        name: member.name,
        client_urls: member.client_ur_ls,
    });
    Ok(JoinedCluster {
        cluster_id,
        member_id,
        members: members.collect(),
    })
}

/// `--initial-cluster` must contain the members of the cluster, with the same URLs.
async fn check_same_members(own: &[Url], others: &[&Vec<Url>], members: &[PbMember]) -> Result<(), StartError> {
    if members.len() != others.len() + 1 {
        return Err(StartError::Bootstrap(format!(
            "error validating peerURLs: member count is unequal: the cluster has {} members, --initial-cluster has {}",
            members.len(),
            others.len() + 1
        )));
    }
    for urls in others.iter().map(|urls| urls.as_slice()).chain([own]) {
        let expected = resolve::with_addresses(urls).await;
        let mut found = false;
        for member in members {
            found |= !expected.is_disjoint(&member_urls(member).await);
        }
        if !found {
            return Err(StartError::Bootstrap(format!(
                "error validating peerURLs: unmatched member while checking PeerURLs: no member of the cluster has {}; \
                 --initial-cluster must contain the members that 'etcdctl member list' shows",
                join_urls(urls)
            )));
        }
    }
    Ok(())
}

async fn member_urls(member: &PbMember) -> BTreeSet<String> {
    let urls: Vec<Url> = member
        .peer_ur_ls
        .iter()
        .filter_map(|url| Url::parse(url).ok())
        .collect();
    resolve::with_addresses(&urls).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_member_with_the_same_urls_is_not_chosen() {
        let list = |id, has_run: bool| JoinedCluster {
            cluster_id: 1,
            member_id: id,
            members: vec![StoredMember {
                id,
                client_urls: vec!["http://m:2379".into(); has_run.into()],
                ..StoredMember::default()
            }],
        };
        for mut lists in [
            vec![list(7, true), list(8, false)],
            vec![list(7, false), list(8, false), list(8, false)],
        ] {
            assert_eq!(most_credible(&lists).unwrap().member_id, 8);
            lists.reverse();
            assert_eq!(most_credible(&lists).unwrap().member_id, 8);
        }
    }
}
