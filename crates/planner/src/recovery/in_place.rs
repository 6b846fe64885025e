//! Rolls a running cluster back to a backup: publish the plan, wait for its approval, back up the present state, then recover.
//!
//! Invariants:
//! - A request that is not approved delays no repair, and has no effect on a cluster without quorum.
//! - The plan's hash covers the cluster id, which the restore changes. So an approval is used once, even if the journal is lost.

use super::proposal::{self, Proposal};
use super::replacement::{self, Choice};
use crate::Next;
use crate::backup::{Fingerprint, Phase, Policy, Request, Run};
use crate::continuous::Target;
use crate::journal::Journal;
use crate::prelude::*;
use crate::reason::Reason;
use crate::resources::short_hash;
use crate::spec::BackupSource;
use crate::view::ClusterView;

enum Stage {
    Refused(Reason),
    Unapproved(Proposal),
    BackingUp(Request),
    Ready(Proposal),
}

/// Stands for the timeline of a policy that has the target. No object describes its snapshots if the cluster was rebuilt since.
fn archive_of(view: &ClusterView<'_>, policy: &str, target: Target) -> Option<Run> {
    let archive = view
        .spec
        .backups
        .iter()
        .find(|known| known.name == policy)?
        .continuous
        .as_ref()?;
    let window = archive.window_for(target)?;
    Some(Run {
        name: policy.to_owned(),
        policy: Some(policy.to_owned()),
        stored: Fingerprint {
            cluster_id: window.cluster_id,
            revision: 0,
            checksum: format!("timeline-{}", window.timeline),
        },
        ..Run::default()
    })
}

fn stage(view: &ClusterView<'_>, journal: &Journal) -> Option<Stage> {
    let spec = view.spec;
    let request = spec
        .restore
        .as_ref()
        .filter(|request| journal.restored.as_ref() != Some(&request.0))?;
    if !view.quorate || journal.recovery.is_some() || spec.paused || spec.deleting.is_some() || spec.replicas == 0 {
        return None;
    }
    let refused = |why: String| Some(Stage::Refused(Reason::RestoreRefused { why }));
    if spec.has_external_members(journal) {
        return refused("the operator does not run all members of this cluster".to_owned());
    }
    if let Some(until) = request.expired(view.now) {
        return refused(format!(
            "the request has expired (until={until}): make a new one, or remove it"
        ));
    }
    let target = match request.target() {
        Ok(target) => target,
        Err(text) => return refused(format!("at={text} is neither a revision nor a time in RFC 3339")),
    };
    let archive = target.and_then(|target| archive_of(view, request.backup(), target));
    let Choice { run, skipped } = match &archive {
        Some(run) => Choice {
            run: Some(run),
            skipped: Vec::new(),
        },
        None => replacement::choose(view, journal, Some(request.backup())),
    };
    let Some(run) = run else {
        return refused(skipped.join(". "));
    };
    if let Some(why) = replacement::rejection(view, journal, &run.stored, target, Some(run)) {
        return refused(why.to_owned());
    }
    let hash = short_hash(&format!(
        "in place {} {} {} {}",
        spec.uid,
        journal.cluster_id?,
        request.0,
        replacement::identity(run, target)
    ));
    let from = match replacement::source(
        view,
        BackupSource::Backup(run.name.clone()),
        (&run.stored, target),
        &hash,
    ) {
        Ok(from) => from,
        Err(reason) => return Some(Stage::Refused(reason)),
    };
    // The settings of the old backup may lack the current encryption key.
    let is_its_policy = |policy: &&Policy| Some(&policy.name) == run.policy.as_ref();
    let policy = spec
        .backups
        .iter()
        .find(is_its_policy)
        .or(spec.backups.iter().find(|policy| !policy.suspended));
    let present = Request {
        policy: policy.map_or(&run.name, |policy| &policy.name).clone(),
        name: format!("{}-before-{hash:.8}", spec.name),
        scheduled: view.now,
    };
    let (plan, loss) = replacement::describe(view, journal, (run, target), &skipped);
    let plan = match request.skips_backup() {
        true => plan,
        false => format!("take backup {} of the current state, then {plan}", present.name),
    };
    let is_approved = spec.recovery.acknowledged.contains(&hash);
    let mut proposal = Proposal::new(
        view,
        hash,
        from,
        (plan, loss),
        Some("it discards newer writes".to_owned()),
    );
    proposal.decision.request = Some(request.0.clone());
    let is_saved = view
        .state
        .backups
        .iter()
        .any(|run| run.name == present.name && run.phase == Phase::Completed);
    Some(match (is_approved, is_saved || request.skips_backup()) {
        (false, _) => Stage::Unapproved(proposal),
        (true, false) => Stage::BackingUp(present),
        (true, true) => Stage::Ready(proposal),
    })
}

/// Starts the recovery once it is approved and the present state is backed up.
pub fn decide(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    match stage(view, journal)? {
        Stage::Ready(proposal) => Some(proposal::decide(view, journal, proposal)),
        Stage::Refused(_) | Stage::Unapproved(_) | Stage::BackingUp(_) => None,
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

/// Reports what a request waits for, unless `next` is a step.
pub fn offer(view: &ClusterView<'_>, journal: &Journal, next: Next) -> Next {
    match stage(view, journal).filter(|_| !matches!(next, Next::Take { .. })) {
        None | Some(Stage::Ready(_)) => next,
        Some(Stage::Refused(reason)) => Next::Blocked { reason },
        Some(Stage::Unapproved(proposal)) => proposal::decide(view, &mut journal.clone(), proposal),
        Some(Stage::BackingUp(request)) => {
            let run = view.state.backups.iter().find(|run| run.name == request.name);
            let reason = Reason::BackupBeforeRestore {
                backup: request.name,
                problem: run.and_then(|run| run.problem.clone()),
            };
            match run.is_none_or(|run| run.phase.open()) {
                true => Next::Wait {
                    reason,
                    requeue_after: super::REQUEUE,
                },
                false => Next::Blocked { reason },
            }
        }
    }
}
