//! Proposes a recovery plan with its evidence and potential data loss.

use mutant::Bug;

use super::{QuorumLoss, archived, changed_survivors, lost_for, replacement, stuck};
use crate::facts::hashes::recovery_inputs;
use crate::facts::inquiry;
use crate::ids::short_hash;
use crate::prelude::*;
use crate::vocabulary::journal::{Journal, LastLeader, RecoveryDecision, RecoverySource, StoreCheck};
use crate::vocabulary::reason::{Occasion, Reason, rounded};
use crate::vocabulary::spec::Engine;
use crate::vocabulary::state::{ListedMember, Member};
use crate::{ClusterView, MemberRef, Next, Step};

pub(super) const MANUAL: &str = "recovery.mode is Manual";
/// Why a recovery is not automatic after the journal was lost.
pub(super) const UNCONFIRMED: &str = "the member list is not confirmed: the operator's journal was lost, and a single \
    member may not know of later changes";

/// Why there is no recovery plan yet.
pub(super) enum NoProposal {
    /// It is not known yet what can be salvaged from this damaged member.
    Uninspected(MemberRef),
    /// The stores with these names are still being read.
    ReadingStores(Vec<String>),
    /// No source can be used until the user acts.
    Blocked(Box<Reason>),
}

/// Publishes a recovery plan, and decides it if that is allowed.
pub(super) fn propose(view: &ClusterView<'_>, journal: &mut Journal, loss: &QuorumLoss<'_>) -> Next {
    let proposal = if loss.needs_replacement(view) {
        replacement::propose(view, journal, loss)
    } else if loss.survivors().is_empty() {
        return stuck(view, loss.lost(view));
    } else {
        from_survivor(view, journal, loss)
    };

    match proposal {
        Ok(mut proposal) => {
            proposal.decision.hung = loss.hung(view);
            let stranded = stranded_objection(view, journal);
            proposal.approval_reason = all_reasons([proposal.approval_reason.as_deref(), stranded.as_deref()]);
            decide(view, journal, proposal)
        }
        Err(NoProposal::Uninspected(member)) => Next::Take {
            step: Step::InspectDamage { member },
            reason: loss.lost(view),
        },
        Err(NoProposal::ReadingStores(stores)) => inquiry::wait(stores),
        Err(NoProposal::Blocked(reason)) => Next::blocked(*reason),
    }
}

/// Records the decision if it is automatic or approved, and publishes the plan otherwise.
pub(super) fn decide(view: &ClusterView<'_>, journal: &mut Journal, proposal: Proposal) -> Next {
    let Proposal {
        mut decision,
        approval_reason,
    } = proposal;
    // Remember the recovery settings, so that the decision can be withdrawn if the user edits them.
    decision.input_hash = recovery_inputs(view.spec, &decision.hash);
    let occasion = match decision.request {
        Some(_) => Occasion::Rollback,
        None => Occasion::QuorumLoss,
    };
    let acknowledged = view.spec.recovery.acknowledged.contains(&decision.hash);
    let RecoveryDecision {
        hash, plan, loss_bound, ..
    } = decision.clone();

    // A precaution is something that the user must do first, so it makes even an automatic plan need approval.
    match all_reasons([precaution(view).as_deref(), approval_reason.as_deref()]) {
        Some(approval_reason) if !acknowledged => Next::blocked(Reason::RecoveryRequired {
            hash,
            plan,
            loss_bound,
            approval_reason,
            occasion,
            backup: decision.from.backup(),
        }),
        Some(_) | None => {
            changed_survivors::set_aside(view, journal);
            journal.recovery = Some(decision);
            // Record the member list now, because the recovery stops the members that report it.
            journal.members = view.known_members();
            let what = format!("the start of recovery {hash}: {plan}. Potential data loss: {loss_bound}");
            let step = Step::Record { what };
            let reason = Reason::Recovering { hash, plan, loss_bound };
            Next::take(step, reason)
        }
    }
}

/// Returns what the user must do before approving any plan, whatever its source.
fn precaution(view: &ClusterView<'_>) -> Option<String> {
    if view.list.iter().any(|listed| view.is_external(listed)) {
        return Some("external members may still serve clients: make sure that they stay stopped".to_owned());
    }

    let holds_deleted_volume = |member: &&Member| member.volume.deleted && member.report.is_some();
    let member = view.members().find(holds_deleted_volume)?;
    Some(format!(
        "the volume of {0} is being deleted, and its data is lost when the recovery stops it: run etcdctl snapshot \
         save against {0} first",
        member.name
    ))
}

pub(super) struct Proposal {
    pub decision: RecoveryDecision,
    /// `None`: the recovery is automatic.
    pub approval_reason: Option<String>,
}

impl Proposal {
    pub fn new(
        view: &ClusterView<'_>,
        hash: String,
        from: RecoverySource,
        plan: String,
        loss_bound: String,
        approval_reason: Option<String>,
    ) -> Proposal {
        let decision = RecoveryDecision {
            hash,
            from,
            at: view.now,
            plan,
            loss_bound,
            input_hash: String::new(),
            hung: Vec::new(),
            dropped_entries: None,
            doubtful_tail: None,
            survivor_index: None,
            request: None,
        };
        Proposal {
            decision,
            approval_reason,
        }
    }
}

/// Proposes to continue with the most complete survivor.
fn from_survivor(view: &ClusterView<'_>, journal: &Journal, loss: &QuorumLoss<'_>) -> Result<Proposal, NoProposal> {
    let mut candidates: Vec<(&ListedMember, &Member)> = loss.survivors();
    // A survivor whose data differed from that of other members is used only if there is no other.
    let is_suspect =
        |listed: &ListedMember| view.verification.is_undecided() || view.verification.is_damaged(listed.id);
    let has_intact = candidates.iter().any(|(listed, _)| !is_suspect(listed));
    candidates.retain(|(listed, _)| !has_intact || !is_suspect(listed));
    candidates.sort_by_key(|(listed, member)| core::cmp::Reverse(completeness(journal, listed, member)));
    let names: Vec<String> = candidates.iter().map(|(_, m)| m.name.clone()).collect();
    let best = candidates.first().map(|(listed, member)| (*listed, *member));
    let (name, revision) = best.map_or((String::new(), 0), |(l, m)| (m.name.clone(), revision(journal, l, m)));

    let complete = best.is_some_and(|(listed, _)| proven_complete(view, journal, loss, listed));
    let mut evidence = loss.evidence(view);
    if complete {
        evidence.push(format!(
            "{name}: was part of every quorum after those members were lost, so it holds every acknowledged write"
        ));
    }
    let choice = match names.len() {
        1 => format!("continue with {name}"),
        _ => format!(
            "continue with the most complete of {}, according to their logs",
            names.join(", ")
        ),
    };

    // The stores may have writes that the survivor has missed, and the recovery adds those. A survivor with every
    // acknowledged write has missed none.
    let addition = if complete {
        archived::Addition::default()
    } else {
        archived::addition(view, journal, &name, revision, None).map_err(NoProposal::ReadingStores)?
    };
    let plan = format!(
        "{choice}, then replace the others{}; evidence: {}",
        addition.text,
        evidence.join("; ")
    );
    let loss_bound = loss_bound(view, journal, complete, addition.revision);

    let hash = hash(
        view,
        journal,
        loss,
        &format!("survivors {}{}", names.join(","), addition.concerns),
    );
    let from = RecoverySource::Survivor {
        name,
        candidates: names,
        stores: if complete {
            StoreCheck::Done
        } else {
            // The survivor's revision is known only once its log is applied, so the stores are compared again then.
            StoreCheck::Due {
                accepted: addition.concerns,
            }
        },
    };

    let spec_reason = (!view.spec.recovery.automatic).then_some(MANUAL);
    let damage = (!has_intact).then_some(
        "the surviving data differed from that of other members, and may be damaged: consider recovery.from: Backup",
    );
    let unconfirmed = journal.members.is_empty().then_some(UNCONFIRMED);
    // The plan already describes the missing members, so they are given as a reason only if these three do not apply.
    let own_reasons = all_reasons([spec_reason, damage, unconfirmed])
        .or_else(|| missing_members_objection(view, journal, loss, complete));
    let approval_reason = all_reasons([own_reasons.as_deref(), addition.objection.as_deref()]);
    Ok(Proposal::new(view, hash, from, plan, loss_bound, approval_reason))
}

/// Joins the reasons that apply. One approval overrides all of them, so none may hide another.
pub(super) fn all_reasons<const N: usize>(reasons: [Option<&str>; N]) -> Option<String> {
    let reasons: Vec<&str> = reasons.into_iter().flatten().collect();
    (!reasons.is_empty()).then(|| reasons.join(", and because "))
}

/// Returns why the missing members forbid an automatic recovery. `complete` means that the survivor is proven to have
/// every acknowledged write.
fn missing_members_objection(
    view: &ClusterView<'_>,
    journal: &Journal,
    loss: &QuorumLoss<'_>,
    complete: bool,
) -> Option<String> {
    if loss.unreachable.is_empty() || (complete && !loss.may_return(view)) {
        None
    } else if complete {
        // No second cluster can exist, but the unreachable members may still return.
        let left = view.spec.repair.after.saturating_sub(lost_for(view, journal));
        (!left.is_zero()).then(|| {
            let left = rounded(left);
            format!("unreachable members may return until repair.after has passed ({left} left)")
        })
    } else {
        let names: Vec<String> = loss.unreachable.iter().map(|l| view.name_of(l.id)).collect();
        Some(format!(
            "{} may return: an unreachable member is not proven lost",
            names.join(", ")
        ))
    }
}

/// A fenced node may only be rebooting, so its data is not given up by itself until `repair.after` has passed. The time
/// counts from the fencing, which may come long after the node has failed.
fn stranded_objection(view: &ClusterView<'_>, journal: &Journal) -> Option<String> {
    let stranded = &journal.outage.stranded;
    let waited = view.now.since(*stranded.values().max()?);
    let left = view.spec.repair.after.saturating_sub(waited);
    (!left.is_zero() && !mutant::planted(Bug::GiveUpFencedNodes)).then(|| {
        format!(
            "the nodes of {} may return with their volumes until repair.after has passed ({} left)",
            Vec::from_iter(stranded.keys().map(String::as_str)).join(", "),
            rounded(left)
        )
    })
}

/// The survivor led, or had caught up with a leader, after the lost members were gone, and the other voters cannot form
/// a quorum without it: it took part in every later commit. Only this project's server qualifies, because
/// `--force-new-cluster` of upstream etcd drops the end of the log.
fn proven_complete(view: &ClusterView<'_>, journal: &Journal, loss: &QuorumLoss<'_>, survivor: &ListedMember) -> bool {
    let known = |id| journal.members.iter().find(|known| known.id == id);
    let has_caught_up = |led: &LastLeader| {
        let leader = known(led.leader).filter(|leader| leader.seen >= Some(led.at));
        leader
            .zip(known(survivor.id))
            .is_some_and(|(leader, own)| own.term >= leader.term && own.index >= leader.index)
    };
    let Some(led) = journal
        .last_leader
        .as_ref()
        .filter(|led| led.leader == survivor.id || has_caught_up(led))
    else {
        return false;
    };
    let gone_then = |l: &ListedMember| led.gone.contains(&l.id) && loss.gone.iter().any(|(g, _)| g.id == l.id);
    let others = view.voters().filter(|l| l.id != survivor.id && !gone_then(l)).count();
    view.spec.engine == Engine::Quorate && others < view.quorum()
}

pub(super) fn loss_bound(view: &ClusterView<'_>, journal: &Journal, complete: bool, survivor_revision: i64) -> String {
    if complete {
        return "no acknowledged writes".into();
    }
    let high = journal.revision_high_water;
    let ago = journal
        .revision_seen
        .map_or(String::new(), |seen| format!(", {} ago", rounded(view.now.since(seen))));
    let tail = match view.spec.engine {
        Engine::Quorate => "",
        Engine::Etcd => ", and the end of the survivor's log, which upstream etcd drops",
    };
    let only_missing = match high.saturating_sub(survivor_revision) {
        ..=0 => String::new(),
        known => format!("{known} revisions that only the missing members have, and "),
    };
    format!("{only_missing}writes since the last observation (revision {high}{ago}){tail}")
}

/// Identifies a plan: another outage, or other survivors, proofs or member lists give another hash.
pub(super) fn hash(view: &ClusterView<'_>, journal: &Journal, loss: &QuorumLoss<'_>, source: &str) -> String {
    let ids = |list: &mut dyn Iterator<Item = &ListedMember>| {
        let mut ids: Vec<String> = list.map(|l| l.id.to_string()).collect();
        ids.sort();
        ids.join(",")
    };
    let cluster = view.cluster_id().map_or(String::new(), |id| id.to_string());
    let outage = journal.outage.id.filter(|_| !mutant::planted(Bug::ReuseApproval));
    let outage = outage.map_or(String::new(), |id| format!("\noutage {id}"));
    short_hash(&format!(
        "cluster {cluster} of {}\nvoters {}\ngone {}\nsilent {}\n{source}{outage}",
        view.spec.uid,
        ids(&mut view.voters()),
        ids(&mut loss.gone.iter().map(|(l, _)| *l)),
        ids(&mut loss.unreachable.iter().copied()),
    ))
}

/// Raft's log order, then commit index and revision. Uses the log if it was read, else the last report.
pub(super) fn completeness(
    journal: &Journal,
    listed: &ListedMember,
    member: &Member,
) -> (u64, u64, u64, i64, core::cmp::Reverse<String>) {
    let name = core::cmp::Reverse(member.name.clone());
    if let Some(log) = member.log {
        return (log.term, log.index, log.commit, log.revision, name);
    }
    if let Some(report) = &member.report {
        return (report.term, report.index, report.index, report.revision, name);
    }
    let known = journal.members.iter().find(|k| k.id == listed.id);
    known.map_or((0, 0, 0, 0, name.clone()), |k| {
        (k.term, k.index, k.index, k.revision, name)
    })
}

pub(super) fn revision(journal: &Journal, listed: &ListedMember, member: &Member) -> i64 {
    let known = || journal.members.iter().find(|k| k.id == listed.id).map(|k| k.revision);
    member
        .log
        .map(|l| l.revision)
        .or(member.report.as_ref().map(|a| a.revision))
        .or_else(known)
        .unwrap_or(0)
}
