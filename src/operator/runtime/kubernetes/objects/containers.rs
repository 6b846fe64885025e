//! The operator's own container in a pod that admission may have changed. Pure.
//!
//! Invariants:
//! 1. A container is found by its name, never by its position: injectors insert theirs anywhere.
//! 2. The state of a member or job is that of its container. The phase of the pod also depends on injected containers,
//!    which may never start or never exit.

use k8s_openapi::api::core::v1::{Container, ContainerStateTerminated, ContainerStatus, Pod};

/// The container of a member.
pub const MEMBER: &str = "etcd";
/// The container of a job that an EtcdCluster owns.
pub const JOB: &str = "work";
/// The container of a job that an EtcdBackup owns.
pub const BACKUP: &str = "backup";
/// Annotation: the container that `kubectl logs` and `kubectl exec` use.
pub const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

pub fn spec<'a>(pod: &'a Pod, name: &str) -> Option<&'a Container> {
    let containers = &pod.spec.as_ref()?.containers;
    containers.iter().find(|container| container.name == name)
}

pub fn status<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    let statuses = pod.status.as_ref()?.container_statuses.as_ref()?;
    statuses.iter().find(|status| status.name == name)
}

pub fn is_running(pod: &Pod, name: &str) -> bool {
    let state = status(pod, name).and_then(|status| status.state.as_ref());
    state.is_some_and(|state| state.running.is_some())
}

/// How a container exited, unless it was started again.
pub fn termination<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStateTerminated> {
    status(pod, name)?.state.as_ref()?.terminated.as_ref()
}

/// Whether the kubelet has reported that no container of the pod will run again.
///
/// The garbage collector also sets the phase `Failed`, without knowing that: in a pod whose node is gone, to which it adds
/// a condition, and in one that is being deleted. It leaves the state of the containers as it is.
pub fn have_all_ended(pod: &Pod) -> bool {
    let Some(status) = &pod.status else { return false };
    let mut conditions = status.conditions.iter().flatten();
    let is_orphaned = conditions.any(|condition| condition.reason.as_deref() == Some("DeletionByPodGC"));
    let mut containers = status.container_statuses.iter().flatten();
    let is_given_up = pod.metadata.deletion_timestamp.is_some() && containers.any(|one| is_running(pod, &one.name));
    matches!(status.phase.as_deref(), Some("Failed" | "Succeeded")) && !is_orphaned && !is_given_up
}

/// Describes the injected init container that keeps the others from starting.
pub fn blocking_init_container(pod: &Pod) -> Option<String> {
    let statuses = pod.status.as_ref()?.init_container_statuses.as_ref()?;
    statuses.iter().find_map(|status| {
        let state = status.state.as_ref()?;
        // A native sidecar keeps running. It lets the others start once it has started itself.
        let spec = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
        let mut sidecars = spec.filter(|container| container.restart_policy.as_deref() == Some("Always"));
        if sidecars.any(|sidecar| sidecar.name == status.name) && status.started == Some(true) {
            return None;
        }
        let problem = match (&state.terminated, &state.waiting) {
            (Some(ended), _) if ended.exit_code == 0 => return None,
            (Some(ended), _) => format!("exited with code {}", ended.exit_code),
            (None, Some(waiting)) => match waiting.reason.as_deref() {
                // The pod itself is not set up yet.
                None | Some("PodInitializing") => return None,
                Some(reason) => format!("is waiting ({reason})"),
            },
            (None, None) => "is still running".to_owned(),
        };
        Some(format!(
            "init container {}, injected by admission, {problem}",
            status.name
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_init_container_that_blocks_a_pod() {
        let blocking = |state: &str| {
            let pod = format!(
                "spec: {{containers: [], initContainers: [{{name: proxy, restartPolicy: Always}}, {{name: setup}}]}}
status:
  initContainerStatuses:
  - {{name: proxy, started: true, state: {{running: {{}}}}}}
  - {{name: setup, started: true, state: {state}}}"
            );
            blocking_init_container(&serde_yaml::from_str(&pod).unwrap())
        };
        assert_eq!(
            blocking("{waiting: {reason: CrashLoopBackOff}}").unwrap(),
            "init container setup, injected by admission, is waiting (CrashLoopBackOff)"
        );
        assert!(blocking("{running: {}}").unwrap().ends_with("is still running"));
        assert!(blocking("{terminated: {exitCode: 2}}").unwrap().ends_with("code 2"));
        assert_eq!(blocking("{terminated: {exitCode: 0}}"), None);
    }
}
