//! What the pod of a backup shows about its job. Pure.

use super::pod::{ATTEMPT, BASIS, CONTAINER};
use crate::api::schedule::parse_rfc3339;
use crate::backup::run::Outcome;
use crate::reconciler::backups::{Attempt, Job, JobState, Purpose};
use crate::runtime::kubernetes::containers;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

pub fn job(pod: &Pod, purpose: Purpose) -> Job {
    let number = pod.annotations().get(ATTEMPT).and_then(|text| text.parse().ok());
    let created = pod
        .creation_timestamp()
        .and_then(|time| parse_rfc3339(&time.0.to_string()));
    Job {
        attempt: Attempt {
            purpose,
            number: number.unwrap_or(0),
            basis: pod.annotations().get(BASIS).cloned().unwrap_or_default(),
        },
        created: created.unwrap_or_default(),
        state: match outcome(pod) {
            Some(outcome) => JobState::Ended(Box::new(outcome)),
            None if containers::is_running(pod, CONTAINER) => JobState::Running,
            None => JobState::Starting(pending_reason(pod)),
        },
        terminating: pod.metadata.deletion_timestamp.is_some(),
    }
}

/// The result of a job that has ended. Injected containers may still be running.
fn outcome(pod: &Pod) -> Option<Outcome> {
    let status = pod.status.as_ref()?;
    let terminated = containers::termination(pod, CONTAINER);
    if terminated.is_none() && !containers::have_all_ended(pod) {
        return None;
    }
    if let Some(outcome) = terminated
        .and_then(|terminated| terminated.message.as_deref())
        .and_then(Outcome::parse)
    {
        return Some(outcome);
    }
    let why = match (status.reason.as_deref(), terminated) {
        (Some("DeadlineExceeded"), _) => "the attempt timed out: raise spec.timeout".to_owned(),
        (Some(reason), _) => format!(
            "its pod was terminated ({reason}: {})",
            status.message.as_deref().unwrap_or_default()
        ),
        (None, Some(end)) if end.reason.as_deref() == Some("OOMKilled") => {
            "its pod was killed for exceeding the memory limit: raise spec.resources".to_owned()
        }
        (None, Some(end)) => {
            let log = end.message.as_deref().unwrap_or_default().trim();
            let log = log.lines().last().unwrap_or_default();
            format!("its pod exited with code {} and no result: {log}", end.exit_code)
        }
        (None, None) => {
            containers::blocking_init_container(pod).unwrap_or_else(|| "its pod ended without a result".to_owned())
        }
    };
    Some(Outcome::failure(&why, true))
}

/// Why a pod has not started.
fn pending_reason(pod: &Pod) -> String {
    if let Some(blocking) = containers::blocking_init_container(pod) {
        return blocking;
    }
    let status = pod.status.as_ref();
    let state = containers::status(pod, CONTAINER).and_then(|container| container.state.as_ref());
    if let Some(waiting) = state.and_then(|state| state.waiting.as_ref()) {
        let reason = waiting.reason.as_deref().unwrap_or_default();
        return format!("{reason} {}", waiting.message.as_deref().unwrap_or_default());
    }
    let scheduled = status
        .and_then(|status| status.conditions.iter().flatten().find(|c| c.type_ == "PodScheduled"))
        .filter(|condition| condition.status == "False");
    match scheduled {
        Some(condition) => condition.message.clone().unwrap_or_default(),
        None => "see the pod's events".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(phase: &str, container: &str) -> JobState {
        let status = format!(
            "{{phase: {phase}, containerStatuses: [{{name: proxy, state: {{running: {{}}}}}}, {{name: backup, image: i, imageID: i, ready: false, restartCount: 0, state: {container}}}]}}"
        );
        let pod = Pod {
            status: serde_yaml::from_str(&status).unwrap(),
            ..Pod::default()
        };
        job(&pod, Purpose::Take).state
    }

    #[test]
    fn reads_the_state_of_a_pod() {
        let waiting = state(
            "Pending",
            "{waiting: {reason: ImagePullBackOff, message: no such image}}",
        );
        assert_eq!(waiting, JobState::Starting("ImagePullBackOff no such image".into()));
        assert_eq!(state("Pending", "{running: {}}"), JobState::Running);
        let done = state("Running", r#"{terminated: {exitCode: 0, message: '{"status":{}}'}}"#);
        assert_eq!(done, JobState::Ended(Box::default()));
        let killed = state("Failed", "{terminated: {exitCode: 137, reason: OOMKilled}}");
        assert!(
            matches!(killed, JobState::Ended(outcome) if outcome.retryable && outcome.error().unwrap().contains("memory limit"))
        );
    }
}
