//! The members of the cluster, and the rules for changing them.
//!
//! Invariants:
//! - A removed id is never reused. Member and cluster ids are SHA-1 hashes of names and URLs, so every member of a new
//!   cluster computes the same ids.
//! - A configuration change is validated when it is applied, against the previous state, with the same result on every
//!   member. A rejected change gets node id 0 before it is passed to raft and still counts as applied (etcd
//!   server/etcdserver/api/membership/cluster.go).
//! - The buckets `members` (hex id → JSON), `members_removed` and `cluster` store the membership; the JSON equals Go's,
//!   byte for byte.

mod json;
mod member;
mod urls;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mutant::Bug;
use proto::raftpb::{ConfChange, ConfChangeType, ConfState};

use crate::error::Error;
use crate::version::{DowngradeInfo, Version};

pub use json::to_go_json;
pub use member::{ChangeContext, Member, cluster_id, member_id};
pub use urls::{UrlError, parse_initial_cluster, parse_urls};

/// The value of every key in the bucket `members_removed`.
pub const REMOVED: &[u8] = b"removed";

/// A valid change to the member list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a learner or a voter.
    Add(Member),
    /// Turns a learner into a voter.
    Promote(u64),
    /// Removes a member; its id cannot be used again.
    Remove(u64),
    /// Replaces the peer URLs of a member.
    Update(Member),
}

/// A configuration change that no member can apply; etcd panics on it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfChangeError {
    #[error("configuration change of member {node_id:x}: the context is not a member: {reason}")]
    Context { node_id: u64, reason: String },
    /// The id in the change differs from that in its context.
    #[error("configuration change of member {node_id:x}: the context is about member {context_id:x}")]
    OtherMember { node_id: u64, context_id: u64 },
    #[error("configuration change of member {node_id:x}: unknown type {kind}")]
    Kind { node_id: u64, kind: i32 },
}

/// A stored record about the cluster that cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("bucket {bucket}, key {key:?}: {reason}; restore this member from a snapshot or from the other members")]
pub struct CorruptRecord {
    pub bucket: &'static str,
    pub key: String,
    pub reason: String,
}

/// The members, the cluster version and the downgrade job, as of the last applied entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    members: BTreeMap<u64, Member>,
    removed: BTreeSet<u64>,
    version: Option<Version>,
    downgrade: Option<DowngradeInfo>,
    learners_max: usize,
}

impl Membership {
    /// Creates an empty cluster.
    pub fn new(learners_max: usize) -> Membership {
        Membership {
            learners_max,
            ..Membership::default()
        }
    }

    /// Restores the cluster from the buckets `members`, `members_removed` and `cluster`.
    pub fn recover(
        learners_max: usize,
        members: &[(Bytes, Bytes)],
        removed: &[(Bytes, Bytes)],
        version: Option<&[u8]>,
        downgrade: Option<&[u8]>,
    ) -> Result<Membership, CorruptRecord> {
        let unreadable = |bucket, key: &[u8], reason: String| CorruptRecord {
            bucket,
            key: String::from_utf8_lossy(key).into_owned(),
            reason,
        };

        let mut cluster = Membership::new(learners_max);
        for (key, value) in members {
            let id = parse_id(key).ok_or_else(|| unreadable("members", key, "the key is not a hex id".into()))?;
            let mut member: Member =
                serde_json::from_slice(value).map_err(|error| unreadable("members", key, error.to_string()))?;
            // etcd uses the id in the value; if it differs from the key, the file is corrupt. A value without an id
            // decodes as 0 and gets the key's id.
            if member.id != id && member.id != 0 {
                return Err(unreadable(
                    "members",
                    key,
                    format!("the value belongs to member {:x}", member.id),
                ));
            }
            member.id = id;
            cluster.members.insert(id, member);
        }

        for (key, _) in removed {
            let id =
                parse_id(key).ok_or_else(|| unreadable("members_removed", key, "the key is not a hex id".into()))?;
            cluster.removed.insert(id);
        }

        if let Some(text) = version {
            let text = String::from_utf8_lossy(text);
            let version = text
                .parse()
                .map_err(|error| unreadable("cluster", b"clusterVersion", format!("{error}")))?;
            cluster.version = Some(version);
        }

        if let Some(value) = downgrade {
            let info: DowngradeInfo = serde_json::from_slice(value)
                .map_err(|error| unreadable("cluster", b"downgrade", error.to_string()))?;
            if info.enabled {
                let check = info.target_version.parse::<Version>();
                check.map_err(|error| unreadable("cluster", b"downgrade", format!("target {error}")))?;
            }
            cluster.downgrade = Some(info);
        }
        Ok(cluster)
    }

    /// All members, sorted by id.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    pub fn member(&self, id: u64) -> Option<&Member> {
        self.members.get(&id)
    }

    /// The removed ids in ascending order.
    pub fn removed(&self) -> impl Iterator<Item = u64> {
        self.removed.iter().copied()
    }

    pub fn is_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    /// Raft's configuration for these members; `None` if there are none.
    pub fn conf_state(&self) -> Option<ConfState> {
        let ids = |learners| {
            self.members()
                .filter(move |m| m.is_learner == learners)
                .map(|m| m.id)
                .collect()
        };
        (!self.members.is_empty()).then(|| ConfState {
            voters: ids(false),
            learners: ids(true),
            ..ConfState::default()
        })
    }

    /// The cluster version; `None` until the first leader has proposed one.
    pub fn version(&self) -> Option<&Version> {
        self.version.as_ref()
    }

    /// The downgrade job; disabled if there is none.
    pub fn downgrade(&self) -> DowngradeInfo {
        self.downgrade.clone().unwrap_or_default()
    }

    /// Validates a configuration change against the current state. The outer error is fatal; the inner one rejects the
    /// change.
    pub fn validate(&self, change: &ConfChange) -> Result<Result<Change, Error>, ConfChangeError> {
        let node_id = change.node_id;
        if self.removed.contains(&node_id) {
            // etcd returns "member not found" for removed members, too.
            return Ok(Err(Error::MemberNotFound));
        }

        let kind = ConfChangeType::try_from(change.r#type).map_err(|_| ConfChangeError::Kind {
            node_id,
            kind: change.r#type,
        })?;
        match kind {
            ConfChangeType::ConfChangeAddNode | ConfChangeType::ConfChangeAddLearnerNode => {
                let context: ChangeContext = parse_context(change)?;
                let as_learner = kind == ConfChangeType::ConfChangeAddLearnerNode;
                // In raft, promoting a learner is the same change as adding a voter. Only the context distinguishes
                // them.
                let checked = if context.is_promote {
                    self.check_promotion(node_id)
                } else {
                    self.check_addition(node_id, &context.member, as_learner)
                };
                if let Err(rejection) = checked {
                    return Ok(Err(rejection));
                }

                check_context_id(node_id, context.member.id)?;
                Ok(Ok(if context.is_promote {
                    Change::Promote(node_id)
                } else {
                    Change::Add(context.member)
                }))
            }
            ConfChangeType::ConfChangeRemoveNode => {
                if self.members.contains_key(&node_id) {
                    Ok(Ok(Change::Remove(node_id)))
                } else {
                    Ok(Err(Error::MemberNotFound))
                }
            }
            ConfChangeType::ConfChangeUpdateNode => {
                if !self.members.contains_key(&node_id) {
                    return Ok(Err(Error::MemberNotFound));
                }
                let member: Member = parse_context(change)?;
                if self.any_has_url(&member.peer_urls, Some(node_id)) {
                    return Ok(Err(Error::PeerUrlExists));
                }
                check_context_id(node_id, member.id)?;
                Ok(Ok(Change::Update(member)))
            }
        }
    }

    fn check_promotion(&self, id: u64) -> Result<(), Error> {
        match self.members.get(&id) {
            None => Err(Error::MemberNotFound),
            Some(member) if !member.is_learner => Err(Error::MemberNotLearner),
            Some(_) => Ok(()),
        }
    }

    fn check_addition(&self, id: u64, new: &Member, as_learner: bool) -> Result<(), Error> {
        if self.members.contains_key(&id) {
            return Err(Error::MemberExists);
        }
        if self.any_has_url(&new.peer_urls, None) {
            return Err(Error::PeerUrlExists);
        }
        let learners = self.members.values().filter(|member| member.is_learner).count();
        if new.is_learner && as_learner && learners + 1 > self.learners_max {
            return Err(Error::TooManyLearners);
        }
        Ok(())
    }

    fn any_has_url(&self, urls: &[String], except: Option<u64>) -> bool {
        let others = self.members.values().filter(|member| Some(member.id) != except);
        others
            .flat_map(|member| &member.peer_urls)
            .any(|url| urls.contains(url))
    }

    /// Applies a validated change. Returns the member to store; `None` if the id moves to `members_removed`.
    pub fn apply_change(&mut self, change: Change) -> Option<Member> {
        match change {
            Change::Add(member) => {
                self.members.insert(member.id, member.clone());
                Some(member)
            }
            Change::Promote(id) => {
                let member = self.members.get_mut(&id)?;
                member.is_learner = false;
                Some(member.clone())
            }
            Change::Remove(id) => {
                self.members.remove(&id);
                self.removed.insert(id);
                None
            }
            Change::Update(update) => {
                // Update only the URLs: the context of an update does not contain the role (etcd #21694).
                let member = self.members.get_mut(&update.id)?;
                member.peer_urls = update.peer_urls;
                if mutant::planted(Bug::ClearLearnerFlagOnUpdate) {
                    member.is_learner = update.is_learner;
                }
                Some(member.clone())
            }
        }
    }

    /// Sets the name and client URLs that a member published. Returns the member to store; `None` if it has been
    /// removed.
    pub fn set_attributes(
        &mut self,
        id: u64,
        name: String,
        client_urls: Vec<String>,
    ) -> Result<Option<Member>, UnknownMember> {
        match self.members.get_mut(&id) {
            Some(member) => {
                member.name = name;
                member.client_urls = client_urls;
                Ok(Some(member.clone()))
            }
            None if self.removed.contains(&id) => Ok(None),
            None => Err(UnknownMember { id }),
        }
    }

    /// Sets the cluster version and returns the previous one.
    pub fn set_version(&mut self, version: Version) -> Option<Version> {
        self.version.replace(version)
    }

    pub fn set_downgrade(&mut self, info: DowngradeInfo) {
        self.downgrade = Some(info);
    }
}

/// An entry sets attributes of a member that never existed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("attributes of member {id:x}, which does not exist and was never removed")]
pub struct UnknownMember {
    pub id: u64,
}

/// The key of a member in the buckets `members` and `members_removed`.
pub fn member_key(id: u64) -> Bytes {
    format!("{id:x}").into()
}

fn parse_id(key: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(key).ok()?;
    u64::from_str_radix(text, 16).ok()
}

fn check_context_id(node_id: u64, context_id: u64) -> Result<(), ConfChangeError> {
    if context_id != node_id {
        return Err(ConfChangeError::OtherMember { node_id, context_id });
    }
    Ok(())
}

fn parse_context<T: serde::de::DeserializeOwned>(change: &ConfChange) -> Result<T, ConfChangeError> {
    serde_json::from_slice(&change.context).map_err(|error| ConfChangeError::Context {
        node_id: change.node_id,
        reason: error.to_string(),
    })
}

#[cfg(test)]
mod tests;
