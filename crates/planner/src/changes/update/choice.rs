//! Chooses the settings for each start of a member, and for jobs.
//!
//! Invariant: they are the working settings, unless the rollout restarts the member, or those settings cannot work.

use mutant::Bug;

use super::{Scope, Updates, serves, voters};
use crate::input::settings::MemberSettings;
use crate::input::state::{Member, Scheduling};
use crate::input::view::ClusterView;
use crate::report::reason::ReplacementCause;

impl Updates {
    /// The settings of jobs, and of members that need nothing else.
    pub(crate) fn default_settings(&self, view: &ClusterView<'_>) -> &MemberSettings {
        let Some(candidate) = self.active_candidate() else {
            return &self.working;
        };
        // etcd finishes a change of the minor version only if no member returns to the previous one.
        let changes_version = candidate.settings.program.minor_version() != self.working.program.minor_version()
            && voters(view).any(|member| member.has(&candidate.settings) && serves(member));
        // With `OnDelete`, deleting a pod is the way to apply an edit.
        let is_default = candidate.scope == Scope::Everything || !view.spec.update.rolling || changes_version;
        if is_default || mutant::planted(Bug::StartLostPodsWithCandidate) {
            &candidate.settings
        } else {
            &self.working
        }
    }

    pub(crate) fn settings_for(&self, view: &ClusterView<'_>, member: &Member) -> &MemberSettings {
        // Admission may refuse either set, so every fourth attempt to create the pod uses the other one.
        let refusal = view.state.journal.start_failure(&member.name);
        let uses_other = refusal.is_some_and(|refusal| refusal.count % 4 == 3);
        let Some(candidate) = self.active_candidate() else {
            return match self.failed_candidate() {
                Some(failed) if failed.was_complete && uses_other => &failed.settings,
                Some(_) | None => &self.working,
            };
        };
        let is_learner = view.listed_for(member).is_some_and(|listed| listed.learner);
        if !is_learner && member.volume.is_bound_to_node() && member.node.scheduling == Scheduling::Excluded {
            return &self.working;
        }
        let was_given = candidate.given_to.contains(&member.name);
        // A member that has joined with the candidate may have a volume that the working settings cannot reach.
        let is_on_trial =
            member.has(&candidate.settings) || (was_given && member.volume.created > candidate.attempt.since);
        // A replacement that the edit itself needs takes the place of a restart.
        let is_for_edit = view.replacements.current.as_ref().is_some_and(|record| {
            matches!(
                record.cause,
                ReplacementCause::VolumeTooSmall
                    | ReplacementCause::OtherStorageClass
                    | ReplacementCause::NodeExcluded(_)
                    | ReplacementCause::ZoneExcluded(_)
            )
        });
        let joins_with_it = is_learner && (is_for_edit || candidate.scope >= Scope::NewMembers);
        if is_on_trial || joins_with_it {
            return &candidate.settings;
        }
        match self.default_settings(view) {
            default if !uses_other => default,
            default if *default == self.working => &candidate.settings,
            _ => &self.working,
        }
    }
}
