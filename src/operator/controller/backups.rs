//! The worker of an `EtcdBackup`: it decides when the object is reconciled. [`queue`] spreads out and limits scheduled
//! backups.
//!
//! A policy is an `EtcdBackup` with a schedule. A check is a job that tests on request whether a stored backup can
//! still be restored. A finished backup has no worker, unless it has such a request or a pod.
//!
//! Invariant: between reconciliations, only a pod that is starting or running holds a slot in the queue or a permit for
//! checks.

mod queue;

use super::Context;
use super::workers::{Queued, Requeue, WakeReason, Work};
use crate::api::etcd_backup::BackupPhase;
use crate::api::schedule::Schedule;
use crate::api::summary::{BackupView, Entry};
use crate::api::{EtcdBackup, convert, decode};
use crate::operator::reconciler::backups::lifecycle::{self, Next};
use crate::operator::reconciler::backups::{self, BackupRuntime, Obstacle, Purpose, REQUEUE_WAITING, RESYNC};
use crate::operator::reconciler::runtime::Error;
use crate::operator::runtime::kubernetes;
use crate::operator::runtime::kubernetes::api_client::cache::Key;
use crate::operator::runtime::kubernetes::backups::{Activity, KEY_INTERVAL, KubernetesBackups, batches, cluster_of};
use crate::system::backoff::Backoff;
use crate::system::clock;
use queue::{Queue, Slot};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

/// A backup that has been queued for this long reports it in its status.
const QUEUED_REPORT_DELAY: Duration = Duration::from_secs(10);
/// A rejection may differ each time, and each new status wakes the worker. This pause prevents a hot loop.
pub(super) const REJECTED_PAUSE: Duration = Duration::from_secs(5);
/// Conflicts are common and end with a retry, so only this many failures in a row are reported in the object.
pub(super) const REPORTED_FAILURES: u32 = 3;
/// The first pause after a failure, and the longest.
pub(super) const RETRY_BACKOFF: Backoff = Backoff {
    min: Duration::from_secs(1),
    max: Duration::from_secs(60),
};

/// What the workers of all backups share.
#[derive(Debug)]
pub struct Shared {
    queue: Queue,
    /// Limits the pods of requested checks: one command can request them for all backups.
    checks: Semaphore,
    memory: kubernetes::backups::Memory,
}

impl Shared {
    pub fn new(max_concurrent_backups: usize) -> Shared {
        Shared {
            queue: Queue::new(max_concurrent_backups),
            checks: Semaphore::new(4),
            memory: kubernetes::backups::Memory::default(),
        }
    }
}

/// The objects that may need a worker.
pub fn candidates(context: &Context) -> impl Iterator<Item = Key> {
    let is_candidate = |entry: &Entry| entry.summary().is_none_or(|stored| stored.rare().has_request);
    let entries = context.backups.filter(None, is_candidate).into_iter();
    let keys = entries.map(|entry| Key::new(entry.namespace(), entry.backup_name()));
    keys.chain(context.runtime.watched.pods.owners())
}

/// The worker of a backup or policy, if it needs one.
pub fn work(context: Arc<Context>, key: Key, requeue: Requeue) -> Option<Work> {
    let entry = context
        .backups
        .get(&key)
        .filter(|entry| has_work(&context, &key, entry))?;
    let is_running = matches!(entry.phase(), BackupPhase::Running | BackupPhase::Verifying);
    let slot = is_running.then(|| context.backup_workers.queue.occupy());
    Some(Box::pin(run_worker(context, key, requeue, slot)))
}

fn has_work(context: &Context, key: &Key, entry: &Entry) -> bool {
    let now = context.runtime.environment.timestamp();
    let is_unfinished = match entry {
        Entry::Stored(summary) => summary.rare().has_request,
        // The worker of a stored backup that cannot be decoded reports that.
        Entry::Whole(object) if object.artifact().is_some() && !decode::errors(object.as_ref()).is_empty() => true,
        Entry::Whole(object) => lifecycle::decide(object, None, "", now) != Next::Done,
    };
    let pods = context.runtime.watched.pods.of_owner(key);
    is_unfinished || pods.iter().any(|pod| batches::directory_of(pod).is_none())
}

/// Reconciles one object in a loop, until it is gone, nothing is left to do, or the operator shuts down. `slot` is set
/// if the backup is already running.
async fn run_worker(context: Arc<Context>, key: Key, mut requeue: Requeue, mut slot: Option<Slot>) {
    let count_attempt = |result: &str| context.metrics.backup(result);
    let (mut failures, mut permit) = (0u32, None);
    loop {
        let pass = Box::new(Pass::new(&context, &key, &count_attempt));
        // Only scheduled backups queue. Others are exempt, because a user, a deletion or a restore is waiting for them.
        let must_wait = || slot.is_none() && context.backups.get(&key).is_some_and(|cached| pass.must_queue(&cached));
        // Boxed, so that waiting workers do not hold the memory of these futures.
        match requeue.queue(Box::pin(pass.enter_queue()), must_wait).await {
            Queued::Admitted(admitted) => slot = Some(admitted),
            Queued::Exempt => {}
            Queued::Shutdown => return,
        }

        let cached = match context.backups.get(&key).as_deref() {
            Some(Entry::Whole(object)) => Some(Arc::clone(object)),
            // After a failure, the next sweep starts another worker.
            Some(entry) if has_work(&context, &key, entry) => {
                let live = Box::pin(pass.runtime.read_object(&key.name)).await;
                live.ok().flatten().map(Arc::new)
            }
            Some(_) | None => None,
        };
        let Some(cached) = cached else { return };
        let result = Box::pin(pass.reconcile(&cached, &mut permit)).await;

        // `activity` is `None` if this pass has learned nothing about the pod. If an error is the reason, a job that
        // was active is assumed to continue while its pod exists.
        let activity = pass.runtime.activity();
        let is_active = |purpose, was_active: bool| {
            activity.map_or_else(
                || result.is_err() && was_active && pass.runtime.has_pod(purpose),
                |known| known == Activity::Active(purpose),
            )
        };
        // `slot` counts a backup that is being taken, and `permit` a check. Each is kept only while its job is active.
        let is_taking = is_active(Purpose::Take, slot.is_some());
        if permit.is_some() && !is_active(Purpose::Check, true) {
            permit = None;
        }
        // A backup that was exempt from the queue also counts against the limit while it runs.
        slot = is_taking.then(|| slot.unwrap_or_else(|| context.backup_workers.queue.occupy()));

        let pause = match result {
            Ok(Some(pause)) => {
                failures = 0;
                // Users' Secrets are not watched, so a changed encryption key is found only by polling.
                pause.min(match cached.spec.destination.encryption_secret_ref {
                    Some(_) => KEY_INTERVAL,
                    None => RESYNC,
                })
            }
            Ok(None) => return,
            Err(error) => {
                let pause = RETRY_BACKOFF.pause(failures);
                failures += 1;
                tracing::warn!(backup = %key, %error, "reconcile failed, retrying in {pause:?}");
                if failures >= REPORTED_FAILURES
                    && let Err(error) = Box::pin(backups::report_failure(&pass.runtime, &cached, &error)).await
                {
                    tracing::debug!(backup = %key, %error, "cannot report the failure");
                }
                pause
            }
        };

        // A rejected pod and repeated failures are reported in the status, and each new status wakes this worker.
        // Without a minimum pause, an error whose text varies could cause a hot loop.
        let min_pause = if activity == Some(Activity::Rejected) || failures >= REPORTED_FAILURES {
            REJECTED_PAUSE
        } else {
            Duration::ZERO
        };
        if requeue.wait(pause, min_pause).await == WakeReason::Shutdown {
            return;
        }
    }
}

/// Whether another release of the operator manages a cluster, and so its backups too.
pub(super) fn is_managed_elsewhere(context: &Context, cluster: &Key) -> bool {
    let elsewhere = &context.runtime.managed_elsewhere;
    elsewhere.contains(&cluster.namespace, &cluster.name) && context.clusters.get(cluster).is_some()
}

pub(super) fn runtime<'a>(
    context: &'a Context,
    key: &'a Key,
    count_attempt: &'a (dyn Fn(&str) + Sync),
) -> KubernetesBackups<'a> {
    let for_runtime = kubernetes::backups::Context {
        client: &context.clients.backups,
        settings: &context.runtime.settings,
        environment: context.runtime.environment.as_ref(),
        events: &context.runtime.events,
        watched: &context.runtime.watched,
        clusters: &context.clusters,
        backups: &context.backups,
        memory: &context.backup_workers.memory,
        count_attempt,
    };
    KubernetesBackups::new(for_runtime, key)
}

/// One pass of a worker's loop.
struct Pass<'a> {
    context: &'a Context,
    key: &'a Key,
    runtime: KubernetesBackups<'a>,
}

impl<'a> Pass<'a> {
    fn new(context: &'a Context, key: &'a Key, count_attempt: &'a (dyn Fn(&str) + Sync)) -> Pass<'a> {
        let runtime = runtime(context, key, count_attempt);
        Pass { context, key, runtime }
    }

    /// Whether the next action is to start the pod that takes a backup.
    fn is_due(&self, cached: &EtcdBackup) -> bool {
        let next = || lifecycle::decide(cached, None, "", self.runtime.now());
        cached.spec.schedule.is_none()
            && matches!(next(), Next::Start(attempt) if attempt.purpose == Purpose::Take)
            && !self.runtime.has_pod(Purpose::Take)
    }

    /// Whether a backup is ready to start, and was created for a tick of its policy. Others do not wait: a user, a
    /// deletion or a restore is waiting for them.
    fn must_queue(&self, entry: &Entry) -> bool {
        let Some(cached) = entry.whole() else { return false };
        let is_scheduled = || {
            let policy = self.runtime.policy(cached)?;
            let schedule = Schedule::parse(policy.spec.schedule.as_deref()?, policy.spec.time_zone.as_deref()).ok()?;
            let tick = convert::run(cached)?.scheduled;
            Some(schedule.last(tick) == Some(tick))
        };
        self.is_due(cached)
            && is_scheduled() == Some(true)
            && self.runtime.origin(cached).is_ok()
            && !self.is_managed_elsewhere(cached)
    }

    fn is_managed_elsewhere(&self, cached: &EtcdBackup) -> bool {
        cluster_of(cached).is_some_and(|cluster| is_managed_elsewhere(self.context, &cluster))
    }

    async fn enter_queue(&self) -> Slot {
        let queue = &self.context.backup_workers.queue;
        let report = async {
            clock::sleep(QUEUED_REPORT_DELAY).await;
            let limit =
                (queue.limit > 0).then(|| format!(": at most {} run at once (--max-concurrent-backups)", queue.limit));
            let why = format!("waiting for other backups{}", limit.unwrap_or_default());
            if let Some(cached) = self.context.backups.get(self.key)
                && let Some(cached) = cached.whole()
                && let Err(error) = backups::report_queued(&self.runtime, cached, &why).await
            {
                tracing::debug!(backup = self.key.name, %error, "cannot report that the backup is queued");
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            slot = queue.enter() => slot,
            never = report => never,
        }
    }

    /// Whether a due backup has no healthy member, for example during hibernation, and has already reported that.
    fn waits_for_member(&self, cached: &EtcdBackup) -> bool {
        let reported = cached.status.as_ref().and_then(|status| status.message.as_ref());
        self.is_due(cached)
            && matches!(self.runtime.origin(cached), Err(Obstacle::NoMember(why)) if reported == Some(&why))
    }

    /// Reconciles the object, unless the cache shows that there is nothing to do now. Returns the pause until the next
    /// pass, or `None` if none is needed. Acquires `permit` before it starts a check.
    async fn reconcile(
        &self,
        cached: &EtcdBackup,
        permit: &mut Option<SemaphorePermit<'a>>,
    ) -> Result<Option<Duration>, Error> {
        // The object is left alone if another operator manages its cluster, if undecodable fields could cause a stored
        // backup to be deleted or taken again, or if its status already reports that no member is healthy.
        if self.is_managed_elsewhere(cached)
            || self.runtime.skips_undecodable(cached).await
            || self.waits_for_member(cached)
        {
            return Ok(Some(RESYNC));
        }
        // An interrupted `kubectl quorate history` leaves its reader pod behind.
        self.runtime.delete_abandoned_readers(cached).await;
        if cached.spec.schedule.is_some() {
            return self.runtime.reconcile_policy(cached).await;
        }

        // This only forecasts the action from the cache, as if there were no job. `reconcile_backup` decides again.
        let next = lifecycle::decide(
            cached,
            None,
            &self.runtime.key_version(cached).await?,
            self.runtime.now(),
        );
        let is_check = matches!(&next, Next::Start(attempt) if attempt.purpose == Purpose::Check);
        let has_check_pod = self.runtime.has_pod(Purpose::Check);

        if is_check && permit.is_none() {
            *permit = self.context.backup_workers.checks.try_acquire().ok();
        }
        // An existing pod is supervised even without a permit.
        if is_check && permit.is_none() && !has_check_pod {
            return Ok(Some(REQUEUE_WAITING));
        }
        self.runtime.reconcile_backup().await
    }
}
