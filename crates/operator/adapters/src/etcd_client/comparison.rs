//! Finds out which members have equal data, and in which keys the others differ.
//!
//! Hashes are compared first, because they cover the history and cost no traffic. Keys are read only if the hashes
//! differ, or if a member has no comparable hash: a learner of upstream etcd serves only reads.
//!
//! Invariant: a member that cannot be read is reported as failed, never as equal or different.

mod scan;

use super::{Error, HashKv, Member, Status};
use crate::system::clock;
use planner::MemberId;
use planner::verification::Comparison;
use std::time::Duration;

/// How long a member gets to apply a revision.
const APPLY_ATTEMPTS: u32 = 30;
const APPLY_PAUSE: Duration = Duration::from_millis(100);

/// Retries a call while the member has not applied its revision.
pub async fn once_applied<T, F: Future<Output = Result<T, Error>>>(call: impl Fn() -> F) -> Result<T, Error> {
    for _ in 1..APPLY_ATTEMPTS {
        match call().await {
            Err(error) if error.is_future_revision() => clock::sleep(APPLY_PAUSE).await,
            result => return result,
        }
    }
    call().await
}

/// Members with the same hash, or one member without a hash.
struct Group<'a> {
    hash: Option<u32>,
    /// The member whose keys are read.
    first: &'a Member,
    ids: Vec<MemberId>,
}

/// Compares members. The error of a member that could not be dialed becomes part of the result.
pub async fn compare(members: Vec<(MemberId, Result<Member, Error>)>) -> Comparison {
    let mut result = Comparison::default();
    let mut responding = Vec::new();
    for (id, member) in members {
        match identify(id, member).await {
            Ok(found) => responding.push(found),
            Err(error) => fail(&mut result, &[id], error.to_string()),
        }
    }

    // Keys are read from the first member of each group with equal hashes, preferably a follower. That spares the
    // leader, and checks a learner against another member than the leader, from which it got its data.
    responding.sort_by_key(|(_, status)| (status.is_learner, status.leader == status.member_id));
    let (mut groups, is_overtaken) = group_by_hash(&responding).await;
    // A compaction or a write made a hash incomparable. Hashing again is cheaper than reading all keys.
    if is_overtaken {
        (groups, _) = group_by_hash(&responding).await;
    }
    if groups.len() < 2 {
        result.groups = groups.into_iter().map(|group| group.ids).collect();
        return result;
    }

    // The hashes do not prove that the members agree, so the keys of one member from each group are read.
    let scan = scan::scan(&groups.iter().map(|group| group.first).collect::<Vec<_>>()).await;
    // Different hashes do not always prove different data: the hash of an empty key space depends on the progress of
    // its compaction, and old releases of etcd hash deletions differently. Then only the digests of the keys decide.
    let is_one_version = responding.windows(2).all(|pair| pair[0].1.version == pair[1].1.version);
    let are_hashes_exact = is_one_version && !scan.is_empty;
    // The list of differing keys is complete only if every group could be read.
    result.keys = scan.digests.iter().all(Result::is_ok).then_some(scan.keys);

    let evidence = groups.into_iter().zip(scan.digests).map(|(group, digest)| Evidence {
        ids: group.ids,
        has_hash: group.hash.is_some() && are_hashes_exact,
        digest,
    });
    merge(evidence.collect(), &mut result);
    result
}

async fn identify(id: MemberId, member: Result<Member, Error>) -> Result<(Member, Status), Error> {
    let member = member?;
    let status = member.status().await?;
    if status.member_id != id.0 {
        return Err(Error::unreachable(
            member.endpoint(),
            format!("member {id} no longer has this address"),
        ));
    }
    Ok((member, status))
}

fn fail(result: &mut Comparison, ids: &[MemberId], problem: String) {
    result.failed.extend(ids);
    result.problem.get_or_insert(problem);
}

/// Asks one member after the other, because upstream etcd delays its commits while it hashes. Also returns whether a
/// compaction or a write made a hash incomparable.
async fn group_by_hash(members: &[(Member, Status)]) -> (Vec<Group<'_>>, bool) {
    let mut groups: Vec<Group<'_>> = Vec::new();
    let mut reference: Option<HashKv> = None;
    let mut is_overtaken = false;
    for (member, status) in members {
        // For the revision of a compaction, a member returns a stored hash without reading its data. 0 is the latest
        // revision.
        let uncompacted = reference.filter(|first| first.revision != first.compact_revision);
        let revision = uncompacted.map_or(0, |first| first.revision);
        let hash = match once_applied(|| member.hash_kv(revision)).await {
            Ok(found) if reference.get_or_insert(found).is_comparable(found) => Some(found.hash),
            response => {
                is_overtaken |= response.err().is_none_or(|error| error.is_compacted());
                None
            }
        };
        let id = MemberId(status.member_id);
        match groups.iter_mut().find(|group| hash.is_some() && group.hash == hash) {
            Some(group) => group.ids.push(id),
            None => groups.push(Group {
                hash,
                first: member,
                ids: vec![id],
            }),
        }
    }
    (groups, is_overtaken)
}

struct Evidence {
    ids: Vec<MemberId>,
    /// Groups with hashes are known to differ from each other.
    has_hash: bool,
    /// The digest of all current keys, or why they could not be read.
    digest: Result<u64, String>,
}

/// Adds the members without a hash to the groups with the same keys.
fn merge(evidence: Vec<Evidence>, result: &mut Comparison) {
    let (mut groups, unplaced): (Vec<_>, Vec<_>) = evidence.into_iter().partition(|group| group.has_hash);
    for candidate in unplaced {
        let unread = groups.iter().find_map(|group| group.digest.clone().err());
        // If groups differ only in their history, a learner has that of the leader, which was asked last.
        let equal = groups.iter_mut().rfind(|group| group.digest == candidate.digest);
        match (candidate.digest.clone(), equal, unread) {
            (Err(problem), ..) | (Ok(_), None, Some(problem)) => fail(result, &candidate.ids, problem),
            (Ok(_), Some(group), _) => group.ids.extend(candidate.ids),
            (Ok(_), None, None) => groups.push(candidate),
        }
    }
    result.groups = groups.into_iter().map(|group| group.ids).collect();
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes for each member whether it has a hash, and the digest of its keys. Returns the groups and the failed
    /// members.
    fn merged(members: &[(bool, Option<u64>)]) -> (Vec<Vec<u64>>, Vec<u64>) {
        let evidence = (0..).zip(members).map(|(id, (has_hash, digest))| Evidence {
            ids: vec![MemberId(id)],
            has_hash: *has_hash,
            digest: digest.ok_or_else(|| "timed out".to_owned()),
        });
        let mut result = Comparison::default();
        merge(evidence.collect(), &mut result);
        let numbers = |ids: &Vec<MemberId>| ids.iter().map(|id| id.0).collect();
        (result.groups.iter().map(numbers).collect(), numbers(&result.failed))
    }

    #[test]
    fn unreadable_members_are_neither_equal_nor_different() {
        assert_eq!(merged(&[(true, Some(7)), (false, Some(7))]), (vec![vec![0, 1]], vec![]));
        assert_eq!(
            merged(&[(true, Some(7)), (false, Some(8))]),
            (vec![vec![0], vec![1]], vec![])
        );
        assert_eq!(
            merged(&[(true, Some(7)), (true, Some(7))]),
            (vec![vec![0], vec![1]], vec![])
        );
        assert_eq!(merged(&[(true, Some(7)), (false, None)]), (vec![vec![0]], vec![1]));
        assert_eq!(merged(&[(true, None), (false, Some(7))]), (vec![vec![0]], vec![1]));
        assert_eq!(merged(&[(true, None), (false, None)]), (vec![vec![0]], vec![1]));
    }
}
