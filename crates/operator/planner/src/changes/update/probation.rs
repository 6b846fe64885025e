//! Watches a cluster after a change of the operator, to learn whether the change is safe for other clusters.
//!
//! This watch is the probation. It begins with the trial. The change is proven once all voters have stayed healthy
//! with it for the soak time. If it fails, it is halted: other clusters do not start it.
//!
//! Invariants:
//! - Only a member with the new settings can fail the change. A node that is lost or reboots only delays the result.
//! - A failure ends when the operator no longer has that change, or when the cluster has been healthy with it for twice
//!   the soak time.

use core::time::Duration;

use super::{Transition, is_complete};
use crate::fleet::RolloutPhase;
use crate::prelude::*;
use crate::vocabulary::state::{Crash, Member, Process};
use crate::vocabulary::update::{CandidateFailure, Operator, Probation, Updates, Verdict};
use crate::{ClusterView, Timestamp};

/// A crash is attributed to the change for this long.
const ATTRIBUTION_TIME: Duration = Duration::from_secs(24 * 3600);
/// A member that is killed this often is taken to hang, because its liveness probe kills it too.
const KILLS_MAX: u32 = 3;

impl Probation {
    pub(super) fn new(origin: String, template: String, since: Timestamp) -> Probation {
        Probation {
            origin,
            template,
            since,
            verdict: Verdict::Open,
        }
    }

    /// Whether the operator still has this change.
    pub(super) fn is_current(&self, operator: &Operator) -> bool {
        [&operator.default_image, &operator.release].contains(&&self.origin)
    }

    /// `None` if problems of its own have kept the cluster from a result, so that another one has to take its place.
    pub(super) fn phase(&self, view: &ClusterView<'_>) -> Option<RolloutPhase> {
        let soak = view.state.operator.as_ref()?.soak;
        let rollout_time = view.spec.progress_deadline.saturating_mul(view.spec.replicas + 1);
        let allowed = rollout_time.saturating_add(soak);
        match self.verdict {
            Verdict::Failed(_) => Some(RolloutPhase::Failed),
            Verdict::Proven => Some(RolloutPhase::Proven),
            Verdict::Open => (view.now.since(self.since) < allowed).then_some(RolloutPhase::Exposed),
        }
    }

    /// Other clusters do not wait for a second crash.
    fn crash_of(&self, view: &ClusterView<'_>, member: &Member) -> Option<CandidateFailure> {
        let crash = member.last_exit().filter(|crash| match member.process {
            // A single exit is judged as a crash once the member runs again.
            Process::Exited { .. } => crash.count > 1,
            _ => crash.at > self.since && is_evidence(crash),
        })?;
        Some(CandidateFailure::crash(view, member, &crash.message))
    }
}

/// Whether a crash may have been caused by the member's settings.
pub(super) fn is_evidence(crash: &Crash) -> bool {
    !crash.was_killed || crash.count >= KILLS_MAX
}

/// Updates the verdict of the probation. A crash or a difference in the data fails the change, but is blamed on it only
/// within `ATTRIBUTION_TIME` of its start.
pub(super) fn observe(view: &ClusterView<'_>, updates: &mut Updates) {
    let Some(operator) = &view.state.operator else { return };
    let is_complete = is_complete(view, updates);
    let image = updates.started().program.image.clone();
    updates.probation.take_if(|probation| !probation.is_current(operator));
    let Some(probation) = &mut updates.probation else {
        return;
    };

    // The origin is a release or a default image. The probation continues after an edit, which may have fixed a
    // failure. If the edit has replaced that image, however, the members show nothing about it.
    let has_change = probation.origin == operator.release || image.as_ref() == Some(&probation.origin);
    if !has_change {
        return;
    }

    let mut updated = view
        .own_voters()
        .filter(|m| m.template.as_ref() == Some(&probation.template));
    let difference = view.verification.difference.as_ref();
    let differs = difference.filter(|found| found.since > probation.since);
    let crash = updated.find_map(|member| probation.crash_of(view, member));

    // The candidate and the probation share a failure, so that members return to the working settings and other
    // clusters halt. If that return has already done no better (`swaps > 0`), the same crash must not fail the
    // candidate again.
    let candidate = updates.rollout.candidate();
    let candidate = candidate.filter(|candidate| candidate.settings.template == probation.template);
    let candidate_failure = candidate.and(updates.rollout.failure());
    let fails_candidate = candidate.is_some_and(|candidate| candidate.swaps == 0) && candidate_failure.is_none();
    let failure = candidate_failure
        .or(crash.as_ref())
        .map(|failure| failure.why.clone())
        .or(differs.map(|_| "its members have different data".to_owned()));
    if let Some(why) = failure
        && probation.failure().is_none()
        && view.now.since(updates.started_at) < ATTRIBUTION_TIME
    {
        probation.verdict = Verdict::Failed(why);
    }

    let times = if probation.failure().is_some() { 2 } else { 1 };
    let needed = operator.soak.saturating_mul(times);
    let has_soaked = |m: &Member| m.running_for(view.now) >= Some(needed) && m.health_for(view.now) >= needed;
    if probation.verdict != Verdict::Proven && is_complete && differs.is_none() && view.own_voters().all(has_soaked) {
        probation.verdict = Verdict::Proven;
        probation.since = view.now;
    }
    if let Some(crash) = crash.filter(|_| fails_candidate) {
        updates.apply(view, Transition::Fail(crash));
    }
}
