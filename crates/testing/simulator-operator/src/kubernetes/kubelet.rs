//! Kubelets: they run the pods of their node and report their status.
//!
//! An image with the tag `missing` cannot be pulled. With the tag `crashes-after-SECONDS`, a member exits that long after each start.
//! A container is stopped when its image changes to one with an invalid digest. It then shows that cause only briefly after each attempt to
//! start it, and `CrashLoopBackOff` in between.

use super::flaws::{self, Flaw};
use super::{argument, backup_jobs, claim_of, container, jobs};
use crate::api::admission::{SIDECAR, own_container};
use crate::api::object::{Key, field, is_deleting, resource_version, secret_data, text, timestamp, uid};
use crate::checks::{Invariant, updates};
use crate::etcd::startup::InitialCluster;
use crate::etcd::{CLIENT_PORT, Process};
use crate::network::port;
use crate::tls::CertificateSet;
use crate::world::State;
use quorate::system::clock::{self, Instant};
use serde_json::{Value, json};
use std::time::Duration;

/// Pulling of the image, and attaching of the volume.
const POD_START_DELAY: Duration = Duration::from_millis(400);
const POD_STOP_DELAY: Duration = Duration::from_millis(600);
/// A kubelet allows it only with `--allowed-unsafe-sysctls`.
const UNSAFE_SYSCTL: &str = "net.core.somaxconn";
/// How often changed Secrets are updated in running pods.
const SECRET_SYNC_INTERVAL: Duration = Duration::from_secs(30);
/// How long the cause of a failed start is shown, and the first back-off after it.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
const BACK_OFF_MAX: Duration = Duration::from_secs(300);
/// How long a job tries to connect to members.
const CONNECT_TIME: Duration = Duration::from_secs(30);
const BOOT_TIME: Duration = Duration::from_secs(30);
const DEFAULT_ETCD_VERSION: &str = "3.7.3";

#[derive(Debug, Clone)]
pub(super) struct PodRecord {
    /// The container is not started before this.
    next_start: Instant,
    restarts: i64,
    address: String,
    /// What the last status was written for.
    reported: Option<ReportedStatus>,
    secrets_synced: Instant,
    /// Since when the pod is being deleted.
    terminating: Option<Instant>,
    /// The last attempt to start a container with an invalid image, and the back-off after it.
    failed_start: Option<(Instant, Duration)>,
    /// The result of a job that has not ended yet.
    result: Option<Result<String, String>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ReportedStatus {
    resource_version: String,
    restarts: i64,
    ready: bool,
}

/// Advances one pod.
pub(super) fn sync_pod(state: &mut State, key: &Key, pod: &Value) {
    let node = text(pod, "/spec/nodeName");
    let is_silent = state.etcd.partitioned_nodes.contains(node) || state.kubernetes.stopped_kubelets.contains(node);
    if node.is_empty() || is_silent || state.store.get(&Key::new("nodes", "", node)).is_none() {
        return;
    }
    let id = uid(pod);
    let kubernetes = &mut state.kubernetes;
    let record = kubernetes.pods.entry(id.to_owned()).or_insert_with(|| {
        kubernetes.addresses += 1;
        let (high, low) = (kubernetes.addresses / 250, kubernetes.addresses % 250 + 1);
        PodRecord {
            next_start: clock::now() + POD_START_DELAY,
            restarts: 0,
            address: format!("10.0.{high}.{low}"),
            reported: None,
            secrets_synced: clock::now(),
            terminating: None,
            failed_start: None,
            result: None,
        }
    });
    if is_deleting(pod) {
        let since = *record.terminating.get_or_insert_with(clock::now);
        if clock::since(since) >= POD_STOP_DELAY {
            state.etcd.processes.remove(id);
            state.store.remove(key);
        }
        return;
    }
    let finished = matches!(text(pod, "/status/phase"), "Failed" | "Succeeded")
        || container_status(pod)["state"]["terminated"].is_object();
    if finished || record.next_start > clock::now() {
        return;
    }
    // The back-off applies only to the image that has failed.
    record.failed_start.take_if(|_| !has_invalid_image(pod));
    let record = record.clone();
    if text(pod, "/spec/securityContext/sysctls/0/name") == UNSAFE_SYSCTL {
        state.store.edit(key, |pod| {
            pod["status"]["phase"] = json!("Failed");
            pod["status"]["reason"] = json!("SysctlForbidden");
        });
    } else if text(container(pod), "/image").ends_with(":missing") {
        let waiting = json!({"waiting": {"reason": "ImagePullBackOff", "message": "Back-off pulling image"}});
        let status = json!({"name": container(pod)["name"], "state": waiting});
        state.store.edit(key, |pod| set_container_status(pod, status));
    } else if has_invalid_image(pod) {
        stop_container(state, key, id);
    } else if super::recorder::is_recorder(pod) {
        super::recorder::run(state, key, pod, &record.address);
    } else if pod["metadata"]["labels"]["quorate.dev/role"] != "member" {
        sync_job(state, key, pod, record);
    } else if state.etcd.processes.contains_key(id) {
        sync_member(state, key, pod, &record);
    } else {
        match flaws::of(state, pod) {
            Some(Flaw::StaysPending) if record.restarts > 0 => {
                let mut status = container_status(pod).clone();
                status["state"] = json!({"waiting": {"reason": "ImagePullBackOff"}});
                state.store.edit(key, |pod| set_container_status(pod, status));
            }
            Some(Flaw::StaysPending) => {}
            Some(Flaw::Slow) if record.restarts == 0 && clock::since(record.next_start) < flaws::DELAY => {}
            Some(Flaw::Sluggish) if record.restarts == 0 && clock::since(record.next_start) < flaws::SHORT_DELAY => {}
            Some(Flaw::Crashes) => container_exited(state, key, id, "panic"),
            Some(Flaw::FindsNoData) => container_exited(state, key, id, "cannot fetch cluster info from peer urls"),
            Some(Flaw::NeverReady | Flaw::CrashesLater | Flaw::Slow | Flaw::Sluggish) | None => {
                start_member(state, key, pod, &record)
            }
        }
    }
}

fn has_invalid_image(pod: &Value) -> bool {
    let digest = text(container(pod), "/image").split_once('@');
    digest.is_some_and(|(_, digest)| !digest.starts_with("sha256:") || digest.contains('@'))
}

fn stop_container(state: &mut State, key: &Key, id: &str) {
    state.etcd.processes.remove(id);
    let Some(record) = state.kubernetes.pods.get_mut(id) else {
        return;
    };
    let (attempt, back_off) = record.failed_start.get_or_insert((clock::now(), SYNC_INTERVAL * 2));
    if clock::since(*attempt) >= *back_off {
        (*attempt, *back_off) = (clock::now(), (*back_off * 2).min(BACK_OFF_MAX));
    }
    let reason = if clock::since(*attempt) < SYNC_INTERVAL {
        "InvalidImageName"
    } else {
        "CrashLoopBackOff"
    };

    let now = timestamp(state.store.now());
    state.store.edit(key, |pod| {
        let mut status = container_status(pod).clone();
        if let Some(started) = status["state"]["running"].get("startedAt").cloned() {
            let ended = json!({"exitCode": 0, "reason": "Completed", "startedAt": started, "finishedAt": now});
            status["lastState"] = json!({"terminated": ended});
        }
        (status["name"], status["ready"]) = (json!("etcd"), json!(false));
        status["state"] = json!({"waiting": {"reason": reason}});
        pod["status"]["conditions"] = json!([{"type": "Ready", "status": "False"}]);
        set_container_status(pod, status);
    });
}

/// A job does its work at once, but may take longer to end.
fn sync_job(state: &mut State, key: &Key, pod: &Value, mut record: PodRecord) {
    if !state.kubernetes.jobs_hang && record.result.is_none() {
        record.result = jobs::run(state, key, pod);
        if record.result.is_none() {
            return;
        }
    }

    let is_late = |result: &Result<String, String>| match result {
        Ok(_) => state.kubernetes.is_store_slow && argument(pod, "--endpoints").is_some(),
        Err(error) => error.contains(backup_jobs::NO_MEMBER) && clock::since(record.next_start) < CONNECT_TIME,
    };
    match record.result.as_ref().filter(|result| !is_late(result)) {
        Some(result) => report_finished(state, key, result),
        None => {
            let status = json!({"name": container(pod)["name"], "state": {"running": {}}});
            state.store.edit(key, |pod| set_container_status(pod, status));
            state.kubernetes.pods.insert(uid(pod).to_owned(), record);
        }
    }
}

/// Checks on a running member.
fn sync_member(state: &mut State, key: &Key, pod: &Value, record: &PodRecord) {
    let id = uid(pod);
    let Some(process) = state.etcd.processes.get(id) else {
        return;
    };
    let started = process.started;
    let lifetime = text(container(pod), "/image")
        .split_once(":crashes-after-")
        .and_then(|(_, seconds)| seconds.parse().ok());
    let flaw = flaws::of(state, pod);
    let lifetime = lifetime.or((flaw == Some(Flaw::CrashesLater)).then_some(flaws::DELAY.as_secs()));
    if lifetime.is_some_and(|seconds| clock::since(started) >= Duration::from_secs(seconds)) {
        state.etcd.processes.remove(id);
        return container_exited(state, key, id, "panic");
    }
    let data = state.etcd.data(process);
    if data.is_none_or(|data| data.removed) && clock::since(started) > Duration::from_secs(1) {
        let error = match data {
            Some(_) => "the member has been permanently removed from the cluster",
            None => "data directory not found",
        };
        state.etcd.processes.remove(id);
        container_exited(state, key, id, error);
        return;
    }
    let member = data.map(|data| (data.cluster_id, data.member_id));
    if clock::since(record.secrets_synced) >= SECRET_SYNC_INTERVAL {
        let tls = mounted_certificates(state, key, pod).ok().flatten();
        if let Some(process) = state.etcd.processes.get_mut(id) {
            process.tls = tls;
        }
        if let Some(record) = state.kubernetes.pods.get_mut(id) {
            record.secrets_synced = clock::now();
        }
    }
    let ready = member.is_some_and(|(cluster, id)| state.etcd.healthy_members(cluster).contains(&id));
    report_running(
        state,
        key,
        pod,
        record,
        started,
        ready && flaw != Some(Flaw::NeverReady),
    );
}

struct SecretNotFound;

/// The certificates in the Secret that a pod mounts, if it mounts one.
fn mounted_certificates(state: &State, key: &Key, pod: &Value) -> Result<Option<CertificateSet>, SecretNotFound> {
    let volumes = field(pod, "/spec/volumes").and_then(Value::as_array);
    let mut secrets = volumes
        .into_iter()
        .flatten()
        .filter_map(|volume| field(volume, "/secret/secretName")?.as_str());
    let Some(name) = secrets.next() else {
        return Ok(None);
    };
    let secret = state.store.get(&Key::new("secrets", &key.namespace, name));
    let files = secret.and_then(|secret| secret_data(&secret)).ok_or(SecretNotFound)?;
    let certificates = CertificateSet::read(&files);
    let Some(name) = secrets.find(|name| name.ends_with("-revoked")) else {
        return Ok(Some(certificates));
    };

    let secret = state.store.get(&Key::new("secrets", &key.namespace, name));
    let list = secret.and_then(|secret| serde_json::from_value(secret["data"]["client.crl"].clone()).ok());
    let certificates = list.and_then(|list: k8s_openapi::ByteString| certificates.with_revocations(&list.0));
    certificates.map(Some).ok_or(SecretNotFound)
}

/// Records the owner of a pod's volume, and checks that no member uses it.
pub(super) fn attach_volume(state: &mut State, claim: &Value, pod: &str) {
    let id = uid(claim);
    let volume = state.etcd.volumes.entry(id.to_owned()).or_default();
    volume.owner = text(claim, "/metadata/annotations/quorate.dev~1cluster-uid").to_owned();
    state.etcd.index_volume(id);
    if state.etcd.processes.values().any(|process| process.volume == id) {
        let message = format!("pod {pod} mounts the volume of a running member");
        state.etcd.report(Invariant::VolumesNotShared, message);
    }
}

fn start_member(state: &mut State, key: &Key, pod: &Value, record: &PodRecord) {
    let claim = claim_of(pod).map(|name| Key::new("persistentvolumeclaims", &key.namespace, name));
    let Some(claim) = claim.and_then(|claim| state.store.get(&claim)) else {
        return;
    };
    let Ok(tls) = mounted_certificates(state, key, pod) else {
        let message = "MountVolume.SetUp failed: secret not found";
        let waiting = json!({"waiting": {"reason": "ContainerCreating", "message": message}});
        state.store.edit(key, |pod| {
            set_container_status(
                pod,
                json!({"name": "etcd", "restartCount": 0, "state": waiting, "ready": false,
                "image": "", "imageID": ""}),
            );
        });
        return;
    };
    let id = uid(pod);
    attach_volume(state, &claim, &key.name);
    let image = text(container(pod), "/image");
    // Images of upstream etcd have their version as a tag.
    let tag = image.rsplit_once(":v").map(|(_, version)| version);
    let version = state.kubernetes.image_versions.get(image).map(String::as_str).or(tag);
    let process = Process {
        name: key.name.clone(),
        volume: uid(&claim).to_owned(),
        node: text(pod, "/spec/nodeName").to_owned(),
        address: record.address.clone(),
        client_port: argument(pod, "--listen-client-urls").map_or(CLIENT_PORT, port),
        peer_url: argument(pod, "--initial-advertise-peer-urls")
            .unwrap_or_default()
            .to_owned(),
        tls,
        signs_tokens: argument(pod, "--auth-token").is_some_and(|options| options.starts_with("jwt")),
        started: clock::now(),
        version: version.unwrap_or(DEFAULT_ETCD_VERSION).to_owned(),
    };
    let started = process.started;
    let initial = InitialCluster {
        members: text(pod, "/metadata/annotations/quorate.dev~1initial-cluster"),
        state: text(pod, "/metadata/annotations/quorate.dev~1initial-cluster-state"),
        token: argument(pod, "--initial-cluster-token").unwrap_or_default(),
    };
    match state.etcd.start(id, process, &initial) {
        Ok(()) => {
            updates::check_quota(state, key, pod);
            report_running(state, key, pod, record, started, false);
        }
        Err(error) => container_exited(state, key, id, error),
    }
}

fn report_running(state: &mut State, key: &Key, pod: &Value, record: &PodRecord, started: Instant, ready: bool) {
    let restarts = record.restarts;
    let status = |pod: &Value| ReportedStatus {
        resource_version: resource_version(pod).to_owned(),
        restarts,
        ready,
    };
    if record.reported.as_ref() == Some(&status(pod)) {
        return;
    }
    let started = timestamp(state.store.now() - clock::since(started));
    let condition = if ready { "True" } else { "False" };
    let has_room = super::scheduler::has_room(state, text(pod, "/spec/nodeName"), pod);
    state.store.edit(key, |pod| {
        let image = container(pod)["image"].clone();
        let before = container_status(pod);
        let is_resize_pending = !has_room && before["resources"].is_object() && before["resources"] != container(pod)["resources"];
        let resources = if is_resize_pending { before } else { container(pod) }["resources"].clone();
        // The start time is kept, because rounding might change it.
        let started = match before["state"]["running"]["startedAt"].as_str() {
            Some(before) if pod["status"]["restarts"] == json!(restarts) => before.to_owned(),
            _ => started,
        };
        let last_state = match &before["lastState"] {
            Value::Null => json!({}),
            last_state => last_state.clone(),
        };
        pod["status"]["phase"] = json!("Running");
        pod["status"]["podIP"] = json!(record.address);
        pod["status"]["restarts"] = json!(restarts);
        let resize = json!({"type": "PodResizePending", "status": "True", "message": "Node didn't have enough resource: cpu"});
        let conditions = [json!({"type": "Ready", "status": condition}), json!({"type": "PodScheduled", "status": "True"})];
        pod["status"]["conditions"] = conditions.into_iter().chain(is_resize_pending.then_some(resize)).collect();
        set_container_status(pod, json!({"name": "etcd", "restartCount": restarts, "ready": ready, "image": image,
            "imageID": "", "state": {"running": {"startedAt": started}}, "lastState": last_state, "resources": resources}));
    });
    let reported = state.store.get(key).map(|pod| status(&pod));
    if let Some(record) = state.kubernetes.pods.get_mut(uid(pod)) {
        record.reported = reported;
    }
}

/// Reports that a member's container exited with an error; it is restarted after a back-off.
pub fn container_exited(state: &mut State, key: &Key, id: &str, error: &str) {
    let now = timestamp(state.store.now());
    let Some(record) = state.kubernetes.pods.get_mut(id) else {
        return;
    };
    record.restarts += 1;
    let doublings = u32::try_from(record.restarts.clamp(1, 6) - 1).unwrap_or(0);
    record.next_start = clock::now() + Duration::from_secs(2) * 2_u32.pow(doublings);
    let (restarts, address) = (record.restarts, record.address.clone());
    let message = json!({"level": "fatal", "msg": "etcd failed", "error": error}).to_string();
    state.store.edit(key, |pod| {
        let started = &container_status(pod)["state"]["running"]["startedAt"];
        let started = started.as_str().unwrap_or(&now).to_owned();
        pod["status"]["phase"] = json!("Running");
        pod["status"]["podIP"] = json!(address);
        pod["status"]["conditions"] = json!([{"type": "Ready", "status": "False"}]);
        set_container_status(
            pod,
            json!({"name": "etcd", "restartCount": restarts, "ready": false, "image": "",
            "imageID": "",
            "state": {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off restarting failed container"}},
            "lastState": {"terminated": {"exitCode": 1, "reason": "Error", "message": message, "startedAt": started,
                "finishedAt": now}}}),
        );
    });
}

/// Ends the members on a node. They start again after its boot, with the status that containerd reports then.
pub fn reboot(state: &mut State, node: &str) {
    for (key, pod) in state.store.list("pods", None) {
        if text(&pod, "/spec/nodeName") != node || state.etcd.processes.remove(uid(&pod)).is_none() {
            continue;
        }
        container_exited(state, &key, uid(&pod), "");
        if let Some(record) = state.kubernetes.pods.get_mut(uid(&pod)) {
            record.next_start = clock::now() + BOOT_TIME;
        }
        state.store.edit(&key, |pod| {
            let mut status = container_status(pod).clone();
            let ended = &mut status["lastState"]["terminated"];
            (ended["exitCode"], ended["reason"], ended["message"]) = (json!(255), json!("Unknown"), Value::Null);
            set_container_status(pod, status);
        });
    }
}

/// Ends the members on a node and reports that, as a kubelet does before its node shuts down. The node then stays silent.
pub fn shut_down(state: &mut State, node: &str) {
    let now = timestamp(state.store.now());
    for (key, pod) in state.store.list("pods", None) {
        if text(&pod, "/spec/nodeName") != node || state.etcd.processes.remove(uid(&pod)).is_none() {
            continue;
        }
        state.store.edit(&key, |pod| {
            let mut status = container_status(pod).clone();
            status["state"] = json!({"terminated": {"exitCode": 0, "reason": "Completed", "finishedAt": now}});
            pod["status"] = json!({"phase": "Succeeded", "reason": "Terminated"});
            set_container_status(pod, status);
        });
    }

    state.etcd.partitioned_nodes.insert(node.to_owned());
    let since = clock::now() - super::controllers::NODE_MONITOR_GRACE_PERIOD;
    state.kubernetes.silent_nodes.insert(node.to_owned(), since);
    super::controllers::update_nodes(state);
}

/// Ends the members on a node without a report. The node then stays silent.
pub fn power_off(state: &mut State, node: &str) {
    state.etcd.processes.retain(|_, process| process.node != node);
    state.etcd.partitioned_nodes.insert(node.to_owned());
}

/// Reports the termination message of a pod that ran to completion.
fn report_finished(state: &mut State, key: &Key, result: &Result<String, String>) {
    let now = timestamp(state.store.now());
    let (phase, code, message) = match result {
        Ok(message) => ("Succeeded", 0, message),
        Err(message) => ("Failed", 1, message),
    };
    state.store.edit(key, |pod| {
        let name = container(pod)["name"].clone();
        // A pod ends with its last container.
        pod["status"]["phase"] = json!(if sidecar(pod).is_some() { "Running" } else { phase });
        set_container_status(
            pod,
            json!({"name": name, "restartCount": 0, "ready": false, "image": "", "imageID": "",
            "state": {"terminated": {"exitCode": code, "message": message, "startedAt": now, "finishedAt": now}}}),
        );
    });
}

fn sidecar(pod: &Value) -> Option<&Value> {
    let containers = pod["spec"]["containers"].as_array()?;
    containers.iter().find(|container| container["name"] == SIDECAR)
}

fn container_status(pod: &Value) -> &Value {
    own_container(pod, "/status/containerStatuses")
}

/// Sets the status of the member or job. A sidecar comes first, and is always running.
fn set_container_status(pod: &mut Value, status: Value) {
    let sidecar = sidecar(pod).map(|sidecar| {
        json!({"name": SIDECAR, "restartCount": 0, "ready": true, "image": sidecar["image"], "imageID": "",
            "state": {"running": {}}, "resources": sidecar["resources"]})
    });
    pod["status"]["containerStatuses"] = sidecar.into_iter().chain([status]).collect();
}
