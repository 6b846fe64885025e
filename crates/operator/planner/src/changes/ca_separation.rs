//! Restarts members of upstream etcd while the runtime replaces a peer CA that has also signed client certificates.
//!
//! Invariant: the members restart once to trust the new CA, and once more to forget the old one.

use core::time::Duration;

use super::{revocation, rollout};
use crate::prelude::*;
use crate::vocabulary::credentials::{CaSeparation, SeparationStage};
use crate::vocabulary::spec::Engine;
use crate::{ClusterView, Journal, Next, Reason};

pub(crate) fn advance(view: &ClusterView<'_>, journal: &mut Journal) {
    let mut restarts = revocation::members_with_credentials(view);
    restarts.retain(|_| view.spec.engine == Engine::Etcd);

    let recorded = journal.ca_separation.as_ref().map(|separation| separation.stage);
    match (recorded, view.state.credentials.ca_separation) {
        // The last stage is observed for as long as the new CA lasts, so it counts only after the first.
        (None, Some(stage @ SeparationStage::BothCas))
        | (Some(SeparationStage::BothCas), Some(stage @ SeparationStage::OnlyNewCa)) => {
            journal.ca_separation = Some(CaSeparation { stage, restarts });
        }
        _ => {
            if let Some(separation) = &mut journal.ca_separation {
                separation.restarts.retain(|name| restarts.contains(name));
            }
        }
    }
    let is_done = |separation: &mut CaSeparation| {
        separation.stage == SeparationStage::OnlyNewCa && separation.restarts.is_empty()
    };
    journal.ca_separation.take_if(is_done);
}

pub(crate) fn decide(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    let restarts = &journal.ca_separation.as_ref().filter(|_| view.quorate)?.restarts;
    rollout::force_restart(view, restarts, reason())
}

pub(crate) fn wait(journal: &Journal) -> Option<Next> {
    let restarts = &journal.ca_separation.as_ref()?.restarts;
    (!restarts.is_empty()).then(|| Next::wait(reason(), Duration::from_secs(1)))
}

fn reason() -> Reason {
    let detail = "the members must load a peer CA that has signed no client certificates".to_owned();
    Reason::Revoking { detail }
}
