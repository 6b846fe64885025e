//! The state of a cluster's updates in its journal. Settings are identified by their [`template`](crate::resources::template).
//!
//! ```text
//!           settings differ             window and turn            trial has passed
//! Nothing -------------------> Waiting -----------------> Admitted ------------------> Nothing, and the settings are `started`
//!    ^                            |  ^                       |
//!    +----- settings reverted ----+  +---- window closed ----+
//! ```
//! A change of the operator also gets a [`Probation`] when it is admitted.

use super::{Change, Probation, Verdict, is_complete};
use crate::Timestamp;
use crate::prelude::*;
use crate::spec::ClusterSpec;
use crate::view::ClusterView;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Updates {
    pub started: Started,
    pub previous: Option<Previous>,
    pub requested: Requested,
    pub pending: Pending,
    pub probation: Option<Probation>,
}

/// The settings that members may be restarted with.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Started {
    pub template: String,
    pub image: Option<String>,
    pub restart_token: String,
    pub at: Timestamp,
}

/// The last earlier settings that all members ran with.
#[derive(Clone, Debug, PartialEq)]
pub struct Previous {
    pub template: String,
    /// Their image, if a change of the operator has followed them. `None` after an edit.
    pub image: Option<String>,
}

/// The settings of the spec without a new default image, as `release` rendered them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Requested {
    pub template: String,
    pub release: String,
    pub cause: Cause,
}

/// What last changed the requested settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cause {
    #[default]
    Edit,
    Release,
}

/// A change that has not started.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Pending {
    #[default]
    Nothing,
    /// It waits for the maintenance window or for its turn.
    Waiting { since: Timestamp },
    /// These settings have had their turn, and their image is being tried.
    Admitted { since: Timestamp, template: String },
}

impl Pending {
    /// Notes that a change is pending, and returns since when.
    pub(super) fn wait(&mut self, now: Timestamp) -> Timestamp {
        match self {
            Pending::Nothing => {
                *self = Pending::Waiting { since: now };
                now
            }
            Pending::Waiting { since } | Pending::Admitted { since, .. } => *since,
        }
    }

    pub(super) fn admits(&self, settings: &str) -> bool {
        matches!(self, Pending::Admitted { template, .. } if template == settings)
    }
}

impl Updates {
    /// Whether a member that loses its pod gets the pod settings that have started, instead of those of the spec. With `OnDelete`,
    /// deleting a pod is the way to apply an edit.
    pub fn keeps_pod_settings(&self, spec: &ClusterSpec) -> bool {
        self.pending != Pending::Nothing && spec.update.rolling
    }

    /// Whether the settings that have started are a change of the operator that has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.probation
            .as_ref()
            .is_some_and(|probation| probation.template == self.started.template && probation.failure().is_some())
    }

    /// Whether these are the previous settings.
    pub(super) fn reverts_to(&self, template: &str) -> bool {
        self.previous
            .as_ref()
            .is_some_and(|previous| previous.template == template)
    }

    pub(super) fn withdraw_admission(&mut self) {
        if let Pending::Admitted { since, .. } = self.pending {
            self.pending = Pending::Waiting { since };
        }
        self.probation
            .take_if(|probation| probation.template != self.started.template && probation.verdict == Verdict::Open);
    }

    pub(super) fn start(&mut self, view: &ClusterView<'_>, change: &Change<'_>) {
        if (is_complete(view, self) && !self.has_failed()) || self.previous.is_none() {
            self.previous = Some(Previous {
                template: self.started.template.clone(),
                image: self.started.image.clone(),
            });
        }
        if change.origin.is_none()
            && let Some(previous) = &mut self.previous
        {
            previous.image = None;
        }
        self.probation = self.probation.take().and_then(|probation| {
            if probation.template == change.template {
                return Some(Probation::new(probation.origin, probation.template, view.now));
            }
            // After an edit, a new failure would show nothing about the operator's change. An earlier one still counts.
            probation.failure().is_some().then_some(probation)
        });
        self.started = Started {
            template: change.template.clone(),
            image: change.program.image.clone(),
            restart_token: view.spec.restart_token.clone(),
            at: view.now,
        };
        self.requested.template.clone_from(&change.template);
        self.requested.cause = Cause::Edit;
        self.pending = Pending::Nothing;
    }
}
