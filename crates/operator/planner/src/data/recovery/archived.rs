//! Adds to a recovery from a survivor what only the stores have. A survivor that was cut off lacks the writes that the
//! others have acknowledged and a recorder has archived.
//!
//! Terms:
//! - A doubtful tail is the uncommitted end of the survivor's log, which a later leader may have replaced.
//! - Concerns are the risks of a plan that its recovery hash covers. An objection is a reason why it needs approval.
//!
//! Invariants:
//! - The survivor is compared with the stores after its whole log was applied, because only then is its revision known.
//! - The uncommitted writes of a deposed leader never outweigh stored ones: its successor may have used the same
//!   revisions.
//! - The comparison is recorded before the survivor is started. Once it may have served, nothing replaces its data.

use super::execution::take;
use super::stores;
use crate::backups::resolver::{Choice, Note, Resolution, Survivor};
use crate::facts::inquiry::{self, Answer};
use crate::ids::short_hash;
use crate::prelude::*;
use crate::vocabulary::journal::{DoubtfulTail, Journal, RecoveryDecision, RecoverySource, StoreCheck};
use crate::vocabulary::spec::Engine;
use crate::vocabulary::state::{ListedMember, Member};
use crate::vocabulary::step::{RestoreData, Step};
use crate::{ClusterId, ClusterView, Next, Reason};

/// What the stores mean for a recovery from a survivor.
#[derive(Default)]
pub(super) struct Addition {
    /// The plan's words about it.
    pub text: String,
    /// See [`inquiry::concerns`].
    pub concerns: String,
    /// Why it needs approval.
    pub objection: Option<String>,
    /// The data that has everything of the survivor, and more.
    pub newer: Option<RestoreData>,
    /// The revision with which the cluster continues.
    pub revision: i64,
}

/// The uncommitted entries of a survivor whose log was read, unless they are those of a follower of the last known
/// leader. A leader knows what it has committed, so a store can have more than that only from a successor, or if a
/// crash has lost its commit index.
pub(super) fn doubtful_tail(
    view: &ClusterView<'_>,
    journal: &Journal,
    listed: &ListedMember,
    survivor: &Member,
) -> Option<DoubtfulTail> {
    // Upstream etcd drops these entries.
    if view.spec.engine == Engine::Etcd || view.state.stores.known.is_empty() {
        return None;
    }
    let log = survivor.log.filter(|log| log.index > log.commit)?;
    let leader = journal.last_leader.as_ref()?.leader;
    let has_later_term = journal
        .members
        .iter()
        .any(|known| known.id == leader && known.term > log.term);
    (leader == listed.id || has_later_term).then_some(DoubtfulTail {
        entries: log.index - log.commit,
        applied_revision: log.revision,
        is_superseded: leader != listed.id,
    })
}

/// The index up to which the recovery applies the log of a survivor, if there are stores to compare it with.
pub(super) fn applied_index(view: &ClusterView<'_>, survivor: &Member) -> Option<u64> {
    if view.state.stores.known.is_empty() {
        return None;
    }
    let log = survivor.log?;
    Some(if view.spec.engine == Engine::Etcd {
        log.commit
    } else {
        log.index
    })
}

/// The part of a survivor at `revision` that is known to be the cluster's history. An entry adds at most one revision.
/// Only a `decision` has facts from the survivor's log.
pub(super) fn confirmed(journal: &Journal, name: &str, revision: i64, decision: Option<&RecoveryDecision>) -> Survivor {
    let tail = decision.and_then(|decision| decision.doubtful_tail);
    // It has committed nothing since it reported without a quorum.
    let known = journal.members.iter().find(|known| known.name == name);
    let known = known.filter(|known| journal.revision_seen.is_some() && known.seen > journal.revision_seen);
    let revision = tail.map_or(revision, |tail| {
        revision
            .saturating_sub_unsigned(tail.entries)
            .max(tail.applied_revision)
    });
    Survivor::Intact {
        revision,
        index: decision
            .and_then(|decision| decision.survivor_index)
            .or(known.map(|known| known.index)),
    }
}

/// Determines what the stores add to the survivor `name`. Fails with the names of the stores that are still being read.
pub(super) fn addition(
    view: &ClusterView<'_>,
    journal: &Journal,
    name: &str,
    revision: i64,
    decision: Option<&RecoveryDecision>,
) -> Result<Addition, Vec<String>> {
    let tail = decision.and_then(|decision| decision.doubtful_tail);
    let resolution = match stores::resolve(view, journal, Some(confirmed(journal, name, revision, decision))) {
        Some(Answer::Waiting(pending)) => return Err(pending),
        Some(Answer::Resolved(resolution)) => resolution,
        // The stores offer nothing to restore, so the recovery continues with the survivor alone.
        Some(Answer::Refused(_)) | None => {
            return Ok(Addition {
                revision,
                ..Addition::default()
            });
        }
    };

    // `text` is shown in the plan, `concerns` become part of the recovery hash, and an `objection` requires approval.
    let mut addition = Addition {
        text: inquiry::remarks(&resolution),
        concerns: inquiry::concerns(&resolution),
        objection: stores::objection(view, journal, &resolution),
        newer: None,
        revision,
    };
    if let Resolution {
        choice: Choice::Backup(plan),
        ..
    } = resolution
    {
        let restore = inquiry::describe(view, &plan);
        let finding = match tail {
            Some(tail) => format!(
                "the last {} entries of its log were not committed, and a store has writes that replace them",
                tail.entries
            ),
            None if plan.route.revision == revision => {
                "a snapshot may have later changes of users, roles or leases".to_owned()
            }
            None => format!("it has revision {revision}, so add the later writes"),
        };
        addition.text = format!("; {finding}: {restore}{}", addition.text);

        // The restore discards the end of the survivor's log. Only a later leader shows that none of it was
        // acknowledged.
        if tail.is_some_and(|tail| !tail.is_superseded) && revision > plan.route.revision {
            addition.concerns += "\ntail";
            let objection = "no later leader was observed, so some of those entries may have been acknowledged";
            addition.objection = Some(objection.to_owned());
        }
        addition.revision = plan.route.revision;

        // The archive has no users and roles, so this plan may lack some that the survivor has.
        let is_user_change = |note: &Note| matches!(note, Note::UsersChangedAt(_));
        if plan.route.notes.iter().any(is_user_change) {
            addition.concerns += "\nusers";
            if !view.spec.recovery.from_backup_automatic {
                let objection = "the backup lacks a change of users or roles (recovery.fromBackup is Acknowledge)";
                addition.objection = Some(objection.to_owned());
            }
        }
        addition.newer = Some(RestoreData::Backup(plan));
    }
    Ok(addition)
}

/// The revision of a survivor on which the recovery has completed. Jobs of earlier releases did not report it.
pub(super) fn recovered_revision(view: &ClusterView<'_>, recovered: &Member) -> Option<i64> {
    let parent = recovered.volume.provenance.as_ref()?;
    let id = view.state.journal.cluster_id?;
    (parent.cluster_id.as_deref().and_then(ClusterId::parse) == Some(id)).then_some(parent.revision)
}

/// The hash whose approval gives up the later writes, in case they cannot be restored, for example for lack of room.
pub(super) fn waiver(decision: &RecoveryDecision) -> String {
    short_hash(&format!("{} without later writes", decision.hash))
}

/// Records a new state of the comparison.
pub(super) fn record(journal: &mut Journal, decision: &RecoveryDecision, check: StoreCheck, what: &str) -> Next {
    let mut decision = decision.clone();
    if let RecoverySource::Survivor { stores, .. } = &mut decision.from {
        *stores = check;
    }
    journal.recovery = Some(decision.clone());
    let what = format!("for recovery {} that {what}", decision.hash);
    take(Step::Record { what }, &decision)
}

/// Compares a recovered survivor with the stores. `accepted` are the concerns of the plan that was decided. `None` if
/// there is nothing to compare.
pub(super) fn compare(
    view: &ClusterView<'_>,
    journal: &mut Journal,
    decision: &RecoveryDecision,
    recovered: &Member,
    accepted: &str,
) -> Option<Next> {
    // Once the survivor may have served, nothing replaces its data.
    if view.state.stores.known.is_empty() || recovered.may_run() {
        return None;
    }

    let revision = recovered_revision(view, recovered)?;
    let addition = match addition(view, journal, &recovered.name, revision, Some(decision)) {
        Ok(addition) => addition,
        Err(pending) => return Some(inquiry::wait(pending)),
    };

    let plan = format!("continue with {}{}", recovered.name, addition.text);
    let loss_bound = super::proposal::loss_bound(view, journal, false, addition.revision);
    let hash = short_hash(&format!("{}{}", decision.hash, addition.concerns));
    // The decision covers only the concerns that were known then. Different ones have their own hash to approve.
    let is_accepted = addition.concerns == accepted || view.spec.recovery.acknowledged.contains(&hash);
    if let Some(approval_reason) = addition.objection
        && !is_accepted
    {
        return Some(Next::blocked(Reason::RecoveryRequired {
            hash,
            plan,
            loss_bound,
            approval_reason,
            occasion: crate::vocabulary::reason::Occasion::QuorumLoss,
            backup: addition.newer.as_ref().and_then(RestoreData::backup),
        }));
    }

    let Some(newer) = addition.newer else {
        let what = format!(
            "no readable store has more than revision {revision} of {}{}",
            recovered.name, addition.text
        );
        return Some(record(journal, decision, StoreCheck::Done, &what));
    };

    let new = match stores::replacement(view, newer, &decision.hash) {
        Ok(new) => new,
        Err(reason) => return Some(Next::blocked(reason)),
    };
    let what = format!("a store has more than {}: {plan}", recovered.name);
    let decision = RecoveryDecision {
        plan: format!(
            "{plan}. If that restore cannot finish, set spec.recovery.acknowledge to {} to continue without \
             those writes",
            waiver(decision)
        ),
        loss_bound,
        ..decision.clone()
    };
    Some(record(journal, &decision, StoreCheck::Newer(new), &what))
}
