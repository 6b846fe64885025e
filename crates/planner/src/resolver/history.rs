//! Chooses the stored objects from which the history of a cluster is read. The inventories must list their parts.

use super::{Cause, Choice, Note, Part, Refusal, Request, Resolver, Route, Source, Subject, Unread};
use crate::continuous::Target;
use crate::prelude::*;
use crate::{ClusterId, Timestamp};
use core::cmp::Reverse;

/// What to read from one store.
#[derive(Clone, Debug, PartialEq)]
pub struct Read {
    /// See [`super::KnownStore::id`].
    pub store: String,
    pub cluster_id: Option<ClusterId>,
    pub route: Route,
}

#[derive(Clone, Debug, PartialEq)]
pub struct History {
    /// Oldest first.
    pub reads: Vec<Read>,
    pub unread: Vec<Unread>,
}

/// A part that belongs to the cluster.
struct Owned<'a> {
    read: Read,
    part: &'a Part,
}

/// The state at a target. If that is not stored, the nearest earlier state is returned with a note.
pub fn state(subject: &Subject, sources: &[Source<'_>], target: Target) -> Result<History, Refusal> {
    let resolver = Resolver::new(subject, sources);
    let unread = resolver.unread(None);
    let refusal = match super::resolve(subject, sources, None, &Request::State(target)).map(|found| found.choice) {
        Ok(Choice::Backup(plan)) => {
            let read = Read {
                store: plan.store,
                cluster_id: plan.cluster_id,
                route: plan.route,
            };
            return Ok(History {
                reads: vec![read],
                unread,
            });
        }
        Ok(Choice::Survivor) => resolver.refuse(Cause::NoUsableBackup),
        Err(refusal) => refusal,
    };
    let owned = owned_parts(&resolver).map_err(|cause| resolver.refuse(cause))?;
    let read = nearest(owned.into_iter().flatten().collect(), target, &refusal.cause).ok_or(refusal)?;
    Ok(History {
        reads: vec![read],
        unread,
    })
}

fn nearest(mut owned: Vec<Owned<'_>>, target: Target, cause: &Cause) -> Option<Read> {
    let found = match (target, cause) {
        (Target::Latest, Cause::Incomplete { reached, .. }) => {
            owned.into_iter().rfind(|found| found.read.route.revision == *reached)?
        }
        (Target::Latest, _) => return None,
        (Target::Revision(revision), _) => {
            let has_history =
                |found: &Owned<'_>| (found.part.first_revision..=found.read.route.revision).contains(&revision);
            if let Some(index) = owned.iter().position(has_history) {
                let mut read = owned.swap_remove(index).read;
                read.route.revision = revision;
                return Some(read);
            }
            // Only a later state of the same branch shows that the revision has existed. The number may be a Unix time.
            let is_earlier = |found: &&Owned<'_>| found.read.route.revision < revision;
            let branch = owned
                .iter()
                .filter(is_earlier)
                .max_by_key(|found| found.read.route.revision)?
                .read
                .cluster_id;
            owned.retain(|found| found.read.cluster_id == branch);
            owned.iter().find(|found| found.read.route.revision > revision)?;
            let earlier = owned.into_iter().filter(|found| found.read.route.revision < revision);
            earlier.max_by_key(|found| found.read.route.revision)?
        }
        (Target::Time(time), _) => {
            owned.retain(|found| found.read.route.snapshot.taken <= time);
            for found in owned.iter_mut().filter(|found| found.part.to > time) {
                found.read.route = Route::to_snapshot(found.read.route.snapshot.clone());
            }
            let branch = owned.last()?.read.cluster_id;
            let own = owned.into_iter().filter(|found| found.read.cluster_id == branch);
            own.max_by_key(|found| found.read.route.revision)?
        }
    };
    let mut read = found.read;
    let time = if read.route.timeline.is_some() {
        found.part.to
    } else {
        read.route.snapshot.taken
    };
    read.route.notes.push(Note::NearestEarlier(target, time));
    Some(read)
}

/// The fewest parts that have the changes since a time, from all stores.
pub fn changes(subject: &Subject, sources: &[Source<'_>], since: Timestamp) -> Result<History, Refusal> {
    let resolver = Resolver::new(subject, sources);
    let mut branches = owned_parts(&resolver).map_err(|cause| resolver.refuse(cause))?;
    let is_before = |found: &Owned<'_>| found.read.route.snapshot.taken <= since;
    let first = branches.iter().rposition(|parts| parts.iter().any(is_before));
    let mut reads = Vec::new();
    for parts in branches.split_off(first.unwrap_or(0)) {
        let start = parts
            .iter()
            .filter(|found| is_before(found))
            .map(|found| found.read.route.snapshot.revision)
            .max();
        let (mut covered, mut rest) = (None, parts.as_slice());
        // Each round takes the part that reaches furthest among those that continue without a gap.
        while let Some(next) = rest.first() {
            let reach = covered.max(start).unwrap_or(0).max(next.read.route.snapshot.revision);
            let (candidates, later) =
                rest.split_at(rest.partition_point(|found| found.read.route.snapshot.revision <= reach));
            let merit = |found: &&Owned<'_>| {
                let route = &found.read.route;
                // The first part needs no history before `since`. Among later ones, the oldest snapshot leaves no gap.
                (
                    route.revision,
                    covered.is_none().then_some(route.snapshot.revision),
                    Reverse(route.snapshot.revision),
                )
            };
            if let Some(best) = candidates.iter().max_by_key(merit)
                && Some(best.read.route.revision) > covered
            {
                covered = Some(best.read.route.revision);
                reads.push(best.read.clone());
            }
            rest = later;
        }
    }
    if reads.is_empty() {
        return Err(resolver.refuse(Cause::NoUsableBackup));
    }
    Ok(History {
        reads,
        unread: resolver.unread(None),
    })
}

/// The parts of each branch that belongs to the subject, oldest first.
fn owned_parts<'a>(resolver: &Resolver<'a>) -> Result<Vec<Vec<Owned<'a>>>, Cause> {
    let mut branches = Vec::new();
    for share in resolver.graph.shares(resolver.head()?) {
        let mut parts = Vec::new();
        for (source, branch) in resolver.graph.node(share.id).into_iter().flat_map(|node| &node.entries) {
            let owned = branch
                .parts
                .iter()
                .filter(|part| part.route.snapshot.revision <= share.last_revision);
            parts.extend(owned.map(|part| Owned {
                read: Read {
                    store: resolver.sources[*source].store.id.clone(),
                    cluster_id: Some(share.id),
                    route: Route {
                        revision: part.route.revision.min(share.last_revision),
                        ..part.route.clone()
                    },
                },
                part,
            }));
        }
        parts.sort_by_key(|found| (found.read.route.snapshot.revision, found.read.route.snapshot.taken));
        branches.push(parts);
    }
    Ok(branches)
}
