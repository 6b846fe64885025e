//! Decides when the stores of a cluster are read, and records the results of these surveys.

use crate::backups::resolver::KnownStore;
use crate::facts::inquiry::{Inquiry, progress};
use crate::prelude::*;
use crate::vocabulary::survey::{Finding, Intervals, Outcome, Progress, Purpose, Survey, SurveyJob};
use crate::{ClusterView, Journal, backoff};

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
