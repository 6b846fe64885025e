//! Rolls a cluster back on request: publish the plan, wait for its approval, back up the present state, then recover.
//!
//! Invariants:
//! - A request that is not approved changes nothing, and delays no repair and no automatic recovery.
//! - The plan's hash covers the cluster id, which the restore changes. So an approval is used once, even if the journal
//!   is lost.
//! - The approval of a plan that backs up the present state does not hold without quorum, when that backup cannot be
//!   taken.

use super::proposal::Proposal;
use super::{GRACE_PROVEN, QuorumLoss, lost_for, proposal, stall, stores};
use crate::backups::backup::{Phase, Policy, Request};
use crate::backups::resolver::{self, Choice, Resolution, Subject};
use crate::facts::hashes;
use crate::facts::inquiry::{self, Answer, Inquiry};
use crate::ids::short_hash;
use crate::prelude::*;
use crate::vocabulary::journal::{Journal, RecoverySource};
use crate::vocabulary::spec::{RecoveryPreference, RestoreRequest};
use crate::vocabulary::step::RestoreData;
use crate::vocabulary::survey::Purpose;
use crate::{ClusterView, Next, Reason};

enum Stage {
    /// The names of the stores that are being read.
    Reading(Vec<String>),
    Refused(Reason),
    Unapproved(Proposal),
    BackingUp(Request),
    Ready(Proposal),
}

/// The request, unless it is fulfilled or cannot be acted on now.
fn open_request<'a>(view: &ClusterView<'a>, journal: &Journal) -> Option<&'a RestoreRequest> {
    let spec = view.spec;
    let request = spec
        .restore
        .as_ref()
        .filter(|request| journal.restored.as_ref() != Some(&request.0))?;
    if spec.paused || spec.deleting.is_some() || spec.replicas == 0 {
        return None;
    }
    // A forgotten request must not hide the recovery plan.
    let is_lost = journal.cluster_id.is_some() && lost_for(view, journal) >= GRACE_PROVEN;
    (view.quorate || (is_lost && request.expired(view.now).is_none())).then_some(request)
}

/// Whether a rollback can be offered: no recovery is decided, or one is stalled or waits for another source. That
/// recovery stays as it is until the rollback is approved.
fn may_start(view: &ClusterView<'_>, journal: &Journal) -> bool {
    journal.recovery.as_ref().is_none_or(|decision| {
        let awaits_other_source = matches!(decision.from, RecoverySource::Survivor { .. })
            && view.spec.recovery.from != RecoveryPreference::Survivor;
        decision.request.is_none() && (awaits_other_source || stall::is_stalled(view, journal))
    })
}

/// The question for which the stores must be read now.
pub fn inquiry(view: &ClusterView<'_>, journal: &Journal) -> Option<Inquiry> {
    let request = open_request(view, journal).filter(|request| request.expired(view.now).is_none())?;
    if let Some(decision) = journal.recovery.as_ref().filter(|_| !may_start(view, journal)) {
        decision.request.as_ref()?;
        decision
            .from
            .replacement()
            .filter(|new| stores::is_failing(journal, new))?;
    }
    Some(Inquiry {
        purpose: Purpose::Rollback,
        subject: Subject::Known(view.identity(journal)?),
        request: view.state.stores.request(request.backup(), request.target().ok()?),
        since: request.0.clone(),
    })
}

/// Determines how far the requested rollback has come. Returns `None` if there is no request to act on, or if a
/// recovery is making progress.
fn stage(view: &ClusterView<'_>, journal: &Journal) -> Option<Stage> {
    let spec = view.spec;
    if !may_start(view, journal) {
        return None;
    }
    let request = open_request(view, journal)?;

    let refused = |why: String| Some(Stage::Refused(Reason::RestoreRefused { why }));
    if spec.has_external_members(journal) {
        return refused("the operator does not run all members of this cluster".to_owned());
    }
    if let Some(until) = request.expired(view.now) {
        return refused(format!(
            "the request has expired (until={until}): make a new one, or remove it"
        ));
    }
    if let Err(text) = request.target() {
        return refused(format!("at={text} is neither a revision nor a time in RFC 3339"));
    }

    let inquiry = inquiry(view, journal)?;
    let resolution = match inquiry.resolve(view, journal, None) {
        Answer::Waiting(pending) => return Some(Stage::Reading(pending)),
        Answer::Refused(refusal) => return refused(refusal.to_string()),
        Answer::Resolved(resolution) => resolution,
    };
    // The resolver was offered no survivor, so it can only have chosen a backup.
    let Resolution {
        choice: Choice::Backup(restore),
        caveats,
        ..
    } = &resolution
    else {
        return None;
    };

    // The approval of a named backup covers its fingerprint. For a time or a revision it covers only the request,
    // because two stores may resolve one time to slightly different revisions.
    let fingerprint = match inquiry.request {
        resolver::Request::Backup { .. } => restore.route.snapshot.fingerprint.as_ref(),
        resolver::Request::State(_) => None,
    };
    // The restore changes the cluster id, so an approval is used only once. An approval also ends with the quorum,
    // without which the present state cannot be backed up.
    let data = hashes::rollback_data(restore.cluster_id, fingerprint);
    let hash = short_hash(&format!(
        "in place {} {} {} {data} {}",
        spec.uid, journal.cluster_id?, request.0, view.quorate
    ));
    let from = match stores::replacement(view, RestoreData::Backup(restore.clone()), &hash) {
        Ok(new) => RecoverySource::Replacement(new),
        Err(reason) => return Some(Stage::Refused(reason)),
    };

    let needs_backup = view.quorate && !request.skips_backup();
    let present = if needs_backup {
        backup_of_present(view, &restore.store, &hash)
    } else {
        None
    };
    let mut plan = inquiry::describe(view, restore) + &inquiry::remarks(&resolution);
    if let Some(present) = &present {
        plan = format!("take backup {} of the current state, then {plan}", present.name);
    } else if needs_backup {
        return refused(
            "no EtcdBackup has settings for a backup of the current state: add or resume one, or skip that backup"
                .to_owned(),
        );
    }

    let loss = stores::loss_bound(view, journal, restore, caveats);
    let is_approved = spec.recovery.acknowledged.contains(&hash);
    let mut proposal = Proposal::new(
        view,
        hash,
        from,
        plan,
        loss,
        Some("it discards newer writes".to_owned()),
    );
    proposal.decision.request = Some(request.0.clone());
    if !view.quorate {
        // The recovery must know these members, because it may be unable to stop them.
        proposal.decision.hung = QuorumLoss::new(view).hung(view);
    }

    let is_saved = |present: &Request| {
        let mut backups = view.state.backups.iter();
        backups.any(|run| run.name == present.name && run.phase == Phase::Completed)
    };
    Some(match present {
        _ if !is_approved => Stage::Unapproved(proposal),
        Some(present) if !is_saved(&present) => Stage::BackingUp(present),
        Some(_) | None => Stage::Ready(proposal),
    })
}

/// The backup before a rollback from `store`. It has the settings of a policy if there is one, because those of an old
/// backup may lack the current encryption key.
fn backup_of_present(view: &ClusterView<'_>, store: &str, hash: &str) -> Option<Request> {
    let (policies, stores) = (&view.spec.backups, &view.state.stores.known);
    let store = stores.iter().find(|known| known.id == store)?;
    let writes_there = |policy: &&Policy| store.policies.contains(&policy.name) && view.may_back_up_with(policy);
    let policy = policies
        .iter()
        .find(writes_there)
        .or(policies.iter().find(|policy| !policy.suspended));
    let own = || {
        core::iter::once(store)
            .chain(stores)
            .filter(|store| store.is_own)
            .find_map(|store| store.backups.last())
    };
    let settings = policy
        .map(|policy| &policy.name)
        .or_else(|| Some(&own()?.snapshot.backup))?;
    Some(Request {
        policy: settings.clone(),
        name: format!("{}-before-{hash:.8}", view.spec.name),
        scheduled: view.now,
    })
}

/// Starts the recovery once it is approved and the present state is backed up.
pub fn decide(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    match stage(view, journal)? {
        Stage::Ready(proposal) => Some(proposal::decide(view, journal, proposal)),
        Stage::Reading(_) | Stage::Refused(_) | Stage::Unapproved(_) | Stage::BackingUp(_) => None,
    }
}

/// The backup of the current state, if it is due.
pub fn backup(view: &ClusterView<'_>, journal: &Journal) -> Option<Request> {
    let Stage::BackingUp(request) = stage(view, journal)? else {
        return None;
    };
    view.state
        .backups
        .iter()
        .all(|run| run.name != request.name)
        .then_some(request)
}

/// Replaces `next` with what a rollback request waits for. A step is kept, so that the request delays no repair, and so
/// is the report of a split brain.
pub fn offer(view: &ClusterView<'_>, journal: &Journal, next: Next) -> Next {
    if matches!(
        next,
        Next::Take { .. }
            | Next::Blocked {
                reason: Reason::SplitBrain { .. }
            }
    ) {
        return next;
    }

    match stage(view, journal) {
        None | Some(Stage::Ready(_)) => next,
        Some(Stage::Reading(pending)) => inquiry::wait(pending),
        Some(Stage::Refused(reason)) => Next::blocked(reason),
        // Without approval, `decide` only publishes the plan, so nothing is lost with the copy of the journal.
        Some(Stage::Unapproved(proposal)) => proposal::decide(view, &mut journal.clone(), proposal),
        Some(Stage::BackingUp(request)) => {
            let run = view.state.backups.iter().find(|run| run.name == request.name);
            let reason = Reason::BackupBeforeRestore {
                backup: request.name,
                problem: run.and_then(|run| run.problem.clone()),
            };
            if run.is_none_or(|run| run.phase.open()) {
                Next::wait(reason, super::REQUEUE)
            } else {
                Next::blocked(reason)
            }
        }
    }
}
