//! Checks and removes the stored backups of one directory, many with one job.
//!
//! A group is the backups that have the same policy, or none, and are opened with the same settings. [`decision`]
//! decides on its jobs, and [`results`] records what they report. A job belongs to the first backup of its batch, whose
//! status also shows why the job does not run, and when the group was last checked.
//!
//! Invariants:
//! 1. A group has one check and one removal at a time. A stale cache may add another, which repeats the same work.
//! 2. A backup enters a removal only after its object was read again, and still awaits that. A removal that has not
//!    started is withdrawn once that changes.
//! 3. Retention starts no removal while the backup's policy is suspended.
//! 4. A job is deleted only after its results are recorded.

mod decision;
mod results;

use super::{
    Admission, Attempt, BackupRuntime, Job, JobState, Obstacle, Purpose, REQUEUE_REJECTED, REQUEUE_WAITING, RESYNC,
    obstacle, publish, report_blocked,
};
use crate::api::status::ConditionReason;
use crate::api::summary::{BackupView, Entry, Series, Summarizer, Summary};
use crate::api::{EtcdBackup, convert};
use crate::backup::jobs::batch::{Action, Batch};
use crate::operator::reconciler::runtime::Error;
use crate::planner::resources::short_hash;
use decision::Group;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A group with more backups is split, so that the list of their keys fits into a pod.
const GROUP_MAX: usize = 20_000;

/// Follows the jobs of a directory, and starts those that are due. `entries` are its `EtcdBackup`s. Returns when to call
/// it again at the latest.
pub async fn reconcile(
    runtime: &impl BackupRuntime,
    directory: &str,
    entries: &[Arc<Entry>],
) -> Result<Duration, Error> {
    let (jobs, mut results) = (runtime.batch_jobs(directory).await?, Vec::new());
    for group in groups(runtime, entries) {
        for purpose in [Purpose::Remove, Purpose::CheckAll] {
            let is_own = |(first, job): &&(EtcdBackup, Job)| {
                job.attempt.purpose == purpose && group.members.iter().any(|one| *one.name == *first.backup_name())
            };
            results.push(match jobs.iter().find(is_own) {
                Some((first, job)) => follow(runtime, &group, first, job).await,
                None if purpose == Purpose::Remove => remove(runtime, &group).await,
                None => check(runtime, &group).await,
            });
        }
    }
    // One failure has not kept the other groups from their work.
    results.into_iter().try_fold(RESYNC, |pause, next| Ok(pause.min(next?)))
}

fn groups<'a>(runtime: &impl BackupRuntime, entries: &'a [Arc<Entry>]) -> Vec<Group<'a>> {
    let mut by_series: BTreeMap<*const Series, Vec<&Summary>> = BTreeMap::new();
    for summary in entries.iter().filter_map(|entry| entry.summary()) {
        by_series.entry(Arc::as_ptr(&summary.series)).or_default().push(summary);
    }

    let mut groups: BTreeMap<String, Group<'a>> = BTreeMap::new();
    for members in by_series.into_values() {
        // The policy's current credentials and pod settings apply. Those in an immutable spec may be gone by now.
        let own = members[0].settings();
        let policy = runtime.policy(&own);
        let settings = convert::effective_backup(&own, policy.as_deref());
        let spec = &settings.spec;
        let access = (
            &spec.destination,
            &spec.pod_template,
            &spec.resources,
            &spec.image_pull_secrets,
        );
        let id = serde_json::to_string(&(own.policy_name(), access)).unwrap_or_default();
        let group = groups.entry(id).or_insert_with(|| Group {
            is_suspended: policy.is_some_and(|policy| policy.spec.suspend == Some(true)),
            members: Vec::new(),
        });
        group.members.extend(members);
    }
    groups.into_values().flat_map(split).collect()
}

/// Sorts a group by name. The hash of its name keeps a backup in the same part while others come and go.
fn split(mut group: Group<'_>) -> Vec<Group<'_>> {
    group.members.sort_by_key(|member| &member.name);
    let count = group.members.len().div_ceil(GROUP_MAX);
    if count == 1 {
        return vec![group];
    }
    let mut parts = Vec::from_iter((0..count).map(|_| Group {
        members: Vec::new(),
        ..group
    }));
    for member in group.members {
        let hash = usize::from_str_radix(&short_hash(&member.name)[..4], 16).unwrap_or(0);
        parts[hash % count].members.push(member);
    }
    parts
}

/// The object of a backup, unless it has changed since the cache got it. The event of that change causes another call.
async fn unchanged(runtime: &impl BackupRuntime, member: &Summary) -> Result<Option<EtcdBackup>, Error> {
    let object = runtime.read(member).await?;
    Ok(object.filter(|object| Summarizer::default().summary(object).as_ref() == Some(member)))
}

async fn remove(runtime: &impl BackupRuntime, group: &Group<'_>) -> Result<Duration, Error> {
    let due = group.removal(runtime.now());
    for (member, notice) in group.changed_notices(due.is_err()) {
        if let Some(object) = unchanged(runtime, member).await? {
            let mut status = object.status.clone().unwrap_or_default();
            // No pod is waited for any more.
            (status.conditions).retain(|known| known.reason != ConditionReason::PodBlocked);
            status.message = notice.map(str::to_owned);
            publish(runtime, &object, status, None).await?;
        }
    }

    let due = match due {
        Ok(due) => due,
        Err(pause) => return Ok(pause),
    };
    if !runtime.admit_batch(due[0], Purpose::Remove) {
        return Ok(REQUEUE_WAITING);
    }
    let (mut first, mut batch) = (None, Batch::default());
    for member in due {
        if let Some(object) = unchanged(runtime, member).await? {
            first.get_or_insert(object);
            batch.items.push(decision::item(member, Action::Remove));
        }
    }
    let attempt = Attempt {
        batch: Arc::new(batch),
        ..Attempt::new(Purpose::Remove, 1, String::new())
    };
    start(runtime, group, first, &attempt).await
}

async fn check(runtime: &impl BackupRuntime, group: &Group<'_>) -> Result<Duration, Error> {
    let Some(newest) = group.newest() else {
        return Ok(RESYNC);
    };
    let (key_version, now) = (runtime.key_version(&newest.settings()).await?, runtime.now());
    let pause = group.next_check(&key_version, now).since(now);
    if !pause.is_zero() {
        return Ok(pause);
    }
    if !runtime.admit_batch(newest, Purpose::CheckAll) {
        return Ok(REQUEUE_WAITING);
    }
    let attempt = Attempt {
        batch: Arc::new(group.check(now)),
        ..Attempt::new(Purpose::CheckAll, 1, key_version)
    };
    start(runtime, group, unchanged(runtime, newest).await?, &attempt).await
}

/// Starts a job for the first backup of its batch, or reports why it cannot start.
async fn start(
    runtime: &impl BackupRuntime,
    group: &Group<'_>,
    first: Option<EtcdBackup>,
    attempt: &Attempt,
) -> Result<Duration, Error> {
    let Some(first) = first else {
        return Ok(REQUEUE_WAITING);
    };
    let purpose = attempt.purpose;
    let current = convert::effective_backup(&first, runtime.policy(&first).as_deref());
    match obstacle(runtime, &current, purpose).await? {
        None => {
            if let Admission::Rejected(why) = runtime.start_job(&purpose.view(&current), attempt).await? {
                report_blocked(runtime, &first, purpose, &why).await?;
                return Ok(REQUEUE_REJECTED);
            }
        }
        // No job will ever start, and keeping the finalizers would block the deletion of the namespace.
        Some(Obstacle::Terminating) if purpose == Purpose::Remove => results::abandon(runtime, group, attempt).await?,
        Some(obstacle) => results::record(runtime, group, attempt, &obstacle.outcome()).await?,
    }
    Ok(REQUEUE_WAITING)
}

async fn follow(
    runtime: &impl BackupRuntime,
    group: &Group<'_>,
    first: &EtcdBackup,
    job: &Job,
) -> Result<Duration, Error> {
    let is_withdrawn = || group.keeps_any(&job.attempt.batch);
    let is_over = match &job.state {
        _ if job.terminating => true,
        JobState::Ended(outcome) => {
            results::record(runtime, group, &job.attempt, outcome).await?;
            true
        }
        JobState::Outdated | JobState::Stranded => true,
        // A user may have suspended the policy or removed a finalizer to keep a backup. A running removal is not
        // interrupted, because that would leave half a backup.
        JobState::Starting | JobState::Blocked(_) if is_withdrawn() => true,
        JobState::Blocked(why) if first.pod_problem() != Some(why) => {
            report_blocked(runtime, first, job.attempt.purpose, why).await?;
            false
        }
        JobState::Starting | JobState::Blocked(_) | JobState::Running | JobState::Verifying => false,
    };
    if is_over {
        runtime.delete_job(first, job).await?;
    }
    // The end of a pod is an event, but its deadline and the failure of its node are not.
    Ok(REQUEUE_WAITING)
}
