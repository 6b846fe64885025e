//! The parts of Kubernetes that act on objects: controllers, scheduler and kubelets. One [`tick`] advances each a little.
//!
//! Invariants:
//! 1. Kubelets of partitioned nodes report nothing.
//! 2. A container that exited is restarted after a back-off, and its termination message stays readable.
//! 3. The volume of a deleted claim exists until the last pod that uses it is gone.

pub mod backup_jobs;
mod controllers;
pub mod drain;
pub mod flaws;
mod jobs;
mod kubelet;
pub mod recorder;
pub mod scheduler;
mod surveys;
pub mod zones;

pub use controllers::{OUT_OF_SERVICE, delete_dependents, orphan_dependents};
pub use kubelet::{container_exited, power_off, reboot, shut_down};

use crate::api::admission::own_container;
use crate::api::object::{field, uid};
use crate::etcd::external::is_external;
use crate::world::State;
use kubelet::PodRecord;
use quorate::system::clock::{self, Instant};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Debug, Default)]
pub struct Kubernetes {
    /// By uid.
    pods: BTreeMap<String, PodRecord>,
    addresses: u64,
    volumes: u64,
    /// Since when a node is partitioned.
    silent_nodes: BTreeMap<String, Instant>,
    /// The nodes whose containers run without a kubelet.
    pub stopped_kubelets: BTreeSet<String>,
    /// The Nodes that were deleted while their machines reboot.
    pub deregistered: Vec<String>,
    /// Since when the node of a pod is missing.
    orphaned_pods: BTreeMap<String, Instant>,
    last_client_write: Option<Instant>,
    /// The nodes that are being drained, with the time of the next evictions.
    pub draining: BTreeMap<String, Instant>,
    /// The store's revision when the controllers last ran.
    controllers_revision: u64,
    /// The store's revision when the scheduler last ran.
    scheduler_revision: u64,
    /// Admission assigns new pods to this node, whatever they require.
    pub forced_node: Option<String>,
    /// The flaw of members without the variable `FLAW`.
    pub default_flaw: Option<String>,
    /// The flaws of settings that have stopped working, by an image or an argument that identifies them.
    pub obsolete: BTreeMap<String, String>,
    /// Clients have stopped writing to the clusters.
    pub clients_stopped: bool,
    /// Jobs start but do not finish, and no kubelet enforces their deadline.
    pub jobs_hang: bool,
    /// A firewall refuses the connections to recorders.
    pub recorders_blocked: bool,
    /// A NetworkPolicy lets jobs reach only the ports 2379 and 2380 of members.
    pub restricts_jobs: bool,
    /// The same for the operator.
    pub restricts_operator: bool,
    /// Backups take their snapshot, but do not finish.
    pub is_store_slow: bool,
    /// The addresses of the recorders that were told to use the port of fenced members.
    fenced_recorders: BTreeSet<String>,
    /// The store accepts only pods with this ServiceAccount.
    pub store_account: Option<String>,
    /// The claim size and the memory limit without which a recovery or a restore fails.
    pub job_needs: Option<[String; 2]>,
    /// etcd version by image, where it is not the default.
    pub image_versions: BTreeMap<String, String>,
}

/// The container of a member or job.
pub fn container(pod: &Value) -> &Value {
    own_container(pod, "/spec/containers")
}

/// The value of a container argument `NAME=value`.
pub(crate) fn argument<'a>(pod: &'a Value, name: &str) -> Option<&'a str> {
    let arguments = container(pod)["args"].as_array()?;
    arguments
        .iter()
        .filter_map(Value::as_str)
        .find_map(|argument| argument.strip_prefix(name)?.strip_prefix('='))
}

/// Name of the claim that a pod mounts.
pub fn claim_of(pod: &Value) -> Option<&str> {
    let volumes = field(pod, "/spec/volumes")?.as_array()?;
    volumes
        .iter()
        .find_map(|volume| field(volume, "/persistentVolumeClaim/claimName")?.as_str())
}

pub fn tick(state: &mut State) {
    // Controllers depend on nothing but objects, except that nodes and orphaned pods time out.
    let changed = state.store.revision != state.kubernetes.controllers_revision;
    if changed {
        state.kubernetes.controllers_revision = state.store.revision;
        controllers::delete_namespaces(state);
        controllers::collect_garbage(state);
        controllers::release_claims(state);
    }
    let kubernetes = &state.kubernetes;
    let timing_out = !kubernetes.silent_nodes.is_empty() || !kubernetes.orphaned_pods.is_empty();
    if changed
        || timing_out
        || !state.etcd.partitioned_nodes.is_empty()
        || !state.kubernetes.stopped_kubelets.is_empty()
    {
        controllers::update_nodes(state);
        controllers::delete_orphaned_pods(state);
        controllers::remove_pods_out_of_service(state);
    }
    controllers::expand_volumes(state);
    drain::evict(state);
    crate::api::quota::update(&mut state.store);
    if state.store.revision != state.kubernetes.scheduler_revision {
        state.kubernetes.scheduler_revision = state.store.revision;
        scheduler::schedule(state);
    }
    for (key, pod) in state.store.list("pods", None) {
        kubelet::sync_pod(state, &key, &pod);
    }
    let pods = state.store.list("pods", None);
    let uids: BTreeSet<&str> = pods.iter().map(|(_, pod)| uid(pod)).collect();
    state.kubernetes.pods.retain(|pod, _| uids.contains(pod.as_str()));
    // A process on a partitioned node outlives its pod object.
    let partitioned = &state.etcd.partitioned_nodes;
    let processes = &mut state.etcd.processes;
    processes
        .retain(|pod, process| uids.contains(pod.as_str()) || partitioned.contains(&process.node) || is_external(pod));
    state.etcd.tick();
    let last = state.kubernetes.last_client_write;
    let due = last.is_none_or(|last| clock::since(last) >= Duration::from_secs(1));
    if due && !state.kubernetes.clients_stopped {
        state.kubernetes.last_client_write = Some(clock::now());
        state.etcd.write_to_all_clusters();
    }
}
