//! Looks for the data of an earlier cluster with the same name, before a cluster starts empty.
//!
//! Invariants:
//! - A store that has not been searched is not empty. The cluster waits for it, however long that takes.
//! - The search is repeated until the first member starts, because a policy may be applied just after its cluster.
//! - `bootstrap.new.discard` skips no search, and applies only to what it names. It stays in Git, where it must not
//!   discard the data of a later loss.

use alloc::collections::BTreeSet;
use core::time::Duration;
use mutant::Bug;

use super::is_unstarted;
use crate::backups::backup::{Phase, Run};
use crate::backups::resolver::{self, EarlierData, KnownStore, Reading, Request, Source, Subject};
use crate::cause::abridge;
use crate::facts::inquiry::Inquiry;
use crate::ids::short_hash;
use crate::prelude::*;
use crate::vocabulary::spec::Bootstrap;
use crate::vocabulary::survey::{Outcome, Purpose};
use crate::{ClusterView, Journal, Reason};

/// A search that has not ended after this long is reported to the user.
const PATIENCE: Duration = Duration::from_secs(60);

pub(super) enum Search {
    /// Nothing was found, or the spec discards it.
    MayStart,
    /// The stores with these names are still being read.
    Reading(Vec<String>),
    /// The user has to choose.
    NeedsChoice(Box<Reason>),
}

/// The question for the stores of the cluster's policies, while the search lasts.
pub(crate) fn inquiry(view: &ClusterView<'_>) -> Option<Inquiry> {
    let searches = matches!(view.spec.bootstrap, Bootstrap::Unspecified | Bootstrap::Discard(_));
    (searches && view.spec.replicas > 0 && is_unstarted(view)).then(|| question(view))
}

fn question(view: &ClusterView<'_>) -> Inquiry {
    Inquiry {
        purpose: Purpose::Recovery,
        subject: Subject::returning_to(&view.spec.namespace),
        request: Request::LATEST,
        since: String::new(),
    }
}

fn searched_stores<'v>(view: &ClusterView<'v>) -> impl Iterator<Item = &'v KnownStore> {
    let stores = view.state.stores.known.iter();
    stores.filter(|store| !store.policies.is_empty())
}

pub(super) fn search(view: &ClusterView<'_>, journal: &Journal) -> Search {
    let Some(inquiry) = inquiry(view) else {
        return Search::MayStart;
    };

    let (mut reading, mut unsearched) = (Vec::new(), Vec::new());
    for store in searched_stores(view) {
        let cause = match inquiry.finding(view, journal, store) {
            Some((outcome, true)) if outcome.is_complete() => continue,
            Some((Outcome::Failed(cause), _)) => Some(cause.as_str()),
            Some((Outcome::Read(inventory), _)) => inventory.incomplete.as_deref(),
            None => None,
        };
        let cause = cause.or_else(|| inquiry.obstacle(view, journal, store, Duration::ZERO, Duration::ZERO));
        match cause {
            Some(cause) if is_overdue(view, journal, &inquiry, store) => {
                unsearched.push(format!("{} ({})", store.name, abridge(cause, 400)));
            }
            Some(_) | None => reading.push(store.name.clone()),
        }
    }
    // The choice is offered only now, because each further result could change its id.
    if !reading.is_empty() {
        return Search::Reading(reading);
    }
    if mutant::planted(Bug::StartBesideUnsearchedStore) {
        unsearched.clear();
    }

    let find = Find::of(view, journal, unsearched);
    let is_discarded = match &view.spec.bootstrap {
        Bootstrap::Discard(id) => *id == find.id(view) || mutant::planted(Bug::DiscardAnyData),
        _ => false,
    };
    if is_discarded || (find.names.is_empty() && find.unsearched.is_empty()) {
        return Search::MayStart;
    }
    Search::NeedsChoice(Box::new(find.into_reason(view)))
}

/// What an empty start would discard.
pub(super) struct Find {
    /// The volumes and cluster ids, and the names of backups that have no known cluster id. Revisions are left out, so
    /// that the choice can be made while a recorder uploads.
    names: BTreeSet<String>,
    /// The name for `restore.backupRef`, and a description of what it restores.
    backups: Option<(String, String)>,
    /// The stores whose content is unknown, each with the cause.
    unsearched: Vec<String>,
}

impl Find {
    /// Collects what the last surveys have shown. An outdated result counts too: what it has found is no less there
    /// because the store's settings have changed.
    pub fn of(view: &ClusterView<'_>, journal: &Journal, unsearched: Vec<String>) -> Find {
        let volumes = &view.state.predecessor.volumes;
        let mut names = BTreeSet::from_iter(volumes.names.iter().cloned());
        let on_volumes = volumes.contents.iter().filter_map(|content| content.cluster_id);
        names.extend(on_volumes.map(|id| id.to_string()));

        let completed = || view.state.backups.iter().filter(|run| run.phase == Phase::Completed);
        let name_of = |run: &Run| run.stored.cluster_id.map_or(run.name.clone(), |id| id.to_string());
        names.extend(completed().map(name_of));
        let newest = completed().max_by_key(|run| (run.verified, run.completed));
        let mut backups = newest.map(|run| offer(view, run));

        for store in searched_stores(view) {
            if let Some(data) = in_store(view, journal, store) {
                names.extend(data.names);
                let description = format!("{} has {}", store.name, data.description);
                backups = backups.or(store.policies.first().cloned().zip(Some(description)));
            }
        }
        Find {
            names,
            backups,
            unsearched,
        }
    }

    /// The value of `bootstrap.new.discard` that gives up this find.
    pub fn id(&self, view: &ClusterView<'_>) -> String {
        let mut parts = Vec::from_iter(self.names.iter().map(String::as_str));
        // Nothing shows whether such a store has got later data, so the choice is valid only for this object.
        if !self.unsearched.is_empty() {
            parts.push(&view.spec.uid);
        }
        // It starts with a letter, so that YAML and Helm never read it as a number.
        format!("d{}", &short_hash(&parts.join("\n"))[1..])
    }

    pub fn into_reason(self, view: &ClusterView<'_>) -> Reason {
        Reason::EarlierData {
            discard: self.id(view),
            volumes: Box::new(view.state.predecessor.volumes.clone()),
            backups: self.backups,
            unsearched: self.unsearched,
        }
    }
}

/// How to restore the newest `EtcdBackup`. Its policy stands for the latest state, which includes an archive.
fn offer(view: &ClusterView<'_>, newest: &Run) -> (String, String) {
    let policy = view.state.stores.policies.first().filter(|_| newest.verified);
    let description = format!("EtcdBackup {} has revision {}", newest.name, newest.stored.revision);
    (policy.unwrap_or(&newest.name).clone(), description)
}

fn in_store(view: &ClusterView<'_>, journal: &Journal, store: &KnownStore) -> Option<EarlierData> {
    let (Outcome::Read(inventory), _) = question(view).finding(view, journal, store)? else {
        return None;
    };
    let reading = Reading::Read(inventory);
    resolver::earlier_data(Source { store, reading }, &view.spec.namespace)
}

/// A first survey gets all of the time, however late it has started.
fn is_overdue(view: &ClusterView<'_>, journal: &Journal, inquiry: &Inquiry, store: &KnownStore) -> bool {
    let decided = journal.bootstrap.as_ref().map_or(view.now, |decision| decision.at);
    let policies = view.spec.backups.iter().map(|policy| policy.created);
    let first_survey = inquiry.survey(journal, store).filter(|survey| survey.last.is_none());
    let starts = policies.chain(first_survey.map(|survey| survey.started));
    view.now.since(starts.fold(decided, Ord::max)) >= PATIENCE
}
