//! Reconciles one cluster in a loop, in a worker of its own.
//!
//! Invariants:
//! 1. A shutdown never interrupts a reconciliation; only the loss of the lease does.
//! 2. A healthy cluster is reconciled again after the resync interval, and at once when one of its objects changes.
//! 3. A failed reconciliation is retried after a pause that doubles. Other clusters are not affected.

use super::Context;
use super::watches::{Change, Key};
use super::workers::{Requeue, WakeReason, Work};
use crate::api::EtcdCluster;
use crate::api::schedule::rfc3339;
use crate::api::status::Condition;
use crate::api::status::{EtcdClusterStatus, PlanStatus};
use crate::clock;
use crate::reconciler::runtime::{Event, Runtime};
use crate::reconciler::{EventDeduplicator, Outcome, Urgency, reconcile};
use crate::runtime::kubernetes::{KubernetesRuntime, status};
use kube::ResourceExt;
use std::sync::Arc;
use std::time::Duration;

/// A reconciliation that takes longer is cancelled and starts again from a new observation.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(900);
/// A reconciliation that does not even yield to its timeout by then has blocked its thread.
const RECONCILE_STUCK: Duration = Duration::from_secs(960);
/// The first pause after a failure, and the longest.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// The longest pause for a new cluster whose pods are all pending. A change of a pod ends it.
const PENDING_BACKOFF_MAX: Duration = Duration::from_secs(300);

/// The global limit on members that are restarted to update them.
pub const RESTARTS_MAX: usize = 10;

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

async fn run_worker(context: Arc<Context>, key: Key, mut requeue: Requeue) {
    let mut worker: Option<ClusterWorker> = None;
    let mut failures = 0u32;
    // The object is read each time: it may have been deleted, or created again under the same name.
    while let Some(object) = context.clusters.get(&key) {
        let uid = object.uid().unwrap_or_default();
        let mut current = match worker.take() {
            Some(current) if current.uid == uid => current,
            _ => ClusterWorker::new(&context, &object),
        };
        let hibernated = object.spec.replicas == 0;
        let started = clock::now();
        let handle = context.watchdog.watch(format!("reconcile of {key}"), RECONCILE_STUCK);
        let result = clock::timeout(RECONCILE_TIMEOUT, current.reconcile(&context, object)).await;
        let result = result.unwrap_or_else(|_| Err(format!("timed out after {RECONCILE_TIMEOUT:?}")));
        drop(handle);
        context.metrics.reconcile(label(&result), clock::since(started));
        let (pause, min_pause) = match &result {
            // The object disappears in a moment, and its worker with it.
            Ok(Some(outcome)) if outcome.released => (Duration::from_secs(5), Duration::ZERO),
            Ok(outcome) => {
                failures = 0;
                (context.intervals.after(outcome.as_ref(), hibernated), Duration::ZERO)
            }
            Err(message) => {
                let pause = (RETRY_BACKOFF.0 * 2u32.saturating_pow(failures.min(6))).min(RETRY_BACKOFF.1);
                failures += 1;
                tracing::warn!(cluster = %key, error = message, "reconcile failed, retrying in {pause:?}");
                current.report(message).await;
                // What a failed reconciliation writes may wake this worker: it must not spin.
                (pause, RETRY_BACKOFF.0)
            }
        };
        match requeue.wait(pause, min_pause).await {
            WakeReason::Timer => {}
            WakeReason::Event => current.runtime.invalidate(),
            WakeReason::Shutdown => return,
        }
        worker = Some(current);
    }
}

/// The result as a metric label.
fn label(result: &Result<Option<Outcome>, String>) -> &'static str {
    match result {
        Err(_) => "failed",
        Ok(None) => "invalid",
        Ok(Some(outcome)) if outcome.released => "released",
        Ok(Some(outcome)) if outcome.settled => "settled",
        Ok(Some(outcome)) if outcome.step.is_some() => "stepped",
        Ok(Some(_)) => "waiting",
    }
}

#[derive(Debug, Clone, Copy)]
pub struct RequeueIntervals {
    /// The resync interval of a healthy cluster.
    pub settled: Duration,
}

impl RequeueIntervals {
    fn after(&self, outcome: Option<&Outcome>, hibernated: bool) -> Duration {
        match outcome {
            // A hibernated cluster has no members to observe.
            Some(outcome) if outcome.settled && hibernated => self.settled * 10,
            Some(outcome) if outcome.settled => self.settled,
            Some(outcome) => match outcome.urgency {
                Urgency::Polling => outcome.requeue,
                Urgency::Routine => self.settled,
                Urgency::Pending(time) => (time / 2).min(PENDING_BACKOFF_MAX).max(outcome.requeue),
            },
            None => self.settled,
        }
    }
}

struct ClusterWorker {
    uid: String,
    runtime: KubernetesRuntime,
    events: EventDeduplicator,
    last_error: String,
}

impl ClusterWorker {
    fn new(context: &Context, object: &Arc<EtcdCluster>) -> ClusterWorker {
        ClusterWorker {
            uid: object.uid().unwrap_or_default(),
            runtime: KubernetesRuntime::new(context.client.clone(), Arc::clone(object), context.runtime.clone()),
            events: EventDeduplicator::default(),
            last_error: String::new(),
        }
    }

    /// Reconciles once. `None`: the spec is invalid, and none was ever accepted.
    async fn reconcile(&mut self, context: &Context, object: Arc<EtcdCluster>) -> Result<Option<Outcome>, String> {
        // Backups of other clusters too: a cluster can be restored from one.
        let backups = context.backups.of_namespace(&object.namespace().unwrap_or_default());
        let rejected = self
            .runtime
            .update(Arc::clone(&object), backups.clone())
            .err()
            .map(|invalid| invalid.to_string());
        if let Some(why) = &rejected {
            self.report(why).await;
            let is_kept = self.runtime.keep_accepted(&object, backups, why).await;
            if !is_kept.map_err(|error| error.to_string())? {
                return refuse(context, &object, why).await.map(|()| None);
            }
        }
        let outcome = reconcile(&mut self.runtime, &mut self.events).await;
        self.runtime.release_restart_permit();
        let outcome = outcome.map_err(|error| error.to_string())?;
        if let Some(step) = &outcome.step {
            context.metrics.step(step.kind, step.succeeded);
        }
        self.last_error = rejected.unwrap_or_default();
        Ok(Some(outcome))
    }

    /// Emits an event for an error, once until the error changes.
    async fn report(&mut self, error: &str) {
        if self.last_error != error {
            error.clone_into(&mut self.last_error);
            self.runtime.emit(&Event::warning("Reconcile", error)).await;
        }
    }
}

/// Publishes that a cluster has no valid spec.
async fn refuse(context: &Context, object: &EtcdCluster, why: &str) -> Result<(), String> {
    let published = object.status.as_ref().and_then(|status| status.plan.as_ref());
    if published.is_some_and(|plan| plan.blocked_by.as_deref() == Some(why)) {
        return Ok(());
    }
    let mut status = EtcdClusterStatus {
        observed_generation: object.metadata.generation,
        plan: Some(PlanStatus {
            next_action: "wait for a spec change".to_owned(),
            blocked_by: Some(why.to_owned()),
            since: None,
        }),
        ..object.status.clone().unwrap_or_default()
    };
    // The members are not observed meanwhile, so their last state must not be shown as the current one.
    status.phase = Some("Refused".to_owned());
    let now = rfc3339(context.runtime.environment.timestamp());
    for condition in &mut status.conditions {
        (condition.status, condition.reason) = ("Unknown".to_owned(), "SpecRefused".to_owned());
        condition.last_transition_time.clone_from(&now);
    }
    status
        .conditions
        .retain(|condition| !["Ready", "Stalled"].contains(&condition.kind.as_str()));
    status.conditions.extend(
        [("Ready", "False"), ("Stalled", "True")].map(|(kind, value)| Condition {
            kind: kind.to_owned(),
            status: value.to_owned(),
            reason: "SpecRefused".to_owned(),
            message: why.to_owned(),
            last_transition_time: now.clone(),
            observed_generation: object.metadata.generation,
        }),
    );
    status::apply(&context.client, object, &status)
        .await
        .map_err(|error| format!("cannot publish that the spec is invalid: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_clusters_back_off() {
        let seconds = Duration::from_secs;
        let pause = |urgency| {
            let outcome = Outcome {
                step: None,
                settled: false,
                released: false,
                urgency,
                requeue: seconds(1),
            };
            RequeueIntervals { settled: seconds(15) }.after(Some(&outcome), false)
        };
        assert_eq!([Urgency::Polling, Urgency::Routine].map(pause), [1, 15].map(seconds));
        assert_eq!(
            [0, 60, 3600].map(|time| pause(Urgency::Pending(seconds(time)))),
            [1, 30, 300].map(seconds)
        );
    }

    #[test]
    fn edits_need_a_reconcile_and_status_updates_do_not() {
        let mut before = EtcdCluster::new("db", serde_yaml::from_str("{}").unwrap());
        before.metadata.generation = Some(1);
        let mut now = before.clone();
        now.status = Some(crate::api::status::EtcdClusterStatus::default());
        now.metadata.resource_version = Some("2".into());
        let change = |before: &EtcdCluster, now: &EtcdCluster| {
            needs_reconcile(&Change {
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
