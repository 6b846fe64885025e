//! Determines the corrupt member when hashes of the key space differ (etcd server/etcdserver/corrupt.go, PeriodicCheck
//! and CompactHashCheck).
//!
//! Invariants: this module uses no network and no clock. A member that did not respond is never considered corrupt.
//! Hashes of members that compacted at different revisions are not compared.

use std::collections::BTreeMap;

/// A member's hash of its key space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KvHash {
    pub hash: u32,
    /// The member's latest revision when it responded.
    pub current_revision: i64,
    /// The revision that was hashed.
    pub revision: i64,
    /// The compaction at which the hash starts; -1 if there was none. The stored hash of a compaction starts at the
    /// previous one, so the member's compact revision may be higher.
    pub compact_revision: i64,
}

/// The hashes of members by ID; `None` if a member did not respond.
pub(super) type Hashes = [(u64, Option<KvHash>)];

/// Returns the first corrupt member with the reason. The leader's hash was calculated `before` the peers', and again
/// `after` them and a linearizable read. Both are hashes of its latest revision, which start at its compact revision.
pub(super) fn find_corrupt(
    leader: u64,
    before: KvHash,
    after: KvHash,
    followers: &Hashes,
) -> Option<(u64, &'static str)> {
    let is_same_state = before.revision == after.revision && before.compact_revision == after.compact_revision;
    if is_same_state && before.hash != after.hash {
        return Some((leader, "the leader's hash changed without a write"));
    }

    // After a compaction at the hashed revision, a follower returns that compaction's hash. If no key is left, it
    // differs from a hash that was calculated before.
    let may_be_stored = after.compact_revision > before.compact_revision && after.compact_revision >= before.revision;
    followers.iter().find_map(|(id, hash)| {
        let follower = (*hash)?;
        let reason = if follower.current_revision > after.current_revision {
            "the revision of a follower is higher than the leader's"
        } else if follower.compact_revision > after.compact_revision {
            "the compact revision of a follower is higher than the leader's"
        } else if !may_be_stored && follower.compact_revision == before.compact_revision && follower.hash != before.hash
        {
            "the hash of a follower differs at the same compact revision"
        } else {
            return None;
        };
        Some((*id, reason))
    })
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// All members have the same hash.
    Equal,
    /// All comparable hashes are equal, but not every member could be compared. An older compaction may allow that.
    Incomplete,
    /// These members differ from the majority.
    Minority(Vec<u64>),
    /// No hash has a majority.
    NoMajority {
        /// Whether all members were compared. Otherwise a member that has not finished the compaction can still decide.
        complete: bool,
    },
}

/// Compares the hashes that members calculated during one compaction.
pub(super) fn compare_compactions(leader: u64, own: KvHash, followers: &Hashes) -> Comparison {
    let mut members_by_hash = BTreeMap::from([(own.hash, vec![leader])]);
    let mut compared = 0;
    for (id, hash) in followers {
        if let Some(hash) = hash.filter(|hash| hash.compact_revision == own.compact_revision) {
            compared += 1;
            members_by_hash.entry(hash.hash).or_default().push(*id);
        }
    }
    let complete = compared == followers.len();
    if members_by_hash.len() == 1 {
        return if complete {
            Comparison::Equal
        } else {
            Comparison::Incomplete
        };
    }
    let members = followers.len() + 1;
    let quorum = members / 2 + 1;
    let majority = members_by_hash.iter().find(|(_, ids)| ids.len() >= quorum);
    let Some(majority) = majority.map(|(hash, _)| *hash) else {
        return Comparison::NoMajority { complete };
    };
    members_by_hash.remove(&majority);
    Comparison::Minority(members_by_hash.into_values().flatten().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv_hash(hash: u32, current_revision: i64, compact_revision: i64) -> KvHash {
        KvHash {
            hash,
            current_revision,
            revision: current_revision,
            compact_revision,
        }
    }

    #[test]
    fn periodic_check_finds_the_corrupt_member() {
        let own = kv_hash(1, 10, 5);
        let later = kv_hash(2, 12, 7);
        let corrupt = |before, after, followers: &Hashes| find_corrupt(1, before, after, followers).map(|(id, _)| id);
        assert_eq!(corrupt(own, later, &[(2, Some(own)), (3, None)]), None);
        assert_eq!(
            corrupt(own, own, &[(2, Some(kv_hash(9, 9, 4)))]),
            None,
            "another compaction"
        );
        assert_eq!(
            corrupt(own, own, &[(2, Some(own)), (3, Some(kv_hash(9, 9, 5)))]),
            Some(3)
        );
        assert_eq!(corrupt(own, later, &[(2, Some(kv_hash(1, 12, 5)))]), None);
        assert_eq!(corrupt(own, kv_hash(2, 10, 10), &[(2, Some(kv_hash(9, 10, 5)))]), None);
        assert_eq!(corrupt(own, later, &[(2, Some(kv_hash(1, 13, 5)))]), Some(2));
        assert_eq!(corrupt(own, later, &[(2, Some(kv_hash(9, 12, 8)))]), Some(2));
        assert_eq!(
            corrupt(own, kv_hash(2, 10, 5), &[(2, Some(kv_hash(9, 10, 5)))]),
            Some(1)
        );
    }

    #[test]
    fn compaction_check_trusts_the_majority() {
        let own = kv_hash(1, 10, 5);
        let other = kv_hash(2, 10, 5);
        let other_compaction = kv_hash(3, 10, 4);
        let compare = |followers: &Hashes| compare_compactions(1, own, followers);
        assert_eq!(compare(&[(2, Some(own)), (3, Some(own))]), Comparison::Equal);
        assert_eq!(compare(&[(2, Some(own)), (3, None)]), Comparison::Incomplete);
        assert_eq!(
            compare(&[(2, Some(own)), (3, Some(other_compaction))]),
            Comparison::Incomplete
        );
        assert_eq!(
            compare(&[(2, Some(own)), (3, Some(other))]),
            Comparison::Minority(vec![3])
        );
        assert_eq!(
            compare(&[(2, Some(other)), (3, Some(other))]),
            Comparison::Minority(vec![1])
        );
        assert_eq!(
            compare(&[(2, Some(other)), (3, None)]),
            Comparison::NoMajority { complete: false }
        );
        assert_eq!(
            compare(&[(2, Some(other)), (3, Some(kv_hash(4, 10, 5)))]),
            Comparison::NoMajority { complete: true }
        );
    }
}
