//! Derives the members of a restored cluster from the flags (etcd server/config, VerifyBootstrap).

use std::collections::{BTreeMap, BTreeSet};

use state_machine::membership::Change;
use state_machine::membership::{Member, Membership, UrlError, cluster_id, parse_initial_cluster, parse_urls};

/// Invalid or contradictory flags.
#[derive(Debug, thiserror::Error)]
pub enum FlagError {
    #[error("--{flag}: {error}")]
    Urls { flag: &'static str, error: UrlError },
    #[error("couldn't find local name {name:?} in the initial cluster configuration")]
    NoLocalMember { name: String },
    #[error("--initial-cluster has {name}={in_cluster} but --initial-advertise-peer-urls={advertised}")]
    UrlsDiffer {
        name: String,
        /// The member's URLs in `--initial-cluster`.
        in_cluster: String,
        advertised: String,
    },
    #[error("initial cluster {list} has duplicate url")]
    DuplicateUrl { list: String },
    #[error("member exists with identical ID {id:x}")]
    DuplicateId { id: u64 },
}

/// The ids and members of a new cluster.
#[derive(Debug)]
pub struct Identity {
    pub member_id: u64,
    pub cluster_id: u64,
    pub members: Membership,
}

impl Identity {
    /// Validates `--name`, `--initial-cluster` and `--initial-advertise-peer-urls` against each other, and derives the
    /// member and cluster ids from them and from `--initial-cluster-token`.
    pub fn from_flags(name: &str, cluster: &str, token: &str, advertised: &str) -> Result<Identity, FlagError> {
        let split: Vec<&str> = advertised.split(',').collect();
        let advertised = parse_urls(&split).map_err(|error| FlagError::Urls {
            flag: "initial-advertise-peer-urls",
            error,
        })?;
        let list: BTreeMap<String, Vec<String>> = parse_initial_cluster(cluster).map_err(|error| FlagError::Urls {
            flag: "initial-cluster",
            error,
        })?;

        let own = list
            .get(name)
            .ok_or_else(|| FlagError::NoLocalMember { name: name.to_owned() })?;
        if *own != advertised {
            return Err(FlagError::UrlsDiffer {
                name: name.to_owned(),
                in_cluster: own.join(","),
                advertised: advertised.join(","),
            });
        }
        let mut urls = BTreeSet::new();
        if !list.values().flatten().all(|url| urls.insert(url)) {
            return Err(FlagError::DuplicateUrl {
                list: cluster.to_owned(),
            });
        }

        let learners_max = usize::MAX;
        let mut members = Membership::new(learners_max);
        let mut member_id = 0;
        for (member_name, urls) in &list {
            let member = Member::new(member_name, urls, token, None);
            if members.member(member.id).is_some() {
                return Err(FlagError::DuplicateId { id: member.id });
            }
            if member_name == name {
                member_id = member.id;
            }
            members.apply_change(Change::Add(member));
        }

        let cluster_id = cluster_id(members.members().map(|member| member.id));
        Ok(Identity {
            member_id,
            cluster_id,
            members,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_cluster_flags() {
        let identity = |name: &str, cluster: &str, urls: &str| Identity::from_flags(name, cluster, "t", urls);
        let three = "a=http://a:1,b=http://b:1,c=http://c:1";
        let first = identity("a", three, "http://a:1").unwrap();
        let second = identity("b", three, "http://b:1").unwrap();
        assert_eq!(first.cluster_id, second.cluster_id);
        assert_ne!(first.member_id, second.member_id);
        assert_eq!(first.members.members().count(), 3);
        assert!(matches!(
            identity("d", three, "http://a:1"),
            Err(FlagError::NoLocalMember { .. })
        ));
        assert!(matches!(
            identity("a", three, "http://b:1"),
            Err(FlagError::UrlsDiffer { .. })
        ));
        assert!(matches!(
            identity("a", "a=http://a:1,b=http://a:1", "http://a:1"),
            Err(FlagError::DuplicateUrl { .. })
        ));
        assert!(matches!(
            identity("a", "a=a:1", "http://a:1"),
            Err(FlagError::Urls {
                flag: "initial-cluster",
                ..
            })
        ));
    }
}
