//! Holds a change until a pod of its own has shown that a node can run the new image and settings, and that the
//! server accepts the flags.
//!
//! That pod is the trial. It may find no room on the nodes or in a quota (`NoRoom`), or be refused by a policy
//! (`Rejected`). If it fails with a change of the operator, the verdict in `probation` halts that change in other
//! clusters.

use super::{Change, Transition};
use crate::ClusterView;
use crate::vocabulary::update::{Hold, Trial, Updates};

/// Returns the hold while the change has not passed a trial that it needs. A failed trial of the operator's image is
/// remembered until one passes.
pub(super) fn wait(view: &ClusterView<'_>, updates: &mut Updates, change: &Change) -> Option<Hold> {
    let operator = view.state.operator.as_ref()?;
    let (new, working) = (&change.settings, &updates.working);
    let image = new.program.image.clone()?;

    let has_new_image = new.program.image != working.program.image;
    let is_rolling_edit = change.is_user_edit() && view.spec.update.rolling;
    // Only extra arguments need a trial, because all other flags are validated with the spec.
    let mut new_flags = new.flags.iter().filter(|flag| !working.flags.contains(flag));
    let has_new_flags = new_flags.any(|(flag, _)| view.spec.extra_args.contains_key(flag));
    // `operator.needs_trial` means that the edit needs support from the node, such as a new RuntimeClass or sysctl.
    let needs_trial = is_rolling_edit && (operator.needs_trial || has_new_flags);
    let tried = match (has_new_image, needs_trial) {
        (false, false) => return None,
        (true, false) => format!("the image {image}"),
        (false, true) => format!("the change of {}", new.differences(working)),
        (true, true) => format!("the image {image} and the new spec"),
    };

    let result = operator.trial.as_ref().filter(|(other, _)| *other == new.template);
    let why = match result.map(|(_, trial)| trial) {
        None => return Some(Hold::Trying { tried }),
        Some(Trial::Passed) => return None,
        // The first member serves as the trial if that costs no availability.
        Some(Trial::NoRoom(_)) if view.voters().count() > 2 || !view.quorate || !view.spec.update.rolling => {
            return None;
        }
        // Only flags have changed. A wrong flag costs just the seconds until the member returns to the working
        // settings.
        Some(Trial::NoRoom(_) | Trial::Rejected(_)) if !has_new_image && !operator.needs_trial => return None,
        Some(Trial::NoRoom(why) | Trial::Rejected(why)) => why.clone(),
        Some(Trial::Failed(why)) => {
            updates.apply(
                view,
                Transition::Halt(change, format!("the trial pod of {image} {why}")),
            );
            why.clone()
        }
    };
    Some(Hold::Unusable { tried, why })
}
