//! How a member starts: with its own data, with a new cluster, or by joining a cluster (etcd
//! server/etcdserver/bootstrap.go).
//!
//! Invariants:
//! - Existing data takes precedence over all flags that describe the cluster.
//! - A member that lost its data cannot start again with an empty directory, neither with a new cluster nor by joining:
//!   it must not vote again.

use std::collections::BTreeSet;
use std::time::Duration;

use disk::RealDisk;
use proto::etcdserverpb::Member as PbMember;
use replica::state_machine::membership::Member as StoredMember;
use replica::{Incarnation, Start, has_data, stored_incarnation};

use super::join::join;
use super::{StartError, replica_config, resolve};
use crate::config::{Config, Url, parse_members, url_strings};
use crate::peer::PeerClient;

/// Limit for requests that check for lost data. Peers that start at the same time do not respond yet, and need not be
/// waited for.
const LOST_DATA_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the member resumes with its own data.
pub(super) fn has_own_data(config: &Config) -> Result<bool, StartError> {
    let replica_config = replica_config::translate(config)?;
    Ok(has_data(&RealDisk, &replica_config)?)
}

/// Determines how the replica starts. `client` has no IDs yet.
pub(super) async fn replica_config(config: &Config, client: &PeerClient) -> Result<replica::Config, StartError> {
    let mut replica_config = replica_config::translate(config)?;
    check_data_dir(config)?;
    // `translate` chose a random incarnation, which identifies the data directory. A directory that has one keeps it,
    // even without data, so that is the one that peers must check.
    if let Some(stored) = stored_incarnation(&RealDisk, &replica_config)? {
        replica_config.incarnation = stored.name;
    }
    if has_data(&RealDisk, &replica_config)? {
        tracing::info!(data_dir = %config.data_dir.display(), "server has already been initialized");
        return Ok(replica_config);
    }

    let members = parse_members(&config.initial_cluster).map_err(StartError::InitialCluster)?;
    let Some(own_urls) = members.get(&config.name) else {
        return Err(StartError::Bootstrap(format!(
            "couldn't find local name {:?} in the initial cluster configuration: --initial-cluster must include \
             {}=<one of --initial-advertise-peer-urls>",
            config.name, config.name
        )));
    };
    let all_urls: Vec<String> = members.values().flat_map(|urls| url_strings(urls)).collect();
    if all_urls.iter().collect::<BTreeSet<_>>().len() < all_urls.len() {
        return Err(StartError::Bootstrap(format!(
            "initial cluster {} has duplicate url: the peer URLs of all members in --initial-cluster must be different",
            config.initial_cluster
        )));
    }

    let others = members.iter().filter(|(name, _)| **name != config.name);
    let others: Vec<&Vec<Url>> = others.map(|(_, urls)| urls).collect();
    if config.new_cluster {
        check_own_urls(own_urls, &config.initial_advertise_peer_urls).await?;
        check_not_bootstrapped(config, client, &others).await?;
        replica_config.start = Start::New {
            members: members
                .iter()
                .map(|(name, urls)| (name.clone(), url_strings(urls)))
                .collect(),
            token: config.initial_cluster_token.clone(),
        };
        return Ok(replica_config);
    }

    let joined = join(client, own_urls, &others).await?;
    // If a peer knows the member with another incarnation, the member has lost its data.
    let incarnation = Incarnation {
        name: replica_config.incarnation,
        adopted: false,
    };
    let client = client.with_identity(joined.member_id, joined.cluster_id, incarnation);
    check_incarnation(config, &client, &others).await?;
    replica_config.start = Start::Join {
        cluster_id: joined.cluster_id,
        member_id: joined.member_id,
        members: joined.members,
    };
    Ok(replica_config)
}

/// Warns about unknown files in the data directory, and rejects the data of an etcd v2 proxy.
fn check_data_dir(config: &Config) -> Result<(), StartError> {
    let Ok(entries) = std::fs::read_dir(&config.data_dir) else {
        return Ok(());
    };
    for name in entries.flatten().map(|entry| entry.file_name()) {
        match name.to_string_lossy().as_ref() {
            "member" | "fixtures" | "lost+found" => {}
            "proxy" => {
                return Err(StartError::Bootstrap(format!(
                    "--data-dir {} contains the data of a v2 proxy, which is not supported: choose another directory",
                    config.data_dir.display()
                )));
            }
            name => {
                tracing::warn!(
                    filename = name,
                    data_dir = %config.data_dir.display(),
                    "found invalid file under data directory"
                );
            }
        }
    }
    Ok(())
}

/// The URLs of this member in `--initial-cluster` must be the advertised ones, either as text or after resolving names.
async fn check_own_urls(own: &[Url], advertised: &[Url]) -> Result<(), StartError> {
    let as_set = |urls: &[Url]| url_strings(urls).into_iter().collect::<BTreeSet<_>>();
    let (own_set, advertised_set) = (as_set(own), as_set(advertised));
    if own_set == advertised_set || resolve::is_same(own, advertised).await {
        return Ok(());
    }
    let missing: Vec<_> = advertised_set.difference(&own_set).cloned().collect();
    let extra: Vec<_> = own_set.difference(&advertised_set).cloned().collect();
    Err(StartError::Bootstrap(format!(
        "--initial-advertise-peer-urls has {} but missing from --initial-cluster, which has {} for this member: make \
         them equal",
        missing.join(","),
        extra.join(",")
    )))
}

/// Fails if another initial member reports that this one has been active in the cluster before.
///
/// A cluster with another token at the same URLs is replaced by the new one, member by member. Both have different IDs,
/// so their members do not talk to each other.
async fn check_not_bootstrapped(config: &Config, client: &PeerClient, others: &[&Vec<Url>]) -> Result<(), StartError> {
    let client = client.with_timeout(LOST_DATA_CHECK_TIMEOUT);
    let own_urls = url_strings(&config.initial_advertise_peer_urls);
    for urls in others {
        // In a new cluster, the other members may not have started yet.
        let Ok((_, members)) = client.fetch_members(&url_strings(urls)).await else {
            continue;
        };
        let own = members
            .iter()
            .find(|member| member.peer_ur_ls.iter().any(|url| own_urls.contains(url)));
        // A member has client URLs once it has been active.
        let Some(own) = own.filter(|member| !member.client_ur_ls.is_empty()) else {
            continue;
        };

        let token = &config.initial_cluster_token;
        if !members.iter().any(|member| is_initial_member(member, token)) {
            tracing::warn!(
                token,
                "another cluster uses the URLs of --initial-cluster; starting a new cluster in its place"
            );
            continue;
        }
        return Err(StartError::Bootstrap(format!(
            "member {:x} has already been bootstrapped, but {} does not have its data: correct --data-dir and \
             --wal-dir; if the data is lost, remove the member from the cluster and add a new one; for a new cluster, \
             set another --initial-cluster-token",
            own.id,
            config.data_dir.display()
        )));
    }
    Ok(())
}

/// Whether the cluster of this member was bootstrapped with `token`: the IDs of the first members depend on it.
fn is_initial_member(member: &PbMember, token: &str) -> bool {
    StoredMember::new(&member.name, &member.peer_ur_ls, token, None).id == member.id
}

/// Fails if a member of the cluster knows this one with another data directory: its data was lost, and with it entries
/// that it acknowledged.
async fn check_incarnation(config: &Config, client: &PeerClient, others: &[&Vec<Url>]) -> Result<(), StartError> {
    let client = client.with_timeout(LOST_DATA_CHECK_TIMEOUT);
    for urls in others {
        if let Some(error) = client.fetch_incarnation_error(&url_strings(urls)).await {
            return Err(StartError::Bootstrap(format!(
                "the data directory {} is empty, but this member has run before: {error}",
                config.data_dir.display()
            )));
        }
    }
    Ok(())
}
