//! Emits one event when members start to cut the history, and one for each resource that they start to refuse.

use super::runtime::Event;
use crate::api::events::EventReason;
use crate::planner::space::{Remedy, remedies};
use crate::planner::state::Member;
use std::collections::BTreeSet;

/// The remedies that have had their event: the prefix of a refusal, or `None` for cuts.
#[derive(Debug, Default)]
pub(super) struct Reported(BTreeSet<Option<String>>);

impl Reported {
    pub(super) fn new_events(&mut self, members: &[Member]) -> Vec<Event> {
        let reports = members.iter().filter_map(|member| member.report.as_ref());
        let (mut current, mut events) = (BTreeSet::new(), Vec::new());
        for remedy in remedies(reports.map(|report| &report.space)) {
            let (identity, reason) = match remedy {
                Remedy::Refusal { prefix } => (Some(prefix.to_owned()), EventReason::ResourceRefused),
                Remedy::Cut(_) => (None, EventReason::HistoryCutShort),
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
