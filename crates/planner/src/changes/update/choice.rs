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

    /// The settings with the quota of the candidate, if that is higher and the member has had it. Its data may have
    /// outgrown the working quota, and a member that is down does not report its size.
    pub(crate) fn keeping_quota(&self, member: &str, settings: &MemberSettings) -> MemberSettings {
        match self
            .candidate
            .as_ref()
            .filter(|candidate| candidate.given_to.contains(member))
        {
            Some(candidate) => settings.with_quota_at_least(&candidate.settings),
            None => settings.clone(),
        }
    }

    /// Chooses between the working settings and the candidate for the next start of `member`.
    pub(crate) fn settings_for(&self, view: &ClusterView<'_>, member: &Member) -> &MemberSettings {
        let Some(candidate) = self.active_candidate() else {
            return &self.working;
        };
        let is_learner = view.listed_for(member).is_some_and(|listed| listed.learner);
        // The spec excludes the node that has this voter's volume. It starts there with the working settings until it
        // is replaced, because the quorum may depend on it.
        if !is_learner && member.volume.is_bound_to_node() && member.node.scheduling == Scheduling::Excluded {
            return &self.working;
        }

        let was_given = candidate.given_to.contains(&member.name);
        // A member that has joined with the candidate may have a volume that the working settings cannot reach.
        let keeps_candidate =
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
        // The scope includes new members once the working settings have failed to start one, or if every start uses the
        // candidate.
        let joins_with_candidate = is_learner && (is_for_edit || candidate.scope >= Scope::NewMembers);
        if keeps_candidate || joins_with_candidate {
            return &candidate.settings;
        }

        // Kubernetes admission may refuse a pod with the working settings or with the candidate, so every fourth
        // attempt to create the pod uses the settings that are not the default.
        let refusal = view.state.journal.start_failure(&member.name);
        let uses_other = refusal.is_some_and(|refusal| refusal.count % 4 == 3);
        match self.default_settings(view) {
            default if !uses_other => default,
            default if *default == self.working => &candidate.settings,
            _ => &self.working,
        }
    }
}
