//! The worker for the stored backups of one directory, which have no workers of their own. A directory is the name
//! under which backups are stored: that of their cluster, or else of their policy or of the backup itself.

use super::Context;
use super::backups::{REJECTED_PAUSE, REPORTED_FAILURES, RETRY_BACKOFF, is_managed_elsewhere, runtime};
use super::workers::{Requeue, WakeReason, Work};
use crate::operator::reconciler::backups::{RESYNC, report_failure, stored};
use crate::operator::runtime::kubernetes::api_client::cache::Key;
use crate::operator::runtime::kubernetes::backups::{Activity, KEY_INTERVAL};
use std::sync::Arc;
use std::time::Duration;

/// Each backup that expires or is recorded causes an event, and each pass looks at all backups.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The worker of a directory, if it has stored backups.
pub fn work(context: Arc<Context>, key: Key, requeue: Requeue) -> Option<Work> {
    let has_stored = (context.backups.of_cluster(&key).iter()).any(|entry| entry.summary().is_some());
    has_stored.then(|| Box::pin(run_worker(context, key, requeue)) as Work)
}

async fn run_worker(context: Arc<Context>, key: Key, mut requeue: Requeue) {
    let mut failures = 0;
    // Boxed, so that a waiting worker does not hold the memory of this future.
    while let Some((pause, min_pause)) = Box::pin(reconcile(&context, &key, &mut failures)).await {
        // Users' Secrets are not watched, so a changed encryption key is found only by polling.
        if requeue.wait(pause.min(KEY_INTERVAL), min_pause).await == WakeReason::Shutdown {
            return;
        }
    }
}

/// Returns the pause until the next pass and the shortest one after an event, unless no stored backup is left.
async fn reconcile(context: &Context, key: &Key, failures: &mut u32) -> Option<(Duration, Duration)> {
    let entries = context.backups.of_cluster(key);
    let last = entries.iter().rev().find_map(|entry| entry.summary())?;
    if is_managed_elsewhere(context, key) {
        return Some((RESYNC, PAUSE_MIN));
    }

    let runtime = runtime(context, key, &|_| {});
    let result = stored::reconcile(&runtime, &key.name, &entries).await;
    *failures = if result.is_ok() { 0 } else { failures.saturating_add(1) };
    Some(match result {
        Ok(pause) if runtime.activity() == Some(Activity::Rejected) => (pause, REJECTED_PAUSE),
        Ok(pause) => (pause, PAUSE_MIN),
        Err(error) => {
            let pause = RETRY_BACKOFF.pause(*failures - 1);
            tracing::warn!(directory = %key, %error, "cannot maintain the stored backups, retrying in {pause:?}");
            if *failures >= REPORTED_FAILURES
                && let Ok(Some(object)) = runtime.read_object(&last.name).await
                && let Err(error) = report_failure(&runtime, &object, &error).await
            {
                tracing::debug!(directory = %key, %error, "cannot report the failure");
            }
            (pause, pause)
        }
    })
}
