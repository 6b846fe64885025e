//! Carries out a recovery that was decided and read back.
//!
//! Terms:
//! - A decision is the recovery plan in the journal. It is read back from the stored journal before it takes effect.
//!   Its `input_hash` covers the recovery settings and the approval in the spec. It has a `request` if it is a rollback
//!   that a user has requested.
//! - To withdraw a decision is to drop it, so that the next plan starts from the observed state.
//! - A survivor is a voter that still has its data. The recovery modifies one survivor to make it the only member.
//! - A replacement is a new member into which a backup or salvaged data is restored.

use super::proposal::completeness;
use super::{QuorumLoss, REQUEUE, archived, changed_survivors, in_place, proposal, stores, wait_for_members, withdraw};
use crate::facts::hashes::recovery_inputs;
use crate::members::{evictions, processes};
use crate::prelude::*;
use crate::vocabulary::journal::{Journal, RecoveryDecision, RecoverySource, Replacement, Shortage, StoreCheck};
use crate::vocabulary::spec::{Engine, RecoveryPreference};
use crate::vocabulary::state::{Data, ListedMember, Member, NodeState, Process};
use crate::vocabulary::step::{CreateMode, StartMode, Step};
use crate::{ClusterView, Next, Reason};

/// The next step of a decided recovery. Drops the decision if a quorum is back, either because the recovery is complete
/// or because the members returned.
pub(super) fn resume(view: &ClusterView<'_>, journal: &mut Journal, decision: &RecoveryDecision) -> Option<Next> {
    // A cluster that is rolled back has quorum until its members are stopped.
    let is_over = match (&decision.from, &decision.request) {
        (RecoverySource::Replacement(new), Some(_)) => view
            .member(&new.member)
            .and_then(|m| m.report.as_ref())
            .is_some_and(|report| report.linearizable),
        _ => view.quorate,
    };
    if is_over {
        journal.recovery = None;
        journal.restored = decision.request.clone().or(journal.restored.take());
        return None;
    }
    if let Some(rollback) = in_place::decide(view, journal) {
        return Some(rollback);
    }
    match &decision.from {
        RecoverySource::Survivor { candidates, stores, .. } => match recovered_member(view, decision) {
            Some(recovered) => Some(resume_recovered(view, journal, decision, recovered, stores)),
            None => match stores {
                StoreCheck::Newer(new) => Some(resume_replacement(view, journal, decision, new)),
                StoreCheck::Due { .. } | StoreCheck::Done => resume_with_survivor(view, journal, decision, candidates),
            },
        },
        RecoverySource::Replacement(new) => Some(resume_replacement(view, journal, decision, new)),
    }
}

const SPEC_CHANGED: &str = "the spec or the approval has changed";

fn reason(decision: &RecoveryDecision) -> Reason {
    Reason::Recovering {
        hash: decision.hash.clone(),
        plan: decision.plan.clone(),
        loss_bound: decision.loss_bound.clone(),
    }
}

pub(super) fn take(step: Step, decision: &RecoveryDecision) -> Next {
    let reason = reason(decision);
    Next::take(step, reason)
}

/// Returns the next step of a recovery from one of the survivors named in `candidates`: stop all members, read the
/// logs, record what may be lost, and recover the most complete survivor. Drops a decision that no longer applies.
fn resume_with_survivor(
    view: &ClusterView<'_>,
    journal: &mut Journal,
    decision: &RecoveryDecision,
    candidates: &[String],
) -> Option<Next> {
    let loss = QuorumLoss::new(view);
    let mut survivors: Vec<(&ListedMember, &Member)> = loss
        .alive
        .iter()
        .filter(|(_, m)| candidates.contains(&m.name) && m.data == Data::Present)
        .copied()
        .collect();
    // A survivor that the recovery has started to modify no longer counts towards a quorum.
    let is_modified = |m: &Member| m.volume.recovering.as_ref() == Some(&decision.hash);
    // `loss.alive` includes stopped members that could be started, even those that were hung until this recovery
    // stopped them. Those count only once they respond and are not far behind.
    let is_back = |m: &Member| m.report.is_some() && !super::needs_snapshot(view, m);
    let is_available = |m: &Member| !is_modified(m) && (is_back(m) || !decision.hung.contains(&m.name));
    let available = loss.alive.iter().filter(|(_, m)| is_available(m)).count();

    // An edit of the recovery settings withdraws the decision, unless a survivor is modified and depends on it.
    let has_modified_survivor = view.members().any(is_modified);
    if decision.input_hash != recovery_inputs(view.spec, &decision.hash) && !has_modified_survivor {
        return Some(withdraw(journal, decision, SPEC_CHANGED));
    }
    // The published loss may have relied on the data that is damaged.
    let is_damaged = |m: &Member| candidates.contains(&m.name) && matches!(m.data, Data::Corrupt { .. });
    if !has_modified_survivor && view.members().any(is_damaged) {
        return Some(withdraw(journal, decision, "the data of a survivor is damaged"));
    }
    // The recovery is unnecessary because enough members have returned, or impossible for now. Another survivor does
    // not take the place of the modified one, which was the most complete.
    let is_unnecessary = available >= view.quorum();
    if is_unnecessary || survivors.iter().all(|(_, m)| has_modified_survivor && !is_modified(m)) {
        if !is_unnecessary {
            changed_survivors::set_aside(view, journal);
        }
        journal.recovery = None;
        journal.quorum_lost_since = Some(view.now);
        return Some(wait_for_members(view, journal, &loss));
    }
    if let Some(other) = propose_other_source(view, journal) {
        return Some(other);
    }

    // The empty name exempts no member from being stopped.
    if let Some(stop) = next_stop(view, journal, decision, "") {
        return Some(take(stop, decision));
    }
    if let Some((_, member)) = survivors.iter().find(|(_, m)| m.log.is_none()) {
        let member = view.member_ref(member);
        return Some(take(Step::InspectLog { member }, decision));
    }

    // Only one survivor may be modified, so an interrupted recovery continues with the same one.
    survivors.sort_by_key(|(listed, m)| core::cmp::Reverse((is_modified(m), completeness(journal, listed, m))));
    let (listed, survivor) = survivors.first()?;
    // Upstream etcd drops the uncommitted entries of the log in a recovery, so their number is added to the stated
    // loss.
    if let Some(updated) = dropped_tail(view, survivor, decision) {
        // This decision is read back before it is carried out, too.
        journal.recovery = Some(updated.clone());
        let what = format!("the data loss of recovery {}: {}", updated.hash, updated.loss_bound);
        return Some(take(Step::Record { what }, &updated));
    }
    // Quorate's server commits those entries instead, although a later leader may have replaced them. The comparison
    // with the backup stores must know which entries are in doubt, so they are recorded before the recovery.
    let doubtful_tail = archived::doubtful_tail(view, journal, listed, survivor);
    let survivor_index = archived::applied_index(view, survivor);
    if doubtful_tail != decision.doubtful_tail || survivor_index != decision.survivor_index {
        journal.recovery = Some(RecoveryDecision {
            doubtful_tail,
            survivor_index,
            ..decision.clone()
        });
        let what = format!(
            "for recovery {} which writes of {} are confirmed",
            decision.hash, survivor.name
        );
        return Some(take(Step::Record { what }, decision));
    }

    let step = Step::RecoverQuorum {
        survivor: view.member_ref(survivor),
        cluster_id: view.cluster_id(),
        above_revision: journal.revision_high_water,
        hash: decision.hash.clone(),
    };
    Some(take(step, decision))
}

/// Proposes the source that the user has chosen in place of a changed survivor. The current decision stays until that
/// plan is decided, so the user can still return to the survivor, for example if no backup is usable.
fn propose_other_source(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    let is_chosen = view.spec.recovery.from != RecoveryPreference::Survivor;
    is_chosen.then(|| proposal::propose(view, journal, &QuorumLoss::new(view)))
}

/// Continues with a survivor on which the recovery has completed. It starts only if no store has later writes, which
/// would be lost otherwise. `check` is the state of that comparison.
fn resume_recovered(
    view: &ClusterView<'_>,
    journal: &mut Journal,
    decision: &RecoveryDecision,
    recovered: &Member,
    check: &StoreCheck,
) -> Next {
    if let Some(other) = propose_other_source(view, journal) {
        return other;
    }

    match check {
        StoreCheck::Due { accepted } => archived::compare(view, journal, decision, recovered, accepted)
            .unwrap_or_else(|| start_alone(view, journal, decision, recovered)),
        StoreCheck::Done => start_alone(view, journal, decision, recovered),
        StoreCheck::Newer(new) => restore_later_writes(view, journal, decision, recovered, new),
    }
}

/// Restores a store that has later writes than the `recovered` survivor into the `new` member, and starts that member
/// instead. The survivor keeps its data, so after a failure it is compared with the stores again.
fn restore_later_writes(
    view: &ClusterView<'_>,
    journal: &mut Journal,
    decision: &RecoveryDecision,
    recovered: &Member,
    new: &Replacement,
) -> Next {
    let compare_again =
        |journal: &mut Journal, why: &str| archived::record(journal, decision, StoreCheck::default(), why);

    if let Some(restored) = view.member(&new.member) {
        // Once the restored member has served, it may have used the survivor's revisions for other writes.
        let has_never_served = restored.volume.recovering.is_some();
        if is_gone(restored) && has_never_served {
            return compare_again(journal, &format!("the data of {} is lost", restored.name));
        }
        return start_alone(view, journal, decision, restored);
    }

    // The user has given up the later writes, for example because there is no room to restore them.
    if view.spec.recovery.acknowledged.contains(&archived::waiver(decision)) {
        let what = format!("{} continues without the later writes, as approved", recovered.name);
        let decision = RecoveryDecision {
            plan: what.clone(),
            loss_bound: format!("the writes that only the stores have, and {}", decision.loss_bound),
            ..decision.clone()
        };
        return archived::record(journal, &decision, StoreCheck::Done, &what);
    }

    let revision = archived::recovered_revision(view, recovered);
    let survivor = revision.map(|revision| archived::confirmed(journal, &recovered.name, revision, Some(decision)));
    if stores::has_alternative(view, journal, new, survivor) {
        return compare_again(journal, "the restore of the newer writes keeps failing");
    }
    create(journal, decision, new)
}

/// Restores the data of a decision into a new member.
fn create(journal: &mut Journal, decision: &RecoveryDecision, new: &Replacement) -> Next {
    let Some(data) = new.data.clone() else {
        return withdraw(journal, decision, "an earlier release has planned it");
    };
    let create = CreateMode::Restored {
        data,
        recovery: Some(decision.hash.clone()),
        token: new.token.clone(),
        above_revision: Some(journal.revision_high_water),
        revision_bump: None,
        skip_hash_check: false,
    };
    let name = new.member.clone();
    take(Step::CreateMember { name, create }, decision)
}

/// Restores and verifies the data first. Only then are the other members stopped, and their data is never changed.
fn resume_replacement(
    view: &ClusterView<'_>,
    journal: &mut Journal,
    decision: &RecoveryDecision,
    new: &Replacement,
) -> Next {
    let restored = view.member(&new.member);
    // `recovering` is cleared when a member first responds with the restored data.
    let may_serve = |m: &Member| {
        m.volume.recovering.is_none() || matches!(m.process, Process::Running { .. } | Process::Unknown { .. })
    };
    // A change of the spec withdraws the decision only while the restored member cannot have served.
    if decision.input_hash != recovery_inputs(view.spec, &decision.hash) && !restored.is_some_and(may_serve) {
        return withdraw(journal, decision, SPEC_CHANGED);
    }

    let request = if decision.request.is_some() {
        view.spec.restore.as_ref()
    } else {
        None
    };
    // An expired rollback is withdrawn only before its data is restored. After that, members may have been stopped for
    // it.
    if restored.is_none() && request.is_some_and(|request| request.expired(view.now).is_some()) {
        return withdraw(journal, decision, "the request has expired");
    }

    let Some(restored) = restored else {
        if stores::has_alternative(view, journal, new, None) {
            return withdraw(journal, decision, "its store has failed, and another one has the data");
        }
        return create(journal, decision, new);
    };

    // If the restored data is gone, there is no reason to stop members or to wait: `start_alone` withdraws the
    // decision.
    if let Some(stop) = next_stop(view, journal, decision, &new.member)
        && !is_gone(restored)
    {
        return take(stop, decision);
    }
    // Members that could not be stopped still serve, and two clusters must never serve at once.
    if view.quorate && !is_gone(restored) {
        return Next::wait(reason(decision), REQUEUE);
    }

    start_alone(view, journal, decision, restored)
}

pub(super) fn is_gone(member: &Member) -> bool {
    let is_deleted =
        member.volume.deleted || (member.volume.is_bound_to_node() && member.node.state == NodeState::Deleted);
    is_deleted || matches!(member.data, Data::Lost | Data::Corrupt { .. } | Data::Foreign { .. })
}

/// Upstream's `--force-new-cluster` drops the log above the persisted commit index (etcd
/// server/etcdserver/bootstrap.go). Returns the decision with the number of dropped entries, or `None` if nothing is
/// dropped or the number is already included.
fn dropped_tail(view: &ClusterView<'_>, survivor: &Member, decision: &RecoveryDecision) -> Option<RecoveryDecision> {
    let log = survivor.log.filter(|log| log.index > log.commit)?;
    if view.spec.engine != Engine::Etcd || decision.dropped_entries.is_some() {
        return None;
    }
    let count = log.index - log.commit;
    let bound = format!(
        "{}; that is the last {count} entries of the survivor's log, above its commit index {}",
        decision.loss_bound, log.commit
    );
    Some(RecoveryDecision {
        loss_bound: bound,
        dropped_entries: Some(count),
        ..decision.clone()
    })
}

/// The member that this recovery has completed on.
pub(super) fn recovered_member<'a>(view: &ClusterView<'a>, decision: &RecoveryDecision) -> Option<&'a Member> {
    view.members()
        .find(|m| m.volume.recovered.as_ref() == Some(&decision.hash))
}

/// Stops the next process other than that of `except`. Those on an unreachable node cannot be stopped, nor can those
/// that hang on their disk; the recovered cluster rejects them later.
fn next_stop(view: &ClusterView<'_>, journal: &Journal, decision: &RecoveryDecision, except: &str) -> Option<Step> {
    let running = view
        .own_members()
        .filter(|m| m.name != except && m.may_run() && !matches!(m.process, Process::Unknown { .. }));
    let mut steps = running.map(|m| {
        let member = view.member_ref(m);
        // The data of a cluster that is rolled back is given up, and a hung process may never stop.
        let is_survivor = decision.request.is_none() && !decision.hung.contains(&m.name);
        if is_survivor && evictions::needs_its_pod(view, m) {
            (m, Step::SuspendMember { member })
        } else {
            (m, Step::StopMember { member })
        }
    });
    steps
        .find(|(m, step)| m.report.is_some() || !decision.hung.contains(&m.name) || journal.failure_count(step) == 0)
        .map(|(_, step)| step)
}

/// Starts the only member, or waits until it confirms reads.
fn start_alone(view: &ClusterView<'_>, journal: &mut Journal, decision: &RecoveryDecision, member: &Member) -> Next {
    if is_gone(member) {
        // The survivor's volume may come back. It cannot follow a restored member, which may have used its revisions.
        if decision.from.replacement().is_none() {
            changed_survivors::set_aside(view, journal);
        }
        return withdraw(journal, decision, &format!("the data of {} is lost", member.name));
    }
    // A kept pod holds a place in a quota and in the anti-affinity rules. The member has the data now, and needs one.
    let lacks_room = member.awaits_node_since().is_some() || journal.shortage() == Some(Shortage::PodQuota);
    let mut others = view.members().filter(|other| other.name != member.name);
    if let Some(kept) = others.find(|other| lacks_room && other.is_suspended) {
        return take(view.step_to_stop(kept), decision);
    }

    let reason = reason(decision);
    match processes::start_backoff(member, view) {
        Some(pause) if pause.is_zero() => Next::Take {
            step: Step::StartMember {
                member: view.member_ref(member),
                start: StartMode::Resume,
            },
            reason,
        },
        Some(pause) => Next::wait(reason, pause.min(REQUEUE)),
        None => Next::wait(reason, REQUEUE),
    }
}
