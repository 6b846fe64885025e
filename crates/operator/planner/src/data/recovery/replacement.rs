//! Proposes the data that replaces that of the members: what the stores hold, or what can be salvaged from a damaged
//! member.
//!
//! Invariants:
//! - The plan's hash covers the state that is restored, so an approval is valid for that state only, from whichever
//!   store it comes.
//! - Only the latest state of this very cluster is ever restored without approval.

use super::proposal::{MANUAL, NoProposal, Proposal, UNCONFIRMED, all_reasons, hash};
use super::{QuorumLoss, changed_survivors, stores};
use crate::backups::backup::Fingerprint;
use crate::backups::resolver::{Choice, Refusal, RefusalCause, Request, Resolution, RestorePlan, Survivor};
use crate::facts::inquiry::{self, Answer};
use crate::prelude::*;
use crate::vocabulary::journal::{Journal, RecoverySource};
use crate::vocabulary::spec::RecoveryPreference;
use crate::vocabulary::state::{Data, Member, Process, Salvage};
use crate::vocabulary::step::{RestoreData, Step};
use crate::{ClusterView, Reason, cause};

/// An inspection that fails this often does not delay the offer of a backup any longer.
const INSPECTIONS_MAX: u32 = 3;

/// What can be read from a damaged member.
#[derive(Clone, Copy)]
pub(super) struct Salvaged<'a> {
    pub member: &'a Member,
    pub salvage: &'a Salvage,
    pub content: &'a Fingerprint,
}

/// Proposes to restore a backup or salvaged data into a new member.
pub(super) fn propose(
    view: &ClusterView<'_>,
    journal: &Journal,
    loss: &QuorumLoss<'_>,
) -> Result<Proposal, NoProposal> {
    let preference = &view.spec.recovery.from;
    let damaged = loss.unreachable.iter().filter_map(|listed| view.member_for(listed));
    // A member whose process is unknown cannot be inspected, because its node does not respond.
    let damaged =
        damaged.filter(|m| matches!(m.data, Data::Corrupt { .. }) && !matches!(m.process, Process::Unknown { .. }));
    let damaged: Vec<&Member> = if matches!(preference, RecoveryPreference::Backup { .. }) {
        Vec::new()
    } else {
        damaged.collect()
    };
    // Find out first what can be salvaged. An inspection that keeps failing must not delay the offer of a backup.
    for uninspected in damaged.iter().filter(|m| m.salvage.is_none()) {
        let member = view.member_ref(uninspected);
        if journal.failure_count(&Step::InspectDamage { member: member.clone() }) < INSPECTIONS_MAX {
            return Err(NoProposal::Uninspected(member));
        }
    }

    let mut evidence = loss.evidence(view);
    let discarded = loss
        .alive
        .iter()
        .map(|(_, m)| format!("{}: available, but discarded because of recovery.from", m.name));
    evidence.extend(discarded);
    let (salvaged, unusable) = best_salvage(view, journal, &damaged);

    // The outer error ends this function while stores are being read. The inner one means that the stores offer
    // nothing, which still leaves salvage.
    let resolve = |survivor| match stores::resolve(view, journal, survivor) {
        Some(Answer::Waiting(pending)) => Err(NoProposal::ReadingStores(pending)),
        Some(Answer::Resolved(resolution)) => Ok(Ok(resolution)),
        Some(Answer::Refused(refusal)) => Ok(Err(Some(refusal))),
        None => Ok(Err(None)),
    };
    // Salvaged data competes with the backups only if it is consistent, that is, not a mixture of several revisions.
    // The stores are also resolved without it, so that a salvage plan can name the backup as an alternative.
    let exact = salvaged.filter(|found| found.salvage.consistent);
    let survivor = exact.map(|found| Survivor::Salvaged {
        revision: found.content.revision,
    });
    let (stored, best) = (resolve(None)?, resolve(survivor)?);

    let proposal = match (salvaged, &best) {
        (
            _,
            Ok(
                resolution @ Resolution {
                    choice: Choice::Backup(plan),
                    ..
                },
            ),
        ) if salvaged.is_none() || *preference != RecoveryPreference::Salvage => {
            from_backup(view, journal, loss, resolution, plan, salvaged)
        }
        (Some(salvaged), _) => {
            let remarks = match &best {
                Ok(resolution) => inquiry::remarks(resolution),
                Err(refusal) => refusal
                    .iter()
                    .flat_map(|refusal| &refusal.unread)
                    .map(|unread| format!("; {unread}"))
                    .collect(),
            };
            from_salvage(view, journal, loss, salvaged, stored.ok(), &remarks)
        }
        (None, _) => Err(without_data(view, loss, best.err().flatten(), unusable)),
    };

    let mut proposal = proposal.map_err(|reason| NoProposal::Blocked(Box::new(reason)))?;
    proposal.decision.plan += &format!("; evidence: {}", evidence.join("; "));
    Ok(proposal)
}

/// Why there is no plan. `unusable` describes the damaged members. The data is reported as lost only if every source
/// was read.
fn without_data(
    view: &ClusterView<'_>,
    loss: &QuorumLoss<'_>,
    refusal: Option<Refusal>,
    mut unusable: Vec<String>,
) -> Reason {
    unusable.extend(
        changed_survivors::describe_abandoned(view).map(|how| format!("A recovery was abandoned: try to {how}")),
    );
    let Some(refusal) = refusal else {
        return Reason::AllMembersLost { unusable };
    };

    // Usable data may exist, but the spec asks for something else: a particular state, or a source other than the
    // members that are alive.
    if stores::request(view) != Request::LATEST || !loss.alive.is_empty() {
        return Reason::RestoreUnresolved {
            source: "what spec.recovery names".to_owned(),
            why: refusal.to_string(),
        };
    }
    if !refusal.unread.is_empty() {
        unusable.insert(0, refusal.to_string());
        return Reason::RestoreUnresolved {
            source: "its stores, and no member has usable data".to_owned(),
            why: unusable.join(". "),
        };
    }

    if matches!(refusal.cause, RefusalCause::Empty | RefusalCause::NoUsableBackup) {
        unusable.splice(..0, refusal.remarks);
    } else {
        unusable.insert(0, format!("In its stores, {refusal}"));
    }
    Reason::AllMembersLost { unusable }
}

/// The best data among the damaged members, and why that of others is of no use.
pub(super) fn best_salvage<'a>(
    view: &ClusterView<'_>,
    journal: &Journal,
    damaged: &[&'a Member],
) -> (Option<Salvaged<'a>>, Vec<String>) {
    let (mut found, mut unusable) = (Vec::new(), Vec::new());
    for (member, salvage) in damaged.iter().filter_map(|m| Some((*m, m.salvage.as_ref()?))) {
        let is_own = |content: &&Fingerprint| content.cluster_id.is_none_or(|id| Some(id) == view.cluster_id());
        let content = salvage.content.as_ref().filter(is_own);
        // Data that has failed to restore is skipped for a while. It is then tried again, in case it was repaired.
        let rejection =
            content.and_then(|content| journal.rejected.iter().find(|known| known.subject == content.checksum));
        match (
            content,
            rejection.filter(|rejection| view.now.since(rejection.at) < inquiry::REJECTION_TIME),
        ) {
            (Some(content), None) => found.push(Salvaged {
                member,
                salvage,
                content,
            }),
            (_, rejection) => {
                let why = rejection.map_or(&salvage.problem, |rejection| &rejection.why);
                unusable.push(format!(
                    "No data can be salvaged from {}: {}",
                    member.name,
                    cause::abridge(why, 300)
                ));
            }
        }
    }

    let best = found
        .into_iter()
        .max_by_key(|found| (found.salvage.consistent, found.content.revision, found.salvage.keys));
    (best, unusable)
}

/// Proposes to restore the data of a damaged member, which always needs approval. `stored` is what the stores offer
/// instead, and `remarks` is what the plan must say about them.
fn from_salvage(
    view: &ClusterView<'_>,
    journal: &Journal,
    loss: &QuorumLoss<'_>,
    Salvaged {
        member,
        salvage,
        content,
    }: Salvaged<'_>,
    stored: Option<Resolution>,
    remarks: &str,
) -> Result<Proposal, Reason> {
    let hash = hash(
        view,
        journal,
        loss,
        &format!("salvage {} {}", member.name, content.encode()),
    );
    let data = RestoreData::Salvage {
        member: member.name.clone(),
        expected: content.clone(),
    };
    let from = RecoverySource::Replacement(stores::replacement(view, data, &hash)?);

    let mut plan = format!(
        "salvage revision {} of {} ({} keys){remarks}",
        content.revision, member.name, salvage.keys
    );
    if let Some(Choice::Backup(other)) = stored.map(|resolution| resolution.choice) {
        let route = &other.route;
        plan += &format!(
            ". Backup {} has revision {} (recovery.from: Backup)",
            route.snapshot.backup, route.revision
        );
    }

    let why = Some("salvaged data replaces that of all members".to_owned());
    Ok(Proposal::new(
        view,
        hash,
        from,
        plan,
        salvage_loss(journal, salvage, content),
        why,
    ))
}

/// Proposes to restore the backup that the resolver has chosen, and determines whether that needs approval.
fn from_backup(
    view: &ClusterView<'_>,
    journal: &Journal,
    loss: &QuorumLoss<'_>,
    resolution: &Resolution,
    restore: &RestorePlan,
    salvaged: Option<Salvaged<'_>>,
) -> Result<Proposal, Reason> {
    let request = stores::request(view);
    // Snapshots of one revision may differ in their users and leases, so the hash covers a named backup's fingerprint.
    let named = match request {
        Request::Backup { .. } => restore.route.snapshot.fingerprint.as_ref().map(Fingerprint::encode),
        Request::State(_) => None,
    };
    let hash = hash(
        view,
        journal,
        loss,
        &format!("state {} {named:?}{}", restore.state(), inquiry::concerns(resolution)),
    );
    let data = RestoreData::Backup(Box::new(restore.clone()));
    let from = RecoverySource::Replacement(stores::replacement(view, data, &hash)?);

    let mut plan = inquiry::describe(view, restore) + &inquiry::remarks(resolution);
    // The resolver has preferred this backup to any consistent salvage. An inconsistent one was not compared with it,
    // so that choice is left to the user.
    if let Some(Salvaged { member, salvage, .. }) = salvaged.filter(|found| !found.salvage.consistent) {
        plan += &format!(
            ". {} keys of {} could be salvaged instead, as an incomplete state (recovery.from: Salvage)",
            salvage.keys, member.name
        );
    }

    let spec = &view.spec.recovery;
    let doubt = if !loss.alive.is_empty() || !loss.unreachable.is_empty() {
        Some("not every member is proven lost")
    } else if journal.members.is_empty() {
        Some(UNCONFIRMED)
    } else if !spec.from_backup_automatic {
        Some("restoring a backup discards newer writes (recovery.fromBackup is Acknowledge)")
    } else if request != Request::LATEST {
        Some("spec.recovery names a backup or a target, which may be left from an earlier recovery")
    } else {
        None
    };
    // The plan already describes problems with the stores, so they are given as a reason only if there is no other.
    let approval_reason = all_reasons([(!spec.automatic).then_some(MANUAL), doubt])
        .or_else(|| stores::objection(view, journal, resolution));

    let loss_bound = stores::loss_bound(view, journal, restore, &resolution.caveats);
    Ok(Proposal::new(view, hash, from, plan, loss_bound, approval_reason))
}

pub(super) fn salvage_loss(journal: &Journal, salvage: &Salvage, content: &Fingerprint) -> String {
    let (revision, high) = (content.revision, journal.revision_high_water);
    match (salvage.complete, salvage.consistent) {
        (true, _) => {
            format!("nothing that this member had committed (revision {revision}; the highest observed is {high})")
        }
        (false, true) => format!(
            "all writes after revision {revision} (the highest observed is {high}): {}",
            salvage.problem
        ),
        (false, false) => format!(
            "an unknown number of keys, and others may have older values: {}",
            salvage.problem
        ),
    }
}
