//! Judges new settings by their outcome: whether the members that got them serve.
//!
//! Invariants:
//! - The verdict does not depend on why a member fails. Only a node that is down or drained excuses it, and a learner
//!   that would lack a node with the working settings too.
//! - Settings that have failed reach no further member until [`super::fallback`] retries them.
//!
//! A member whose new pod has not started goes back as soon as the quorum needs it (`pending-edit-in-outage.txt`).

use core::time::Duration;
use mutant::Bug;

use super::{listed_members, new_members, urgency};
use crate::facts::choice::RETURN_TIME;
use crate::prelude::*;
use crate::vocabulary::state::{Crash, Data, Member, Process, Topology};
use crate::vocabulary::update::{Attempt, Candidate, CandidateFailure, Evidence, Scope};
use crate::{ClusterView, MemberSettings, Timestamp, cause, safety};

/// One crash may be chance.
const CRASHES_MAX: usize = 2;
/// The same for exits in a row that may have outside causes, and for pods that disappear.
pub(super) const STARTS_MAX: u32 = 3;
/// A running member gets at least this long to serve, and further time to open its database.
const OPEN_TIME_MIN: Duration = Duration::from_secs(120);
const OPEN_BYTES_PER_SECOND_MIN: u64 = 8 << 20;
/// A member that has not started after this long may need other settings.
const START_TIME: Duration = Duration::from_secs(30);
/// An election ends sooner than this.
const ELECTION_TIME: Duration = Duration::from_secs(10);
/// An operator upgrade that has failed counts as finished once all voters have run with it for this long.
const RECOVERED_TIME: Duration = Duration::from_secs(300);

/// Whether a member is unhealthy after repeated exits or after `START_TIME`, so that other settings are worth a try.
/// Its process may be running.
pub(crate) fn has_missed_its_start(view: &ClusterView<'_>, member: &Member) -> bool {
    let has_failed = match member.process {
        Process::Exited { restarts, .. } => restarts > 1,
        Process::Pending { since, .. } | Process::Running { since } => {
            view.now.since(since).min(member.health_for(view.now)) >= START_TIME
        }
        Process::Absent | Process::Unknown { .. } => false,
    };
    has_failed && !member.healthy() && !member.awaits_its_node()
}

/// Whether a member keeps exiting, or has been pending for longer than any ordinary start takes. This is stricter than
/// [`has_missed_its_start`]: it waits longer, and a running process never counts.
pub(super) fn is_stuck_without_running(view: &ClusterView<'_>, member: &Member) -> bool {
    let had_time = match member.process {
        Process::Pending { since, .. } => view.now.since(since) >= view.spec.repair.after,
        Process::Exited { .. } => member.health_for(view.now) >= START_TIME,
        Process::Absent | Process::Running { .. } | Process::Unknown { .. } => false,
    };
    had_time && has_missed_its_start(view, member)
}

/// Whether the scheduler has found no node for a member, and might find one with the other settings.
pub(super) fn is_unplaced(view: &ClusterView<'_>, member: &Member) -> bool {
    let operator = view.state.operator.as_ref();
    let waited = member.awaits_node_since().map(|since| view.now.since(since));
    operator.is_none_or(|operator| operator.changes_placement) && waited >= Some(START_TIME)
}

impl Attempt {
    pub(super) fn new(since: Timestamp) -> Attempt {
        Attempt {
            since,
            ..Attempt::default()
        }
    }

    /// Counts the crashes of the members that were restarted with `settings`. Returns a failure if there are too many.
    /// New members do not count, because they exit until their peers accept them.
    pub(super) fn note_crashes<'a>(
        &mut self,
        view: &ClusterView<'_>,
        settings: &MemberSettings,
        members: impl Iterator<Item = &'a Member>,
    ) -> Option<CandidateFailure> {
        let since = self.since;
        let is_suspect =
            |m: &&Member| m.has(settings) && m.volume.created <= since && m.data == Data::Present && !m.disk_full;

        for member in members.filter(|member| view.is_voter(member)).filter(is_suspect) {
            // A kill by a signal from outside is no evidence against the settings.
            let Some(Crash { at, message, .. }) = member.last_exit().filter(|exit| !exit.was_killed) else {
                continue;
            };
            if at >= since && self.crashes.insert((member.name.clone(), at)) && self.crashes.len() >= CRASHES_MAX {
                return Some(CandidateFailure::crash(view, member, &message));
            }
        }
        None
    }
}

impl CandidateFailure {
    fn new(view: &ClusterView<'_>, member: &Member, evidence: Evidence, what: &str) -> CandidateFailure {
        CandidateFailure {
            member: member.name.clone(),
            why: format!("{} {what}", member.name),
            at: view.now,
            evidence,
        }
    }

    pub(super) fn crash(view: &ClusterView<'_>, member: &Member, message: &str) -> CandidateFailure {
        let what = format!("has crashed ({})", cause::short(message));
        Self::new(view, member, Evidence::Crash, &what)
    }
}

impl Candidate {
    pub(super) fn new(view: &ClusterView<'_>, settings: MemberSettings, origin: Option<String>) -> Candidate {
        let sizes = view
            .own_voters()
            .filter_map(|member| Some(member.report.as_ref()?.db_bytes));
        let having = view.own_voters().filter(|member| member.has(&settings));
        Candidate {
            given_to: having.map(|member| member.name.clone()).collect(),
            settings,
            origin,
            scope: Scope::Restarts,
            db_bytes: sizes.max().unwrap_or(0),
            retries: 0,
            swaps: 0,
            attempt: Attempt::new(view.now),
        }
    }

    /// Returns how a member has failed to serve with the candidate in time.
    pub(super) fn missed_deadline(&self, view: &ClusterView<'_>) -> Option<CandidateFailure> {
        self.judged_members(view)
            .find_map(|member| self.failure_of(view, member))
    }

    /// A member that was down with the working settings too is no evidence against the candidate for a while.
    pub(super) fn judged_members<'a>(&self, view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
        listed_members(view).filter(|member| !self.keeps(view, member))
    }

    /// The starts for which the working settings do not work.
    pub(super) fn needed_scope(&self, view: &ClusterView<'_>, working: &MemberSettings) -> Scope {
        let fails = |member: &Member| member.has(working) && is_stuck_without_running(view, member);
        let cannot_join = |member: &Member| fails(member) || (member.has(working) && is_unplaced(view, member));
        // An edit may also be what the jobs of a recovery need.
        let is_obstructed = !view.state.journal.failures.is_empty() || !view.state.problems.is_empty();

        if urgency::is_down(view) && (listed_members(view).any(fails) || (is_obstructed && self.is_user_edit())) {
            Scope::Everything
        } else if new_members(view).any(cannot_join) {
            Scope::NewMembers
        } else {
            Scope::Restarts
        }
    }

    fn failure_of(&self, view: &ClusterView<'_>, member: &Member) -> Option<CandidateFailure> {
        if !member.has(&self.settings) {
            let is_lost = self.attempt.lost_pods.get(&member.name) >= Some(&STARTS_MAX);
            return is_lost.then(|| CandidateFailure::new(view, member, Evidence::Timeout, "keeps losing its pod"));
        }

        if self.excuses_learner(view, member) {
            return None;
        }

        // A waking cluster does not stay down for an edit that has failed before, or that may exclude a volume's zone.
        let is_waking = urgency::is_asleep(view) && self.swaps == 0;
        let is_doubtful = self.retries > 0 || (member.volume.topology == Topology::Zone && is_unplaced(view, member));
        let patience = match self.retries {
            _ if is_waking && is_doubtful => RETURN_TIME,
            _ if self.swaps == 0 && keeps_quorum_down(view, member) => START_TIME,
            0 => view.spec.repair.after,
            // A retry allows for a slower node or registry.
            _ => view.spec.repair.after.saturating_mul(2),
        };
        self.failure_since(view, member, self.attempt.since, patience)
    }

    /// Whether a learner lacks a node for another cause. The voters then decide on the settings.
    fn excuses_learner(&self, view: &ClusterView<'_>, member: &Member) -> bool {
        let operator = view.state.operator.as_ref();
        let is_placed_alike = operator.is_some_and(|operator| !operator.changes_placement);
        // The working settings have found no node for a new member either, while these have found one for an old one.
        let was_restarted = |m: &Member| m.has(&self.settings) && m.volume.created <= self.attempt.since && m.serves();
        let is_no_worse = self.scope >= Scope::NewMembers && view.own_voters().any(was_restarted);
        view.is_learner(member) && member.awaits_node_since().is_some() && (is_placed_alike || is_no_worse)
    }

    /// Returns how a member has failed to serve since `start`, with whatever settings it has. `patience` is how long it
    /// may take to start. Returns `None` if it serves, still has time, or waits for a node that is down or drained.
    pub(super) fn failure_since(
        &self,
        view: &ClusterView<'_>,
        member: &Member,
        start: Timestamp,
        patience: Duration,
    ) -> Option<CandidateFailure> {
        if member.serves() || member.awaits_its_node() {
            return None;
        }

        let timeout = |what: &str| Some(CandidateFailure::new(view, member, Evidence::Timeout, what));
        let waited = |since: Timestamp| view.now.since(since.max(member.health.since).max(start));
        match &member.process {
            Process::Exited {
                restarts, message, at, ..
            } => {
                // A new member exits until its peers accept it, so a learner is judged by time and not by its exits.
                let is_final = if view.is_learner(member) {
                    waited(member.volume.created) >= patience
                } else {
                    *restarts >= STARTS_MAX && *at >= start
                };
                is_final.then(|| CandidateFailure::crash(view, member, message))
            }
            Process::Pending { since, reason } if waited(*since) >= patience => {
                timeout(&format!("does not start ({})", cause::short(reason)))
            }
            // While too few others run, a member cannot serve with any settings.
            Process::Running { since } if could_form_quorum(view) => {
                let since = member.last_start_progress(*since);
                let opening = Duration::from_secs(self.db_bytes / OPEN_BYTES_PER_SECOND_MIN);
                let detail = if member.healthy() {
                    "its pod is not ready".into()
                } else {
                    member.health_detail()
                };
                timeout(&format!("does not serve ({detail})"))
                    .filter(|_| waited(since) >= patience.max(OPEN_TIME_MIN).saturating_add(opening))
            }
            Process::Absent | Process::Pending { .. } | Process::Running { .. } | Process::Unknown { .. } => None,
        }
    }

    /// Whether all voters have served with it for `minReadySeconds`.
    pub(super) fn is_proven(&self, view: &ClusterView<'_>) -> bool {
        let min_ready = view.spec.update.min_ready;
        let has_settled = |m: &Member| m.has(&self.settings) && m.serves() && safety::has_settled(view, m, min_ready);
        view.quorate && view.own_voters().next().is_some() && view.own_voters().all(has_settled)
    }

    /// Whether the voters have recovered from its failure before any of them went back.
    pub(super) fn has_recovered(&self, view: &ClusterView<'_>) -> bool {
        let min_ready = view.spec.update.min_ready;
        let needed = if self.is_user_edit() { min_ready } else { RECOVERED_TIME };
        self.is_proven(view) && view.own_voters().all(|m| m.running_for(view.now) >= Some(needed))
    }

    /// Whether the `working` server is known to be able to open the members' data. etcd raises the version of the data
    /// once every voter has run a later minor version, which needs a quorum.
    pub(super) fn is_reversible(&self, view: &ClusterView<'_>, working: &MemberSettings) -> bool {
        let holds_version_back = |member: &Member| {
            member.has(working) || !self.given_to.contains(&member.name) || member.awaits_node_since().is_some()
        };
        self.settings.program.minor_version() <= working.program.minor_version()
            || urgency::is_asleep(view)
            || view.own_voters().next().is_none()
            || view.own_voters().any(holds_version_back)
    }
}

/// Whether other voters have failed while a member waited for its new pod. A single member, a waking cluster and a pod that
/// was created during the outage get their full time, because the working settings may be the cause of that outage.
fn keeps_quorum_down(view: &ClusterView<'_>, member: &Member) -> bool {
    let lost_since = view.state.journal.quorum_lost_since;
    let was_waiting = matches!(member.process, Process::Pending { since, .. } if Some(since) <= lost_since);
    let is_outage = view.voters().count() > 1 && urgency::is_down_for(view, ELECTION_TIME) && !urgency::is_asleep(view);
    member.has_unstarted_pod && was_waiting && is_outage && !mutant::planted(Bug::KeepPendingEditInOutage)
}

/// A running member cannot serve while too few others run.
fn could_form_quorum(view: &ClusterView<'_>) -> bool {
    view.quorate
        || view.state.journal.recovery.is_some()
        || view.own_voters().all(|member| member.running_for(view.now).is_some())
}
