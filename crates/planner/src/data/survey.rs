//! Decides when the stores of a cluster are read, and passes the results to the [resolver](super::resolver).
//!
//! A *survey* is a job that asks one store one question. Its result is kept in the journal, so a restarted operator and
//! a preview plan from the same facts.
//!
//! A survey's *input hash* covers its question, and the events that make earlier results stale.
//!
//! Invariants:
//! - Data is never chosen from a result that answers another question, or from before the event that raised the
//!   question.
//! - When one store becomes readable, the others that have failed are asked again before data is chosen.
//! - A survey that fails, cannot start or takes too long leaves its store unread. It never makes the store look empty.
//! - An outage does not erase what a store has shown to a restore that waits for approval.

use crate::backups::continuous::Target;
use crate::backups::resolver::{
    self, BackupRef, Defect, Inventory, KnownStore, Question, Reading, Refusal, Request, Resolution, Source, Subject,
    Survivor,
};
use crate::facts::view::ClusterView;
use crate::prelude::*;
use crate::vocabulary::resources::short_hash;
use crate::{Journal, Next, Reason, Timestamp, backoff};
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// A restore waits this long for a survey, and then counts its store as unread. A result that arrives later is still
/// used.
const PATIENCE: Duration = Duration::from_secs(120);
/// An object that could not be restored, and that no check covers, is tried again after this long: it may have been
/// repaired.
pub(crate) const REJECTION_TIME: Duration = Duration::from_secs(3600);
/// The newest backups whose keys a survey gets, in case it may not list the store.
const KNOWN_KEYS_MAX: usize = 8;

/// What is known of the stores of a cluster, besides the results in the journal.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stores {
    pub known: Vec<KnownStore>,
    /// The names that stand for a policy. Its object may be gone while its backups exist.
    pub policies: Vec<String>,
    /// The names of the single backups, whether they have completed or not.
    pub singles: Vec<String>,
    /// By [`SurveyJob::id`].
    pub progress: Vec<(String, Progress)>,
    pub intervals: Intervals,
}

/// How often a runtime can afford to read a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Intervals {
    /// The first pause after a failure, or while a restore waits. It doubles up to three times.
    pub retry: Duration,
    /// The pause while all is well.
    pub routine: Duration,
}

impl Default for Intervals {
    /// For surveys that run in pods.
    fn default() -> Intervals {
        Intervals {
            retry: Duration::from_secs(15),
            routine: Duration::from_secs(900),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Progress {
    /// The job cannot start for now, for this reason.
    Blocked(String),
    Ended(Outcome),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Outcome {
    Read(Inventory),
    Failed(String),
}

impl Outcome {
    fn is_complete(&self) -> bool {
        matches!(self, Outcome::Read(inventory) if inventory.incomplete.is_none())
    }

    pub fn reading(&self) -> Reading<'_> {
        match self {
            Outcome::Read(inventory) => Reading::Read(inventory),
            Outcome::Failed(cause) => Reading::Failed(cause),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// The conditions about backups. This survey also records the restores of the cluster in the store.
    Status,
    /// A bootstrap or a recovery.
    Recovery,
    /// The request in the annotation `quorate.dev/restore`.
    Rollback,
}

/// A survey that must be running. The runtime stops all others.
#[derive(Clone, Debug, PartialEq)]
pub struct SurveyJob {
    /// Differs from that of every earlier survey.
    pub id: String,
    /// See [`KnownStore::id`].
    pub store: String,
    pub purpose: Purpose,
    pub question: Question,
}

/// The surveys of one store for one purpose, as the journal keeps them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Survey {
    pub store: String,
    pub purpose: Purpose,
    /// Hash of the current question, and of the events that make earlier answers to it stale.
    #[serde(rename = "basis")]
    pub input_hash: String,
    /// The [`KnownStore::version`] for which the last survey started.
    #[serde(default)]
    pub version: String,
    /// When the last survey started.
    pub started: Timestamp,
    pub is_running: bool,
    /// How many surveys have started with this input hash since the last one that needed no retry.
    pub count: u32,
    pub last: Option<Finding>,
    /// The job of the running survey cannot start.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_blocked: bool,
    /// When the store was last read after a failure, or its job was no longer blocked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    #[serde(rename = "basis")]
    pub input_hash: String,
    #[serde(default)]
    pub version: String,
    pub at: Timestamp,
    pub outcome: Outcome,
}

impl Survey {
    fn failed_at(&self) -> Option<Timestamp> {
        let last = self.last.as_ref()?;
        matches!(last.outcome, Outcome::Failed(_)).then_some(last.at)
    }

    fn id(&self) -> String {
        short_hash(&format!(
            "{} {:?} {} {}",
            self.store, self.purpose, self.input_hash, self.started.0
        ))
    }
}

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
    Next::Wait {
        reason: Reason::ReadingStores { stores },
        requeue_after: Duration::from_millis(300),
    }
}

impl Stores {
    /// What the name of an `EtcdBackup` requests. A policy stands for the state of its cluster, in any of its stores.
    pub fn request(&self, name: &str, target: Option<Target>) -> Request {
        if self.policies.iter().any(|policy| policy == name) {
            return Request::State(target.unwrap_or(Target::Latest));
        }
        let mut stored = self.known.iter().flat_map(|store| &store.backups);
        let backup = match stored.find(|backup| backup.snapshot.backup == name) {
            Some(backup) => BackupRef::Stored(backup.snapshot.clone()),
            None => BackupRef::Name(name.to_owned()),
        };
        Request::Backup { backup, replay: target }
    }

    pub(crate) fn has_object(&self, name: &str) -> bool {
        self.policies.iter().chain(&self.singles).any(|known| known == name)
    }

    pub(crate) fn name_of(&self, id: &str) -> &str {
        let store = self.known.iter().find(|store| store.id == id);
        store.map_or("a store that is no longer known", |store| &store.name)
    }
}

impl KnownStore {
    /// The question that reads this store for a request.
    pub fn question(&self, subject: &Subject, request: &Request) -> Question {
        let newest = self.backups.iter().rev().take(KNOWN_KEYS_MAX);
        Question {
            cluster: self.cluster.clone(),
            scope: self.scope,
            subject: subject.clone(),
            request: request.clone(),
            defects: self.defects().collect(),
            known_keys: newest.map(|backup| backup.snapshot.key.clone()).collect(),
            records_links: false,
            lists_parts: false,
        }
    }
}

impl Inquiry {
    /// Builds the question that a survey asks this store.
    fn question(&self, view: &ClusterView<'_>, store: &KnownStore) -> Question {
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

        // Surveys for the status also write missing parent links, unless the store is only a single object.
        question.records_links = self.purpose == Purpose::Status && store.key.is_none();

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

    fn input_hash(&self, view: &ClusterView<'_>, store: &KnownStore) -> String {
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

    fn survey<'j>(&self, journal: &'j Journal, store: &KnownStore) -> Option<&'j Survey> {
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
    fn may_have_recovered(&self, view: &ClusterView<'_>, journal: &Journal, store: &KnownStore) -> bool {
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

    /// Runs the resolver on the survey results, or returns the stores whose results must be awaited first.
    pub fn resolve(&self, view: &ClusterView<'_>, journal: &Journal, survivor: Option<Survivor>) -> Answer {
        let source = |store| Source {
            store,
            reading: self.reading(view, journal, store),
        };
        let sources: Vec<Source<'_>> = view.state.stores.known.iter().map(source).collect();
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

fn progress<'v>(view: &ClusterView<'v>, survey: &Survey) -> Option<&'v Progress> {
    let id = survey.id();
    let found = view.state.stores.progress.iter().find(|(job, _)| *job == id);
    found.map(|(_, progress)| progress)
}

/// Moves the results of the surveys that have ended into the journal.
pub(crate) fn collect(view: &ClusterView<'_>, journal: &mut Journal) {
    for survey in journal.surveys.iter_mut().filter(|survey| survey.is_running) {
        let progress = progress(view, survey);
        // Record when a store becomes accessible again. Other stores may have failed for the same reason, and are then
        // retried.
        let is_blocked = matches!(progress, Some(Progress::Blocked(_)));
        let was_blocked = core::mem::replace(&mut survey.is_blocked, is_blocked);
        if was_blocked && !is_blocked {
            survey.recovered = Some(view.now);
        }

        if let Some(Progress::Ended(outcome)) = progress {
            survey.is_running = false;
            if survey.failed_at().is_some() && matches!(outcome, Outcome::Read(_)) {
                survey.recovered = Some(view.now);
            }

            // Keep a complete result if a repeated survey fails. It may have shown newer writes, for which the plan
            // needs approval. An unreadable store only delays a plan, which would then start by itself. But once a step
            // such as the restore has failed, the store's failure must count, so that another store can be chosen.
            let may_await_approval = survey.purpose != Purpose::Status && journal.failures.is_empty();
            if may_await_approval
                && !outcome.is_complete()
                && let Some(last) = &mut survey.last
                && last.input_hash == survey.input_hash
                && last.outcome.is_complete()
            {
                last.at = view.now;
                continue;
            }

            survey.last = Some(Finding {
                input_hash: survey.input_hash.clone(),
                version: survey.version.clone(),
                at: view.now,
                outcome: outcome.clone(),
            });
        }
    }
}

/// How the surveys of a store continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Schedule {
    /// The last result is kept, and nothing is started.
    Keep,
    /// A survey starts when the question changes, and after the routine interval.
    Routine,
    /// A survey starts when the question changes, and soon after the last one.
    Retry,
}

/// Starts the surveys that are due, forgets those that are not in `needed`, and returns the running ones.
pub(crate) fn advance(
    view: &ClusterView<'_>,
    journal: &mut Journal,
    needed: &[(&Inquiry, &KnownStore, Schedule)],
) -> Vec<SurveyJob> {
    let Intervals { retry, routine } = view.state.stores.intervals;
    let (mut surveys, mut jobs) = (Vec::new(), Vec::new());
    for (inquiry, store, schedule) in needed {
        let known = inquiry.survey(journal, store).cloned();
        // `Keep` stops the survey, and preserves its last result.
        if *schedule == Schedule::Keep {
            surveys.extend(known.map(|known| Survey {
                is_running: false,
                is_blocked: false,
                ..known
            }));
            continue;
        }

        let input_hash = inquiry.input_hash(view, store);
        let recovered = known.as_ref().and_then(|known| known.recovered);
        let start = |count, last| Survey {
            store: store.id.clone(),
            purpose: inquiry.purpose,
            input_hash: input_hash.clone(),
            version: store.version.clone(),
            started: view.now,
            is_running: true,
            is_blocked: false,
            count,
            last,
            recovered,
        };

        let survey = match known {
            None => start(1, None),
            Some(known) if known.is_running && known.input_hash == input_hash => known,
            Some(known) => {
                let answered = known
                    .last
                    .as_ref()
                    .filter(|last| last.input_hash == input_hash)
                    .map(|last| last.at);
                // `count` numbers the consecutive attempts. The pause between them doubles up to three times.
                let (pause, count) = match schedule {
                    Schedule::Retry => (
                        backoff::doubled(retry, known.count.saturating_sub(1).min(3)),
                        known.count.saturating_add(1),
                    ),
                    Schedule::Routine | Schedule::Keep => (routine, 1),
                };
                match answered {
                    None => start(1, known.last),
                    // Another store has become readable since this one failed, and the cause may have been the same.
                    Some(_) if inquiry.may_have_recovered(view, journal, store) => start(count, known.last),
                    // A result from the future means that the clock was set back, so its age is unknown.
                    Some(at) if view.now < at || view.now.since(at) >= pause => start(count, known.last),
                    Some(_) => Survey {
                        is_running: false,
                        ..known
                    },
                }
            }
        };

        if survey.is_running {
            jobs.push(SurveyJob {
                id: survey.id(),
                store: store.id.clone(),
                purpose: inquiry.purpose,
                question: inquiry.question(view, store),
            });
        }
        surveys.push(survey);
    }

    journal.surveys = surveys;
    jobs
}
