//! Recovery from quorum loss. The decider collects proof about the missing members, publishes a recovery plan with its
//! potential data loss, and runs it automatically only if the loss of the missing members (or the completeness of the
//! survivor) is proven. Otherwise the user has to acknowledge that plan.
//!
//! Once decided: stop all processes of the cluster, read the last log entry of every survivor, make
//! the most complete survivor the only member with its whole log and bumped revisions, and start it. The membership
//! decider then adds members on new volumes; old volumes are retired, not deleted.
//!
//! If a store has more than the survivor, that is restored instead ([`archived`]). The resolver decides this
//! ([`stores`]). Without a survivor, a backup or salvaged data is restored into a new member ([`replacement`]). So is a
//! backup that a running cluster is rolled back to ([`in_place`]).
//!
//! Invariants:
//! - A cluster without quorum waits for at most `repair.after`. Then it has a plan, or a message with what is left to
//!   do.
//! - A decision that has changed no data is withdrawn when the settings that it rests on change.
//! - A decision that has changed a survivor gives way to another source only once that plan is decided.
//! - An unreachable member is never counted as lost: silence proves nothing.
//! - A fenced node proves that its member has stopped. Its volume is given up only after `repair.after`, or with an
//!   approval.
//! - An approval is valid only during the outage for which it was given.
//! - A decision is read back before it is carried out, and dropped if enough members return before a survivor was
//!   changed.
//! - A changed survivor stays usable until another source serves ([`changed_survivors`]).
//! - Survivors are compared by the term, then the index of their last log entry, as Raft compares candidates.
//! - Only one survivor is changed, and only after the logs and databases of all survivors were read.
//!
//! A partially recovered data directory is used only by the recovery that started it (`recovery-interrupted.txt`).

mod archived;
pub(crate) mod changed_survivors;
mod execution;
pub(crate) mod in_place;
mod proposal;
mod replacement;
pub(crate) mod stall;
pub(crate) mod stores;

use core::time::Duration;
use mutant::Bug;

use crate::cause::AWAITS_QUORUM;
use crate::facts::hashes::recovery_inputs;
use crate::prelude::*;
use crate::vocabulary::journal::{Journal, RecoveryDecision};
use crate::vocabulary::spec::RecoveryPreference;
use crate::vocabulary::state::{Data, ListedMember, Member, MemberReport, Process};
use crate::{ClusterView, Next, Reason, Step, cause};

/// Grace period for members that restart, even if their loss is proven.
const GRACE_PROVEN: Duration = Duration::from_secs(5);
/// Grace period before a recovery plan for unreachable members is published.
const GRACE_SILENT: Duration = Duration::from_secs(15);
/// A process that has just started is given this long, however long its member has been down.
const GRACE_STARTED: Duration = Duration::from_secs(30);
/// A leader keeps about this many entries for its followers, even if all are as large as a request may be.
const KEPT_ENTRIES_MIN: u64 = 64;
const REQUEUE: Duration = Duration::from_secs(1);
/// The state of a process is stale until the failure of its node is detected.
const HANGS: &str = "does not respond; check its node, or restart it";

/// Drops a decision. The next plan starts from the observed state.
fn withdraw(journal: &mut Journal, decision: &RecoveryDecision, why: &str) -> Next {
    journal.recovery = None;
    let what = format!("the withdrawal of recovery {}: {why}", decision.hash);
    execution::take(Step::Record { what }, decision)
}

/// Recovers the cluster, or reports what blocks the recovery. `None` while there is quorum and no recovery in progress.
pub(crate) fn decide(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    if let Some(reason) = split_brain(view) {
        return Some(Next::blocked(reason));
    }

    // Act only on a decision that was read back from the stored journal, so that a restarted operator continues it.
    if let Some(mut decision) = view.state.journal.recovery.clone() {
        // Decisions of earlier releases have no input hash.
        if decision.input_hash.is_empty() {
            decision.input_hash = recovery_inputs(view.spec, &decision.hash);
            journal.recovery = Some(decision.clone());
        }
        return execution::resume(view, journal, &decision);
    }

    if view.quorate {
        let request = view.spec.restore.as_ref();
        let has_open_request = request.is_some_and(|request| journal.restored.as_ref() != Some(&request.0));
        // These objects could not be restored. They are remembered only while a recovery or rollback may choose them.
        if !has_open_request {
            journal.rejected.clear();
        }
        return None;
    }

    // A rollback that the user has requested also ends the outage. With a quorum, a later stage starts it.
    if let Some(rollback) = in_place::decide(view, journal) {
        return Some(rollback);
    }

    let loss = QuorumLoss::new(view);
    let lacks_member_list = loss.voters == 0;
    // Enough members for a quorum get until `repair.after` to form it. Then there must be a plan, or a message with
    // what is left to do.
    if lacks_member_list || loss.alive.len() >= view.quorum() {
        let is_overdue = journal.quorum_lost_since.is_some() && lost_for(view, journal) >= view.spec.repair.after;
        // A plan needs the member list. With enough members alive, it also needs a request for other data than theirs.
        let can_propose = !lacks_member_list && view.spec.recovery.from != RecoveryPreference::Survivor;
        match wait_for_members(view, journal, &loss) {
            Next::Wait { .. } if is_overdue && can_propose => {}
            Next::Wait { reason, .. } if is_overdue => return Some(stuck(view, reason)),
            next => return Some(next),
        }
    }

    // Members may only be restarting. The wait is longer if an unreachable voter may still return.
    let grace = if loss.may_return(view) {
        GRACE_SILENT
    } else {
        GRACE_PROVEN
    };
    if lost_for(view, journal) < grace {
        return Some(Next::wait(loss.lost(view), REQUEUE));
    }
    Some(proposal::propose(view, journal, &loss))
}

/// Reports what is left of a cluster that neither comes back by itself nor has a plan.
fn stuck(view: &ClusterView<'_>, cause: Reason) -> Next {
    let describe = |listed: &ListedMember| match (view.proof_of_loss(listed), view.member_for(listed)) {
        (Some(proof), _) => proof,
        (None, Some(member)) if member.certificate.as_ref().is_some_and(|own| own.not_after <= view.now) => {
            format!(
                "{}: its certificate has expired, so renew it before anything else",
                member.name
            )
        }
        (None, Some(member)) if member.report.is_some() => format!("{}: responds, but has no leader", member.name),
        (None, _) => describe_unreachable(view, listed),
    };
    let mut members: Vec<String> = view.voters().map(describe).collect();
    members.push(view.newest_backup().map_or_else(
        || "no verified backup is known".to_owned(),
        |run| format!("backup {} of revision {}", run.name, run.stored.revision),
    ));
    Next::blocked(Reason::QuorumStuck {
        cause: Box::new(cause),
        cluster: view.spec.name.clone(),
        members,
    })
}

fn lost_for(view: &ClusterView<'_>, journal: &Journal) -> Duration {
    journal
        .quorum_lost_since
        .map_or(Duration::ZERO, |since| view.now.since(since))
}

/// What is known about each voter without quorum.
struct QuorumLoss<'a> {
    voters: usize,
    /// Responds, is running, or can be started on its data.
    alive: Vec<(&'a ListedMember, &'a Member)>,
    /// Proven lost, with the proof.
    gone: Vec<(&'a ListedMember, String)>,
    /// Neither available nor proven lost.
    unreachable: Vec<&'a ListedMember>,
}

impl<'a> QuorumLoss<'a> {
    /// Classifies each voter as proven lost (`gone`), `alive` or `unreachable`. A voter is alive if it responds, runs
    /// or can be started on its data. It counts as unreachable if it is hung: it has had a process for `repair.after`,
    /// and still cannot take part in a quorum.
    fn new(view: &'a ClusterView<'_>) -> QuorumLoss<'a> {
        let mut loss = QuorumLoss {
            voters: 0,
            alive: Vec::new(),
            gone: Vec::new(),
            unreachable: Vec::new(),
        };

        let could_form_quorum = could_form_quorum(view);
        let is_usable = |member: &&Member| {
            let awaits_quorum = !could_form_quorum && matches!(member.process, Process::Running { .. });
            alive(member) && (awaits_quorum || !is_hung(view, member))
        };

        for listed in view.voters() {
            loss.voters += 1;
            let member = view.member_for(listed);
            if let Some(proof) = view.proof_of_loss(listed) {
                loss.gone.push((listed, proof));
            } else if let Some(member) = member.filter(is_usable) {
                loss.alive.push((listed, member));
            } else if mutant::planted(Bug::TreatSilentMembersAsGone) {
                loss.gone.push((listed, describe_unreachable(view, listed)));
            } else {
                loss.unreachable.push(listed);
            }
        }
        loss
    }

    /// Whether the data has to come from a backup or from salvage: the user requested it, or no member can restart on
    /// its own data.
    fn needs_replacement(&self, view: &ClusterView<'_>) -> bool {
        let is_refused = |listed: &&ListedMember| {
            view.member_for(listed)
                .is_some_and(|m| matches!(m.data, Data::Corrupt { .. } | Data::Foreign { .. }))
        };
        view.spec.recovery.from != RecoveryPreference::Survivor
            || (self.survivors().is_empty() && self.unreachable.iter().all(is_refused))
    }

    /// The voters that keep their data when they are stopped.
    fn survivors(&self) -> Vec<(&'a ListedMember, &'a Member)> {
        self.alive
            .iter()
            .copied()
            .filter(|(_, member)| !member.volume.deleted)
            .collect()
    }

    /// Whether waiting may bring a missing voter back. One that has stopped because of damage refuses to start.
    fn may_return(&self, view: &ClusterView<'_>) -> bool {
        let is_damaged = |member: &Member| matches!(member.data, Data::Corrupt { .. });
        !self
            .unreachable
            .iter()
            .all(|listed| view.member_for(listed).is_some_and(is_damaged))
    }

    /// The proof or the state of each missing voter.
    fn evidence(&self, view: &ClusterView<'_>) -> Vec<String> {
        let gone = self.gone.iter().map(|(_, proof)| proof.clone());
        gone.chain(self.unreachable.iter().map(|listed| describe_unreachable(view, listed)))
            .collect()
    }

    /// Names of the voters that would count as alive if they were not hung.
    fn hung(&self, view: &ClusterView<'_>) -> Vec<String> {
        let members = self.unreachable.iter().filter_map(|listed| view.member_for(listed));
        members.filter(|m| alive(m)).map(|m| m.name.clone()).collect()
    }

    fn missing(&self, view: &ClusterView<'_>) -> Vec<String> {
        let gone = self.gone.iter().map(|(l, _)| *l);
        gone.chain(self.unreachable.iter().copied())
            .map(|l| view.name_of(l.id))
            .collect()
    }

    fn lost(&self, view: &ClusterView<'_>) -> Reason {
        // A voter that could be started is not available yet.
        let runs = |member: &&Member| member.report.is_some() || matches!(member.process, Process::Running { .. });
        let (running, stopped): (Vec<_>, Vec<_>) = self.alive.iter().map(|(_, member)| *member).partition(runs);
        let mut missing = self.missing(view);
        missing.extend(stopped.iter().map(|member| member.name.clone()));
        Reason::QuorumLost {
            alive: running.len(),
            quorum: view.quorum(),
            missing,
        }
    }
}

/// A member that has started without a quorum serves no clients. Its silence shows a fault only if a quorum could have
/// formed.
fn could_form_quorum(view: &ClusterView<'_>) -> bool {
    let present = view.voters().filter(|listed| view.proof_of_loss(listed).is_none());
    let runs = |member: &&Member| {
        member.report.is_some() || (alive(member) && matches!(member.process, Process::Running { .. }))
    };
    present
        .filter_map(|listed| view.member_for(listed))
        .filter(runs)
        .count()
        >= view.quorum()
}

/// What the silence of a running member means while the quorum is lost. `None` if its own error says more.
pub(crate) fn explain_silence(view: &ClusterView<'_>, member: &Member) -> Option<&'static str> {
    let is_lost = !view.quorate && view.state.journal.quorum_lost_since.is_some();
    let runs = alive(member) && matches!(member.process, Process::Running { .. }) && !member.is_opening(view.now);
    if !is_lost || !runs || member.report.is_some() || !cause::is_silence(&member.health.message) {
        return None;
    }
    Some(if could_form_quorum(view) { HANGS } else { AWAITS_QUORUM })
}

/// The member responds, or its process is running or can be started on its data.
fn alive(member: &Member) -> bool {
    member.report.is_some()
        || (matches!(member.data, Data::Present | Data::Fresh)
            && !member.volume.deleted
            && !matches!(member.process, Process::Unknown { .. }))
}

/// The member has had a process for all of `repair.after` without quorum, and cannot take part in one: it
/// hangs, crashes, is never started, or does not get the snapshot that it needs.
fn is_hung(view: &ClusterView<'_>, member: &Member) -> bool {
    let after = view.spec.repair.after;
    let had_time = match member.process {
        Process::Running { since } | Process::Pending { since, .. } => {
            view.now.since(member.last_start_progress(since)) >= GRACE_STARTED.min(after)
        }
        Process::Exited { restarts, .. } => restarts > 2,
        Process::Absent | Process::Unknown { .. } => false,
    };
    // While all voters respond, the quorum does not depend on one that lags.
    let is_needed = view
        .voters()
        .any(|listed| view.member_for(listed).is_none_or(|other| other.report.is_none()));
    let is_stuck = member.report.is_none() || (is_needed && needs_snapshot(view, member));
    had_time && is_stuck && member.health_for(view.now).min(lost_for(view, &view.state.journal)) >= after
}

/// Whether a member responds, but lacks so many committed entries that only a snapshot may bring it up to date.
fn needs_snapshot(view: &ClusterView<'_>, member: &Member) -> bool {
    let committed = view
        .state
        .journal
        .members
        .iter()
        .map(|known| known.index)
        .max()
        .unwrap_or(0);
    member
        .report
        .as_ref()
        .is_some_and(|report| committed.saturating_sub(report.index) > KEPT_ENTRIES_MIN)
}

/// Describes a member that is neither available nor proven lost.
fn describe_unreachable(view: &ClusterView<'_>, listed: &ListedMember) -> String {
    let name = view.name_of(listed.id);
    let is_silent = |m: &Member| matches!(m.process, Process::Unknown { .. }) && m.may_run();
    let Some(member) = view.member_for(listed).filter(|m| !is_silent(m)) else {
        return format!("{name}: unreachable, may still be running");
    };

    match &member.data {
        Data::Corrupt { reason } => format!("{name}: {}", cause::damage(reason)),
        Data::Foreign { found } => format!("{name}: its volume holds foreign data ({found})"),
        Data::Unknown => format!(
            "{name}: its data is unavailable but may come back ({})",
            cause::short(&member.health.message)
        ),
        Data::Fresh | Data::Present | Data::Lost => match member.process {
            Process::Running { .. } if needs_snapshot(view, member) => {
                format!("{name}: does not catch up; if its volume has no room for a snapshot, raise spec.storage.size")
            }
            Process::Running { .. } if member.is_opening(view.now) => format!("{name}: is opening its data"),
            Process::Running { .. } => format!("{name}: {HANGS}"),
            Process::Pending { .. } | Process::Exited { .. } => {
                format!("{name}: does not start ({})", member.health_detail())
            }
            Process::Absent | Process::Unknown { .. } => format!("{name}: not running, but not proven lost"),
        },
    }
}

/// Members report different cluster ids: nothing is done automatically, whatever the cause.
fn split_brain(view: &ClusterView<'_>) -> Option<Reason> {
    if view.state.journal.recovery.is_some() {
        return None;
    }
    let expected = view.cluster_id();
    // A member from before a recovery, with its old data, without quorum and not in the confirmed list: it will be
    // retired.
    let leftover = |m: &Member, a: &MemberReport| {
        view.quorate && !a.linearizable && m.volume.member_id == Some(a.member_id) && view.listed_for(m).is_none()
    };
    let found: Vec<_> = view
        .members_with_reports()
        .filter(|(m, a)| !leftover(m, a))
        .map(|(m, a)| (m.name.clone(), a.cluster_id))
        .collect();
    let our_id = expected.or(found.first().map(|(_, id)| *id))?;
    found
        .iter()
        .any(|(_, id)| *id != our_id)
        .then_some(Reason::SplitBrain { found, expected })
}

/// Reports why there is no quorum yet: enough members are starting or electing a leader, no member list is known, or a
/// recovery was just dropped.
fn wait_for_members(view: &ClusterView<'_>, journal: &Journal, loss: &QuorumLoss<'_>) -> Next {
    if let Some(full) = view.members().find(|m| m.disk_full) {
        return Next::blocked(Reason::DiskFull {
            member: full.name.clone(),
        });
    }

    let looping = view.members().find_map(|m| match &m.process {
        Process::Exited { restarts, message, .. } if *restarts > 1 => Some(Reason::CrashLoop {
            member: m.name.clone(),
            restarts: *restarts,
            message: message.clone(),
        }),
        Process::Exited { .. }
        | Process::Absent
        | Process::Pending { .. }
        | Process::Running { .. }
        | Process::Unknown { .. } => None,
    });
    // A member that has run since before the loss is not starting, whatever keeps it from serving.
    let lost_since = journal.quorum_lost_since.filter(|_| loss.voters > 0);
    let was_running = |m: &Member| match (&m.process, lost_since) {
        (Process::Running { since }, Some(lost_since)) => *since < lost_since && !m.is_opening(view.now),
        _ => false,
    };
    let slow = || view.members().find(|m| !m.healthy() && !was_running(m));
    let starting = || {
        slow().map(|m| Reason::Starting {
            member: m.name.clone(),
            detail: m.health_detail(),
        })
    };

    let reason = looping.unwrap_or_else(|| match loss.voters {
        0 => starting().unwrap_or(Reason::ClusterUnreachable),
        // No member is missing: report what the starting member is waiting for.
        _ if loss.missing(view).is_empty() => starting().unwrap_or_else(|| loss.lost(view)),
        _ => loss.lost(view),
    });
    Next::wait(reason, REQUEUE)
}
