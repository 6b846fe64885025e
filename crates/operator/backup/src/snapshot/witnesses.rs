//! Asks other members whether they have the data of a snapshot.
//! Its source cannot tell, because it may be damaged itself.

use futures_util::future::join_all;
use quorate_adapters::etcd_client::comparison::once_applied;
use quorate_adapters::etcd_client::{HashKv, Member};
use std::cmp::Ordering;

/// A voting member, and its id.
#[derive(Clone)]
pub struct Voter {
    pub id: u64,
    pub member: Member,
}

/// The ids of the members that have responded with a comparable hash.
#[derive(Debug)]
pub(crate) struct HashVotes {
    pub agreeing: Vec<u64>,
    pub disagreeing: Vec<u64>,
    /// How many members have the hash of the snapshot, including its source, against the most that have any other hash.
    pub support: Ordering,
}

impl HashVotes {
    /// A hash is comparable only if it covers the same revisions.
    pub fn weigh(snapshot: HashKv, responses: &[(u64, HashKv)]) -> HashVotes {
        let comparable = responses.iter().filter(|(_, found)| snapshot.is_comparable(*found));
        let (agreeing, disagreeing): (Vec<_>, Vec<_>) = comparable.partition(|(_, found)| found.hash == snapshot.hash);
        let votes = |hash| disagreeing.iter().filter(|(_, found)| found.hash == hash).count();
        let rivals = disagreeing.iter().map(|(_, found)| votes(found.hash)).max();
        let ids = |members: &[(u64, HashKv)]| members.iter().map(|(id, _)| *id).collect();
        HashVotes {
            support: (agreeing.len() + 1).cmp(&rivals.unwrap_or(0)),
            agreeing: ids(&agreeing),
            disagreeing: ids(&disagreeing),
        }
    }

    /// A known disagreement still counts if one side does not respond now, or if the other side has more copies.
    pub fn add_undecided(&mut self, source: u64, undecided: &[u64]) {
        for id in undecided
            .iter()
            .filter(|id| **id != source && !self.agreeing.contains(id))
        {
            self.support = Ordering::Equal;
            if !self.disagreeing.contains(id) {
                self.disagreeing.push(*id);
            }
        }
    }
}

/// The hashes of the witnesses at a revision. Those that do not respond are left out.
pub(crate) async fn ask(witnesses: &[Voter], revision: i64) -> Vec<(u64, HashKv)> {
    let ask_one = async |witness: &Voter| match once_applied(|| witness.member.hash_kv(revision)).await {
        Ok(hash) => Some((witness.id, hash)),
        Err(error) => {
            tracing::info!(%error, revision, "could not compare the snapshot with another member");
            None
        }
    };
    join_all(witnesses.iter().map(ask_one))
        .await
        .into_iter()
        .flatten()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_disagreement_ends_only_when_its_members_confirm_the_snapshot() {
        let hash = HashKv {
            hash: 7,
            revision: 9,
            compact_revision: 2,
        };
        for (responses, support) in [
            (vec![], Ordering::Equal),
            (vec![(2, hash)], Ordering::Equal),
            (vec![(2, hash), (3, hash)], Ordering::Greater),
        ] {
            let mut hash_votes = HashVotes::weigh(hash, &responses);
            hash_votes.add_undecided(1, &[1, 2, 3]);
            assert_eq!(
                (hash_votes.support, hash_votes.disagreeing.len()),
                (support, 2 - responses.len())
            );
        }
    }

    #[test]
    fn only_more_members_with_one_hash_outvote_a_snapshot() {
        let at = |hash, compact_revision| HashKv {
            hash,
            revision: 9,
            compact_revision,
        };
        let weigh = |hashes: &[HashKv]| {
            let responses: Vec<_> = (1..).zip(hashes.iter().copied()).collect();
            let hash_votes = HashVotes::weigh(at(7, 2), &responses);
            (hash_votes.agreeing, hash_votes.disagreeing, hash_votes.support)
        };
        let (same, other, third, compacted) = (at(7, 2), at(8, 2), at(9, 2), at(8, 5));
        assert_eq!(weigh(&[same, other]), (vec![1], vec![2], Ordering::Greater));
        assert_eq!(weigh(&[other, other]), (vec![], vec![1, 2], Ordering::Less));
        assert_eq!(weigh(&[other, third]), (vec![], vec![1, 2], Ordering::Equal));
        assert_eq!(weigh(&[other, compacted]), (vec![], vec![1], Ordering::Equal));
        assert_eq!(
            weigh(&[same, other, other, other]),
            (vec![1], vec![2, 3, 4], Ordering::Less)
        );
    }
}
