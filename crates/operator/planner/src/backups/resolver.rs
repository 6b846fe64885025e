//! Decides what is restored. Recoveries, rollbacks, bootstraps, the status, the history and the command line all ask
//! it, and nothing else chooses data. Pure.
//!
//! ```text
//! store       the stores of a cluster            inventory   what a store is asked, and what it reports
//! graph       which branches belong to a cluster  latest      the newest state of a line
//! outcome     plans and refusals                  history     the parts that cover a cluster's past
//! margin      how far revisions are raised
//! ownership   the data of a namespace and a site, and which unencrypted data is trusted
//! ```
//!
//! Terms:
//! - The *subject* is the cluster that needs data. It is `Known` if it has a record, and `New` during a bootstrap.
//! - The *origin* is a store that `bootstrap.restore` names. *Own* stores are those that the subject backs up to.
//! - A *node* is a branch, its *rank* is its highest known revision, and an *offer* is a route to it in one store.
//! - A *head* is the newest branch of an incarnation. It is a *tip* if no later incarnation has taken its place.
//! - A cluster's *shares* are its own branches, and those of its ancestors up to its restore from them.
//! - A *caveat* is a warning that comes with a plan.
//!
//! Invariants:
//! 1. Data belongs to a cluster only if parent links connect it to that cluster. Where a cluster without a record may
//!    mean either of two incarnations, none is chosen.
//! 2. The latest state is the newest one of the current branch, in whichever source it is. What is stored beyond it is
//!    a caveat.
//! 3. A store that was not read is never treated as empty. The result names it if it may hold a better choice.
//! 4. A state that a rollback has discarded is reached only by its time, its revision or its backup.
//! 5. A new cluster does not go back behind a descendant in its own stores without a caveat.
//! 6. A cluster that looks for its own earlier data never gets that of another namespace.
//! 7. A store with a key yields unencrypted data only if Kubernetes vouches for it, or with a caveat.

pub mod graph;
pub mod history;
mod inventory;
mod latest;
mod margin;
mod outcome;
mod ownership;
mod store;
#[cfg(test)]
mod tests;

pub use inventory::{
    BackupRef, Branch, DamagedManifest, Defect, Doubt, Identity, Inventory, Link, Note, Part, Question, Request, Route,
    Scope, Snapshot, Subject, Summary,
};
pub use margin::{REBUILD_MARGIN, REVISION_MARGIN, age_margin};
pub use outcome::{Caveat, Choice, Refusal, RefusalCause, Resolution, RestorePlan, Unread};
pub use ownership::{EarlierData, ForeignArchive, earlier_data, foreign_archive};
pub use store::{KnownStore, StoredBackup};

use super::continuous::{self, Target, Window};
use crate::prelude::*;
use crate::{LineageLabel, Timestamp};
use core::cmp::Reverse;
use graph::{Graph, Node, Share};

/// The start of a plan's warning if the user has named an earlier state than the store has.
pub(crate) const NEWER_DATA: &str = "the store has newer data:";

/// A list of choices must fit into a status.
const CHOICES_MAX: usize = 8;
const REMARKS_MAX: usize = 3;

#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    pub store: &'a KnownStore,
    pub reading: Reading<'a>,
}

#[derive(Clone, Copy, Debug)]
pub enum Reading<'a> {
    Pending,
    Failed(&'a str),
    Read(&'a Inventory),
}

impl<'a> Source<'a> {
    pub(crate) fn inventory(&self) -> Option<&'a Inventory> {
        match self.reading {
            Reading::Read(inventory) => Some(inventory),
            Reading::Pending | Reading::Failed(_) => None,
        }
    }
}

/// The most complete data that is left on the volumes of a cluster, or what is known of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survivor {
    Intact {
        revision: i64,
        /// Its last committed raft index, if that is known.
        index: Option<u64>,
    },
    /// An exact state that was read from a damaged member. A backup of the same revision is preferred.
    Salvaged { revision: i64 },
    /// The cluster has reached this revision. It is not a source for the restore.
    Observed { revision: i64 },
}

/// Returns the data that fulfils a request. A survivor is chosen only for the latest state. For a time, the observed
/// revision shows whether the cluster has had writes that no store has.
pub fn resolve(
    subject: &Subject,
    sources: &[Source<'_>],
    survivor: Option<Survivor>,
    request: &Request,
) -> Result<Resolution, Refusal> {
    let resolver = Resolver::new(subject, sources);
    let resolved = match request {
        Request::State(Target::Latest) => resolver.latest(survivor),
        Request::State(target) => resolver.exact(*target),
        Request::Backup { backup, replay } => resolver.named(backup, *replay),
    };
    let resolved = resolved.and_then(|resolution| match (request.target(), survivor) {
        (Some(target), Some(Survivor::Observed { revision })) => resolver.check_idle(resolution, target, revision),
        _ => Ok(resolution),
    });
    resolved.map_err(|cause| resolver.refuse(cause))
}

/// A route, with the index of its source and its branch.
#[derive(Clone, Copy)]
struct Offer<'r> {
    source: usize,
    node: &'r Node<'r>,
    route: &'r Route,
}

impl Offer<'_> {
    /// Orders the routes of one branch. Among those to one revision, the newest snapshot has the most recent users and
    /// leases.
    fn merit(&self) -> impl Ord + use<> {
        let Route {
            revision,
            notes,
            snapshot,
            ..
        } = self.route;
        (
            *revision,
            notes.is_empty(),
            snapshot.revision,
            snapshot.raft_index,
            snapshot.taken,
            Reverse(self.source),
        )
    }
}

/// Refuses a time for which clocks have recorded different states.
fn check_clocks(offers: &[Offer<'_>], target: Target) -> Result<(), RefusalCause> {
    let ranges = || offers.iter().filter_map(|offer| offer.route.around);
    if ranges().map(|(earliest, _)| earliest).max() <= ranges().map(|(_, latest)| latest).min() {
        return Ok(());
    }
    let mut revisions: Vec<i64> = offers.iter().map(|offer| offer.route.revision).collect();
    revisions.sort_unstable();
    revisions.dedup();
    Err(RefusalCause::AmbiguousTime { target, revisions })
}

struct Resolver<'a> {
    subject: &'a Subject,
    sources: &'a [Source<'a>],
    graph: Graph<'a>,
}

impl<'a> Resolver<'a> {
    fn new(subject: &'a Subject, sources: &'a [Source<'a>]) -> Resolver<'a> {
        let branches = sources.iter().enumerate().flat_map(|(index, source)| {
            let branches = source.inventory().into_iter().flat_map(|inventory| &inventory.branches);
            branches.map(move |branch| (index, branch))
        });
        let identity = match subject {
            Subject::Known(identity) => Some(identity),
            Subject::New { .. } => None,
        };
        Resolver {
            subject,
            sources,
            graph: Graph::new(branches, identity),
        }
    }

    fn inventories(&self) -> impl Iterator<Item = &'a Inventory> {
        self.sources.iter().filter_map(Source::inventory)
    }

    fn offers<'r>(&self, node: &'r Node<'r>) -> impl Iterator<Item = Offer<'r>> + use<'r> {
        node.entries.iter().flat_map(move |(source, branch)| {
            branch.routes.iter().map(move |route| Offer {
                source: *source,
                node,
                route,
            })
        })
    }

    /// Whether a new cluster was asked to restore from a store with this branch.
    fn is_in_origin(&self, node: &Node<'_>) -> bool {
        node.entries
            .iter()
            .any(|(source, _)| self.sources[*source].store.is_origin)
    }

    /// Returns the branch at which the search for the subject's data starts: the one with its recorded cluster id, or
    /// with `restore.clusterID`. Returns `None` for a new cluster that names no id.
    fn anchor(&self) -> Result<Option<&Node<'a>>, RefusalCause> {
        let id = match self.subject {
            Subject::Known(identity) => identity.cluster_id,
            Subject::New { anchor: Some(id), .. } => *id,
            Subject::New { anchor: None, .. } => return Ok(None),
        };

        if let Some(node) = self.graph.node(id) {
            return Ok(Some(node));
        }

        // The branch's backups may have expired. A descendant then stands in, if its link names the id as its parent or
        // as the start of its lineage.
        let is_child = |node: &&Node<'a>| {
            node.parent
                .is_some_and(|parent| parent.cluster_id == Some(id) || parent.lineage == LineageLabel::of_cluster(id))
        };
        let children: Vec<&Node<'a>> = self.graph.nodes().filter(is_child).collect();
        // A lineage is labelled with the uid of its first EtcdCluster, or with a cluster id if the uid is unknown. A
        // child with the uid in that label is therefore the original cluster, and not a copy of it.
        let is_same_cluster = |node: &&Node<'a>| {
            node.uid.map(LineageLabel::of_object).as_ref() == node.parent.map(|parent| &parent.lineage)
        };
        if let Some(node) = children.iter().copied().find(is_same_cluster) {
            return Ok(Some(node));
        }

        // All children are copies in other EtcdClusters, such as restore drills. Start at the earliest one.
        let Some(first) = children.iter().copied().min_by_key(|node| node.rank()) else {
            let choices = self.describe(self.graph.tips(|node| self.is_in_origin(node)));
            return Err(RefusalCause::UnknownClusterId { id, choices });
        };
        let is_another_copy = |node: &&Node<'a>| self.graph.head(node).id != self.graph.head(first).id;
        let tips = self
            .graph
            .tips(|node| self.is_in_origin(node) && self.graph.are_related(first, node));
        // The user must choose if the children belong to different EtcdClusters, and several clusters may still be
        // current. With a single tip, one copy has replaced the others.
        if children.iter().any(is_another_copy) && tips.len() > 1 {
            return Err(RefusalCause::Forked {
                sides: self.describe(tips),
            });
        }
        Ok(Some(first))
    }

    /// The current branch of the subject.
    fn head(&self) -> Result<&Node<'a>, RefusalCause> {
        let tips = match (self.subject, self.anchor()?) {
            (Subject::Known(_), Some(current)) => return Ok(current),
            (_, Some(anchor)) => self.graph.successors(anchor, |node| self.is_in_origin(node)),
            (_, None) => self.in_own_namespace(self.graph.tips(|node| self.is_in_origin(node)))?,
        };
        match tips[..] {
            [] => Err(self.nothing()),
            [only] => Ok(only),
            [first, ..] if tips.iter().all(|tip| self.graph.are_related(first, tip)) => Err(RefusalCause::Forked {
                sides: self.describe(tips),
            }),
            _ => Err(RefusalCause::SeveralClusters {
                count: tips.len(),
                choices: self.describe(tips),
            }),
        }
    }

    /// Why there is no candidate at all.
    fn nothing(&self) -> RefusalCause {
        let has_objects = |source: &&Source<'_>| source.inventory().is_some_and(|inventory| inventory.has_objects);
        let filled: Vec<&Source<'_>> = self.sources.iter().filter(has_objects).collect();
        if !self.unread(None).is_empty() || filled.iter().any(|source| source.store.is_origin) {
            RefusalCause::NoUsableBackup
        } else if filled.is_empty() {
            RefusalCause::Empty
        } else {
            RefusalCause::OnlyInOwnStores
        }
    }

    /// Lists incarnations for a user to choose from, with those of the cluster's name and the most recently written
    /// ones first.
    fn describe(&self, mut tips: Vec<&Node<'a>>) -> Vec<String> {
        let name = self.sources.first().map(|source| source.store.cluster.as_str());
        tips.sort_by_key(|tip| Reverse((tip.directory() == name, tip.end_time())));
        let describe = |tip: &Node<'a>| {
            let entries = || self.graph.incarnation(tip).flat_map(|node| &node.entries);
            let name = entries().next_back().map_or("", |(_, branch)| &branch.cluster);
            let mut text = format!("clusterID {} ({name}", tip.id);
            if let Some(namespace) = self.graph.incarnation(tip).find_map(Node::namespace) {
                text += &format!(" in namespace {namespace}");
            }
            if let Some(parent) = self.graph.origin(tip).parent.and_then(|parent| parent.cluster_id) {
                text += &format!(", restored from {parent}");
            }
            if entries().any(|(_, branch)| branch.is_deleted)
                && entries().all(|(_, branch)| branch.is_deleted || !branch.has_snapshots)
            {
                text += ", deleted but kept as versions";
            }
            text += &format!("): revision {} at {}", tip.rank(), tip.end_time());
            let summaries = entries().filter_map(|(_, branch)| branch.newest.as_ref());
            if let Some(Summary { key, keys, bytes, .. }) = summaries.max_by_key(|summary| summary.taken) {
                text += &format!(", newest backup {key}, {keys} keys, {} KiB", bytes.div_ceil(1024));
            }
            text
        };
        tips.into_iter().take(CHOICES_MAX).map(describe).collect()
    }

    /// The stores that were not read completely. If the chosen data reaches the revision `reached`, stores that cannot
    /// hold a higher one are omitted.
    fn unread(&self, reached: Option<i64>) -> Vec<Unread> {
        let mut unread = Vec::new();
        for Source { store, reading } in self.sources {
            let cause = match reading {
                Reading::Pending => None,
                Reading::Failed(cause) => Some((*cause).to_owned()),
                Reading::Read(Inventory {
                    incomplete: Some(cause),
                    ..
                }) => Some(cause.clone()),
                Reading::Read(_) => continue,
            };

            let mut newer_revision = None;
            if let Subject::Known(identity) = self.subject {
                // An own store has a `revision_max` once nothing writes to it. The cluster has never written to any
                // other store, so its data there ends before the revision at which its first restore started.
                let first_start = identity.links.first().map(|link| link.parent.start);
                let bound = if store.is_own {
                    store.revision_max
                } else {
                    Some(first_start.unwrap_or(0))
                };
                if bound.zip(reached).is_some_and(|(bound, reached)| bound <= reached) {
                    continue;
                }
                newer_revision = store
                    .claimed_revision(identity.cluster_id)
                    .filter(|claimed| Some(*claimed) > reached);
            }

            unread.push(Unread {
                store: store.name.clone(),
                cause,
                newer_revision,
            });
        }
        unread
    }

    fn remarks(&self) -> Vec<String> {
        let mut remarks: Vec<String> = Vec::new();
        for inventory in self.inventories() {
            let damaged = inventory.damaged.iter().map(|manifest| &manifest.defect.cause);
            for remark in inventory.remarks.iter().chain(damaged) {
                if remarks.len() < REMARKS_MAX && !remarks.contains(remark) {
                    remarks.push(remark.clone());
                }
            }
        }
        remarks
    }

    fn refuse(&self, cause: RefusalCause) -> Refusal {
        Refusal {
            cause,
            remarks: self.remarks(),
            unread: self.unread(None),
        }
    }

    /// The best route to a time or a revision in what belongs to the cluster of `head`.
    fn owned_offer(&self, head: &Node<'a>, target: Target) -> Result<Option<Offer<'_>>, RefusalCause> {
        self.offer_in(&self.graph.shares(head), head, target)
    }

    fn offer_in(&self, shares: &[Share], head: &Node<'a>, target: Target) -> Result<Option<Offer<'_>>, RefusalCause> {
        let (mut best, mut all) = (None, Vec::new());
        for share in shares {
            let Some(node) = self.graph.node(share.id) else {
                continue;
            };
            let is_valid = |offer: &Offer<'_>| {
                // An idle cluster is assumed to have stayed idle, unless any source shows that it has not.
                let is_assumed = offer.route.notes.iter().any(|note| matches!(note, Note::IdleSince(_)));
                let is_refuted = node.id != head.id || node.last_revision > offer.route.revision;
                offer.route.revision <= share.last_revision
                    && !matches!(target, Target::Time(time) if time > share.until)
                    && !(is_assumed && is_refuted)
            };
            all.extend(self.offers(node).filter(is_valid));
            best = self.offers(node).filter(is_valid).max_by_key(Offer::merit).or(best);
        }
        check_clocks(&all, target)?;
        Ok(best)
    }

    /// The route to a target in an incarnation that the lineage has left behind. A cluster with a record never gets
    /// such data.
    fn abandoned_offer(&self, head: &Node<'a>, target: Target) -> Option<Offer<'_>> {
        let shares = self.graph.shares(head);
        if let Target::Time(time) = target {
            let mut own = shares.iter().filter_map(|share| self.graph.node(share.id));
            if own.any(|node| self.graph.existed_at(node, time)) {
                return None;
            }
        }
        let mut others = self.graph.lineage(head);
        others.retain(|node| self.is_in_origin(node) && shares.iter().all(|share| share.id != node.id));
        let is_recorded = |offer: &Offer<'_>| !offer.route.notes.iter().any(|note| matches!(note, Note::IdleSince(_)));
        let mut found = others
            .into_iter()
            .filter_map(|node| self.offers(node).filter(is_recorded).max_by_key(Offer::merit));
        let first = found.next()?;
        found.next().is_none().then_some(first)
    }

    fn exact(&self, target: Target) -> Result<Resolution, RefusalCause> {
        // The anchor's own data is unambiguous even if its successors have forked.
        let anchor = self.anchor()?.map(|anchor| self.graph.head(anchor));
        if let Some(anchor) = anchor
            && let Some(offer) = self.owned_offer(anchor, target)?
        {
            return Ok(self.fixed(offer, self.head().unwrap_or(anchor)));
        }
        let head = self.head()?;
        let mut offer = self.owned_offer(head, target)?;
        if offer.is_none() && anchor.is_none() {
            offer = self.abandoned_offer(head, target);
            check_clocks(
                &Vec::from_iter(offer.iter().flat_map(|offer| self.offers(offer.node))),
                target,
            )?;
        }
        if let Some(offer) = offer {
            return Ok(self.fixed(offer, head));
        }
        // A policy advertises its windows by the times in its own store. Those in another store must not take them
        // back.
        if let Subject::Known(_) = self.subject
            && let Some(offer) = self.offer_in(&self.graph.possible_shares(head), head, target)?
        {
            return Ok(self.fixed_with(offer, head, vec![Caveat::OriginContinued]));
        }
        Err(self.outside_windows(&self.graph.shares(head), target))
    }

    /// Refuses a plan that assumes an idle cluster, if that has reached a higher revision at an unknown time.
    fn check_idle(&self, resolution: Resolution, target: Target, revision: i64) -> Result<Resolution, RefusalCause> {
        let (Choice::Backup(plan), Subject::Known(identity)) = (&resolution.choice, self.subject) else {
            return Ok(resolution);
        };
        let is_assumed = plan.route.notes.iter().any(|note| matches!(note, Note::IdleSince(_)));
        if !is_assumed || plan.cluster_id != Some(identity.cluster_id) || revision <= plan.route.revision {
            return Ok(resolution);
        }
        let explanation = format!(
            "{target} cannot be restored: the archive ends before it at revision {}, and the cluster has had writes \
             up to revision {revision} at unknown times. Wait for the recorder, or restore a revision",
            plan.route.revision
        );
        Err(RefusalCause::OutsideWindows { target, explanation })
    }

    fn outside_windows(&self, shares: &[Share], target: Target) -> RefusalCause {
        let mut windows: Vec<Window> = Vec::new();
        for share in shares {
            let entries = self.graph.node(share.id).into_iter().flat_map(|node| &node.entries);
            let nearest = entries.flat_map(|(_, branch)| &branch.nearest);
            windows.extend(nearest.filter_map(|window| window.clipped(share)));
        }
        RefusalCause::OutsideWindows {
            target,
            explanation: continuous::refusal(&windows, target),
        }
    }

    /// Resolves a request for one particular backup. `replay` is the target up to which the archive is applied to it.
    fn named(&self, backup: &BackupRef, replay: Option<Target>) -> Result<Resolution, RefusalCause> {
        let is_new = matches!(self.subject, Subject::New { .. });
        let mut offers: Vec<Offer<'_>> = self.graph.nodes().flat_map(|node| self.offers(node)).collect();
        // Other clusters may have backups with the same name, so keep only those that can be meant for the subject.
        if let BackupRef::Name(_) = backup {
            offers.retain(|offer| !is_new || self.is_in_origin(offer.node));
            if let Some(anchor) = self.anchor()? {
                let shares = self.graph.shares(self.graph.head(anchor));
                offers.retain(|offer| {
                    shares
                        .iter()
                        .any(|share| share.contains(offer.node.id, offer.route.revision))
                });
                // The user's `restore.clusterID` chooses among the backups with this name.
                if is_new && offers.iter().any(|offer| offer.node.id == anchor.id) {
                    offers.retain(|offer| offer.node.id == anchor.id);
                }
            }
        }

        let Some(offer) = offers.iter().copied().max_by_key(Offer::merit) else {
            return self.unlisted(backup, replay);
        };
        // Backups with one name and different data leave it open which one is meant.
        let differs = |other: &Offer<'_>| other.route.snapshot.fingerprint != offer.route.snapshot.fingerprint;
        if offers.iter().any(differs) {
            let describe = |offer: &Offer<'_>| {
                let Snapshot {
                    key, revision, taken, ..
                } = &offer.route.snapshot;
                format!(
                    "{key} (clusterID {}, revision {revision}, taken {taken})",
                    offer.node.id
                )
            };
            return Err(RefusalCause::SeveralBackups {
                name: backup.to_string(),
                choices: offers.iter().take(CHOICES_MAX).map(describe).collect(),
            });
        }
        if let Some(target) = replay {
            check_clocks(&offers, target)?;
        }

        // The graph always has the current branch of a known cluster, so `anchor` cannot fail for it.
        if let (Subject::Known(_), Some(current)) = (self.subject, self.anchor().ok().flatten()) {
            let mut resolution = self.fixed(offer, current);
            let shares = self.graph.shares(current);
            let is_own = shares
                .iter()
                .any(|share| share.contains(offer.node.id, offer.route.revision));
            if !is_own {
                resolution.caveats.push(Caveat::Foreign);
            }
            return Ok(resolution);
        }

        // A replay that ends before the last verified revision would silently lose writes.
        let (reached, revision) = (offer.route.revision, offer.node.verified_revision);
        if replay == Some(Target::Latest) && reached < revision {
            let causes = self.remarks();
            let caveat = Caveat::Unreachable {
                revision,
                reached,
                causes,
            };
            return Err(RefusalCause::Incomplete { caveat, reached });
        }

        // The plan warns if `head` has newer data than the backup. If several clusters have succeeded the backup's
        // cluster, none is clearly current, so the backup's own incarnation is used.
        let head = match self.graph.successors(offer.node, |node| self.is_in_origin(node))[..] {
            [only] => only,
            _ => self.graph.head(offer.node),
        };
        Ok(self.fixed(offer, head))
    }

    /// Resolves a backup for which no branch has a route. It may be a file without a manifest.
    fn unlisted(&self, backup: &BackupRef, replay: Option<Target>) -> Result<Resolution, RefusalCause> {
        let mut files = self
            .sources
            .iter()
            .filter_map(|source| Some((source.store, source.inventory()?.file.as_deref()?)));
        let Some((store, file)) = files.next() else {
            let branches = self.inventories().flat_map(|inventory| &inventory.branches);
            let windows: Vec<Window> = branches.flat_map(|branch| branch.nearest.clone()).collect();
            return Err(match replay {
                Some(target) if !windows.is_empty() => RefusalCause::OutsideWindows {
                    target,
                    explanation: continuous::refusal(&windows, target),
                },
                // `nothing` returns another cause only if all stores were read and the origin is empty. An optional
                // restore may start without data, so it must be able to distinguish that from a wrong key.
                _ if matches!(backup, BackupRef::Key(_)) && self.nothing() != RefusalCause::NoUsableBackup => {
                    self.nothing()
                }
                _ => RefusalCause::NoSuchBackup {
                    name: backup.to_string(),
                },
            });
        };

        if let Some(target @ (Target::Revision(_) | Target::Time(_))) = replay {
            let explanation = format!(
                "{target} cannot be restored: {} has no manifest, so it has no archive",
                file.key
            );
            return Err(RefusalCause::OutsideWindows { target, explanation });
        }

        let cluster_id = file.fingerprint.as_ref().and_then(|fingerprint| fingerprint.cluster_id);
        let mut route = Route::to_snapshot(file.clone());
        // Only its content shows whether a file without a manifest is encrypted, so the job has to check that.
        route.snapshot.is_encrypted |= store.has_key && file.fingerprint.is_none();
        let mut plan = RestorePlan {
            store: store.id.clone(),
            route,
            cluster_id,
            // The clusters that are restored from one file are a lineage.
            lineage: match cluster_id {
                Some(id) => LineageLabel::of_cluster(id),
                None => LineageLabel::of_file(&store.id, &file.key),
            },
            ..RestorePlan::default()
        };

        // Find the branches that are related to the file. The restored cluster must start above their revisions, and
        // gets a caveat if it would discard their writes.
        let is_relative = |node: &&Node<'a>| {
            Some(node.id) == cluster_id || node.parent.is_some_and(|parent| parent.lineage == plan.lineage)
        };
        let mut relatives = Vec::new();
        if let Some(relative) = self.graph.nodes().find(is_relative) {
            relatives = self.graph.lineage(relative);
            plan.lineage = self.graph.label(relative);
        } else {
            // A file is identified only by its address. Any cluster that was restored from a file may therefore come
            // from a copy of this one.
            let is_from_file = |node: &&Node<'a>| node.parent.is_some_and(|parent| parent.lineage.is_of_file());
            relatives.extend(self.graph.nodes().filter(is_from_file));
            relatives.sort_by_key(|node| node.rank());
        }

        plan.highest_revision = relatives.last().map_or(0, |node| node.rank());
        let caveats = Vec::from_iter(self.descendant(&relatives, cluster_id.and_then(|id| self.graph.node(id))));
        Ok(self.conclude(plan, caveats, self.unread_own()))
    }

    /// For a new cluster: the newest of `relatives` in its own stores that has writes and does not lead to `restored`.
    fn descendant(&self, relatives: &[&Node<'a>], restored: Option<&Node<'a>>) -> Option<Caveat> {
        if let Subject::Known(_) = self.subject {
            return None;
        }
        let earlier = restored
            .map(|node| self.graph.shares(self.graph.head(node)))
            .unwrap_or_default();
        let has_later_writes = |node: &&Node<'a>| {
            let is_earlier =
                earlier.iter().any(|share| share.id == node.id) && Some(node.rank()) <= restored.map(Node::rank);
            !is_earlier && node.parent.is_some() && node.has_writes_by(node.last_revision)
        };
        // A recorder may have stored segments before the operator could store their link. Only restored clusters have
        // such revisions.
        let floor = restored.map_or(0, Node::rank).max(REVISION_MARGIN);
        let unlinked = self
            .graph
            .nodes()
            .filter(|node| node.is_orphan() && node.rank() > floor);
        let linked = relatives.iter().rev().copied().filter(has_later_writes);
        linked.chain(unlinked).find_map(|node| {
            let mut stores = node.entries.iter().map(|(source, _)| self.sources[*source].store);
            Some(Caveat::Descendant {
                cluster_id: node.id,
                revision: node.last_revision,
                store: stores.find(|store| store.is_own)?.name.clone(),
            })
        })
    }

    /// The unread stores that matter to a fixed target. They can only show that a new cluster has a descendant or a
    /// rival.
    fn unread_own(&self) -> Vec<Unread> {
        let mut unread = self.unread(None);
        // A listing that is denied does not keep a store from providing a named backup.
        let matters = |unread: &Unread| {
            let mut named = self.sources.iter().filter(|source| source.store.name == unread.store);
            named.any(|source| source.store.is_own || source.inventory().is_none())
        };
        unread.retain(|unread| matches!(self.subject, Subject::New { .. }) && matters(unread));
        unread
    }

    /// The resolution for a state that the user has named. `head` is the current branch of its cluster.
    fn fixed(&self, offer: Offer<'_>, head: &Node<'a>) -> Resolution {
        self.fixed_with(offer, head, Vec::new())
    }

    fn fixed_with(&self, offer: Offer<'_>, head: &Node<'a>, mut caveats: Vec<Caveat>) -> Resolution {
        let mut plan = self.plan(offer);
        plan.warning = self.newer_than(offer, head);
        let restored = self.graph.node(offer.node.id);
        let relatives = restored.map(|node| self.graph.lineage(node)).unwrap_or_default();
        caveats.extend(self.descendant(&relatives, restored));
        self.conclude(plan, caveats, self.unread_own())
    }

    /// Describes what the line of `head` holds beyond an offer.
    fn newer_than(&self, offer: Offer<'_>, head: &Node<'a>) -> Option<String> {
        let (node, revision) = self.graph.line(head).into_iter().find_map(|ancestor| {
            let node = self.graph.node(ancestor.id)?;
            let revision = node.last_revision.min(ancestor.cut.limit());
            (node.has_writes_by(revision) || node.id == offer.node.id).then_some((node, revision))
        })?;
        let is_newer = node.id != offer.node.id || revision > offer.route.revision;
        is_newer.then(|| {
            let time: Timestamp = node.end_time();
            format!(
                "{NEWER_DATA} revision {revision} of cluster id {}, as of {}",
                node.id,
                time.exact()
            )
        })
    }

    fn plan(&self, offer: Offer<'_>) -> RestorePlan {
        let node = self.graph.node(offer.node.id);
        let mut lineage = node.map(|node| self.graph.lineage(node)).unwrap_or_default();
        lineage.extend(self.graph.nodes().filter(|node| node.is_orphan()));
        let unencrypted = self
            .inventories()
            .filter_map(|inventory| inventory.unencrypted_revision);
        RestorePlan {
            store: self.sources[offer.source].store.id.clone(),
            route: offer.route.clone(),
            cluster_id: Some(offer.node.id),
            lineage: node.map(|node| self.graph.label(node)).unwrap_or_default(),
            highest_revision: lineage
                .iter()
                .map(|node| node.rank())
                .chain(unencrypted)
                .max()
                .unwrap_or(0),
            warning: None,
        }
    }

    /// Adds the caveats and the unread stores to the warning of a plan, so that the restored cluster keeps reporting
    /// them.
    fn conclude(&self, mut plan: RestorePlan, mut caveats: Vec<Caveat>, unread: Vec<Unread>) -> Resolution {
        if self.may_be_forged(&plan.store, plan.cluster_id, &plan.route) {
            caveats.push(Caveat::Unencrypted);
        }

        let mut warnings = Vec::from_iter(plan.warning.take());
        warnings.extend(caveats.iter().map(ToString::to_string));
        warnings.extend(unread.iter().map(ToString::to_string));
        if !warnings.is_empty() {
            plan.warning = Some(crate::cause::abridge(&warnings.join("; "), 900));
        }
        Resolution {
            choice: Choice::Backup(Box::new(plan)),
            caveats,
            unread,
        }
    }
}
