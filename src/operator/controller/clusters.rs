//! Reconciles one cluster in a loop, in a worker of its own.
//!
//! Invariants:
//! 1. A shutdown never interrupts a reconciliation; only the loss of the lease does.
//! 2. A cluster is reconciled when one of its objects changes, and otherwise after a pause that its [`Pace`]
//!    determines.
//! 3. A failed reconciliation is retried after a pause that doubles. Other clusters are not affected.
//! 4. A cluster that has lost its quorum or a member is reconciled at once, through a client of its own. All others
//!    take turns.

use super::Context;
use super::watches::Change;
use super::workers::{Queued, Requeue, WakeReason, Work};
use crate::api::events::EventReason;
use crate::api::summary::{BackupView, Entry};
use crate::api::{EtcdCluster, decode};
use crate::operator::reconciler::pace::Pace;
use crate::operator::reconciler::runtime::{Event, Runtime};
use crate::operator::reconciler::{Memory, Outcome, reconcile};
use crate::operator::runtime::kubernetes::KubernetesRuntime;
use crate::operator::runtime::kubernetes::api_client::cache::Key;
use crate::planner::fleet::RolloutStatus;
use crate::system::backoff::Backoff;
use crate::system::clock;
use kube::ResourceExt;
use std::sync::Arc;
use std::time::Duration;

/// A reconciliation that takes longer is cancelled and starts again from a new observation.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(900);
/// A reconciliation that does not even yield to its timeout by then has blocked its thread.
const RECONCILE_STUCK: Duration = Duration::from_secs(960);
/// The first pause after a failure, and the longest.
const RETRY_BACKOFF: Backoff = Backoff {
    min: Duration::from_secs(1),
    max: Duration::from_secs(60),
};

/// The worker of a cluster, if the cluster exists.
pub fn work(context: Arc<Context>, key: Key, requeue: Requeue) -> Option<Work> {
    context.clusters.get(&key)?;
    Some(Box::pin(run_worker(context, key, requeue)))
}

/// Whether a change of the object needs a reconciliation. The operator's own status updates do not.
pub fn needs_reconcile(change: &Change<'_, EtcdCluster>) -> bool {
    let (Some(before), Some(now)) = (change.before, change.now) else {
        return true;
    };
    let (a, b) = (&before.metadata, &now.metadata);
    a.uid != b.uid
        || a.generation != b.generation
        || a.annotations != b.annotations
        || a.labels != b.labels
        || a.finalizers != b.finalizers
        || a.deletion_timestamp != b.deletion_timestamp
}

/// Whether a cluster has a healthy member again.
pub fn starts_serving(change: &Change<'_, EtcdCluster>) -> bool {
    let serves = |cluster: &EtcdCluster| cluster.status.as_ref().is_some_and(|status| status.ready_replicas > 0);
    change.now.is_some_and(serves) && !change.before.is_some_and(serves)
}

/// Reconciles the cluster until its object is gone or the operator shuts down.
async fn run_worker(context: Arc<Context>, key: Key, mut requeue: Requeue) {
    let mut worker: Option<Box<ClusterWorker>> = None;
    let mut failures = 0u32;
    // The time of the last step or event.
    let mut last_activity = clock::now();
    let is_routine =
        || (context.clusters.get(&key)).is_some_and(|object| !context.runtime.watched.needs_repair(&object));

    loop {
        let (turn, client) = match requeue.queue(context.turns.next(), is_routine).await {
            Queued::Admitted(turn) => (Some(turn), &context.clients.routine),
            Queued::Exempt => (None, &context.clients.urgent),
            Queued::Shutdown => return,
        };

        // The object is read each time: it may have been deleted, or created again under the same name.
        let Some(object) = context.clusters.get(&key) else {
            return;
        };
        let uid = object.uid().unwrap_or_default();
        let mut current = match worker.take() {
            Some(current) if current.uid == uid => current,
            _ => Box::new(ClusterWorker::new(&context, &object)),
        };
        current.runtime.use_client(client.clone());

        let started = clock::now();
        let handle = context.watchdog.watch(format!("reconcile of {key}"), RECONCILE_STUCK);
        // Boxed, so that a worker at rest does not hold the memory of this future.
        let work = Box::pin(clock::timeout(
            RECONCILE_TIMEOUT,
            current.reconcile(&context, Arc::clone(&object)),
        ));
        let result = match turn {
            Some(turn) => turn.run(work).await,
            None => work.await,
        };
        let result = result.unwrap_or_else(|_| Err(anyhow::anyhow!("timed out after {RECONCILE_TIMEOUT:?}")));
        drop(handle);

        // `fleet` decides in which order clusters update their members, and needs a report from each. A complete
        // reconciliation has already sent one. A cluster that is invalid, ignored or managed by another operator gets
        // an empty report, so that it does not hold up the others.
        let is_elsewhere = context.runtime.managed_elsewhere.contains(&key.namespace, &key.name);
        match &result {
            Ok(Reconciled::Done(_)) => {}
            Err(_) if !is_elsewhere => context.runtime.fleet.report_error(&object),
            Ok(_) | Err(_) => drop(context.runtime.fleet.report(&object, RolloutStatus::default())),
        }
        drop(object);
        context.metrics.reconcile(label(&result), clock::since(started));

        let (pause, min_pause) = match &result {
            // The cluster's deletion is complete. The object disappears in a moment, and its worker with it.
            Ok(Reconciled::Done(outcome)) if outcome.released => (Duration::from_secs(5), Duration::ZERO),
            Ok(reconciled) => {
                failures = 0;
                let (pace, requeue) = match reconciled {
                    Reconciled::Done(outcome) => (outcome.pace, outcome.requeue),
                    Reconciled::Invalid | Reconciled::Ignored | Reconciled::Orphaned => (Pace::Routine, Duration::ZERO),
                };
                if pace == Pace::Active {
                    last_activity = clock::now();
                }
                (
                    pace.pause(requeue, clock::since(last_activity), context.resync),
                    Duration::ZERO,
                )
            }
            Err(error) => {
                let message = error.to_string();
                let pause = RETRY_BACKOFF.pause(failures);
                failures += 1;
                tracing::warn!(cluster = %key, error = message, "reconcile failed, retrying in {pause:?}");
                Box::pin(current.report(&message)).await;

                // A status that is no longer updated must not stay healthy. This worker does not own the status if
                // another operator manages the cluster, or if the object was created again in the meantime.
                let latest = context.clusters.get(&key);
                if let Some(object) =
                    latest.filter(|object| !is_elsewhere && object.uid().as_ref() == Some(&current.uid))
                    && let Err(error) = Box::pin(current.runtime.expire_status(&object, &message)).await
                {
                    tracing::warn!(cluster = %key, %error, "cannot publish that the status is outdated");
                }
                // What a failed reconciliation writes may wake this worker: it must not spin.
                (pause, RETRY_BACKOFF.min)
            }
        };

        match requeue.wait(pause, min_pause).await {
            WakeReason::Timer => {}
            WakeReason::Event => last_activity = clock::now(),
            WakeReason::Shutdown => return,
        }
        worker = Some(current);
    }
}

enum Reconciled {
    Done(Outcome),
    /// The spec is invalid, and none was ever accepted.
    Invalid,
    /// The cluster is reserved for another release of the operator.
    Ignored,
    /// The cluster is deleted, and its objects stay.
    Orphaned,
}

/// The result as a metric label.
fn label(result: &anyhow::Result<Reconciled>) -> &'static str {
    match result {
        Err(_) => "failed",
        Ok(Reconciled::Invalid) => "invalid",
        Ok(Reconciled::Ignored) => "ignored",
        Ok(Reconciled::Orphaned) => "released",
        Ok(Reconciled::Done(outcome)) if outcome.released => "released",
        Ok(Reconciled::Done(outcome)) if outcome.settled => "settled",
        Ok(Reconciled::Done(outcome)) if outcome.step.is_some() => "stepped",
        Ok(Reconciled::Done(_)) => "waiting",
    }
}

struct ClusterWorker {
    uid: String,
    runtime: KubernetesRuntime,
    memory: Memory,
    last_error: String,
}

impl ClusterWorker {
    fn new(context: &Context, object: &Arc<EtcdCluster>) -> ClusterWorker {
        ClusterWorker {
            uid: object.uid().unwrap_or_default(),
            runtime: KubernetesRuntime::new(
                context.clients.routine.clone(),
                Arc::clone(object),
                context.runtime.clone(),
            ),
            memory: Memory::default(),
            last_error: String::new(),
        }
    }

    /// Reconciles once.
    async fn reconcile(&mut self, context: &Context, object: Arc<EtcdCluster>) -> anyhow::Result<Reconciled> {
        if self.runtime.is_reserved_elsewhere(&object).await? {
            return Ok(Reconciled::Ignored);
        }
        if self.runtime.release_orphans(&object).await? {
            return Ok(Reconciled::Orphaned);
        }
        let backups = backups_of(context, &object);
        let rejected = self
            .runtime
            .update(Arc::clone(&object), backups.clone())
            .err()
            .map(|invalid| invalid.to_string());
        // A status that cannot be decoded is only reported, because the next one replaces it.
        let problem = rejected.clone().or_else(|| decode::describe_errors(object.as_ref()));
        if let Some(problem) = &problem {
            self.report(problem).await;
        }
        if let Some(why) = &rejected
            && !self.runtime.keep_accepted(&object, backups, why).await?
        {
            let published = self.runtime.refuse_spec(&object, why).await;
            published.map_err(|error| anyhow::anyhow!("cannot publish that the spec is invalid: {error}"))?;
            return Ok(Reconciled::Invalid);
        }
        let outcome = reconcile(&mut self.runtime, &mut self.memory).await?;
        if let Some(step) = &outcome.step {
            context.metrics.step(step.kind, step.succeeded);
        }
        self.last_error = problem.unwrap_or_default();
        Ok(Reconciled::Done(outcome))
    }

    /// Emits an event for an error, once until the error changes.
    async fn report(&mut self, error: &str) {
        if self.last_error != error {
            error.clone_into(&mut self.last_error);
            self.runtime.emit(&Event::warning(EventReason::Reconcile, error)).await;
        }
    }
}

/// The backups of a cluster, and those of the cluster that it is restored from.
fn backups_of(context: &Context, object: &EtcdCluster) -> Vec<Arc<Entry>> {
    let key = Key::of(object);
    let restore = object
        .spec
        .bootstrap
        .as_ref()
        .and_then(|bootstrap| bootstrap.restore.as_ref());
    let source = restore.and_then(|restore| {
        context
            .backups
            .get(&Key::new(&key.namespace, &restore.backup_ref.as_ref()?.name))
    });
    // Backups without a cluster may have a directory of the same name.
    let of_cluster = |name: &str| {
        let mut found = context.backups.of_cluster(&Key::new(&key.namespace, name));
        found.retain(|backup| backup.cluster_name().is_some());
        found
    };
    let mut backups = of_cluster(&key.name);
    if let Some(source) = source.filter(|source| source.cluster_name() != Some(&key.name)) {
        match source.cluster_name() {
            Some(origin) => backups.extend(of_cluster(origin)),
            None => backups.push(source),
        }
    }
    backups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_need_a_reconcile_and_status_updates_do_not() {
        let mut before = EtcdCluster::new("db", serde_yaml::from_str("{}").unwrap());
        before.metadata.generation = Some(1);
        let mut now = before.clone();
        now.status = Some(crate::api::status::EtcdClusterStatus::default());
        now.metadata.resource_version = Some("2".into());
        let change = |before: &EtcdCluster, now: &EtcdCluster| {
            needs_reconcile(&Change {
                key: &Key::of(now),
                before: Some(before),
                now: Some(now),
            })
        };
        assert!(!change(&before, &now));
        now.metadata.generation = Some(2);
        assert!(change(&before, &now));
        now.metadata.generation = Some(1);
        now.annotations_mut().insert("quorate.dev/restart".into(), "1".into());
        assert!(change(&before, &now));
    }
}
