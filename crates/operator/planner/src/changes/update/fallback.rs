//! Judges the return to the working settings by its outcome, and retries a candidate that has failed. Settings that
//! have worked can stop working: data outgrows a limit, and images and nodes disappear.
//!
//! Invariants:
//! - One member goes back at a time.
//! - The fallback ends when a member fails with the working settings too. If both keep failing, they take turns, and
//!   each turn is longer.
//! - A retry that would stop a cluster's only member again needs a request.

use core::time::Duration;

use super::admission::closed_window;
use super::candidate::{STARTS_MAX, is_unplaced};
use super::{Transition, listed_members, urgency};
use crate::facts::choice::RETURN_TIME;
use crate::vocabulary::state::{Data, Member, Process};
use crate::vocabulary::update::{Candidate, CandidateFailure, Evidence, Scope};
use crate::{ClusterView, MemberSettings, Timestamp, backoff};

const RETRY_READY_MIN: Duration = Duration::from_secs(100);
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(300);
/// Without a quorum no member serves, so one does better once it has run for this long.
const RUNNING_TIME: Duration = Duration::from_secs(10);

impl Candidate {
    /// Returns to a failed candidate if the working settings do no better, or if a retry is due, the maintenance window
    /// is open and all voters serve.
    pub(super) fn judge_fallback(
        &self,
        view: &ClusterView<'_>,
        working: &MemberSettings,
        failure: &CandidateFailure,
    ) -> Option<Transition<'static>> {
        if listed_members(view).any(|member| self.does_no_better(view, member, working, failure)) {
            let needed = view.quorate.then(|| self.needed_scope(view, working));
            return Some(Transition::Swap(needed.unwrap_or(Scope::Everything)));
        }
        let at = self.retry_at(view, failure)?;
        let is_due = view.now >= at && closed_window(view, at).is_none();
        (is_due && view.quorate && view.own_voters().all(Member::serves)).then_some(Transition::Retry)
    }

    /// Whether a member fails with the working settings, for a reason that other settings could remove.
    fn does_no_better(
        &self,
        view: &ClusterView<'_>,
        member: &Member,
        working: &MemberSettings,
        failure: &CandidateFailure,
    ) -> bool {
        let has_usable_data = matches!(member.data, Data::Present | Data::Fresh | Data::Unknown);
        if !has_usable_data || member.disk_full || member.volume.deleted {
            return false;
        }

        // Where the working settings have proven better, one voter's trouble does not bring the candidate back. A
        // halted operator upgrade returns only to a cluster that stays down without it.
        let is_learner = view.is_learner(member);
        let is_needed = match self.origin {
            Some(_) => urgency::is_down_for(view, view.spec.repair.after),
            None => is_learner || !view.quorate,
        };
        if failure.evidence == Evidence::Confirmed && !is_needed {
            return false;
        }

        // A crash shows that the candidate can at least start, and may have been chance. The first return to the
        // working settings then gets only the short `RETURN_TIME`. Otherwise, it gets as long as the candidate did, and
        // longer after repeated swaps between the two.
        let may_be_chance = failure.evidence == Evidence::Crash && (self.is_user_edit() || !view.quorate);
        let patience = match self.swaps {
            0 if may_be_chance => RETURN_TIME,
            swaps => backoff::doubled(view.spec.repair.after, swaps.saturating_sub(1).min(3)),
        };

        let refusal = view.state.journal.start_failure(&member.name);
        // A pod that is refused repeatedly counts as a failure, unless a full quota would refuse it with any settings.
        if refusal.is_some_and(|refusal| refusal.count >= STARTS_MAX && refusal.shortage.is_none()) {
            return view.now.since(failure.at.max(member.health.since)) >= patience;
        }

        // The scheduler finds no node for a new or waking member, but might find one with the candidate.
        let needs_other_nodes =
            (is_learner || urgency::is_asleep(view)) && self.swaps == 0 && is_unplaced(view, member);
        member.has(working) && (needs_other_nodes || self.failure_since(view, member, failure.at, patience).is_some())
    }

    /// Whether a member has had the candidate, and no longer has it.
    pub(in crate::changes) fn was_taken_from(&self, member: &Member) -> bool {
        self.given_to.contains(&member.name) && !member.has(&self.settings)
    }

    /// Whether a voter has gone back, and has not done better yet.
    pub(in crate::changes) fn awaits_outcome(&self, view: &ClusterView<'_>) -> bool {
        let does_better = |member: &Member| match member.process {
            Process::Running { since } if !view.quorate => view.now.since(since) >= RUNNING_TIME,
            _ => member.serves(),
        };
        let could_run =
            |member: &Member| member.data == Data::Present && !member.volume.deleted && !member.awaits_its_node();
        view.own_voters()
            .any(|member| self.was_taken_from(member) && could_run(member) && !does_better(member))
    }

    /// How long a member must be healthy before the next one gets the candidate. A retry after crashes is slow, or it
    /// could finish and become final before they recur.
    pub(in crate::changes) fn min_ready(&self, view: &ClusterView<'_>) -> Duration {
        let has_crashed_before = self.attempt.crashes.iter().any(|(_, at)| *at < self.attempt.since);
        let min_ready = view.spec.update.min_ready;
        if has_crashed_before {
            min_ready.max(RETRY_READY_MIN)
        } else {
            min_ready
        }
    }

    /// When the candidate is retried, because its failure may have had another cause.
    pub(super) fn retry_at(&self, view: &ClusterView<'_>, failure: &CandidateFailure) -> Option<Timestamp> {
        let is_tolerated =
            view.voters().count() > 2 || view.own_voters().all(|member| !self.given_to.contains(&member.name));
        // The cluster works without the operator's change, which stays halted.
        let is_halted = !self.is_user_edit() && failure.evidence == Evidence::Confirmed;

        let first_pause = view.spec.repair.after.max(RETRY_PAUSE_MIN);
        let pause = backoff::doubled(first_pause, self.retries);
        (is_tolerated && !is_halted).then(|| failure.at.plus(pause))
    }
}
