//! Chooses the stored objects from which the history of a cluster is read. The inventories must list their parts.
//!
//! A *part* is one snapshot with the segments after it. It is *owned* if it belongs to the cluster's past.

use super::{
    Caveat, Choice, Note, Part, Refusal, RefusalCause, Request, Resolution, Resolver, Route, Source, Subject, Survivor,
    Unread,
};
use crate::backups::continuous::{Target, Window};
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
    /// Why the state may not be the requested one.
    pub caveats: Vec<Caveat>,
    pub unread: Vec<Unread>,
}

impl History {
    fn of(resolver: &Resolver<'_>, reads: Vec<Read>) -> History {
        let may_be_forged = |read: &Read| resolver.may_be_forged(&read.store, read.cluster_id, &read.route);
        History {
            caveats: Vec::from_iter(reads.iter().any(may_be_forged).then_some(Caveat::Unencrypted)),
            unread: resolver.unread(None),
            reads,
        }
    }
}

/// A part that belongs to the cluster.
struct Owned<'a> {
    read: Read,
    part: &'a Part,
    /// The windows of its branch next to the requested target.
    nearest: &'a [Window],
}

/// The state at a target. If that is not stored, the nearest earlier state is returned with a note. `observed` is the
/// revision that the running cluster has reached.
pub fn state(
    subject: &Subject,
    sources: &[Source<'_>],
    observed: Option<Survivor>,
    target: Target,
) -> Result<History, Refusal> {
    let resolver = Resolver::new(subject, sources);
    let unread = resolver.unread(None);
    let refusal = match super::resolve(subject, sources, observed, &Request::State(target)) {
        Ok(Resolution {
            choice: Choice::Backup(plan),
            mut caveats,
            ..
        }) => {
            // This caveat warns that a restore would discard a later cluster's writes, but nothing is restored here.
            caveats.retain(|caveat| !matches!(caveat, Caveat::Descendant { .. }));
            let read = Read {
                store: plan.store,
                cluster_id: plan.cluster_id,
                route: plan.route,
            };
            return Ok(History {
                reads: vec![read],
                caveats,
                unread,
            });
        }
        Ok(_) => resolver.refuse(RefusalCause::NoUsableBackup),
        Err(refusal) => refusal,
    };

    let owned = owned_parts(&resolver).map_err(|cause| resolver.refuse(cause))?;
    let mut owned: Vec<Owned<'_>> = owned.into_iter().flatten().collect();
    if let Target::Time(time) = target {
        // What a rollback had discarded by then was not the cluster's state at that time.
        drop_discarded(&resolver, &mut owned, time);
    }
    let read = nearest(owned, target, &refusal.cause).ok_or(refusal)?;
    Ok(History::of(&resolver, vec![read]))
}

/// Removes what a rollback before `time` has discarded.
fn drop_discarded(resolver: &Resolver<'_>, owned: &mut Vec<Owned<'_>>, time: Timestamp) {
    let Ok(head) = resolver.head() else { return };
    let graph = &resolver.graph;
    let mut branches = graph.shares(head).into_iter().filter_map(|share| graph.node(share.id));
    let Some(current) = branches.rfind(|node| node.span.is_some_and(|(from, _)| from <= time)) else {
        return;
    };
    let line = graph.line(current);
    owned.retain_mut(|found| {
        let Some(ancestor) = line.iter().find(|ancestor| Some(ancestor.id) == found.read.cluster_id) else {
            return false;
        };
        let route = &mut found.read.route;
        route.revision = route.revision.min(ancestor.cut.limit());
        route.snapshot.revision <= route.revision
    });
}

/// Finds the stored state at or before a target that the resolver has refused with `cause`. Returns `None` if the
/// refusal stands.
fn nearest(mut owned: Vec<Owned<'_>>, target: Target, cause: &RefusalCause) -> Option<Read> {
    let found = match (target, cause) {
        (Target::Latest, RefusalCause::Incomplete { reached, .. }) => {
            owned.into_iter().rfind(|found| found.read.route.revision == *reached)?
        }
        (Target::Latest, _) | (_, RefusalCause::AmbiguousTime { .. }) => return None,
        (Target::Revision(revision), _) => {
            // A snapshot also has the revisions before its own, back to its last compaction.
            let has_history =
                |found: &Owned<'_>| (found.part.first_revision..=found.read.route.revision).contains(&revision);
            if let Some(index) = owned.iter().position(has_history) {
                let mut read = owned.swap_remove(index).read;
                read.route.revision = revision;
                return Some(read);
            }

            // The revision is not stored. Fall back to an earlier state only if its branch also has a later one, which
            // shows that the revision has existed. Otherwise the user may have entered a Unix time by mistake.
            let is_earlier = |found: &&Owned<'_>| found.read.route.revision < revision;
            let branch = owned
                .iter()
                .filter(is_earlier)
                .max_by_key(|found| found.read.route.revision)?
                .read
                .cluster_id;
            owned.retain(|found| found.read.cluster_id == branch);
            let has_later_state = owned.iter().any(|found| found.read.route.revision > revision);
            if !has_later_state {
                return None;
            }
            let earlier = owned.into_iter().filter(|found| found.read.route.revision < revision);
            earlier.max_by_key(|found| found.read.route.revision)?
        }
        (Target::Time(time), _) => {
            owned.retain(|found| found.read.route.snapshot.taken <= time);
            // A part that extends beyond the time is cut back to the last point that is known to precede it.
            for found in owned.iter_mut().filter(|found| found.part.to > time) {
                let route = &found.read.route;
                found.read.route = match last_timed(found.nearest, route, time) {
                    Some(window) => Route {
                        revision: window.last,
                        notes: Vec::new(),
                        ..route.clone()
                    },
                    None => Route::to_snapshot(route.snapshot.clone()),
                };
            }

            // The parts are ordered oldest first, so this is the newest branch that had a snapshot at that time.
            let branch = owned.last()?.read.cluster_id;
            let own = owned.into_iter().filter(|found| found.read.cluster_id == branch);
            own.max_by_key(|found| found.read.route.revision)?
        }
    };

    let mut read = found.read;
    let window = match target {
        Target::Time(time) => last_timed(found.nearest, &read.route, time),
        Target::Revision(_) | Target::Latest => None,
    };
    // The note gives the time of the returned state. A route without a timeline consists only of its snapshot.
    let time = if read.route.timeline.is_some() {
        window.map_or(found.part.to, |window| window.to)
    } else {
        read.route.snapshot.taken
    };
    read.route.notes.push(Note::NearestEarlier(target, time));
    Some(read)
}

/// The window that ends before `time`, if a route passes its end after the snapshot.
fn last_timed<'a>(nearest: &'a [Window], route: &Route, time: Timestamp) -> Option<&'a Window> {
    let is_passed = |window: &Window| route.snapshot.revision < window.last && window.last <= route.revision;
    nearest
        .iter()
        .find(|window| window.is_timed && window.to <= time && is_passed(window))
}

/// What becomes of the changes that a rollback has discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Discarded {
    Include,
    Omit,
}

/// The fewest parts that have the changes since a time, from all stores.
pub fn changes(
    subject: &Subject,
    sources: &[Source<'_>],
    since: Timestamp,
    discarded: Discarded,
) -> Result<History, Refusal> {
    let resolver = Resolver::new(subject, sources);
    let mut branches = owned_parts(&resolver).map_err(|cause| resolver.refuse(cause))?;
    if discarded == Discarded::Omit {
        for parts in &mut branches {
            drop_discarded(&resolver, parts, Timestamp(u64::MAX));
        }
    }

    // Start with the last branch that has a snapshot from before `since`.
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
            // The parts are sorted by their snapshots. If even the next one starts after a gap, continue there.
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
        return Err(resolver.refuse(RefusalCause::NoUsableBackup));
    }
    Ok(History::of(&resolver, reads))
}

/// The parts of each branch that belongs to the subject, oldest first.
fn owned_parts<'a>(resolver: &Resolver<'a>) -> Result<Vec<Vec<Owned<'a>>>, RefusalCause> {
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
                nearest: &branch.nearest,
            }));
        }
        parts.sort_by_key(|found| (found.read.route.snapshot.revision, found.read.route.snapshot.taken));
        branches.push(parts);
    }
    Ok(branches)
}
