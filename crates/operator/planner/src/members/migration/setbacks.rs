//! Detects that an adoption is being undone, by the owner of the old members or by the network, and stops it.
//!
//! In an adoption, the operator's own (new) members join a cluster of external (old) members. The goal says who stays:
//! both sides (`Join`), the new members (`Replace`) or the old ones (`Leave`).
//!
//! Invariants:
//! - A removal is recorded before it is executed, so a member that is missing without a record was removed by somebody
//!   else.
//! - A stopped adoption continues only when `bootstrap.adopt.attempt` changes.

use crate::prelude::*;
use crate::vocabulary::journal::{Journal, Setbacks};
use crate::vocabulary::spec::Goal;
use crate::{ClusterView, MemberId, Next, Reason, Step, safety};

/// Learners in a row that may fail. Each leaves a volume behind.
const FAILED_LEARNERS_MAX: usize = 3;
/// Old members that may add themselves again. One return can be a race with the removal of the others.
const RETURNS_MAX: u32 = 1;

/// Records unexpected changes of the member list in the journal, and sets `stopped` if the adoption must not continue.
pub(super) fn observe(view: &ClusterView<'_>, journal: &mut Journal, goal: Goal, attempt: u32) {
    let setbacks = &mut journal.setbacks;
    // A new attempt keeps `removed`. Otherwise, a removal that was already noticed would stop it again.
    if setbacks.attempt != attempt {
        *setbacks = Setbacks {
            attempt,
            removed: core::mem::take(&mut setbacks.removed),
            ..Setbacks::default()
        };
    }
    // Without a quorum, the member list may be stale.
    if !view.quorate {
        return;
    }

    // The operator records its own removals first, so a member that is missing without a record was removed by somebody
    // else.
    let is_listed = |id: MemberId| view.list.iter().any(|listed| listed.id == id);
    setbacks
        .removed
        .retain(|id| is_listed(*id) || view.own_members().any(|m| m.id() == Some(*id)));
    let mut missing = Vec::new();
    for (id, name) in view.own_members().filter_map(|m| Some((m.id()?, m.name.as_str()))) {
        if !is_listed(id) && !setbacks.removed.contains(&id) {
            setbacks.removed.push(id);
            missing.push(name);
        }
    }

    // Leaving undoes the adoption on purpose, and a recovery rewrites the member list. Neither is a setback.
    if goal == Goal::Leave || view.state.journal.recovery.is_some() {
        return;
    }
    if !missing.is_empty() && setbacks.stopped.is_none() {
        setbacks.stopped = Some(format!(
            "another client removed {} from the cluster. Disable whatever manages the old members' membership: for \
             Bitnami's chart the upgrade hook (preUpgradeJob.enabled: false), for Cluster API the control plane's \
             controller (annotation cluster.x-k8s.io/paused)",
            missing.join(", ")
        ));
    }

    // Once the operator removes old members, an external member with a new id counts as one that has returned. A single
    // return can be a race with the removals, so it does not stop the adoption.
    let known = &view.state.journal.members;
    let mut external = view.list.iter().filter(|listed| view.is_external(listed));
    // Until a member list has been recorded, every id would look new.
    let added = external.find(|listed| !known.is_empty() && known.iter().all(|known| known.id != listed.id));
    if let Some(added) = added
        && goal == Goal::Replace
        && setbacks.is_replacing
    {
        setbacks.returns += 1;
        if setbacks.returns > RETURNS_MAX && setbacks.stopped.is_none() {
            setbacks.stopped = Some(format!(
                "old members are added again after their removal, most recently {}. Stop what restarts that member: \
                 for Bitnami's chart, scale the StatefulSet down by one pod at a time while a majority of all members \
                 keeps running",
                added.peer_urls.join(", ")
            ));
        }
    }

    if setbacks.failed_learners.len() >= FAILED_LEARNERS_MAX && setbacks.stopped.is_none() {
        setbacks.stopped = Some(format!(
            "{FAILED_LEARNERS_MAX} new members in a row did not catch up. The old members must resolve and reach \
             their peer URLs, and accept their certificates from the address that they connect from: the old leader's \
             log shows the cause"
        ));
    }
}

/// Records the membership change that is about to be executed.
pub(super) fn note(view: &ClusterView<'_>, journal: &mut Journal, next: &Next) {
    let Next::Take { step, reason } = next else { return };
    let setbacks = &mut journal.setbacks;
    match step {
        Step::RemoveMember { id, .. } => {
            if !setbacks.removed.contains(id) {
                setbacks.removed.push(*id);
            }
            setbacks.is_replacing |= *reason == Reason::Adopting;
            // A learner that is removed because it is not needed has not failed.
            let has_failed = matches!(reason, Reason::LearnerUseless { .. })
                && view.members().any(|m| {
                    let is_behind = !m.healthy() || safety::reason_unsafe_to_promote(view, m).is_some();
                    m.id() == Some(*id) && is_behind
                });
            if has_failed && !setbacks.failed_learners.contains(id) {
                setbacks.failed_learners.push(*id);
            }
        }
        Step::Promote { .. } => setbacks.failed_learners.clear(),
        _ => {}
    }
}

/// Why the adoption has stopped, and how to continue.
pub(super) fn problem(journal: &Journal) -> Option<String> {
    let why = journal.setbacks.stopped.as_ref()?;
    let next = journal.setbacks.attempt.saturating_add(1);
    Some(format!(
        "{why}. Then set bootstrap.adopt.attempt to {next} to continue, or goal to Leave to undo the adoption"
    ))
}
