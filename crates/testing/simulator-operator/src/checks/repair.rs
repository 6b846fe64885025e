//! The invariants of repairs: the status tells the truth about them, and every member that is stopped serves again.

use super::{Invariant, MAX_LAG, exceeds_lag, is_external, is_shut_down, true_condition};
use crate::api::object::{Key, is_deleting, text, uid};
use crate::kubernetes::drain::is_ready;
use crate::kubernetes::flaws::{self, Flaw};
use crate::world::State;
use quorate::system::clock::{self, Instant};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Evidence that the operator has collected may be this old when it stops a member.
const EVIDENCE_AGE_MAX: Duration = Duration::from_secs(30);
/// A member that was stopped has its next pod after this long.
const RESTART_TIME_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub struct RepairChecks {
    /// When the script last changed something.
    pub last_accident: Option<Instant>,
    /// The number of voters that must run at all times.
    pub voters_min: usize,
    /// Healthy members that the operator has stopped, with the uid of their EtcdCluster.
    stopped: BTreeMap<Key, (String, Instant)>,
    /// The same, until they serve again.
    absent: BTreeMap<Key, (String, Instant)>,
    /// Since when an EtcdCluster has been short of its spec at this stage.
    stages: BTreeMap<String, (Stage, Instant)>,
    /// Since when an EtcdCluster is `Ready` although a volume is being deleted.
    falsely_ready: BTreeMap<String, Instant>,
}

/// What changes when a cluster gets closer to its spec.
#[derive(Debug, PartialEq)]
struct Stage {
    generation: Option<i64>,
    voters: BTreeSet<u64>,
    /// A learner that catches up is progress too.
    has_healthy_learner: bool,
    /// By member.
    templates: BTreeMap<String, String>,
}

impl RepairChecks {
    pub(super) fn note_stopped(&mut self, pod: &Key, owner: &str) {
        self.absent
            .entry(pod.clone())
            .or_insert((owner.to_owned(), clock::now()));
        self.stopped.insert(pod.clone(), (owner.to_owned(), clock::now()));
    }
}

pub(super) fn check(state: &mut State, key: &Key, cluster: &Value) {
    let owner = uid(cluster);
    let is_exempt = is_shut_down(cluster) || is_external(cluster) || cluster["spec"]["paused"] == true;
    let Some(data) = state.etcd.data_of_owner(owner).filter(|_| !is_exempt) else {
        state.checks.repair.stages.remove(owner);
        state.checks.repair.absent.retain(|_, (of, _)| of != owner);
        state.checks.repair.stopped.retain(|_, (of, _)| of != owner);
        return;
    };
    let voters = data.voters();
    let healthy_members = state.etcd.healthy_members(data.cluster_id);
    let healthy = voters.intersection(&healthy_members).count();
    let processes = state.etcd.processes_of(data.cluster_id);
    let running = processes
        .filter(|(_, _, data)| voters.contains(&data.member_id))
        .count();
    let names = data
        .members
        .iter()
        .filter(|member| !member.learner)
        .map(|member| member.name.clone());
    let names: Vec<String> = names.collect();
    let object = |plural, name: &String| state.store.get(&Key::new(plural, &key.namespace, name));
    let mut claims = names.iter().filter_map(|name| object("persistentvolumeclaims", name));
    let is_losing_volume = claims.any(|claim| is_deleting(&claim));
    let template = |name: &String| {
        let pod = object("pods", name)?;
        Some((
            name.clone(),
            text(&pod, "/metadata/annotations/quorate.dev~1template").to_owned(),
        ))
    };
    let stage = Stage {
        generation: cluster["metadata"]["generation"].as_i64(),
        voters,
        has_healthy_learner: healthy_members.len() > healthy,
        templates: names.iter().filter_map(template).collect(),
    };
    if running < state.checks.repair.voters_min {
        let message = format!("{key} has only {running} running voters");
        state.checks.report(Invariant::VotersKept, message);
    }
    let is_ready = true_condition(cluster, "Ready").is_some();
    if exceeds_lag(
        &mut state.checks.repair.falsely_ready,
        owner,
        is_ready && is_losing_volume,
    ) {
        let message = format!("{key} is Ready although a volume has been terminating for {MAX_LAG:?}");
        state.checks.report(Invariant::ReadyIsTrue, message);
    }
    let is_short = healthy < stage.voters.len() || is_losing_volume || !is_ready;
    check_stall_reported(state, key, cluster, is_short.then_some(stage));
    check_successors(state, owner, &names);
    check_returns(state, cluster, &names);
}

/// `stage` is `None` if the cluster matches its spec.
fn check_stall_reported(state: &mut State, key: &Key, cluster: &Value, stage: Option<Stage>) {
    let stalled = true_condition(cluster, "Stalled");
    // The deadline starts again when a person has removed an obstacle, or an update is released.
    let is_blocked = stalled.is_some_and(|stalled| stalled["reason"] != "DeadlineExceeded");
    let is_waiting =
        is_blocked || cluster["status"]["plan"]["updateHeld"] == true || cluster["status"]["recovery"].is_object();
    let stages = &mut state.checks.repair.stages;
    let known = stages.remove(uid(cluster));
    let Some(stage) = stage.filter(|_| !is_waiting) else {
        return;
    };
    let since = known
        .filter(|(known, _)| *known == stage)
        .map_or_else(clock::now, |(_, since)| since);
    stages.insert(uid(cluster).to_owned(), (stage, since));
    let deadline = Duration::from_secs(cluster["spec"]["progressDeadlineSeconds"].as_u64().unwrap_or(600));
    if stalled.is_none() && clock::since(since) > deadline + MAX_LAG {
        let message = format!(
            "{key} makes no progress and is not Stalled: {}",
            cluster["status"]["plan"]
        );
        state.checks.report(Invariant::StallReported, message);
    }
}

/// Judges the members that were stopped a while ago, unless an accident or a fault has intervened.
fn check_successors(state: &mut State, owner: &str, voters: &[String]) {
    let checks = &mut state.checks.repair;
    let is_due = |_: &Key, (of, at): &mut (String, Instant)| of == owner && clock::since(*at) >= RESTART_TIME_MAX;
    let due: Vec<(Key, (String, Instant))> = checks.stopped.extract_if(.., is_due).collect();
    let last_accident = checks.last_accident;
    for (key, (_, at)) in due {
        let is_excused = state.faults.triggered || last_accident.is_some_and(|last| last + EVIDENCE_AGE_MAX > at);
        let claim = state
            .store
            .get(&Key::new("persistentvolumeclaims", &key.namespace, &key.name));
        // An autoscaler may add a node for a member that is free to move, while the others serve.
        let needs_node = voters.len() == 1 || claim.is_some_and(|claim| claim["spec"]["storageClassName"] == "local");
        let pod = state.store.get(&key);
        let has_started = pod.is_some_and(|pod| !needs_node || !text(&pod, "/spec/nodeName").is_empty());
        if voters.contains(&key.name) && !has_started && !is_excused {
            let message = format!(
                "{} was stopped, and its next pod is not created or has no node",
                key.name
            );
            state.checks.report(Invariant::SuccessorStarts, message);
        }
    }
}

/// A stopped member must serve again, with whatever settings, unless something else keeps it from that.
fn check_returns(state: &mut State, cluster: &Value, voters: &[String]) {
    let after = text(cluster, "/spec/repair/after")
        .trim_end_matches('s')
        .parse()
        .unwrap_or(300);
    // A retry has twice the time.
    let limit = Duration::from_secs(2 * after.max(60)) + RESTART_TIME_MAX;
    // An expiry is an accident too. It happens without a line of the script, and hides the members from the operator.
    let has_expired = state.etcd.data_of_owner(uid(cluster)).is_some_and(|data| {
        let mut processes = state.etcd.processes_of(data.cluster_id);
        processes.any(|(_, process, _)| {
            process
                .tls
                .as_ref()
                .is_some_and(|tls| tls.has_expired(state.store.now()))
        })
    });
    let is_disturbed = has_expired
        || state.faults.triggered
        || state.store.admission.is_webhook_down
        || !state.etcd.partitioned_nodes.is_empty();
    for (key, (owner, at)) in state.checks.repair.absent.clone() {
        if owner != uid(cluster) {
            continue;
        }
        let pod = state.store.get(&key);
        let serves = pod.as_ref().is_some_and(|pod| is_ready(pod));
        // The working settings can be slow too, so no fallback meets the limit.
        let is_slow = pod.is_some_and(|pod| flaws::of(state, &pod) == Some(Flaw::Slow));
        let is_excused = is_disturbed || is_slow || state.checks.repair.last_accident > Some(at);
        if serves || is_excused || !voters.contains(&key.name) {
            state.checks.repair.absent.remove(&key);
        } else if clock::since(at) > limit {
            state.checks.report(
                Invariant::ServesAgain,
                format!("{key} was stopped, and does not serve after {limit:?}"),
            );
        }
    }
}

/// Whether every cluster has as many ready members as it should.
pub fn do_all_serve(state: &State) -> bool {
    state.store.list("etcdclusters", None).iter().all(|(key, cluster)| {
        let pods = super::placement::member_pods(state, &key.namespace, uid(cluster));
        pods.iter().filter(|pod| is_ready(pod)).count() as u64 >= cluster["spec"]["replicas"].as_u64().unwrap_or(3)
    })
}
