//! Holds a change until a pod of its own has shown that a node can run the new image and settings.

use crate::prelude::*;
use core::fmt;

use super::{Change, Hold, Updates, Verdict};
use crate::view::ClusterView;

#[derive(Clone, Debug, PartialEq)]
pub enum Trial {
    Passed,
    Failed(String),
    /// The nodes or a quota have no room for the pod, which shows nothing about the image.
    NoRoom(String),
    /// A policy rejects the pod, and would probably reject a member with this image.
    Rejected(String),
}

/// What a trial is about.
#[derive(Clone, Debug, PartialEq)]
pub enum Tried {
    Image(String),
    Settings,
    ImageAndSettings(String),
}

impl fmt::Display for Tried {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Tried::Image(image) => write!(f, "the image {image}"),
            Tried::Settings => f.write_str("the new spec"),
            Tried::ImageAndSettings(image) => write!(f, "the image {image} and the new spec"),
        }
    }
}

/// A failed trial of the operator's image is remembered until one passes.
pub(super) fn wait(view: &ClusterView<'_>, updates: &mut Updates, change: &Change<'_>) -> Option<Hold> {
    let operator = view.state.operator.as_ref()?;
    let image = change.program.image.clone()?;
    let has_new_image = change.program.image != updates.started.image;
    let needs_trial = operator.needs_trial && change.origin.is_none();
    let tried = match (has_new_image, needs_trial) {
        (false, false) => return None,
        (true, false) => Tried::Image(image.clone()),
        (false, true) => Tried::Settings,
        (true, true) => Tried::ImageAndSettings(image.clone()),
    };
    let result = operator.trial.as_ref().filter(|(other, _)| *other == image);
    let why = match result.map(|(_, trial)| trial) {
        None => return Some(Hold::Trying { tried }),
        Some(Trial::Passed) => return None,
        // The first member serves as the trial if that costs no availability.
        Some(Trial::NoRoom(_)) if view.voters().count() > 2 || !view.quorate || !view.spec.update.rolling => {
            return None;
        }
        Some(Trial::NoRoom(why) | Trial::Rejected(why)) => why,
        Some(Trial::Failed(why)) => {
            if let Some(probation) = updates
                .probation
                .as_mut()
                .filter(|probation| probation.template == change.template)
            {
                probation.verdict = Verdict::Failed(format!("the trial pod of {image} {why}"));
            }
            why
        }
    };
    Some(Hold::Unusable {
        tried,
        why: why.clone(),
    })
}
