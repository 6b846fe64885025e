//! What the resolver says about a running cluster: whether its latest state could be restored now, and whether its
//! stores know of its last restore.
//!
//! Invariant: once a store has been read, only its content counts, and not what the status of its backups claims.
//!
//! A restore is recorded in every store, or the status reports that it is not. `tests/life_model` checks that.

use super::survey::Schedule;
use crate::backups::resolver::{
    self, Caveat, Choice, Inventory, KnownStore, Link, Note, RefusalCause, Request, RestorePlan, Source, Subject,
    Unread,
};
use crate::facts::inquiry::Inquiry;
use crate::ids::short_hash;
use crate::prelude::*;
use crate::vocabulary::spec::Bootstrap;
use crate::vocabulary::survey::{Outcome, Purpose};
use crate::{ClusterView, Journal};
use alloc::borrow::Cow;
use core::time::Duration;

/// A survey that is blocked for this long counts as failed. A restore job would not fare better.
const BLOCKED_MAX: Duration = Duration::from_secs(120);
/// The same for a survey that runs.
const RUNNING_MAX: Duration = Duration::from_secs(600);
/// After an upgrade of the operator, each cluster starts its first survey in a window of this length, so that not all
/// start at once.
const FIRST_WINDOW: Duration = Duration::from_secs(120);
/// The warning of a restore is part of the assessment for this long. It stays in `status.restored`.
const RESTORE_WARNING_TIME: Duration = Duration::from_secs(7 * 24 * 3600);

pub(crate) enum Latest {
    Restorable(Box<RestorePlan>),
    /// No store of a policy holds a usable backup.
    Missing(String),
    /// No store that can be read does.
    Unreadable(String),
    /// A restore works only until the versions of deleted backups expire.
    Deleted,
    /// A restore would lack stored writes, or may have wrong data.
    Doubtful(Caveat),
}

pub(crate) struct Assessment {
    pub latest: Latest,
    pub warnings: Vec<String>,
}

pub(crate) fn inquiry(view: &ClusterView<'_>, journal: &Journal) -> Option<Inquiry> {
    Some(Inquiry {
        purpose: Purpose::Status,
        subject: Subject::Known(view.identity(journal)?),
        request: Request::LATEST,
        since: String::new(),
    })
}

/// Whether a store lacks the link of the current branch.
fn lacks_link(view: &ClusterView<'_>, journal: &Journal, inquiry: &Inquiry, store: &KnownStore) -> bool {
    if !store.keeps_links() || store.key.is_some() {
        return false;
    }
    let Some(link) = journal.current_link() else {
        return false;
    };
    let surveyed = match inquiry.finding(view, journal, store) {
        Some((Outcome::Read(inventory), _)) => inventory.branches.as_slice(),
        Some((Outcome::Failed(_), _)) | None => &[],
    };
    !surveyed.iter().any(|branch| branch.id == link.cluster_id)
        && !store.backups.iter().any(|backup| backup.cluster_id == link.cluster_id)
        && !journal.recorded_in.contains(&store.id)
}

/// Remembers the stores that have the current link, so that an outage does not put that in doubt.
pub(crate) fn note_recorded(view: &ClusterView<'_>, journal: &mut Journal) {
    if journal.current_link().is_none() {
        return;
    }
    let Some(inquiry) = inquiry(view, journal) else {
        return;
    };
    let stores = view.state.stores.known.iter();
    let recorded = stores.filter(|store| store.keeps_links() && !lacks_link(view, journal, &inquiry, store));
    journal.recorded_in = recorded.map(|store| store.id.clone()).collect();
}

/// A store that does not know of the last restore.
pub(crate) struct Unrecorded {
    store: String,
    /// `None` while the first attempt runs.
    pub cause: Option<String>,
}

impl core::fmt::Display for Unrecorded {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(&self.store)?;
        self.cause.iter().try_for_each(|cause| write!(f, " ({cause})"))
    }
}

/// The stores that do not know of the last restore. `None` if the cluster was never restored, or writes to no store.
pub(crate) fn unrecorded(view: &ClusterView<'_>, journal: &Journal) -> Option<Vec<Unrecorded>> {
    let inquiry = inquiry(view, journal)?;
    let stores = &view.state.stores.known;
    if journal.current_link().is_none() || !stores.iter().any(KnownStore::keeps_links) {
        return None;
    }

    let describe = |store: &KnownStore| {
        let cause = match inquiry.finding(view, journal, store) {
            Some((
                Outcome::Failed(cause)
                | Outcome::Read(Inventory {
                    unrecorded: Some(cause),
                    ..
                }),
                true,
            )) => Some(cause.as_str()),
            _ => inquiry.obstacle(view, journal, store, Duration::ZERO, RUNNING_MAX),
        };
        Unrecorded {
            store: store.name.clone(),
            cause: cause.map(|cause| crate::cause::abridge(cause, 400)),
        }
    };
    let lacking = stores.iter().filter(|store| lacks_link(view, journal, &inquiry, store));
    Some(lacking.map(describe).collect())
}

/// Decides when a store is surveyed for the status: soon (`Retry`), at the normal interval (`Routine`), or not for now,
/// while its last result stays (`Keep`). Returns `None` if it is not surveyed at all.
pub(crate) fn schedule(
    view: &ClusterView<'_>,
    journal: &Journal,
    inquiry: &Inquiry,
    store: &KnownStore,
) -> Option<Schedule> {
    let spec = view.spec;
    if spec.is_external() || journal.has_only_external_members() {
        return None;
    }

    if !view.quorate || journal.recovery.is_some() {
        return Some(Schedule::Keep);
    }
    // A survey also writes the parent link of the last restore, which a store needs even if no policy uses it.
    if lacks_link(view, journal, inquiry, store) {
        return Some(Schedule::Retry);
    }
    if store.policies.is_empty() {
        return None;
    }

    match inquiry.finding(view, journal, store) {
        Some((Outcome::Read(inventory), _)) if inventory.incomplete.is_none() => Some(Schedule::Routine),
        Some(_) => Some(Schedule::Retry),
        // The delay below applies only to a store that has had no survey for any purpose.
        None if journal.surveys.iter().any(|survey| survey.store == store.id) => Some(Schedule::Routine),
        None => {
            // The first survey needs a backup, and starts at once after a fresh one. Otherwise, as after an operator
            // upgrade, the uid selects a window in the interval, so that not all clusters start one at once.
            let routine = view.state.stores.intervals.routine;
            let is_fresh = view.now.since(store.backups.last()?.snapshot.taken) < FIRST_WINDOW;
            let phase = u64::from_str_radix(&short_hash(&spec.uid)[..8], 16).unwrap_or(0);
            let is_in_window = (view.now.0 / 1000 + phase) % routine.as_secs().max(1) < FIRST_WINDOW.as_secs();
            (is_fresh || is_in_window).then_some(Schedule::Routine)
        }
    }
}

/// Asks the resolver for the latest state in the stores of the cluster's policies.
pub(crate) fn assess(view: &ClusterView<'_>, journal: &Journal) -> Option<Assessment> {
    let inquiry = inquiry(view, journal)?;
    let mut facts: Vec<(KnownStore, Cow<'_, Outcome>)> = Vec::new();
    for store in view
        .state
        .stores
        .known
        .iter()
        .filter(|store| !store.policies.is_empty())
    {
        // A survey that is blocked or overdue counts as failed. Until the first result, the status of the backups
        // stands in. `is_current` means that nothing, such as a new backup, has made the result stale.
        let (outcome, is_current) = match (
            inquiry.obstacle(view, journal, store, BLOCKED_MAX, RUNNING_MAX),
            inquiry.finding(view, journal, store),
        ) {
            (Some(why), _) => (Cow::Owned(Outcome::Failed(why.to_owned())), false),
            (None, Some((outcome, is_current))) => (Cow::Borrowed(outcome), is_current),
            (None, None) => (Cow::Owned(Outcome::Read(store.claims(&Request::LATEST))), false),
        };

        // The resolver reports a loss if the status claims more than the survey found. Drop the claims that may be
        // newer than the survey, because they would cause a false alarm.
        let mut store = store.clone();
        store.windows.clear();
        store.queued_revision = None;
        if !is_current {
            store.backups.clear();
        }
        facts.push((store, outcome));
    }
    let sources: Vec<Source<'_>> = facts
        .iter()
        .map(|(store, outcome)| Source {
            store,
            reading: outcome.reading(),
        })
        .collect();

    let list = |unread: &[Unread]| unread.iter().map(ToString::to_string).collect::<Vec<_>>();
    let is_recent = |link: &&Link| link.at.is_some_and(|at| view.now.since(at) < RESTORE_WARNING_TIME);
    let restored = journal
        .current_link()
        .filter(is_recent)
        .and(journal.provenance.as_ref());
    let warning = restored.and_then(|restored| unapproved_part(view, journal, restored.warning.as_ref()?));
    let mut warnings = Vec::from_iter(warning.map(|warning| format!("at the last restore, {warning}")));

    let latest = match resolver::resolve(&inquiry.subject, &sources, None, &Request::LATEST) {
        Ok(resolution) => {
            let (serious, minor): (Vec<_>, Vec<_>) = resolution.caveats.into_iter().partition(Caveat::is_serious);
            warnings.extend(minor.iter().map(ToString::to_string));
            warnings.extend(list(&resolution.unread));
            // Also warn of each store that would not suffice if the others were lost.
            warnings.extend(sources.iter().filter_map(|source| weakness(&inquiry.subject, source)));
            match (serious.into_iter().next(), resolution.choice) {
                (Some(caveat), _) => Latest::Doubtful(caveat),
                (None, Choice::Backup(plan)) if is_deleted(&plan, &sources) => Latest::Deleted,
                (None, Choice::Backup(plan)) => Latest::Restorable(plan),
                // This cannot happen, because the resolver was given no survivor.
                (None, Choice::Survivor) => return None,
            }
        }
        Err(refusal) if refusal.unread.is_empty() => Latest::Missing(refusal.remarks.join(". ")),
        Err(refusal) => Latest::Unreadable(list(&refusal.unread).join("; ")),
    };
    // If another cluster has written to the same directory, a bootstrap could not tell which one to restore.
    warnings.extend(fork(&sources, &view.spec.namespace));
    Some(Assessment { latest, warnings })
}

/// The warning of a restore, without what the user has approved. A running cluster goes back to an earlier state only after
/// its plan has named the writes that are discarded. The manifest of a new cluster may just be outdated.
fn unapproved_part<'a>(view: &ClusterView<'_>, journal: &Journal, warning: &'a str) -> Option<&'a str> {
    let is_bootstrap = matches!(view.spec.bootstrap, Bootstrap::Restore(_)) && journal.links.len() == 1;
    if is_bootstrap || !warning.starts_with(resolver::NEWER_DATA) {
        return Some(warning);
    }
    warning.split_once("; ").map(|(_, rest)| rest)
}

/// Whether every snapshot of the plan's branch was deleted, in all stores.
fn is_deleted(plan: &RestorePlan, sources: &[Source<'_>]) -> bool {
    let branches = sources
        .iter()
        .filter_map(Source::inventory)
        .flat_map(|inventory| &inventory.branches);
    let mut usable = branches.filter(|branch| Some(branch.id) == plan.cluster_id && !branch.routes.is_empty());
    usable.all(|branch| branch.is_deleted)
}

/// Why a store could not stand in for the others, or may soon be unable to.
fn weakness(subject: &Subject, source: &Source<'_>) -> Option<String> {
    let (inventory, name) = (source.inventory()?, &source.store.name);
    let choice = resolver::resolve(subject, &[*source], None, &Request::LATEST).map(|resolution| resolution.choice);
    match choice {
        Err(_) => Some(format!("{name} has no usable backup of this cluster")),
        Ok(Choice::Backup(plan)) if plan.route.notes.contains(&Note::Hidden) => Some(format!(
            "the latest state in {name} uses deleted objects, whose versions may expire: take a backup"
        )),
        Ok(_) => inventory.omission.clone(),
    }
}

/// Says why the same manifests would not bring the cluster back, if another cluster has written to its directory.
fn fork(sources: &[Source<'_>], namespace: &str) -> Option<String> {
    let origin = |source: &Source<'_>| KnownStore {
        is_origin: true,
        ..source.store.clone()
    };
    let stores: Vec<KnownStore> = sources.iter().map(origin).collect();
    let sources: Vec<Source<'_>> = stores
        .iter()
        .zip(sources)
        .map(|(store, source)| Source { store, ..*source })
        .collect();
    let refusal = resolver::resolve(&Subject::returning_to(namespace), &sources, None, &Request::LATEST).err()?;
    match refusal.cause {
        RefusalCause::Forked { sides }
        | RefusalCause::SeveralClusters { choices: sides, .. }
        | RefusalCause::OtherNamespace { choices: sides } => Some(format!(
            "the directory holds backups of clusters that are not known to continue each other, so a rebuild would wait \
             for bootstrap.restore.clusterID: {}",
            sides.join("; ")
        )),
        _ => None,
    }
}
