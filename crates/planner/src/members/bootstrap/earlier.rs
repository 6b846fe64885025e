//! Looks for the data of an earlier cluster with the same name, before a cluster without `spec.bootstrap` starts empty.
//!
//! Invariants:
//! - Only data that was found keeps the cluster from starting. A store that cannot be read delays it for [`PATIENCE`].
//! - The search is repeated until the first member starts, because a policy may be applied just after its cluster.

use core::time::Duration;

use super::is_unstarted;
use crate::backups::backup::Phase;
use crate::backups::resolver::{self, KnownStore, Reading, Request, Source, Subject};
use crate::cause::abridge;
use crate::facts::inquiry::Inquiry;
use crate::prelude::*;
use crate::vocabulary::spec::Bootstrap;
use crate::vocabulary::survey::{Outcome, Purpose};
use crate::{ClusterView, Journal, Reason};

const PATIENCE: Duration = Duration::from_secs(60);

pub(super) enum Search {
    Nothing,
    /// The user has to choose.
    Found(Box<Reason>),
    /// The stores with these names are still being read.
    Reading(Vec<String>),
    /// Why a store could not be searched in time.
    Unread(String),
}

/// The question for the stores of the cluster's policies, while the search lasts.
pub(crate) fn inquiry(view: &ClusterView<'_>) -> Option<Inquiry> {
    let is_open = view.spec.bootstrap == Bootstrap::Unspecified && view.spec.replicas > 0 && is_unstarted(view);
    is_open.then(|| Inquiry {
        purpose: Purpose::Recovery,
        subject: Subject::returning_to(&view.spec.namespace),
        request: Request::LATEST,
        since: String::new(),
    })
}

pub(super) fn search(view: &ClusterView<'_>, journal: &Journal) -> Search {
    let Some(inquiry) = inquiry(view) else {
        return Search::Nothing;
    };
    let stores = view.state.stores.known.iter();
    let stores: Vec<&KnownStore> = stores.filter(|store| !store.policies.is_empty()).collect();

    let in_store = |store: &&KnownStore| in_store(view, journal, &inquiry, store);
    let backups = in_objects(view).or_else(|| stores.iter().find_map(in_store));
    if backups.is_some() || !view.state.predecessor.volumes.names.is_empty() {
        return Search::Found(Box::new(found(view, backups)));
    }

    let (mut reading, mut unread) = (Vec::new(), Vec::new());
    for store in stores {
        let cause = match inquiry.finding(view, journal, store) {
            Some((outcome, true)) if outcome.is_complete() => continue,
            Some((Outcome::Failed(cause), _)) => Some(cause.as_str()),
            Some((Outcome::Read(inventory), _)) => inventory.incomplete.as_deref(),
            None => None,
        };
        let cause = cause.or_else(|| inquiry.obstacle(view, journal, store, Duration::ZERO, Duration::ZERO));
        match cause {
            Some(cause) if is_overdue(view, journal, &inquiry, store) => {
                unread.push(format!("{} cannot be read ({})", store.name, abridge(cause, 400)));
            }
            Some(_) | None => reading.push(store.name.clone()),
        }
    }
    match (reading.is_empty(), unread.is_empty()) {
        (false, _) => Search::Reading(reading),
        (true, false) => Search::Unread(unread.join("; ")),
        (true, true) => Search::Nothing,
    }
}

/// The reason to wait. `backups` is the name for `restore.backupRef`, and a description of what it restores.
pub(super) fn found(view: &ClusterView<'_>, backups: Option<(String, String)>) -> Reason {
    Reason::EarlierData {
        volumes: view.state.predecessor.volumes.clone(),
        backups,
    }
}

/// The newest completed `EtcdBackup`. Its policy stands for the latest state, which includes an archive.
fn in_objects(view: &ClusterView<'_>) -> Option<(String, String)> {
    let completed = view.state.backups.iter().filter(|run| run.phase == Phase::Completed);
    let newest = completed.max_by_key(|run| (run.verified, run.completed))?;
    let policy = view.state.stores.policies.first().filter(|_| newest.verified);
    let description = format!("EtcdBackup {} has revision {}", newest.name, newest.stored.revision);
    Some((policy.unwrap_or(&newest.name).clone(), description))
}

/// An outdated result counts too: what it has found is no less there because the store's settings have changed.
fn in_store(
    view: &ClusterView<'_>,
    journal: &Journal,
    inquiry: &Inquiry,
    store: &KnownStore,
) -> Option<(String, String)> {
    let (Outcome::Read(inventory), _) = inquiry.finding(view, journal, store)? else {
        return None;
    };
    let reading = Reading::Read(inventory);
    let data = resolver::earlier_data(Source { store, reading }, &view.spec.namespace)?;
    Some((store.policies.first()?.clone(), format!("{} has {data}", store.name)))
}

/// Failed surveys are retried until the time is up. A first one gets all of that time, however late it has started.
fn is_overdue(view: &ClusterView<'_>, journal: &Journal, inquiry: &Inquiry, store: &KnownStore) -> bool {
    let decided = journal.bootstrap.as_ref().map_or(view.now, |decision| decision.at);
    let policies = view.spec.backups.iter().map(|policy| policy.created);
    let first_survey = inquiry.survey(journal, store).filter(|survey| survey.last.is_none());
    let starts = policies.chain(first_survey.map(|survey| survey.started));
    view.now.since(starts.fold(decided, Ord::max)) >= PATIENCE
}
