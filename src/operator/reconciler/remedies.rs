//! Emits one event for each source of cuts of the history, and one for each resource that members start to refuse.

use super::runtime::Event;
use crate::api::events::EventReason;
use crate::planner::space::{Remedy, remedies};
use crate::planner::state::Member;
use std::collections::BTreeSet;

/// The remedies that have had their event: whether it is a refusal, and its prefix or the source of a cut.
#[derive(Debug, Default)]
pub(super) struct Reported(BTreeSet<(bool, Option<String>)>);

impl Reported {
    pub(super) fn new_events(&mut self, members: &[Member]) -> Vec<Event> {
        let reports = members.iter().filter_map(|member| member.report.as_ref());
        let (mut current, mut events) = (BTreeSet::new(), Vec::new());
        for remedy in remedies(reports.map(|report| &report.space)) {
            let (identity, reason) = match remedy {
                Remedy::Refusal { prefix } => ((true, Some(prefix.to_owned())), EventReason::ResourceRefused),
                Remedy::Cut(cut) => ((false, cut.source.clone()), EventReason::HistoryCutShort),
            };
            if !self.0.contains(&identity) {
                events.push(Event::warning(reason, remedy.to_string()));
            }
            current.insert(identity);
        }

        // A member that has not responded may still apply its remedy.
        if members.iter().all(|member| member.report.is_some()) {
            self.0.clear();
        }
        self.0.extend(current);
        events
    }
}
