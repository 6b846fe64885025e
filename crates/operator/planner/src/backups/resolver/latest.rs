//! Finds the latest state of a cluster among its survivor and all stores.
//!
//! Terms:
//! - The *head* is the cluster's current branch. Its *line* is the head, then its parent, and so on.
//! - An ancestor's *cut* is the revision that its child was restored from. The head has `Cut::None`.
//! - An *offer* is a route in one store, and a *caveat* is a warning that comes with a plan.

use super::graph::{Ancestor, Cut, Node};
use super::{Caveat, Choice, Doubt, Offer, RefusalCause, Resolution, Resolver, Subject, Survivor};
use crate::prelude::*;
use core::time::Duration;

/// Object stores round the time of an object down to a second.
const STORE_CLOCK_RESOLUTION: Duration = Duration::from_secs(1);

impl<'a> Resolver<'a> {
    /// Chooses the surviving member's data or the best stored route, whichever is newer.
    pub(super) fn latest(&self, survivor: Option<Survivor>) -> Result<Resolution, RefusalCause> {
        let head = self.head()?;
        let line = self.graph.line(head);
        // Take the newest branch that has a route. An ancestor counts only up to the cut, where its child left it.
        let found = line.iter().enumerate().find_map(|(depth, ancestor)| {
            let offers = self.offers(self.graph.node(ancestor.id)?);
            let offer = offers
                .filter(|offer| offer.route.revision <= ancestor.cut.limit())
                .max_by_key(Offer::merit)?;
            Some((depth, offer))
        });

        // The data of an earlier branch is older than that of any survivor.
        let route = found.filter(|(depth, _)| *depth == 0).map(|(_, offer)| offer.route);
        let stored = route.map(|route| route.revision);
        // Users, roles and leases change without a new revision, so a snapshot with the survivor's revision is still
        // newer if it has a higher raft index.
        let has_later_entries = |revision: i64, index: Option<u64>| {
            let snapshot = route
                .map(|route| &route.snapshot)
                .filter(|snapshot| snapshot.revision == revision);
            index.is_some() && snapshot.and_then(|snapshot| snapshot.raft_index) > index
        };
        // At the same revision, an intact member is preferred to a backup, and a backup to a damaged member.
        match survivor {
            Some(Survivor::Intact { revision, index })
                if stored <= Some(revision) && !has_later_entries(revision, index) =>
            {
                return Ok(self.keep_survivor(head, revision));
            }
            Some(Survivor::Salvaged { revision }) if stored < Some(revision) => {
                return Ok(self.keep_survivor(head, revision));
            }
            Some(_) | None => {}
        }

        let (depth, offer) = found.ok_or_else(|| self.no_backup(head))?;
        let reached = offer.route.revision;
        let mut caveats = self.shortfall(&line[..=depth], reached);
        caveats.extend(self.doubts(offer, line[depth].cut, head));
        if let Subject::New { .. } = self.subject {
            if let Some(caveat) = caveats.iter().find(|caveat| caveat.is_serious()) {
                let caveat = caveat.clone();
                return Err(RefusalCause::Incomplete { caveat, reached });
            }

            // Report a descendant whose writes this restore would discard. Incarnations in the store that
            // `bootstrap.restore` names were already passed over in favor of `head`, so they count only if they
            // outlived `head`. In that case, `restore.clusterID` may be left over from an earlier restore.
            let mut relatives = self.graph.lineage(head);
            relatives.retain(|node| {
                let was_passed_over = self.graph.incarnation(node).any(|branch| self.is_in_origin(branch));
                !was_passed_over || node.end_time() > head.end_time()
            });
            caveats.extend(self.descendant(&relatives, Some(head)));
        }

        Ok(self.conclude(self.plan(offer), caveats, self.unread(Some(reached))))
    }

    fn no_backup(&self, head: &Node<'a>) -> RefusalCause {
        let shares = self.graph.shares(head);
        let others = self
            .graph
            .tips(|node| shares.iter().all(|share| share.id != node.id) && self.offers(node).next().is_some());
        if others.is_empty() {
            return RefusalCause::NoUsableBackup;
        }
        RefusalCause::OnlyOtherClusters {
            choices: self.describe(others),
        }
    }

    fn keep_survivor(&self, head: &Node<'a>, revision: i64) -> Resolution {
        let current = Ancestor {
            id: head.id,
            cut: Cut::None,
        };
        Resolution {
            choice: Choice::Survivor,
            caveats: self.shortfall(&[current], revision),
            unread: self.unread(Some(revision)),
        }
    }

    /// Returns caveats for the writes that are lost if the last branch in `line` is restored at the revision `reached`.
    fn shortfall(&self, line: &[Ancestor], reached: i64) -> Vec<Caveat> {
        let unencrypted = self
            .inventories()
            .filter_map(|inventory| inventory.unencrypted_revision);
        let mut untrusted = unencrypted.max().unwrap_or(0);

        let mut caveats = Vec::new();
        for (depth, ancestor) in line.iter().enumerate() {
            let Some(node) = self.graph.node(ancestor.id) else {
                continue;
            };
            let is_restored = depth + 1 == line.len();
            // The branches that are newer than the restored one lose all of their writes.
            let loses_writes_by = |revision: i64| {
                if is_restored {
                    revision > reached
                } else {
                    node.has_writes_by(revision)
                }
            };

            // If a store no longer has what the status remembers, it may be the wrong volume or bucket.
            let read = self
                .sources
                .iter()
                .filter(|source| source.inventory().is_some_and(|found| found.incomplete.is_none()));
            let claimed = read.filter_map(|source| source.store.claimed_revision(node.id));
            // Unverified data at the end of the restored branch is not counted as unreachable. For the current branch,
            // it is reported as `Untrusted` below.
            let stored = if is_restored {
                node.verified_revision
            } else {
                node.last_revision
            };
            let revision = claimed.fold(stored, i64::max).min(ancestor.cut.limit());
            if loses_writes_by(revision) {
                let causes = self.remarks();
                caveats.push(Caveat::Unreachable {
                    revision,
                    reached,
                    causes,
                });
                break;
            }

            // No store shows a loss, but the child may have started from a revision that is no longer stored.
            match ancestor.cut {
                Cut::At(revision) if loses_writes_by(revision) => {
                    caveats.push(Caveat::ParentMissing { revision, reached })
                }
                Cut::Unknown => caveats.push(Caveat::UnknownCut { cluster_id: node.id }),
                Cut::None if is_restored => untrusted = untrusted.max(node.last_revision),
                Cut::None | Cut::At(_) => {}
            }
        }

        if untrusted > reached {
            caveats.push(Caveat::Untrusted { revision: untrusted });
        }
        caveats
    }

    /// The signs that the end of a branch is not the state that its cluster last had.
    fn doubts(&self, offer: Offer<'_>, cut: Cut, head: &Node<'a>) -> Vec<Caveat> {
        let mut caveats = Vec::new();
        let snapshot = &offer.route.snapshot;
        for doubt in offer.node.entries.iter().filter_map(|(_, branch)| branch.doubt) {
            let caveat = match doubt {
                // A child was restored from this branch, so its state has already been accepted.
                _ if matches!(cut, Cut::At(_)) => continue,
                // A snapshot from before the cluster went back may hold writes that were discarded then.
                Doubt::WentBack { revision, since } if snapshot.taken < since => Caveat::WentBack { revision, since },
                // The archive and a snapshot disagree after `from`, so a later snapshot is trusted only if a second
                // member has confirmed it.
                Doubt::Disproved { from, to } if snapshot.revision > from && !snapshot.is_confirmed => {
                    Caveat::Disproved { from, to }
                }
                Doubt::WrongClock { revision, time } => Caveat::WrongClock { revision, time },
                Doubt::WentBack { .. } | Doubt::Disproved { .. } => continue,
            };
            if !caveats.contains(&caveat) {
                caveats.push(caveat);
            }
        }

        // A backup with a damaged manifest may be the newest one, so skipping it could restore older data. Its data
        // cannot be newer than the time at which it was stored, whereas its name proves nothing.
        let end = head.end_time();
        for manifest in self.inventories().flat_map(|inventory| &inventory.damaged) {
            let may_be_newer = manifest
                .stored
                .is_none_or(|time| time.plus(STORE_CLOCK_RESOLUTION) > end);
            if may_be_newer {
                let cause = manifest.defect.cause.clone();
                caveats.push(Caveat::NewerManifestDamaged { cause });
            } else if let Subject::New { .. } = self.subject {
                // The backup may only look older because clocks differ, and a new cluster has no record of its newest
                // backup that would reveal this.
                let key = manifest.defect.key.clone();
                caveats.push(Caveat::ManifestDamaged { key });
            }
        }
        caveats
    }
}
