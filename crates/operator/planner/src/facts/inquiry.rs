//! Passes the results of surveys to the [resolver], and describes its answer.
//!
//! Invariants:
//! - Data is never chosen from a result that answers another question, or from before the event that raised the
//!   question.
//! - When one store becomes readable, the others that have failed are asked again before data is chosen.
//! - A survey that fails, cannot start or takes too long leaves its store unread. It never makes the store look empty.
//! - An outage does not erase what a store has shown to a restore that waits for approval.

use core::time::Duration;

use super::view::ClusterView;
use crate::backups::resolver::{
    self, BackupRef, Caveat, Defect, KnownStore, Question, Reading, Refusal, Request, Resolution, RestorePlan, Source,
    Subject, Survivor,
};
use crate::ids::short_hash;
use crate::prelude::*;
use crate::vocabulary::survey::{Outcome, Progress, Purpose, Survey};
use crate::{Journal, Next, Reason};

/// A restore waits this long for a survey, and then counts its store as unread. A result that arrives later is still
/// used.
const PATIENCE: Duration = Duration::from_secs(120);
/// An object that could not be restored, and that no check covers, is tried again after this long: it may have been
/// repaired.
pub(crate) const REJECTION_TIME: Duration = Duration::from_secs(3600);

/// A request to the resolver that needs fresh surveys.
#[derive(Clone, Debug)]
pub(crate) struct Inquiry {
    pub purpose: Purpose,
    pub subject: Subject,
    pub request: Request,
    /// Describes the event before which no survey counts.
    pub since: String,
}

pub(crate) enum Answer {
    /// The names of the stores that are being read.
    Waiting(Vec<String>),
    Resolved(Resolution),
    Refused(Refusal),
}

pub(crate) fn wait(stores: Vec<String>) -> Next {
    let reason = Reason::ReadingStores { stores };
    Next::wait(reason, Duration::from_millis(300))
}

impl Inquiry {
    /// Builds the question that a survey asks this store.
    pub fn question(&self, view: &ClusterView<'_>, store: &KnownStore) -> Question {
        let mut question = store.question(&self.subject, &self.request);
        // An object key refers to the store that `bootstrap.restore` names. The stores that the cluster backs up to
        // (`is_own`) are asked only which branches they hold.
        let names_key = matches!(
            self.request,
            Request::Backup {
                backup: BackupRef::Key(_),
                ..
            }
        );
        if store.is_own && names_key {
            question.request = Request::Backup {
                // No backup has an empty name, so the store reports its branches without a route.
                backup: BackupRef::Name(String::new()),
                replay: None,
            };
        }

        // Surveys for the status also write missing parent links, unless the store is read-only or a single object.
        question.records_links = self.purpose == Purpose::Status && !store.is_read_only && store.key.is_none();

        // An object that could not be restored counts as defective until a later check judges it, or until enough time
        // has passed for it to have been repaired.
        for rejection in &view.state.journal.rejected {
            let Some(key) = rejection.key_in(&store.id) else {
                continue;
            };
            let backup = store.backups.iter().find(|backup| backup.snapshot.key == key);
            let is_checked_since = backup.is_some_and(|backup| backup.checked > Some(rejection.at));
            if !is_checked_since && view.now.since(rejection.at) < REJECTION_TIME {
                question.defects.push(Defect {
                    key: key.to_owned(),
                    cause: rejection.why.clone(),
                });
            }
        }
        question
    }

    /// It may differ between releases, because another value only makes the operator read the store again.
    pub fn input_hash(&self, view: &ClusterView<'_>, store: &KnownStore) -> String {
        let mut question = self.question(view, store);
        question.known_keys.clear();
        let news = match (self.purpose, &self.subject) {
            (Purpose::Status, _) => {
                let current = view.state.journal.cluster_id;
                let backups = store.backups.iter();
                let newest = backups
                    .max_by_key(|backup| (Some(backup.cluster_id) == current).then_some(backup.snapshot.revision));
                newest.map(|backup| backup.snapshot.taken.0.cast_signed())
            }
            // A recorder uploads its last segment after the members are gone.
            (Purpose::Recovery, Subject::Known(identity)) => store.claimed_revision(identity.cluster_id),
            (Purpose::Recovery | Purpose::Rollback, _) => None,
        };
        let rejected = view.state.journal.rejected.iter().map(|rejection| rejection.at).max();
        short_hash(&format!(
            "{question:?} {} {} {news:?} {rejected:?}",
            store.version, self.since
        ))
    }

    pub fn survey<'j>(&self, journal: &'j Journal, store: &KnownStore) -> Option<&'j Survey> {
        let mut surveys = journal.surveys.iter();
        surveys.find(|survey| survey.store == store.id && survey.purpose == self.purpose)
    }

    /// The last result for a store, and whether it answers the current question.
    pub fn finding<'j>(
        &self,
        view: &ClusterView<'_>,
        journal: &'j Journal,
        store: &KnownStore,
    ) -> Option<(&'j Outcome, bool)> {
        let last = self.survey(journal, store)?.last.as_ref()?;
        Some((&last.outcome, last.input_hash == self.input_hash(view, store)))
    }

    /// Why the running survey of a store has no result, once that has lasted for `patience`. A blocked job is reported
    /// after `grace`.
    pub fn obstacle<'v>(
        &self,
        view: &ClusterView<'v>,
        journal: &Journal,
        store: &KnownStore,
        grace: Duration,
        patience: Duration,
    ) -> Option<&'v str> {
        let survey = self.survey(journal, store).filter(|survey| survey.is_running)?;
        let waited = view.now.since(survey.started.max(survey.recovered.unwrap_or_default()));
        match progress(view, survey) {
            Some(Progress::Blocked(why)) if waited >= grace => Some(why),
            _ if waited >= patience => Some("the job that reads it has not finished"),
            _ => None,
        }
    }

    fn reading<'r>(&self, view: &ClusterView<'r>, journal: &'r Journal, store: &KnownStore) -> Reading<'r> {
        let last = self.survey(journal, store).and_then(|survey| survey.last.as_ref());
        let is_unedited = last.is_some_and(|last| last.version == store.version);
        match self.finding(view, journal, store) {
            Some((outcome, true)) => outcome.reading(),
            // A store that has failed does not delay the restore again with each new question, unless its settings may
            // be corrected.
            Some((outcome @ Outcome::Failed(_), false)) if is_unedited => outcome.reading(),
            Some((_, false)) | None => {
                let patience = PATIENCE.min(view.spec.repair.after);
                let obstacle = self.obstacle(view, journal, store, Duration::ZERO, patience);
                obstacle.map_or(Reading::Pending, Reading::Failed)
            }
        }
    }

    /// Whether another store has just become readable since this one last failed. Both may have had one cause, such as
    /// a Secret or the network, so this one is asked again before it counts as unread.
    pub fn may_have_recovered(&self, view: &ClusterView<'_>, journal: &Journal, store: &KnownStore) -> bool {
        let failed = match self.survey(journal, store) {
            Some(survey) if survey.is_blocked => Some(survey.started),
            Some(survey) => survey.failed_at(),
            None => None,
        };
        let Some(failed) = failed else {
            return false;
        };
        let surveys = journal
            .surveys
            .iter()
            .filter(|survey| survey.purpose == self.purpose && survey.store != store.id);
        let patience = PATIENCE.min(view.spec.repair.after);
        let mut recoveries = surveys.filter_map(|survey| survey.recovered);
        recoveries.any(|at| at > failed && view.now.since(at) < patience)
    }

    /// Every known store, with its answer to this question.
    pub fn sources<'r>(&self, view: &ClusterView<'r>, journal: &'r Journal) -> Vec<Source<'r>> {
        let source = |store| Source {
            store,
            reading: self.reading(view, journal, store),
        };
        view.state.stores.known.iter().map(source).collect()
    }

    /// Runs the resolver on the survey results, or returns the stores whose results must be awaited first.
    pub fn resolve(&self, view: &ClusterView<'_>, journal: &Journal, survivor: Option<Survivor>) -> Answer {
        let sources = self.sources(view, journal);
        // Without a survivor, the highest revision ever seen shows the resolver whether the stores lack writes.
        let observed = Survivor::Observed {
            revision: journal.revision_high_water,
        };
        let resolved = resolver::resolve(&self.subject, &sources, survivor.or(Some(observed)), &self.request);

        // A store that has failed for an earlier question is being asked again, and may be the only one with the data.
        let is_asked_again = |store: &KnownStore| resolved.is_err() && self.is_asked_again(view, journal, store);
        let is_pending = |source: &&Source<'_>| {
            matches!(source.reading, Reading::Pending)
                || is_asked_again(source.store)
                || self.may_have_recovered(view, journal, source.store)
        };
        let mut pending: Vec<String> = sources
            .iter()
            .filter(is_pending)
            .map(|source| source.store.name.clone())
            .collect();
        // For the latest state of a known cluster, only a store that may hold a better choice is worth waiting for.
        if let (Ok(resolution), Subject::Known(_), &Request::LATEST) = (&resolved, &self.subject, &self.request) {
            pending.retain(|name| resolution.unread.iter().any(|unread| unread.store == *name));
        }

        match resolved {
            _ if !pending.is_empty() => Answer::Waiting(pending),
            Ok(resolution) => Answer::Resolved(resolution),
            Err(refusal) => Answer::Refused(refusal),
        }
    }

    fn is_asked_again(&self, view: &ClusterView<'_>, journal: &Journal, store: &KnownStore) -> bool {
        let is_stale = self
            .finding(view, journal, store)
            .is_some_and(|(_, is_current)| !is_current);
        is_stale && self.obstacle(view, journal, store, Duration::ZERO, PATIENCE).is_none()
    }
}

pub(crate) fn progress<'v>(view: &ClusterView<'v>, survey: &Survey) -> Option<&'v Progress> {
    let id = survey.id();
    let found = view.state.stores.progress.iter().find(|(job, _)| *job == id);
    found.map(|(_, progress)| progress)
}

/// What an approval accepts besides the data itself. It is empty if there is nothing to accept, and has no detail that
/// changes while the cluster waits.
pub(crate) fn concerns(resolution: &Resolution) -> String {
    let caveats = resolution.caveats.iter().map(|caveat| match caveat {
        Caveat::Unreachable { revision, .. } | Caveat::ParentMissing { revision, .. } => {
            format!("\nwithout {revision}")
        }
        other => format!("\n{other}"),
    });
    let unread = resolution
        .unread
        .iter()
        .map(|unread| format!("\nwithout {}", unread.store));
    caveats.chain(unread).collect()
}

/// The sentences that a plan adds about the stores.
pub(crate) fn remarks(resolution: &Resolution) -> String {
    let caveats = resolution.caveats.iter().map(ToString::to_string);
    let remarks = caveats.chain(resolution.unread.iter().map(ToString::to_string));
    remarks.map(|remark| format!("; {remark}")).collect()
}

/// Describes a plan, as in `restore backup daily-202603010300 (12 keys) from the store of daily`.
pub(crate) fn describe(view: &ClusterView<'_>, plan: &RestorePlan) -> String {
    let route = &plan.route;
    let mut text = format!("restore backup {}", route.snapshot.backup);
    if route.snapshot.fingerprint.is_some() {
        text += &format!(" ({} keys)", route.snapshot.keys);
    }
    text += &format!(" from {}", view.state.stores.name_of(&plan.store));
    if route.timeline.is_some() {
        text += &format!(", and replay the archive up to revision {}", route.revision);
    }
    text.extend(route.notes.iter().map(|note| format!("; {note}")));
    text
}
