//! Chooses the settings for each start of a member, and for jobs.
//!
//! Invariant: they are the working settings, unless the rollout restarts the member, or those settings cannot work.

use core::time::Duration;
use mutant::Bug;

use super::view::ClusterView;
use crate::vocabulary::reason::ReplacementCause;
use crate::vocabulary::state::{Member, Scheduling};
use crate::vocabulary::update::{Candidate, Scope, Updates};
use crate::{MemberSettings, backoff};

/// A pod gets this long to start if the other settings are at least as likely to work.
pub(crate) const RETURN_TIME: Duration = Duration::from_secs(45);
/// Of this many attempts to start a member whose pod is refused, the last one uses the other settings.
const OTHER_SETTINGS_EVERY: u64 = 4;

impl Updates {
    /// The settings for the next start of `member`.
    pub(crate) fn settings_for(&self, view: &ClusterView<'_>, member: &Member) -> &MemberSettings {
        self.settings_of(
            self.active_candidate()
                .filter(|candidate| match needs_candidate(view, candidate, member) {
                    Some(is_needed) => is_needed,
                    None if tries_other_settings(view, member) => !self.is_default(view, candidate),
                    None => self.is_default(view, candidate),
                }),
        )
    }

    /// The settings that `member` runs with. Those of an edit that a later one has replaced are not stored, so the
    /// working ones take their place.
    pub(crate) fn settings_in_use(&self, member: &Member) -> &MemberSettings {
        let previous = self.previous.as_ref().map(|previous| &previous.settings);
        let mut others = [self.started()].into_iter().chain(previous);
        let other = others.find(|settings| member.has(settings) && !member.has(&self.working));
        other.unwrap_or(&self.working)
    }

    /// The settings of jobs, and of members that need nothing else.
    pub(crate) fn default_settings(&self, view: &ClusterView<'_>) -> &MemberSettings {
        self.settings_of(self.active_candidate().filter(|one| self.is_default(view, one)))
    }

    fn is_default(&self, view: &ClusterView<'_>, candidate: &Candidate) -> bool {
        // etcd finishes a change of the minor version only if no member returns to the previous one.
        let changes_version = candidate.settings.program.minor_version() != self.working.program.minor_version()
            && view
                .own_voters()
                .any(|member| member.has(&candidate.settings) && member.serves());
        // With `OnDelete`, deleting a pod is the way to apply an edit, but deleting the cluster is not.
        let applies_edit = !view.spec.update.rolling && view.spec.deleting.is_none();
        let is_default = candidate.scope == Scope::Everything || applies_edit || changes_version;
        is_default || mutant::planted(Bug::StartLostPodsWithCandidate)
    }

    /// The settings with the quota of the candidate, if that is higher and the member has had it. Its data may have
    /// outgrown the working quota, and a member that is down does not report its size.
    pub(crate) fn keeping_quota(&self, member: &str, settings: &MemberSettings) -> MemberSettings {
        let had = self.rollout.candidate().filter(|one| one.given_to.contains(member));
        settings.with_quota_at_least(had.map_or(settings, |candidate| &candidate.settings))
    }
}

impl Candidate {
    /// Whether a member keeps the candidate although it is down, because it was down with the working settings too.
    /// With a quorum, the turn is long enough to replace a member whose fault is its own.
    pub(crate) fn keeps(&self, view: &ClusterView<'_>, member: &Member) -> bool {
        let unit = if view.quorate {
            view.spec.repair.after.saturating_mul(2)
        } else {
            RETURN_TIME
        };
        let turn = backoff::total(unit, self.swaps.saturating_sub(1).min(5));
        !member.healthy() && member.health.since <= self.attempt.since && view.now.since(self.attempt.since) < turn
    }
}

/// Whether a member starts with the candidate or with the working settings. `None` if it could start with either.
fn needs_candidate(view: &ClusterView<'_>, candidate: &Candidate, member: &Member) -> Option<bool> {
    // The working settings may not reach the volume of a member that has joined with the candidate.
    let has_joined = candidate.given_to.contains(&member.name) && member.volume.created > candidate.attempt.since;
    let has_candidate = member.has(&candidate.settings) || has_joined;
    if view.is_learner(member) {
        return (has_candidate || candidate.scope >= Scope::NewMembers || replaces_for_edit(view)).then_some(true);
    }

    // A voter returns to a node that the spec excludes until it is replaced, because the quorum may depend on it.
    if member.volume.is_bound_to_node() && member.node.scheduling == Scheduling::Excluded && !member.is_new() {
        return Some(false);
    }
    (has_candidate || member.is_new()).then_some(true)
}

/// Admission may refuse a pod because of either settings, so some attempts use those that are not the default.
fn tries_other_settings(view: &ClusterView<'_>, member: &Member) -> bool {
    let refusal = view.state.journal.start_failure(&member.name);
    let attempt = refusal.map_or(1, |refusal| u64::from(refusal.count) + 1);
    attempt.is_multiple_of(OTHER_SETTINGS_EVERY)
}

/// Whether the edit itself needs the current replacement, which then takes the place of a restart.
fn replaces_for_edit(view: &ClusterView<'_>) -> bool {
    use ReplacementCause::{NodeExcluded, OtherStorageClass, VolumeTooSmall, ZoneExcluded};
    let cause = view.replacements.current.as_ref().map(|record| &record.cause);
    matches!(
        cause,
        Some(VolumeTooSmall | OtherStorageClass | NodeExcluded(_) | ZoneExcluded(_))
    )
}
