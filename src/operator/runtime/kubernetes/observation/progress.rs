//! The state of a job, derived from its pod and the pod's node. Pure.
//!
//! Invariants:
//! 1. A job with a deadline fails after it, even if no kubelet reports anything.
//! 2. It uses only fields that the watch cache keeps.

use super::nodes;
use crate::api::keys::JOB_SETTINGS;
use crate::operator::runtime::kubernetes::api_client::cache::{Cache, Key};
use crate::operator::runtime::kubernetes::objects::containers;
use crate::operator::runtime::kubernetes::objects::pods::{self, job_container};
use crate::planner::Timestamp;
use crate::planner::state::NodeState;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::ResourceExt;
use std::time::Duration;

/// A pod that has not started after this long is blocked.
const START_TIME: Duration = Duration::from_secs(40);
/// An unscheduled pod gets this much more time, in which an autoscaler can add a node.
const SCHEDULING_TIME: Duration = Duration::from_secs(120);
/// Kubernetes marks a node as not ready 40 to 50 s after its last heartbeat, so it has been down for a minute by then.
const STRANDED_TIME: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    Starting,
    /// The job should have started by now. The message names the pod and the cause.
    Blocked(String),
    Running,
    /// The job may be running on a node that does not respond. The message names both.
    Unreachable(String),
    /// Contains the termination message.
    Succeeded(String),
    Failed(JobFailure),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JobFailure {
    #[error("did not start: {0}")]
    NotStarted(String),
    #[error("exceeded its deadline")]
    TimedOut,
    #[error("did not finish, because node {0} is not ready")]
    NodeLost(String),
    #[error("was killed for exceeding the memory limit: raise spec.resources")]
    OutOfMemory,
    /// `message` is the termination message, or the end of the log.
    #[error("failed with exit code {code}: {message}")]
    Exited { code: i32, message: String },
    /// Kubernetes ended the pod, for example by an eviction.
    #[error("was terminated ({0})")]
    Terminated(String),
}

impl Progress {
    /// The termination message or the failure, once the job has ended.
    pub fn result(self) -> Option<Result<String, JobFailure>> {
        match self {
            Progress::Succeeded(message) => Some(Ok(message)),
            Progress::Failed(failure) => Some(Err(failure)),
            Progress::Starting | Progress::Blocked(_) | Progress::Running | Progress::Unreachable(_) => None,
        }
    }
}

/// A node that is not in `nodes` is assumed to be ready.
pub fn progress(pod: &Pod, nodes: &Cache<Node>, now: Timestamp) -> Progress {
    if let Some(result) = reported_result(pod) {
        return result.map_or_else(Progress::Failed, Progress::Succeeded);
    }
    let (name, node) = (pod.name_any(), pods::node_name(pod));
    let is_overdue = deadline(pod).is_some_and(|deadline| deadline < now);
    if nodes.get(&Key::new("", &node)).is_some_and(|node| is_down(&node)) {
        return if is_overdue {
            Progress::Failed(JobFailure::NodeLost(node))
        } else {
            Progress::Unreachable(format!(
                "pod {name} is on node {node}, which is not ready: repair or delete the node"
            ))
        };
    }
    match (containers::is_running(pod, job_container(pod)), is_overdue) {
        (true, true) => Progress::Failed(JobFailure::TimedOut),
        (true, false) => Progress::Running,
        (false, true) => Progress::Failed(JobFailure::NotStarted(pods::pending_reason(pod, job_container(pod)))),
        (false, false) if now.since(pods::creation_time(pod)) < START_TIME => Progress::Starting,
        (false, false) => Progress::Blocked(format!(
            "pod {name} does not start (see its events): {}",
            pods::pending_reason(pod, job_container(pod))
        )),
    }
}

/// Whether the pod's node has failed, and another one works. Kubernetes' own eviction is not enough: it is slowed down or
/// stopped when many nodes fail, and a pod may tolerate the failure.
pub fn is_stranded(pod: &Pod, all: &Cache<Node>, now: Timestamp) -> bool {
    let node = all.get(&Key::new("", &pods::node_name(pod)));
    let Some(NodeState::NotReady(since)) = node.map(|node| nodes::state_of(&node, now)) else {
        return false;
    };
    now.since(since.max(pods::creation_time(pod))) >= STRANDED_TIME
        && all.all().iter().any(|node| nodes::is_ready(node, now))
}

/// Whether `live` was built from other settings than `desired`. A blocked pod is replaced then.
pub fn is_outdated(live: &Pod, desired: &Pod) -> bool {
    live.annotations().get(JOB_SETTINGS) != desired.annotations().get(JOB_SETTINGS)
}

/// When the job must have ended. Like the kubelet, this does not count the time that a scheduled pod has waited for its
/// node.
pub(crate) fn deadline(pod: &Pod) -> Option<Timestamp> {
    let spec = pod.spec.as_ref()?;
    let lifetime = Duration::from_secs(spec.active_deadline_seconds?.unsigned_abs());
    let created = pods::creation_time(pod);
    if spec.node_name.is_none() {
        return Some(created.plus(lifetime + SCHEDULING_TIME));
    }
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let scheduled = conditions
        .filter(|condition| condition.type_ == "PodScheduled")
        .filter_map(|condition| condition.last_transition_time.as_ref());
    let accepted = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    let start = scheduled
        .chain(accepted)
        .map(pods::timestamp)
        .fold(created, Timestamp::max);
    Some(start.plus(lifetime))
}

fn is_down(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status != "True")
}

/// The result that the kubelet has reported. Injected containers may still be running.
fn reported_result(pod: &Pod) -> Option<Result<String, JobFailure>> {
    let ended = containers::termination(pod, job_container(pod));
    if ended.is_none() && !containers::have_all_ended(pod) {
        return None;
    }
    let message = ended
        .and_then(|ended| ended.message.as_deref())
        .unwrap_or_default()
        .trim()
        .to_owned();
    Some(match (pod.status.as_ref()?.reason.as_deref(), ended) {
        (_, Some(ended)) if ended.exit_code == 0 => Ok(message),
        (Some("DeadlineExceeded"), _) => Err(JobFailure::TimedOut),
        (Some(_), _) | (None, None) => Err(JobFailure::Terminated(pods::end_reason(pod))),
        (None, Some(ended)) if ended.reason.as_deref() == Some("OOMKilled") => Err(JobFailure::OutOfMemory),
        (None, Some(ended)) => Err(JobFailure::Exited {
            code: ended.exit_code,
            message,
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::runtime::kubernetes::api_client::watched::trim_pod;

    const RUNNING: &str = "{running: {}}";
    const WAITING: &str = "{waiting: {reason: ErrImagePull, message: no such image}}";

    /// The progress of a pod with a deadline of 100 s and a running sidecar, `seconds` after its creation.
    fn after(seconds: u64, node: &str, status: &str, job: &str) -> Progress {
        let pod = format!(
            "{{metadata: {{name: p, creationTimestamp: '1970-01-01T00:00:00Z'}}, spec: {{containers: [], nodeName: \
             {node}, activeDeadlineSeconds: 100}}, status: {{containerStatuses: [{{name: proxy, state: {RUNNING}}}, \
             {{name: backup, state: {job}}}], {status}}}}}"
        );
        let nodes = Cache::<Node>::default();
        nodes.put(
            serde_yaml::from_str("{metadata: {name: down}, status: {conditions: [{type: Ready, status: Unknown}]}}")
                .unwrap(),
        );
        progress(
            &trim_pod(serde_yaml::from_str(&pod).unwrap()),
            &nodes,
            Timestamp::from_seconds(seconds),
        )
    }

    #[test]
    fn a_pod_that_does_not_start_is_blocked_and_then_fails() {
        assert_eq!(after(5, "up", "", WAITING), Progress::Starting);
        assert!(matches!(after(45, "up", "", WAITING), Progress::Blocked(why) if why.ends_with("no such image")));
        let failed = Progress::Failed(JobFailure::NotStarted("ErrImagePull: no such image".into()));
        assert_eq!(after(101, "up", "", WAITING), failed);
        assert!(matches!(after(101, "null", "", WAITING), Progress::Blocked(_)));
        assert_eq!(after(221, "null", "", WAITING), failed);
    }

    #[test]
    fn the_deadline_does_not_depend_on_the_kubelet() {
        assert_eq!(after(99, "up", "", RUNNING), Progress::Running);
        assert_eq!(after(101, "up", "", RUNNING), Progress::Failed(JobFailure::TimedOut));
        assert_eq!(
            after(101, "up", "startTime: '1970-01-01T00:00:30Z'", RUNNING),
            Progress::Running
        );
        assert!(matches!(after(5, "down", "", RUNNING), Progress::Unreachable(_)));
        assert_eq!(
            after(101, "down", "", RUNNING),
            Progress::Failed(JobFailure::NodeLost("down".into()))
        );
    }

    #[test]
    fn a_pod_is_stranded_only_after_a_while_and_beside_a_ready_node() {
        let (nodes, start) = (Cache::<Node>::default(), "'1970-01-01T00:00:00Z'");
        let put = |name: &str, status: &str| {
            let ready = format!("{{type: Ready, status: '{status}', lastTransitionTime: {start}}}");
            nodes.put(
                serde_yaml::from_str(&format!(
                    "{{metadata: {{name: {name}}}, status: {{conditions: [{ready}]}}}}"
                ))
                .unwrap(),
            );
        };
        let pod = format!("{{metadata: {{creationTimestamp: {start}}}, spec: {{containers: [], nodeName: a}}}}");
        let after = |seconds| {
            is_stranded(
                &serde_yaml::from_str(&pod).unwrap(),
                &nodes,
                Timestamp::from_seconds(seconds),
            )
        };
        put("a", "Unknown");
        assert!(!after(100));
        put("b", "True");
        assert_eq!([19, 20].map(after), [false, true]);
    }

    #[test]
    fn a_reported_result_counts_despite_sidecars_the_node_and_the_deadline() {
        let result = |status, job| after(500, "down", status, job).result().unwrap();
        for status in [
            "phase: Pending",
            "phase: Running",
            "phase: Failed, reason: DeadlineExceeded",
        ] {
            assert_eq!(
                result(status, "{terminated: {exitCode: 0, message: done}}"),
                Ok("done".into())
            );
        }
        let exited = JobFailure::Exited {
            code: 1,
            message: "no data".into(),
        };
        assert_eq!(result("", "{terminated: {exitCode: 1, message: no data}}"), Err(exited));
        assert_eq!(
            result("", "{terminated: {exitCode: 137, reason: OOMKilled}}"),
            Err(JobFailure::OutOfMemory)
        );
        assert_eq!(
            result("phase: Failed, reason: Evicted", WAITING),
            Err(JobFailure::Terminated("Evicted".into()))
        );
    }
}
