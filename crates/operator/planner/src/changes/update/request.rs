//! Determines which settings are requested, and whether the user or the operator has changed them.

use super::urgency;
use crate::prelude::*;
use crate::vocabulary::update::{Candidate, CandidateFailure, Evidence, Probation, Rollout, Updates};
use crate::{ClusterView, MemberSettings, Program};

/// The settings that the spec and the operator's defaults request.
#[derive(Debug)]
pub(super) struct Change {
    pub settings: MemberSettings,
    /// The default image or the release that caused it, which identifies it across clusters; `None` for an edit.
    pub origin: Option<String>,
    /// Names it in messages.
    pub description: String,
}

impl Change {
    pub fn is_user_edit(&self) -> bool {
        self.origin.is_none()
    }

    pub fn has_started(&self, updates: &Updates) -> bool {
        self.settings.template == updates.started().template
    }
}

/// What the spec and the operator's defaults ask for next. An edit goes before a new default image.
pub(super) fn requested_change(view: &ClusterView<'_>, updates: &mut Updates, selected: &Program) -> Change {
    let settings = |program: &Program| MemberSettings::of(&view.spec.with_program(program));
    let current = match updates.rollout.candidate() {
        // The user has taken this image back.
        Some(edit) if edit.is_user_edit() && edit.settings.program.image != selected.image => &updates.working.program,
        _ => &updates.started().program,
    };
    // Only the operator's default image has changed. That is a separate change, so `edited` keeps the current image,
    // while `desired` has both the edit and the new image.
    let operator = view.state.operator.as_ref();
    let has_new_default = operator.is_some_and(|operator| operator.is_image_default)
        && (selected.engine, &selected.version) == (current.engine, &current.version)
        && selected.image != current.image;
    let desired = settings(selected);
    let edited = settings(if has_new_default { current } else { selected });
    note_request(view, updates, &edited.template);

    let is_from_release = updates.requested.is_from_release;
    let is_new_edit = edited.template != updates.started().template && !is_from_release;
    // An operator upgrade would carry a failed edit to the members again.
    let has_failed_edit = matches!(&updates.rollout, Rollout::FallenBack(failed, _)
        if failed.is_user_edit() && edited.template == failed.settings.template);
    // If the current image is gone, the edit cannot pass its trial with it.
    let needs_new_image = has_new_default && urgency::lacks_quorum_from_failed_starts(view);
    // A revert is not split into an edit and an image change, because the desired settings have worked as a whole.
    let is_split = (is_new_edit || has_failed_edit) && !updates.reverts_to(&desired) && !needs_new_image;

    let image = selected.image.clone().filter(|_| has_new_default);
    let origin = image.or(is_from_release.then(|| updates.requested.release.clone()));
    let (settings, origin) = if is_split { (edited, None) } else { (desired, origin) };
    let description = match origin {
        Some(_) => "an update".to_owned(),
        None => format!("the change of {}", settings.differences(&updates.working)),
    };
    Change {
        settings,
        origin,
        description,
    }
}

/// Records the settings that the spec requests now, and the cause of their last change.
fn note_request(view: &ClusterView<'_>, updates: &mut Updates, requested: &str) {
    let release = view.state.operator.as_ref().map(|operator| &operator.release);
    if updates.requested.template != requested {
        let is_new_release = release.is_some_and(|release| *release != updates.requested.release);
        let is_waiting = updates.requested.template != updates.started().template;
        let has_edit = (is_waiting && !updates.requested.is_from_release)
            || updates.started().restart_token != view.spec.restart_token;
        updates.requested.is_from_release = is_new_release && !has_edit;
        updates.requested.template = requested.to_owned();
    }
    if let Some(release) = release {
        updates.requested.release.clone_from(release);
    }
}

/// Returns the recorded state. Settings that it lacks are taken from the members.
pub(super) fn stored(view: &ClusterView<'_>, selected: &Program) -> Updates {
    let journal = &view.state.journal;
    let mut updates = journal.updates.clone().unwrap_or_default();
    if updates.has_settings() {
        return updates;
    }

    let recorded = MemberSettings::of(&view.spec.with_program(journal.program.as_ref().unwrap_or(selected)));
    // The record lacks the settings themselves, but may have the hash and restart token of those that last started.
    let started = core::mem::take(&mut updates.working);
    updates.working = match &view.state.running_settings {
        Some(running) if running.template != recorded.template => running.clone(),
        Some(_) | None => recorded.clone(),
    };
    if updates.working.template == started.template {
        updates.working.restart_token = started.restart_token;
    }

    // If a member has the settings of the spec, their rollout is under way.
    let mut requested = [MemberSettings::of(&view.spec.with_program(selected)), recorded].into_iter();
    let under_way = requested.find(|new| {
        new.template != updates.working.template
            && (new.template == started.template || view.own_members().any(|member| member.has(new)))
    });
    updates.rollout = under_way.map_or(Rollout::Finished, |settings| {
        let probation = updates.probation_of(&settings);
        let candidate = Candidate::new(view, settings, probation.map(|probation| probation.origin.clone()));
        let failure = probation.and_then(Probation::failure).map(|why| CandidateFailure {
            member: String::new(),
            why: why.to_owned(),
            at: view.now,
            evidence: Evidence::Confirmed,
        });
        Rollout::unfinished(candidate, failure)
    });

    // Without a record, the started settings count as the last request, with which `note_request` compares the spec.
    if journal.updates.is_none() {
        updates.requested.template = updates.started().template.clone();
    }
    updates
}
