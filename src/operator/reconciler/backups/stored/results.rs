//! Records what a job has reported for its batch.
//!
//! Invariants:
//! 1. A result applies only to an object that still describes the stored backup of its item.
//! 2. The first backup is handled last. Its deletion would delete the job, and its status marks a check as done.
//! 3. A backup that is merely found again is not written, so a check costs few writes however many backups there are.

use super::decision::{Group, item, needs_no_read};
use crate::api::EtcdBackup;
use crate::api::etcd_backup::{ALL_CHECKED_AT, EtcdBackupStatus, NEXT_CHECK_AT};
use crate::api::schedule::rfc3339;
use crate::api::summary::{BackupView, Summary};
use crate::backup::jobs::batch::{Action, Item};
use crate::backup::jobs::run::Outcome;
use crate::operator::reconciler::backups::lifecycle::{self, CHECK_INTERVAL, RECHECK_INTERVAL, request_suffix};
use crate::operator::reconciler::backups::{Attempt, BackupRuntime, Purpose, publish};
use crate::operator::reconciler::runtime::{Error, Event};
use std::collections::BTreeMap;
use std::time::Duration;

/// One job causes at most this many events. The status of each backup has its own result.
const EVENTS_MAX: usize = 10;
/// If a check finds a backup damaged or repaired, the next check follows after this long. A restore would now take
/// another backup, which may have changed too.
const FOLLOW_UP: Duration = Duration::from_secs(60);

/// The backups of a group by their keys. A user can give several the same one.
struct Members<'a>(BTreeMap<String, Vec<&'a Summary>>);

impl<'a> Members<'a> {
    fn of(group: &Group<'a>) -> Members<'a> {
        let mut by_key: BTreeMap<String, Vec<&Summary>> = BTreeMap::new();
        for member in &group.members {
            by_key.entry(member.key()).or_default().push(member);
        }
        Members(by_key)
    }

    fn with(&self, wanted: &Item) -> Vec<&'a Summary> {
        let matches = |member: &&Summary| {
            let own = item(member, wanted.action);
            (&own.fingerprint, &own.key_id) == (&wanted.fingerprint, &wanted.key_id)
        };
        self.0
            .get(&wanted.key)
            .into_iter()
            .flatten()
            .copied()
            .filter(matches)
            .collect()
    }
}

async fn read(runtime: &impl BackupRuntime, member: &Summary) -> Result<Option<EtcdBackup>, Error> {
    let is_same = |object: &EtcdBackup| {
        object.stored_key() == Some(member.key()) && object.fingerprint() == Some(member.fingerprint())
    };
    Ok(runtime.read(member).await?.filter(is_same))
}

/// Deletes the object of a backup that awaits its removal.
async fn release(runtime: &impl BackupRuntime, member: &Summary) -> Result<(), Error> {
    // An expired backup with a finalizer is deleted in the first round, and loses the finalizer in the second.
    for _ in 0..2 {
        let Some(object) = read(runtime, member).await?.filter(EtcdBackup::awaits_removal) else {
            break;
        };
        runtime.release(&object).await?;
        if object.metadata.deletion_timestamp.is_some() || object.metadata.finalizers.is_none() {
            break;
        }
    }
    Ok(())
}

/// Releases the backups of a removal, and leaves their stored objects.
pub(super) async fn abandon(runtime: &impl BackupRuntime, group: &Group<'_>, attempt: &Attempt) -> Result<(), Error> {
    let members = Members::of(group);
    for item in &attempt.batch.items {
        tracing::warn!(
            key = item.key,
            "the namespace is being deleted, so the stored backup is not deleted"
        );
        for member in members.with(item) {
            release(runtime, member).await?;
        }
    }
    Ok(())
}

/// `whole` is the outcome of the job, or what has kept it from starting.
pub(super) async fn record(
    runtime: &impl BackupRuntime,
    group: &Group<'_>,
    attempt: &Attempt,
    whole: &Outcome,
) -> Result<(), Error> {
    // A failed removal has failed for every backup. So has a check that finds no encryption key at all.
    let concerns_all = whole.error().is_some() && (attempt.purpose == Purpose::Remove || whole.defect.is_some());
    let shared = std::iter::repeat_n(whole.clone(), if concerns_all { usize::MAX } else { 0 });
    let (items, mut outcomes) = (&attempt.batch.items, attempt.batch.results(whole).chain(shared));
    let (Some(first), first_outcome) = (items.first(), outcomes.next()) else {
        return Ok(());
    };

    let mut recorder = Recorder {
        runtime,
        attempt,
        members: Members::of(group),
        events: 0,
        has_changed: false,
    };
    let mut unreported = items[1..].iter();
    for (outcome, item) in outcomes.zip(unreported.by_ref()) {
        recorder.record(item, &outcome, None).await?;
    }

    // A failure of the whole job shows in the status of its first backup, unless that has a defect to report.
    let own = first_outcome
        .clone()
        .filter(|own| own.defect.is_some() || whole.error().is_none());
    let outcome = own.unwrap_or_else(|| match whole.error() {
        Some(_) => whole.clone(),
        None => Outcome::failure("its job has reported no result", true),
    });
    // A failure that needs a person would only cause the same downloads again.
    let is_outage = whole.retryable || first_outcome.is_none_or(|own| !is_conclusive(&own));
    let has_searched_all = unreported.all(|item| item.action != Action::Find);
    let pause = if (is_outage || !has_searched_all) && !concerns_all {
        RECHECK_INTERVAL
    } else {
        CHECK_INTERVAL
    };
    recorder.record(first, &outcome, Some(pause)).await
}

fn is_conclusive(outcome: &Outcome) -> bool {
    outcome.error().is_none() || outcome.defect.is_some()
}

/// Whether the result of a check is to be recorded for a backup that now has this defect.
fn is_news(item: &Item, outcome: &Outcome, defect: Option<&str>) -> bool {
    match item.action {
        Action::Find => needs_no_read(defect) && is_conclusive(outcome) && outcome.defect.as_deref() != defect,
        // A defect that was found since the job started may be newer than its result.
        Action::Read | Action::Remove => outcome.error().is_some() || item.is_unusable || defect.is_none(),
    }
}

struct Recorder<'a, R> {
    runtime: &'a R,
    attempt: &'a Attempt,
    members: Members<'a>,
    events: usize,
    /// See [`FOLLOW_UP`].
    has_changed: bool,
}

impl<R: BackupRuntime> Recorder<'_, R> {
    /// `pause` is the time until the next check, for the first item.
    async fn record(&mut self, item: &Item, outcome: &Outcome, pause: Option<Duration>) -> Result<(), Error> {
        self.has_changed |=
            item.action == Action::Read && is_conclusive(outcome) && outcome.defect.is_some() != item.is_unusable;
        for member in self.members.with(item) {
            if item.action == Action::Remove && outcome.error().is_none() {
                release(self.runtime, member).await?;
                continue;
            }
            if item.action == Action::Find && !is_news(item, outcome, member.rare().defect.as_deref()) {
                continue;
            }
            // A backup that awaits its removal counts only those attempts, and one that does not counts only checks.
            let is_concerned = |object: &EtcdBackup| object.awaits_removal() == (item.action == Action::Remove);
            let Some(object) = read(self.runtime, member).await?.filter(is_concerned) else {
                continue;
            };

            let (status, event) = self.status(&object, item, outcome, pause);
            self.events += usize::from(event.is_some());
            let event = event.filter(|_| self.events <= EVENTS_MAX || pause.is_some());
            publish(self.runtime, &object, status, event).await?;
        }
        Ok(())
    }

    fn status(
        &self,
        object: &EtcdBackup,
        item: &Item,
        outcome: &Outcome,
        pause: Option<Duration>,
    ) -> (EtcdBackupStatus, Option<Event>) {
        let (before, now) = (object.status.clone().unwrap_or_default(), self.runtime.now());
        if item.action == Action::Remove {
            let attempt = Attempt::new(Purpose::Remove, before.failures + 1, String::new());
            return lifecycle::record(object, &attempt, outcome, now);
        }

        // The token of the last request stays, or that request would count as new.
        let inputs = format!("{}{}", self.attempt.input_hash, request_suffix(object.checked_for().1));
        let (mut status, event) = if is_news(item, outcome, object.defect()) {
            lifecycle::record(object, &Attempt::new(Purpose::Check, 1, inputs), outcome, now)
        } else {
            (before, None)
        };
        if let Some((pause, artifact)) = pause.zip(status.artifact.as_mut()) {
            let next = now.plus(if self.has_changed { FOLLOW_UP } else { pause });
            artifact.store.insert(ALL_CHECKED_AT.to_owned(), rfc3339(now));
            artifact.store.insert(NEXT_CHECK_AT.to_owned(), rfc3339(next));
        }
        (status, event)
    }
}
