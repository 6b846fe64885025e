//! Chooses the settings for each start of a member, and for jobs.
//!
//! Invariant: they are the working settings, unless the rollout restarts the member, or those settings cannot work.

use mutant::Bug;

use super::{Candidate, Scope, Updates, serves, voters};
use crate::input::settings::MemberSettings;
use crate::input::state::{Member, Scheduling};
use crate::input::view::ClusterView;
use crate::report::reason::ReplacementCause;

/// The situation in which a member starts during a rollout.
enum Start {
    /// The spec excludes the node that has this voter's volume. It starts there until it is replaced, because the quorum
    /// may depend on it.
    OnExcludedNode,
    /// It has the candidate, or has joined with it, so that the working settings may not reach its volume.
    WithCandidate,
    Learner,
    Other,
}

impl Start {
    fn of(view: &ClusterView<'_>, candidate: &Candidate, member: &Member) -> Start {
        let is_learner = view.listed_for(member).is_some_and(|listed| listed.learner);
        let has_joined = candidate.given_to.contains(&member.name) && member.volume.created > candidate.attempt.since;

        if !is_learner && member.volume.is_bound_to_node() && member.node.scheduling == Scheduling::Excluded {
            Start::OnExcludedNode
        } else if member.has(&candidate.settings) || has_joined {
            Start::WithCandidate
        } else if is_learner {
            Start::Learner
        } else {
            Start::Other
        }
    }
}

impl Updates {
    /// The settings for the next start of `member`.
    pub(crate) fn settings_for(&self, view: &ClusterView<'_>, member: &Member) -> &MemberSettings {
        // Admission may refuse a pod with either settings, so every fourth attempt uses those that are not the default.
        let refusal = view.state.journal.start_failure(&member.name);
        let tries_other = refusal.is_some_and(|refusal| refusal.count % 4 == 3);

        self.candidate_if(|candidate| match Start::of(view, candidate, member) {
            Start::OnExcludedNode => false,
            Start::WithCandidate => true,
            Start::Learner if candidate.scope >= Scope::NewMembers || replaces_for_edit(view) => true,
            Start::Learner | Start::Other => self.is_default(view, candidate) != tries_other,
        })
    }

    /// The settings of jobs, and of members that need nothing else.
    pub(crate) fn default_settings(&self, view: &ClusterView<'_>) -> &MemberSettings {
        self.candidate_if(|candidate| self.is_default(view, candidate))
    }

    fn candidate_if(&self, is_chosen: impl Fn(&Candidate) -> bool) -> &MemberSettings {
        let chosen = self.active_candidate().filter(|candidate| is_chosen(candidate));
        chosen.map_or(&self.working, |candidate| &candidate.settings)
    }

    fn is_default(&self, view: &ClusterView<'_>, candidate: &Candidate) -> bool {
        // etcd finishes a change of the minor version only if no member returns to the previous one.
        let changes_version = candidate.settings.program.minor_version() != self.working.program.minor_version()
            && voters(view).any(|member| member.has(&candidate.settings) && serves(member));
        // With `OnDelete`, deleting a pod is the way to apply an edit.
        let is_default = candidate.scope == Scope::Everything || !view.spec.update.rolling || changes_version;
        is_default || mutant::planted(Bug::StartLostPodsWithCandidate)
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
