//! What the pod of a backup shows about its job. Pure.

use super::pod::{self, ATTEMPT, BASIS};
use crate::backup::jobs::run::Outcome;
use crate::operator::reconciler::backups::{Attempt, Job, JobState, Purpose};
use crate::operator::runtime::kubernetes::jobs::{JobFailure, Progress};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use std::sync::Arc;

/// Converts a pod and its progress to the job that the reconciler sees. `is_outdated` returns whether the pod's
/// settings have changed since its creation, and is called only for a pod that cannot start.
pub fn job(pod: &Pod, purpose: Purpose, progress: Progress, is_outdated: impl Fn(&Attempt) -> bool) -> Job {
    let number = pod.annotations().get(ATTEMPT).and_then(|text| text.parse().ok());
    let attempt = Attempt {
        purpose,
        // Attempts count from 1, so a pod without a number matches none of them.
        number: number.unwrap_or(0),
        input_hash: pod.annotations().get(BASIS).cloned().unwrap_or_default(),
        batch: Arc::new(pod::batch_of(pod)),
    };

    let retryable = true;
    let failed = |why: &str| JobState::Ended(Box::new(Outcome::failure(why, retryable)));
    let exited = |code: i32, message: &str| match Outcome::parse(message) {
        Some(outcome) => JobState::Ended(Box::new(outcome)),
        None => {
            let log = message.lines().last().unwrap_or_default();
            failed(&format!("its pod exited with code {code} and no result: {log}"))
        }
    };
    let state = match progress {
        Progress::Starting => JobState::Starting,
        Progress::Blocked(_) if is_outdated(&attempt) => JobState::Outdated,
        Progress::Blocked(why) | Progress::Unreachable(why) => JobState::Blocked(why),
        Progress::Running => JobState::Running,
        Progress::Succeeded(message) => exited(0, &message),
        Progress::Failed(JobFailure::Exited { code, message }) => exited(code, &message),
        Progress::Failed(JobFailure::TimedOut) => failed("the attempt timed out: raise spec.timeout"),
        Progress::Failed(failure) => failed(&format!("its pod {failure}")),
    };

    Job {
        attempt,
        state,
        terminating: pod.metadata.deletion_timestamp.is_some(),
    }
}
