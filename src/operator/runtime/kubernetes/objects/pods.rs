//! What a pod shows about the member or job that runs in it. Pure.

use super::suspension::{INVALID_IMAGE, is_suspended};
use super::{containers, resources};
use crate::operator::reconciler::exit_log;
use crate::operator::reconciler::volume::Refusal;
use crate::operator::runtime::kubernetes::names::{FENCED, MEMBER, ROLE, WORK, WORK_GATE};
use crate::planner::Timestamp;
use crate::planner::state::{Crash, NodeState, Process};
use k8s_openapi::api::core::v1::{
    ContainerStateTerminated, ContainerStatus, Pod, PodSchedulingGate, ResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use kube::api::ListParams;
use std::time::Duration;

/// A container that exits sooner than this after its start counts as one that did not come up.
const EARLY_EXIT: Duration = Duration::from_secs(30);
/// The kubelet's reasons for a container that it cannot create.
const CANNOT_CREATE: [&str; 6] = [
    INVALID_IMAGE,
    "ErrImagePull",
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "CreateContainerConfigError",
    "CreateContainerError",
];
/// A pod that its kubelet has rejected counts as pending for this long, because the next one would probably be rejected
/// too.
const REJECTION_PAUSE: Duration = Duration::from_secs(20);
/// The exit codes after SIGKILL and SIGTERM.
const KILLED: [i32; 2] = [137, 143];

/// Selects all objects with a member's label.
pub fn of_member(member: &str) -> ListParams {
    ListParams::default().labels(&format!("{MEMBER}={member}"))
}

pub fn node_name(pod: &Pod) -> String {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.node_name.clone())
        .unwrap_or_default()
}

pub fn timestamp(time: &Time) -> Timestamp {
    Timestamp(u64::try_from(time.0.as_millisecond()).unwrap_or(0))
}

pub fn creation_time(object: &impl ResourceExt) -> Timestamp {
    object
        .creation_timestamp()
        .map(|time| timestamp(&time))
        .unwrap_or_default()
}

/// The address of a pod whose member may respond.
pub fn address(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let container = container_of(pod)?;
    container.state.as_ref()?.running.as_ref()?;
    let address = status.pod_ip.clone().filter(|address| !address.is_empty())?;
    Some(if address.contains(':') {
        format!("[{address}]")
    } else {
        address
    })
}

fn container_of(pod: &Pod) -> Option<&ContainerStatus> {
    containers::status(pod, containers::MEMBER)
}

/// Derives the state of a member's process from its pod and that pod's node. `at` is the time of the observation.
pub fn process_of(pod: Option<&Pod>, node: NodeState, at: Timestamp) -> Process {
    let Some(pod) = pod.filter(|pod| !is_suspended(pod)) else {
        return Process::Absent;
    };
    let created = creation_time(pod);

    let scheduled = pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some());
    match node {
        // A kubelet reports the end of its pods before a graceful shutdown.
        NodeState::NotReady(since) if scheduled && !containers::have_all_ended(pod) => {
            return Process::Unknown { since };
        }
        // The pod's status is stale, and no kubelet will confirm that the process has ended.
        NodeState::Deleted | NodeState::OutOfService if scheduled => return Process::Unknown { since: at },
        NodeState::Ready | NodeState::NotReady(_) | NodeState::Deleted | NodeState::OutOfService => {}
    }

    if containers::have_all_ended(pod) {
        let ended = container_of(pod).and_then(|container| container.state.as_ref()?.terminated.clone());
        // If the pod has ended without a terminated container, the kubelet has rejected it. Without a pause, it would
        // be recreated several times a second, and the status would rarely show the cause.
        if ended.is_none() && at.since(created) < REJECTION_PAUSE {
            return Process::Pending {
                since: created,
                reason: end_reason(pod),
            };
        }
        return Process::Exited {
            at: ended
                .as_ref()
                .and_then(|ended| ended.finished_at.as_ref())
                .map_or(created, timestamp),
            restarts: 0,
            message: end_reason(pod),
            restarts_automatically: false,
            // A pod without a container was rejected by its kubelet.
            was_killed: ended.as_ref().is_some_and(was_killed),
        };
    }

    if let Some(deleted) = &pod.metadata.deletion_timestamp {
        return Process::Pending {
            since: timestamp(deleted),
            reason: "its pod is being deleted".to_owned(),
        };
    }
    let Some(container) = container_of(pod) else {
        return Process::Pending {
            since: pending_since(pod),
            reason: pending_reason(pod, containers::MEMBER),
        };
    };

    let state = container.state.clone().unwrap_or_default();
    if let Some(running) = state.running {
        return Process::Running {
            since: running.started_at.as_ref().map_or(created, timestamp),
        };
    }

    let last = container.last_state.clone().unwrap_or_default();
    if let Some(ended) = state.terminated.or(last.terminated) {
        if was_lost_with_node(&ended) {
            return Process::Pending {
                since: ended.finished_at.as_ref().map_or(at, timestamp),
                reason: format!("its node has restarted; {}", pending_reason(pod, containers::MEMBER)),
            };
        }
        // The restart count does not grow while the kubelet cannot create the container. Reported as `Exited`, the
        // member would never be seen to fail.
        let obstacle = state.waiting.and_then(|waiting| waiting.reason).unwrap_or_default();
        if CANNOT_CREATE.contains(&obstacle.as_str()) {
            return Process::Pending {
                since: ended.finished_at.as_ref().map_or(created, timestamp),
                reason: pending_reason(pod, containers::MEMBER),
            };
        }

        let count = u32::try_from(container.restart_count).unwrap_or(0).saturating_add(1);
        let log = ended.message.clone().unwrap_or_default();
        let reason = ended.reason.clone().unwrap_or_default();
        return Process::Exited {
            at: ended.finished_at.as_ref().map_or(at, timestamp),
            // The planner expects the number of consecutive early exits, but the kubelet counts all restarts. Its count
            // is therefore used only if the last run was short.
            restarts: if is_early_exit(&ended) { count } else { 1 },
            message: exit_message(&reason, ended.exit_code, &log),
            restarts_automatically: true,
            was_killed: was_killed(&ended),
        };
    }

    Process::Pending {
        since: pending_since(pod),
        reason: pending_reason(pod, containers::MEMBER),
    }
}

/// The last crash of a member's container that is running again.
pub fn last_crash(pod: &Pod) -> Option<Crash> {
    address(pod)?;
    let container = container_of(pod)?;
    let ended = container
        .last_state
        .as_ref()?
        .terminated
        .as_ref()
        .filter(|ended| ended.exit_code != 0 && !was_lost_with_node(ended))?;
    let (reason, log) = (
        ended.reason.as_deref().unwrap_or_default(),
        ended.message.as_deref().unwrap_or_default(),
    );
    Some(Crash {
        at: timestamp(ended.finished_at.as_ref()?),
        count: container.restart_count.unsigned_abs(),
        message: exit_message(reason, ended.exit_code, log),
        was_killed: was_killed(ended),
    })
}

/// A server that is asked to stop exits with 0.
fn was_killed(ended: &ContainerStateTerminated) -> bool {
    (ended.exit_code == 0 || KILLED.contains(&ended.exit_code) || was_lost_with_node(ended))
        && ended.reason.as_deref() != Some("OOMKilled")
}

/// A pod that has found a node has made progress, so its wait for the image and the volume starts then.
fn pending_since(pod: &Pod) -> Timestamp {
    let accepted = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    accepted.map_or_else(|| creation_time(pod), timestamp)
}

fn is_early_exit(ended: &ContainerStateTerminated) -> bool {
    let times = ended.started_at.as_ref().zip(ended.finished_at.as_ref());
    times.is_some_and(|(from, to)| timestamp(to).since(timestamp(from)) < EARLY_EXIT)
}

/// Whether nobody has seen a container exit, as after a reboot. containerd and the kubelet have reasons for that. CRI-O
/// only reports the code 255, with which runc also exits at once if it cannot execute the binary.
fn was_lost_with_node(ended: &ContainerStateTerminated) -> bool {
    matches!(ended.reason.as_deref(), Some("Unknown" | "ContainerStatusUnknown"))
        || (ended.exit_code == 255 && !is_early_exit(ended))
}

/// Whether a member's container has not run in this pod yet.
pub(crate) fn is_unstarted(pod: &Pod) -> bool {
    let mut states = container_of(pod)
        .into_iter()
        .flat_map(|container| [&container.state, &container.last_state])
        .flatten();
    !states.any(|state| state.running.is_some() || state.terminated.is_some())
}

/// Why the server has rejected its data directory, by the log in the container's last termination message.
pub fn refusal(pod: &Pod) -> Option<Refusal> {
    let container = container_of(pod)?;
    let mut states = [&container.state, &container.last_state].into_iter().flatten();
    let log = states.find_map(|state| state.terminated.as_ref())?.message.as_deref()?;
    let lines: Vec<&str> = log.lines().filter(|line| !line.trim().is_empty()).collect();
    exit_log::refusal(exit_log::relevant(&lines).iter().copied())
}

/// Whether Services send clients to this pod.
pub fn in_service(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_deref());
    pod.metadata.deletion_timestamp.is_none()
        && !is_fenced(pod)
        && conditions.is_some_and(|all| all.iter().any(|c| c.type_ == "Ready" && c.status == "True"))
}

/// Why a pod is not running yet, as Kubernetes reports it.
pub fn pending_reason(pod: &Pod, container: &str) -> String {
    if let Some(blocking) = containers::blocking_init_container(pod) {
        return blocking;
    }

    let waiting = containers::status(pod, container).and_then(|container| container.state.as_ref()?.waiting.clone());
    if let Some(waiting) = waiting {
        let parts = [waiting.reason, waiting.message];
        let text = parts.into_iter().flatten().collect::<Vec<_>>().join(": ");
        if !text.is_empty() {
            return text;
        }
    }

    let conditions = pod
        .status
        .as_ref()
        .and_then(|status| status.conditions.clone())
        .unwrap_or_default();
    let unmet = conditions
        .iter()
        .find(|condition| condition.status != "True" && condition.message.is_some());
    match unmet {
        Some(condition) => {
            let reason = condition.reason.clone().unwrap_or_else(|| condition.type_.clone());
            let message = condition.message.as_deref().unwrap_or_default();
            // The scheduler ends with a remark on preemption, which would displace the cause from a shortened message.
            let cause = message.split_once(" preemption: ").map_or(message, |(cause, _)| cause);
            // The plugin for dynamic resources adds its own remark before that one.
            let cause = cause
                .trim_end_matches(',')
                .trim_end_matches(" no new claims to deallocate");
            format!("{reason}: {cause}")
        }
        None => "its pod is starting".to_owned(),
    }
}

/// Why a whole pod has ended.
pub fn end_reason(pod: &Pod) -> String {
    let parts = pod.status.iter().flat_map(|status| [&status.reason, &status.message]);
    let parts: Vec<&str> = parts.filter_map(Option::as_deref).collect();
    if parts.is_empty() {
        containers::blocking_init_container(pod).unwrap_or_else(|| "its pod ended".to_owned())
    } else {
        parts.join(": ")
    }
}

/// How a container ended, with its last log lines.
fn exit_message(reason: &str, code: i32, log: &str) -> String {
    let how = match reason {
        "" | "Error" | "Completed" => format!("exited with code {code}"),
        reason => format!("{reason} (code {code})"),
    };
    let lines: Vec<&str> = log.lines().filter(|line| !line.trim().is_empty()).collect();
    exit_log::describe(&how, exit_log::relevant(&lines).iter().copied())
}

/// Why the node of a pod has no room for its new resources.
pub fn resize_rejection(pod: &Pod) -> Option<String> {
    let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
    let pending = conditions.find(|condition| condition.type_ == "PodResizePending" && condition.status == "True")?;
    Some(pending.message.clone().unwrap_or_default())
}

/// Whether the kubelet has not applied the resources in the pod's spec. It also keeps trying after an error.
pub fn is_resizing(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| {
        ["PodResizePending", "PodResizeInProgress"].contains(&condition.type_.as_str()) && condition.status == "True"
    })
}

/// Whether the kubelet has applied these resources.
pub fn is_resized(pod: &Pod, desired: &ResourceRequirements) -> bool {
    let allocated = container_of(pod).and_then(|container| container.resources.as_ref());
    !is_resizing(pod) && allocated.is_some_and(|has| resources::equal(has, desired))
}

pub(crate) fn is_fenced(pod: &Pod) -> bool {
    pod.annotations().contains_key(FENCED)
}

pub fn is_member(pod: &Pod) -> bool {
    pod.labels().get(ROLE).is_some_and(|role| role == "member")
}

/// Whether a pod works on a volume or a store instead of running a member.
pub fn is_data_job(pod: &Pod) -> bool {
    pod.labels().get(ROLE).is_some_and(|role| role == WORK)
}

pub fn job_arguments(pod: &Pod) -> &[String] {
    let work = containers::spec(pod, containers::JOB);
    work.and_then(|container| container.args.as_deref()).unwrap_or_default()
}

/// Whether a pod still exists well after its grace period. A process that waits for a hung disk cannot be killed.
pub(crate) fn outlives_its_deletion(pod: &Pod, now: Timestamp) -> bool {
    let deadline = pod.metadata.deletion_timestamp.as_ref();
    deadline.is_some_and(|deadline| now.since(timestamp(deadline)).as_secs() >= 15)
}

/// The name of the container that runs the job.
pub(crate) fn job_container(pod: &Pod) -> &'static str {
    if is_data_job(pod) {
        containers::JOB
    } else {
        containers::BACKUP
    }
}

pub(crate) fn gates(pod: &Pod) -> impl Iterator<Item = &PodSchedulingGate> {
    pod.spec.iter().flat_map(|spec| spec.scheduling_gates.iter().flatten())
}

pub(crate) fn is_gated(pod: &Pod) -> bool {
    gates(pod).any(|gate| gate.name == WORK_GATE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::reconciler::volume::Refusal;

    const NOW: Timestamp = Timestamp::from_seconds(1_800_000_000);

    fn process(pod: &str, node: NodeState) -> Process {
        let pod: Pod = serde_yaml::from_str(pod).unwrap();
        process_of(Some(&pod), node, NOW)
    }

    #[test]
    fn reports_why_a_pod_is_pending() {
        let unschedulable = "
metadata: {name: a}
status:
  phase: Pending
  conditions:
  - {type: PodScheduled, status: 'False', reason: Unschedulable, \
     message: '0/3 nodes are available: 3 Insufficient cpu.'}
";
        let Process::Pending { reason: why, .. } = process(unschedulable, NodeState::Ready) else {
            panic!("not pending");
        };
        assert_eq!(why, "Unschedulable: 0/3 nodes are available: 3 Insufficient cpu.");
        let no_image = "
metadata: {name: a}
spec: {nodeName: n1, containers: []}
status:
  phase: Pending
  containerStatuses:
  - {name: etcd, ready: false, restartCount: 0, image: x, imageID: '', \
     state: {waiting: {reason: ErrImagePull, message: 'not found: example.org/x:1'}}}
";
        let Process::Pending { reason: why, .. } = process(no_image, NodeState::Ready) else {
            panic!("not pending");
        };
        assert_eq!(why, "ErrImagePull: not found: example.org/x:1");
    }

    const LOOPING: &str = "
metadata: {name: a}
spec: {nodeName: n1, containers: []}
status:
  phase: Running
  containerStatuses:
  - name: etcd
    ready: false
    restartCount: 4
    image: x
    imageID: ''
    state: {waiting: {reason: CrashLoopBackOff, message: back-off}}
    lastState:
      terminated:
        exitCode: 1
        reason: Error
        startedAt: '2026-11-30T17:00:00Z'
        finishedAt: '2026-11-30T17:00:02Z'
        message: |
          {\"level\":\"info\",\"msg\":\"starting\"}
          {\"level\":\"fatal\",\"msg\":\"cannot open\",\"error\":\"walpb: crc mismatch\"}
";

    #[test]
    fn reports_a_crash_loop_with_its_last_log_lines() {
        let Process::Exited {
            restarts,
            message,
            restarts_automatically,
            ..
        } = process(LOOPING, NodeState::Ready)
        else {
            panic!("not exited");
        };
        assert_eq!((restarts, restarts_automatically), (5, true));
        assert!(message.contains("cannot open: walpb: crc mismatch"), "{message}");
        assert!(matches!(
            exit_log::refusal(message.split(" | ")),
            Some(Refusal::Corrupt(_))
        ));
    }

    #[test]
    fn state_of_a_pod_on_a_silent_node_is_unknown() {
        let since = Timestamp(5);
        assert_eq!(process(LOOPING, NodeState::NotReady(since)), Process::Unknown { since });
        for gone in [NodeState::Deleted, NodeState::OutOfService] {
            assert_eq!(process(LOOPING, gone), Process::Unknown { since: NOW });
        }
    }

    #[test]
    fn only_its_kubelet_ends_a_pod_on_a_silent_node() {
        let has_ended = |metadata: &str, state: &str, conditions: &str| {
            let pod = format!(
                "{{metadata: {{{metadata}}}, spec: {{nodeName: n1, containers: []}}, status: {{phase: Failed, \
                 conditions: [{conditions}], containerStatuses: [{{name: etcd, state: {{{state}: {{}}}}}}]}}}}"
            );
            matches!(process(&pod, NodeState::NotReady(NOW)), Process::Exited { .. })
        };
        let deleted = "deletionTimestamp: '2026-01-01T00:00:00Z'";
        assert!(has_ended("", "terminated", ""));
        assert!(has_ended(deleted, "terminated", ""));
        assert!(!has_ended(deleted, "running", ""));
        assert!(!has_ended(
            "",
            "waiting",
            "{type: DisruptionTarget, reason: DeletionByPodGC}"
        ));
    }

    #[test]
    fn evicted_pods_are_not_restarted_by_kubernetes() {
        let evicted = "
metadata: {name: a}
spec: {nodeName: n1, containers: []}
status: {phase: Failed, reason: Evicted, message: 'The node was low on resource: memory.'}
";
        let Process::Exited {
            message,
            restarts_automatically,
            ..
        } = process(evicted, NodeState::Ready)
        else {
            panic!("not exited");
        };
        assert_eq!(message, "Evicted: The node was low on resource: memory.");
        assert!(!restarts_automatically);
    }

    #[test]
    fn a_running_member_shows_its_last_oom_kill() {
        let status = "{podIP: 10.0.0.1, containerStatuses: [{name: etcd, image: i, imageID: i, ready: true, \
            restartCount: 5, state: {running: {}}, lastState: {terminated: {exitCode: 137, reason: OOMKilled, \
            finishedAt: '2026-01-01T00:00:00Z'}}}]}";
        let crash = last_crash(&Pod {
            status: serde_yaml::from_str(status).unwrap(),
            ..Pod::default()
        })
        .unwrap();
        assert_eq!((crash.count, crash.message.as_str()), (5, "OOMKilled (code 137)"));
    }

    #[test]
    fn a_reboot_of_the_node_is_not_a_crash() {
        let pod = |state: &str, ended: &str| {
            format!(
                "{{spec: {{nodeName: n1, containers: []}}, status: {{podIP: 10.0.0.1, containerStatuses: [{{name: \
                 etcd, image: i, imageID: i, ready: false, restartCount: 3, state: {{{state}: {{}}}}, \
                 lastState: {{terminated: {{{ended}, finishedAt: '2026-01-01T00:00:00Z'}}}}}}]}}}}"
            )
        };
        let crash = |ended| last_crash(&serde_yaml::from_str(&pod("running", ended)).unwrap());
        for ended in [
            "exitCode: 255, reason: Unknown",
            "exitCode: 137, reason: ContainerStatusUnknown",
            "exitCode: 255, reason: Error, startedAt: '2025-12-31T00:00:00Z'",
        ] {
            assert_eq!(crash(ended), None);
            let waiting = process(&pod("waiting", ended), NodeState::Ready);
            assert!(matches!(waiting, Process::Pending { .. }), "{waiting:?}");
        }
        let unexecutable = "exitCode: 255, reason: Error, startedAt: '2026-01-01T00:00:00Z'";
        assert!(!crash(unexecutable).unwrap().was_killed);
        assert!(crash("exitCode: 137, reason: Error").unwrap().was_killed);
        assert!(!crash("exitCode: 137, reason: OOMKilled").unwrap().was_killed);
    }

    #[test]
    fn resources_are_those_of_the_member_container() {
        let all = "[{name: proxy, resources: {requests: {cpu: 10m}}}, {name: etcd, resources: {requests: {cpu: '1'}}}]";
        let pod = format!("{{spec: {{containers: {all}}}, status: {{containerStatuses: {all}}}}}");
        let pod: Pod = serde_yaml::from_str(&pod).unwrap();
        let member: ResourceRequirements = serde_yaml::from_str("requests: {cpu: '1'}").unwrap();
        assert!(is_resized(&pod, &member));
        assert_eq!(resources::of_pod(&pod), Some(member));
    }
}
