//! The conditions that report an edit which is not in effect, and the crashes after one that is.

use core::time::Duration;

use super::conditions::Draft;
use crate::changes::{connections, quota};
use crate::prelude::*;
use crate::vocabulary::state::{Member, Process};
use crate::vocabulary::update::{Hold, Rollout};
use crate::vocabulary::values::{ConditionReason, ConditionType};
use crate::{ClusterView, Journal, Reason, cause};

/// Crashes and edits are reported for this long.
const RECENT: Duration = Duration::from_secs(24 * 3600);

/// Only while a voter runs without the last edit, or may have connections from before a withdrawal of access.
pub(super) fn spec_applied(view: &ClusterView<'_>, journal: &Journal, planned: Option<&Reason>) -> Option<Draft> {
    let edit = unapplied_edit(view, planned);
    let Some(open) = connections::describe(view, journal) else {
        return edit;
    };
    let messages = Vec::from_iter([open].into_iter().chain(edit.map(|edit| edit.message)));
    Some(Draft::new(
        ConditionType::SpecApplied,
        false,
        ConditionReason::AdmitsOtherClients,
        messages.join("; "),
    ))
}

fn unapplied_edit(view: &ClusterView<'_>, planned: Option<&Reason>) -> Option<Draft> {
    let kind = ConditionType::SpecApplied;
    let Some(edit) = &view.update.unapplied else {
        return Some(Draft::new(
            kind,
            false,
            ConditionReason::EditNotInEffect,
            quota::obstacle(view)?.to_string(),
        ));
    };
    let lacking = format!("the change of {} is not in effect on all members", edit.fields);
    let message = match (&view.update.hold, planned) {
        (Some(hold @ (Hold::Window { .. } | Hold::Others { .. } | Hold::Undone { .. })), _) => hold.to_string(),
        (Some(hold), _) => format!("{lacking}: {hold}"),
        (None, _) if !view.spec.update.rolling => format!("{lacking}: delete their pods one at a time"),
        (None, Some(reason)) => format!("{lacking}: {reason}"),
        (None, None) => lacking,
    };

    Some(if edit.admits_other_clients {
        let message = format!("members still admit clients that the spec refuses, because {message}");
        Draft::new(kind, false, ConditionReason::AdmitsOtherClients, message)
    } else {
        Draft::new(kind, false, ConditionReason::EditNotInEffect, message)
    })
}

/// Returns the condition if a member has crashed recently. It may be healthy again, so that nothing else shows the
/// crash.
pub(super) fn crashes(view: &ClusterView<'_>) -> Option<Draft> {
    let edit = finished_edit(view);
    let describe = |member: &Member| match (&member.last_crash, &member.process) {
        (Some(crash), _) if view.now.since(crash.at) < RECENT => {
            let (count, at, cause) = (crash.count, crash.at, cause::short(&crash.message));
            Some(format!(
                "{} has crashed {count} times, last at {at}: {cause}",
                member.name
            ))
        }
        // `last_crash` covers only a member that runs again. One that is still down is reported here to point at a
        // recent edit as the possible cause. A kill from outside says nothing about that edit.
        (
            _,
            Process::Exited {
                at,
                message,
                was_killed: false,
                ..
            },
        ) if edit.is_some() => Some(format!(
            "{} has crashed at {at}: {}",
            member.name,
            cause::short(message)
        )),
        _ => None,
    };

    let mut parts: Vec<String> = view.members().filter_map(describe).collect();
    if parts.is_empty() {
        return None;
    }
    parts.extend(edit);
    Some(Draft::new(
        ConditionType::MembersCrashed,
        true,
        ConditionReason::Restarted,
        parts.join("; "),
    ))
}

/// Describes a recent edit. Only the user can tell whether it has caused a crash.
fn finished_edit(view: &ClusterView<'_>) -> Option<String> {
    let updates = view
        .update
        .updates
        .as_ref()
        .filter(|updates| updates.rollout == Rollout::Finished)?;
    let previous = updates.previous.as_ref().filter(|previous| previous.origin.is_none())?;
    let at = previous.successor.since;
    let is_edit = !updates.working.differs_only_in_restart_token(&previous.settings);

    (is_edit && view.now.since(at) < RECENT).then(|| {
        let fields = updates.working.differences(&previous.settings);
        format!("the change of {fields} at {at} stays in effect: revert it if it is the cause")
    })
}
