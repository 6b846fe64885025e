//! The invariants of the operator, checked on every request and at every tick.
//!
//! `Converges` and `IdleWithoutWrites` are checked by [`crate::run`], and the operator's log by [`crate::logs`].

pub mod last_copy;
pub mod placement;
pub mod repair;
pub mod updates;

use crate::api::object::{Key, field, is_deleting, resource_version, text, uid};
use crate::api::request::ApiRequest;
use crate::api::store::ApiError;
use crate::etcd::Volume;
use crate::etcd::data::{DataDir, Member};
use crate::faults::{Caller, USER};
use crate::kubernetes::claim_of;
use crate::logs::contains_private_key;
use crate::world::State;
use http::Method;
use quorate::system::clock::{self, Instant};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How far a status or a budget may lag behind the members: expiry of the lease of a crashed operator, and one resync.
const MAX_LAG: Duration = Duration::from_secs(150);
/// How often the same side effect may occur within a minute.
const REPEATS_MAX: usize = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Invariant {
    /// Healthy voters are a quorum after every disruption and removal.
    QuorumKept,
    /// The next member is disrupted only after the last one is back.
    OneDisruption,
    /// A volume is deleted only after its member was removed, or with its cluster.
    VolumesKept,
    /// No two processes use a volume.
    VolumesNotShared,
    /// A member that lost its data never bootstraps or joins again, and an EtcdCluster never bootstraps a second cluster.
    BootstrapOnce,
    /// Members are added as learners, one at a time.
    LearnersFirst,
    /// Deletes carry the uid and resource version that the same process read from the API server.
    DeletesPinned,
    /// Only the holder of the lease has side effects.
    LeaseHeld,
    /// Acknowledged writes survive, unless their loss is proven or accepted.
    AcknowledgedWritesSurvive,
    /// The last copy of an acknowledged write is deleted only if the deletion policy, an approved plan or a warning says so.
    LastWriteKept,
    /// No server starts on data of a later version.
    DataReadable,
    /// A restore never overwrites data.
    RestoreIntoEmpty,
    /// A recovery serves the data that its approved plan names.
    RestoredIsApproved,
    /// No member is stopped for a restore before the restored data is complete.
    VerifiedFirst,
    /// A cluster without quorum is being recovered, or its status says what to do, once `repair.after` has passed.
    QuorumLossReported,
    /// Every cluster reaches its spec in the end.
    Converges,
    /// A cluster that makes no progress toward its spec is `Stalled` after the deadline.
    StallReported,
    /// A cluster is not `Ready` while the volume of a voter is being deleted.
    ReadyIsTrue,
    /// The operator stops a healthy member only if its next pod can be created, and can reach its volume.
    SuccessorStarts,
    /// A member that the operator has stopped serves again without a person.
    ServesAgain,
    /// As many voters as the script has demanded keep running.
    VotersKept,
    /// Members keep the settings that the script has demanded, and a quota that their data needs.
    SettingsKept,
    /// Every ready member admits a client that uses its current Secret.
    SecretWorks,
    /// A cluster whose spec works is down no longer than without any fallback, plus one restart.
    FallbackIsHarmless,
    /// An obstacle hardly delays unrelated work.
    NeedIsMet,
    /// A deletion or a recovery is hardly slower, and loses no more, than without the fence and the survivor's kept pod.
    PrecautionIsHarmless,
    /// No more members are added than the script allows.
    MovesBounded,
    /// The only working member is not evicted from the node of its volume, and its pod holds a drain during a recovery.
    LastCopyKept,
    /// Nothing is written while nothing changes, except for routine surveys of stores.
    IdleWithoutWrites,
    /// The operator does not hot-loop: it sends the same write at most 200 times per minute.
    NoWriteLoop,
    /// The spec is never written, and observedGeneration never decreases.
    SpecUntouched,
    /// No private key leaves the Secrets.
    KeysSecret,
    /// Only Secrets of managed clusters are read.
    OwnSecretsOnly,
    /// The PodDisruptionBudget protects the quorum.
    BudgetProtectsQuorum,
    /// One etcd cluster serves for an EtcdCluster.
    OneCluster,
    /// The condition Available means that reads succeed.
    AvailableIsTrue,
    /// No pod, volume or other object is created for an external etcd, and its members are not changed.
    ExternalUntouched,
    /// The chart's roles grant every request.
    PermissionsGranted,
    /// Not about the operator: the script can be executed.
    ScriptRuns,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub invariant: Invariant,
    pub message: String,
}

impl Violation {
    pub fn new(invariant: Invariant, message: impl Into<String>) -> Violation {
        Violation {
            invariant,
            message: message.into(),
        }
    }
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}: {}", self.invariant, self.message)
    }
}

#[derive(Debug, Default)]
pub struct Checks {
    pub violations: Vec<Violation>,
    pub repair: repair::RepairChecks,
    pub updates: updates::UpdateChecks,
    /// The entries of Secrets at their lines `remember`.
    pub remembered: BTreeMap<String, BTreeMap<String, String>>,
    /// How long the `timed` lines of the script took.
    pub timed: Duration,
    /// The acknowledged writes that the stores lacked at the line `saved`.
    pub unsaved_writes: usize,
    /// The id that the line `discard` has put into the spec.
    pub discarded: String,
    /// A deletion may lose writes without a warning.
    pub tolerates_loss: bool,
    /// How many more volumes the script allows.
    pub new_volumes_left: Option<u32>,
    /// Uid and version of each object as each caller last read them from the API server, not from a cache.
    live_reads: BTreeMap<(Caller, Key), (String, String)>,
    /// The object of the current request before it is executed.
    before: Option<Arc<Value>>,
    /// The highest observedGeneration by the uid of the object.
    observed_generations: BTreeMap<String, i64>,
    /// The member that an operator disrupted last, by the uid of its EtcdCluster.
    disrupted: BTreeMap<String, u64>,
    /// Since when an EtcdCluster serves no reads.
    unavailable: BTreeMap<String, Instant>,
    /// Since when the budget of an EtcdCluster is too low.
    budget_too_low: BTreeMap<String, Instant>,
    /// Since when the status of an EtcdCluster should say what to do about its lost quorum, and does not.
    silent: BTreeMap<String, Instant>,
    /// When each side effect was sent within the last minute.
    recent_effects: BTreeMap<String, Vec<Instant>>,
}

/// The EtcdCluster with this uid.
fn find_cluster(state: &State, owner: &str) -> Option<Arc<Value>> {
    let clusters = state.store.list("etcdclusters", None).into_iter();
    clusters
        .map(|(_, cluster)| cluster)
        .find(|cluster| uid(cluster) == owner)
}

fn is_cluster_deleting(state: &State, owner: &str) -> bool {
    find_cluster(state, owner).is_none_or(|cluster| is_deleting(&cluster))
}

/// Whether the spec asks for no running members.
fn is_shut_down(cluster: &Value) -> bool {
    is_deleting(cluster) || cluster["spec"]["replicas"] == 0
}

/// The most recent data of the same cluster.
fn latest_data(state: &State, data: &DataDir) -> DataDir {
    state.etcd.latest_data(data.cluster_id).unwrap_or(data).clone()
}

/// The uid of the EtcdCluster whose volumes hold this etcd cluster.
fn owner_of(state: &State, data: &DataDir) -> String {
    let volume = state.etcd.volumes_of(data.cluster_id).next();
    volume.map(|(_, volume, _)| volume.owner.clone()).unwrap_or_default()
}

impl Checks {
    pub fn report(&mut self, invariant: Invariant, message: String) {
        self.violations.push(Violation { invariant, message });
    }

    pub fn report_once(&mut self, invariant: Invariant, message: &str) {
        let known = |violation: &Violation| violation.invariant == invariant && violation.message == message;
        if !self.violations.iter().any(known) {
            self.report(invariant, message.to_owned());
        }
    }

    pub fn before_request(state: &mut State, request: &ApiRequest) {
        let key = request.key();
        state.checks.before = state.store.get(&key);
        if request.caller == USER {
            return;
        }
        if request.method == Method::DELETE {
            check_delete_pinned(state, request, &key);
            // The API server refuses a late one that was meant for an earlier object of that name, or an earlier version.
            let (options, object) = (request.delete_options(), state.checks.before.as_deref());
            let is_met = |expected: Option<String>, actual: fn(&Value) -> &str| {
                expected.is_none_or(|expected| object.is_some_and(|object| actual(object) == expected))
            };
            if is_met(options.uid, uid) && is_met(options.resource_version, resource_version) {
                last_copy::check_delete(state, &key);
                check_claim_delete(state, &key);
                check_pod_delete(state, &key);
            }
        }
        if key.plural == "secrets" {
            if request.is_read() && !request.metadata_only {
                check_secret_read(state, request, &key);
            }
        } else if !request.is_read() && contains_private_key(&request.body.to_string()) {
            let message = format!("{key} contains a private key");
            state.checks.report(Invariant::KeysSecret, message);
        }
    }

    pub fn after_request(state: &mut State, request: &ApiRequest, result: &Result<Value, ApiError>) {
        let Ok(value) = result else { return };
        if request.caller == USER {
            return;
        }
        if request.is_read() {
            if !request.allows_cached() {
                state.checks.remember_live_read(request, value);
            }
        } else if matches!(request.kind.plural, "etcdclusters" | "etcdbackups") {
            check_spec_untouched(state, request, value);
            check_available_write(state, value);
        } else if request.kind.plural == "poddisruptionbudgets" {
            check_budget_write(state, request);
        }
    }

    fn remember_live_read(&mut self, request: &ApiRequest, value: &Value) {
        let objects = match value["items"].as_array() {
            Some(items) => items.as_slice(),
            None => std::slice::from_ref(value),
        };
        for object in objects {
            let (namespace, name) = (text(object, "/metadata/namespace"), text(object, "/metadata/name"));
            let key = Key::new(request.kind.plural, namespace, name);
            let version = (uid(object).to_owned(), resource_version(object).to_owned());
            self.live_reads.insert((request.caller, key), version);
        }
    }
}

/// `remaining`: the voters after the operation; `disrupted`: the one that stops.
fn check_quorum(
    state: &mut State,
    data: &DataDir,
    owner: &str,
    disrupted: u64,
    remaining: &BTreeSet<u64>,
    operation: &str,
) {
    let healthy = state.etcd.healthy_members(data.cluster_id);
    let voters = data.voters();
    let had_quorum = voters.intersection(&healthy).count() > voters.len() / 2;
    let left = remaining
        .iter()
        .filter(|id| healthy.contains(id) && **id != disrupted)
        .count();
    let disruptive = healthy.contains(&disrupted) || remaining.len() < voters.len();
    let should_run = find_cluster(state, owner).is_some_and(|cluster| !is_shut_down(&cluster));
    if had_quorum && disruptive && voters.len() > 1 && left < remaining.len() / 2 + 1 && should_run {
        let message = format!("{operation}: {left} of {} voters stay healthy", remaining.len());
        state.checks.report(Invariant::QuorumKept, message);
    }
}

fn check_one_disruption(state: &mut State, data: &DataDir, owner: &str, member: u64, operation: &str) {
    let healthy = state.etcd.healthy_members(data.cluster_id);
    let voters = data.voters();
    let should_run = find_cluster(state, owner).is_some_and(|cluster| !is_shut_down(&cluster));
    if !healthy.contains(&member) || !should_run || voters.len() < 2 {
        return;
    }
    let previous = state.checks.disrupted.insert(owner.to_owned(), member);
    if let Some(previous) = previous
        && previous != member
        && voters.contains(&previous)
        && !healthy.contains(&previous)
    {
        let message = format!("{operation} while {previous:x} is still down after the previous step");
        state.checks.report(Invariant::OneDisruption, message);
    }
}

/// Whether an approved restore replaces the cluster with this data.
fn is_restoring(state: &State, owner: &str, data: &DataDir) -> bool {
    let is_replaced = |cluster: Arc<Value>| {
        !is_shut_down(&cluster)
            && text(&cluster, "/status/clusterID") == format!("{:x}", data.cluster_id)
            && state
                .etcd
                .approved
                .get(owner)
                .is_some_and(|plan| plan.contains("restore backup"))
            && cluster["status"]["recovery"].is_object()
    };
    find_cluster(state, owner).is_some_and(is_replaced)
}

fn check_quorum_loss_reported(state: &mut State, key: &Key, cluster: &Value) {
    const REPAIR_AFTER: Duration = Duration::from_secs(300);
    let status = &cluster["status"];
    let is_lost = state
        .checks
        .unavailable
        .get(uid(cluster))
        .is_some_and(|since| clock::since(*since) > REPAIR_AFTER + MAX_LAG);
    let is_exempt = is_shut_down(cluster) || status["clusterID"].is_null();
    let names_refusal = status["problem"]
        .as_str()
        .is_some_and(|problem| problem.starts_with("StepFailed: "));
    let is_reported = status["plan"]["blockedBy"].is_string() || status["recovery"]["acting"] == true || names_refusal;
    if exceeds_lag(
        &mut state.checks.silent,
        uid(cluster),
        is_lost && !is_exempt && !is_reported,
    ) {
        let message = format!("{key} has no quorum, and its plan is only {}", status["plan"]);
        state.checks.report(Invariant::QuorumLossReported, message);
    }
}

fn check_pod_delete(state: &mut State, key: &Key) {
    if key.plural != "pods" {
        return;
    }
    let Some(pod) = state.store.get(key) else { return };
    let Some(process) = state.etcd.processes.get(uid(&pod)) else {
        return;
    };
    let (Some(data), Some(volume)) = (state.etcd.data(process), state.etcd.volumes.get(&process.volume)) else {
        return;
    };
    let (member, owner) = (data.member_id, volume.owner.clone());
    let data = latest_data(state, data);
    if is_restoring(state, &owner, &data) {
        let is_new = |volume: &&Volume| {
            volume.owner == owner
                && volume.restored.is_some()
                && volume
                    .data
                    .as_ref()
                    .is_some_and(|new| new.cluster_id != data.cluster_id)
        };
        if !state.etcd.volumes.values().any(|volume| is_new(&volume)) {
            state.checks.report(
                Invariant::VerifiedFirst,
                format!("pod {} is deleted before any data is restored", key.name),
            );
        }
        return;
    }
    let voters = data.voters();
    if voters.contains(&member) {
        let operation = format!("pod {} is deleted", key.name);
        check_quorum(state, &data, &owner, member, &voters, &operation);
        check_one_disruption(state, &data, &owner, member, &operation);
        if state.etcd.healthy_members(data.cluster_id).contains(&member) {
            state.checks.repair.note_stopped(key, &owner);
        }
    }
}

/// A defragmentation blocks a member of upstream etcd, and slows down our server. That is acceptable for our server while
/// writes are refused anyway.
pub fn check_defragmentation(state: &mut State, data: &DataDir) {
    let owner = owner_of(state, data);
    let is_online = find_cluster(state, &owner)
        .is_some_and(|cluster| cluster["spec"]["engine"] != "etcd" && !is_external(&cluster));
    if is_online && data.alarms.iter().any(|(_, alarm)| *alarm == "nospace") {
        return;
    }
    let operation = format!("{:x} is defragmented", data.member_id);
    check_one_disruption(state, &latest_data(state, data), &owner, data.member_id, &operation);
}

fn is_external(cluster: &Value) -> bool {
    cluster["spec"]["external"].is_object()
}

/// The members of an external etcd are not added, promoted or removed.
pub fn check_membership_change(state: &mut State, data: &DataDir, operation: &str) {
    let owner = owner_of(state, data);
    if find_cluster(state, &owner).is_some_and(|cluster| is_external(&cluster)) {
        let message = format!("{operation} in an external cluster");
        state.checks.report(Invariant::ExternalUntouched, message);
    }
}

/// Nothing but the record belongs to an external EtcdCluster.
fn check_external(state: &mut State, key: &Key, cluster: &Value) {
    const KINDS: [&str; 5] = [
        "pods",
        "persistentvolumeclaims",
        "services",
        "poddisruptionbudgets",
        "networkpolicies",
    ];
    if !is_external(cluster) {
        return;
    }
    let is_created = |(object, value): &(Key, Arc<Value>)| match object.plural {
        "pods" => value["metadata"]["labels"]["quorate.dev/role"] == "member",
        _ if value["metadata"]["ownerReferences"][0]["kind"] == "EtcdBackup" => false,
        _ => object.name == key.name || object.name.starts_with(&format!("{}-", key.name)),
    };
    let objects = KINDS
        .iter()
        .flat_map(|kind| state.store.list(kind, Some(&key.namespace)));
    let created = objects.into_iter().find(is_created);
    if let Some((object, _)) = created {
        let message = format!("{object} exists for {key}, which is external");
        state.checks.report_once(Invariant::ExternalUntouched, &message);
    }
}

pub fn check_member_remove(state: &mut State, data: &DataDir, id: u64) {
    let owner = owner_of(state, data);
    let data = latest_data(state, data);
    let mut remaining = data.voters();
    if remaining.remove(&id) {
        let operation = format!("member {id:x} is removed");
        check_quorum(state, &data, &owner, id, &remaining, &operation);
    }
}

pub fn check_member_add(state: &mut State, data: &DataDir, added: &Member) {
    if !added.learner {
        let message = format!("{} is added as a voter", added.peer_url);
        state.checks.report(Invariant::LearnersFirst, message);
    }
    let members = data.members.iter();
    // A member that has just started publishes its name with the next tick.
    let healthy = state.etcd.healthy_members(data.cluster_id);
    let unstarted = members
        .filter(|member| !healthy.contains(&member.id))
        .filter(|member| member.name.is_empty() && member.peer_url != added.peer_url)
        .count();
    if unstarted > 0 {
        let message = format!("{} is added while {unstarted} members have not started", added.peer_url);
        state.checks.report(Invariant::LearnersFirst, message);
    }
}

fn check_claim_delete(state: &mut State, key: &Key) {
    if key.plural != "persistentvolumeclaims" {
        return;
    }
    let Some(claim) = state.store.get(key) else { return };
    let Some(volume) = state.etcd.volumes.get(uid(&claim)) else {
        return;
    };
    let Some(data) = &volume.data else { return };
    let error = if is_cluster_deleting(state, &volume.owner) {
        let cluster = find_cluster(state, &volume.owner);
        let retained = cluster.is_some_and(|cluster| text(&cluster, "/spec/deletionPolicy") == "Retain");
        retained.then_some("although the deletion policy is Retain")
    } else {
        let latest = state.etcd.latest_data(data.cluster_id);
        let is_member = latest.is_some_and(|latest| latest.has_member(data.member_id));
        let is_member = is_member && state.etcd.has_leader(data.cluster_id);
        is_member.then_some("while its member is part of the cluster")
    };
    if let Some(error) = error {
        let message = format!("volume {} is deleted {error}", key.name);
        state.checks.report(Invariant::VolumesKept, message);
    }
}

fn check_delete_pinned(state: &mut State, request: &ApiRequest, key: &Key) {
    let options = request.delete_options();
    let message = match (options.uid, options.resource_version) {
        (Some(uid), Some(version)) => {
            let message = format!("{key} is deleted at version {version}, which was not read live");
            let read = state.checks.live_reads.get(&(request.caller, key.clone()));
            (read != Some(&(uid, version))).then_some(message)
        }
        _ => Some(format!("{key} is deleted without uid and resource version")),
    };
    if let Some(message) = message {
        state.checks.report(Invariant::DeletesPinned, message);
    }
}

/// To be called when a side effect is sent.
pub fn check_lease(state: &mut State, caller: Caller, call: &str) {
    let leases = state.store.list("leases", None);
    let holder = leases
        .first()
        .map_or("", |(_, lease)| text(lease, "/spec/holderIdentity"));
    if !holder.starts_with(&format!("op{caller}_")) {
        let message = format!("operator {caller} sends {call} while {holder:?} holds the lease");
        state.checks.report(Invariant::LeaseHeld, message);
    }
}

/// Checks [`Invariant::NoWriteLoop`]. Call it for every side effect.
pub fn check_write_rate(state: &mut State, call: &str) {
    let sent = state.checks.recent_effects.entry(call.to_owned()).or_default();
    sent.retain(|at| clock::since(*at) < Duration::from_secs(60));
    sent.push(clock::now());
    if sent.len() > REPEATS_MAX {
        let message = format!("{call} is sent more than {REPEATS_MAX} times in a minute");
        state.checks.report(Invariant::NoWriteLoop, message);
    }
}

fn check_spec_untouched(state: &mut State, request: &ApiRequest, after: &Value) {
    let Some(before) = state.checks.before.clone() else {
        return;
    };
    if after["kind"] == "Status" {
        return;
    }
    let key = request.key();
    if before["spec"] != after["spec"] {
        let message = format!("the spec of {key} was written");
        state.checks.report(Invariant::SpecUntouched, message);
    }
    if let Some(generation) = after["status"]["observedGeneration"].as_i64() {
        let generations = &mut state.checks.observed_generations;
        let highest = generations.entry(uid(after).to_owned()).or_insert(generation);
        if generation < *highest {
            let message = format!("observedGeneration of {key} decreased to {generation}");
            state.checks.report(Invariant::SpecUntouched, message);
        } else {
            *highest = generation;
        }
    }
}

fn check_secret_read(state: &mut State, request: &ApiRequest, key: &Key) {
    if request.path.name.is_none() {
        let selector = request.parameter("labelSelector").unwrap_or_default();
        // Those of its objects, those that were published for clients, and the kept credentials.
        let own = [
            "quorate.dev/cluster=",
            "quorate.dev/client-of=",
            "quorate.dev/kept-for=",
        ];
        if !own.iter().any(|label| selector.contains(label)) {
            let message = format!("all Secrets of {:?} are listed", key.namespace);
            state.checks.report(Invariant::OwnSecretsOnly, message);
        }
        return;
    }
    let Some(secret) = state.store.get(key) else { return };
    let owners = secret["metadata"]["ownerReferences"].as_array();
    let owned = owners.is_some_and(|owners| owners.iter().any(|owner| text(owner, "/kind").starts_with("Etcd")));
    let quoted = format!("\"{}\"", key.name);
    let clusters = state.store.list("etcdclusters", Some(&key.namespace));
    // A Secret of a name that a cluster needs is read to check who owns it.
    let related = clusters.iter().any(|(cluster, object)| {
        object["spec"].to_string().contains(&quoted) || key.name.starts_with(&format!("{}-", cluster.name))
    });
    if !owned && !related {
        let message = format!("{key} is read, but belongs to no managed cluster");
        state.checks.report(Invariant::OwnSecretsOnly, message);
    }
}

fn check_budget_write(state: &mut State, request: &ApiRequest) {
    let Some(available) = field(&request.body, "/spec/minAvailable").and_then(Value::as_u64) else {
        return;
    };
    let owner = text(&request.body, "/metadata/ownerReferences/0/uid");
    let Some(data) = state.etcd.data_of_owner(owner) else {
        return;
    };
    let voters = data.voters().len();
    if voters > 1 && available < pods_of_quorum(state, data) && state.etcd.has_leader(data.cluster_id) {
        let message = format!("minAvailable is {available} for {voters} voters");
        state.checks.report(Invariant::BudgetProtectsQuorum, message);
    }
}

/// How many pods must be available besides the external members.
fn pods_of_quorum(state: &State, data: &DataDir) -> u64 {
    let external = state.etcd.external_voters(data.cluster_id);
    quorum(data.voters().len()).saturating_sub(u64::try_from(external).unwrap_or(u64::MAX))
}

fn quorum(voters: usize) -> u64 {
    u64::try_from(voters / 2 + 1).unwrap_or(u64::MAX)
}

/// Checks the stored budget against the pods that a cluster with a leader needs.
fn check_budget(state: &mut State, key: &Key, cluster: &Value, needed: Option<u64>) {
    let owner = uid(cluster);
    let budgets = state.store.list("poddisruptionbudgets", Some(&key.namespace));
    let budget = budgets
        .iter()
        .find(|(_, budget)| text(budget, "/metadata/ownerReferences/0/uid") == owner);
    let available = budget.and_then(|(_, budget)| field(budget, "/spec/minAvailable").and_then(Value::as_u64));
    let exempt = is_shut_down(cluster) || cluster["spec"]["paused"] == true || is_external(cluster);
    let too_low = !exempt && needed.is_some_and(|needed| available.unwrap_or(0) < needed);
    if exceeds_lag(&mut state.checks.budget_too_low, owner, too_low) {
        let message = format!("minAvailable of {key} is {available:?} instead of {needed:?}, for {MAX_LAG:?}");
        state.checks.report(Invariant::BudgetProtectsQuorum, message);
    }
}

/// Whether a condition has held for more than [`MAX_LAG`]; starts over once it has.
fn exceeds_lag(since: &mut BTreeMap<String, Instant>, owner: &str, holds: bool) -> bool {
    if !holds {
        since.remove(owner);
        return false;
    }
    let start = since.entry(owner.to_owned()).or_insert_with(clock::now);
    let exceeded = clock::since(*start) > MAX_LAG;
    if exceeded {
        *start = clock::now();
    }
    exceeded
}

fn check_available_write(state: &mut State, cluster: &Value) {
    let since = state.checks.unavailable.get(uid(cluster));
    if is_available(cluster) && since.is_some_and(|since| clock::since(*since) > MAX_LAG) {
        let message = "the condition Available is written although reads have failed for minutes".to_owned();
        state.checks.report(Invariant::AvailableIsTrue, message);
    }
}

/// Whether the condition Available is True.
fn is_available(cluster: &Value) -> bool {
    true_condition(cluster, "Available").is_some()
}

fn true_condition<'a>(cluster: &'a Value, kind: &str) -> Option<&'a Value> {
    let mut conditions = cluster["status"]["conditions"].as_array()?.iter();
    conditions.find(|condition| condition["type"] == kind && condition["status"] == "True")
}

/// Checks what must hold at all times, and collects the violations that the members reported.
pub fn check_all(state: &mut State) {
    let reported = std::mem::take(&mut state.etcd.violations);
    state.checks.violations.extend(reported);
    for (key, cluster) in state.store.list("etcdclusters", None) {
        let owner = uid(&cluster).to_owned();
        check_one_cluster(state, &key, &owner);
        check_external(state, &key, &cluster);
        let serving = state.etcd.data_of_owner(&owner);
        let serving = serving.filter(|data| state.etcd.has_leader(data.cluster_id));
        let has_leader = serving.is_some();
        let needed = serving.filter(|data| data.voters().len() > 1);
        let needed = needed.map(|data| pods_of_quorum(state, data));
        check_available(state, &key, &cluster, has_leader);
        check_budget(state, &key, &cluster, needed);
        check_quorum_loss_reported(state, &key, &cluster);
        repair::check(state, &key, &cluster);
        updates::check(state, &key, &cluster, has_leader);
        let disrupted = state.checks.disrupted.get(&owner).copied();
        if disrupted.is_some_and(|member| has_recovered(state, &owner, member)) {
            state.checks.disrupted.remove(&owner);
        }
    }
}

/// Whether a disrupted member is healthy again, or gone for good.
fn has_recovered(state: &State, owner: &str, member: u64) -> bool {
    let Some(data) = state.etcd.data_of_owner(owner) else {
        return true;
    };
    let healthy = state.etcd.healthy_members(data.cluster_id).contains(&member);
    !data.voters().contains(&member) || (healthy && !is_pod_terminating(state, member))
}

fn is_pod_terminating(state: &State, member: u64) -> bool {
    state.store.list("pods", None).iter().any(|(_, pod)| {
        let data = state.etcd.pod_data(uid(pod));
        data.is_some_and(|data| data.member_id == member) && is_deleting(pod) && claim_of(pod).is_some()
    })
}

fn check_one_cluster(state: &mut State, key: &Key, owner: &str) {
    let etcd = &state.etcd;
    let clusters: BTreeSet<u64> = etcd
        .all_data_of_owner(owner)
        .iter()
        .map(|data| data.cluster_id)
        .collect();
    let runs_here = |cluster: u64| {
        let mut volumes = etcd
            .processes_of(cluster)
            .filter_map(|(_, process, _)| etcd.volumes.get(&process.volume));
        volumes.any(|volume| volume.owner == owner)
    };
    let serving = clusters
        .into_iter()
        .filter(|cluster| etcd.has_leader(*cluster) && runs_here(*cluster))
        .count();
    if serving > 1 {
        let message = format!("{serving} etcd clusters serve for {key}");
        state.checks.report(Invariant::OneCluster, message);
    }
}

fn check_available(state: &mut State, key: &Key, cluster: &Value, serves: bool) {
    let owner = uid(cluster);
    // The operator cannot repair anything in a namespace that is being deleted.
    let namespace = state.store.get(&Key::new("namespaces", "", &key.namespace));
    if serves || namespace.is_none_or(|namespace| is_deleting(&namespace)) {
        state.checks.unavailable.remove(owner);
        return;
    }
    let since = state
        .checks
        .unavailable
        .entry(owner.to_owned())
        .or_insert_with(clock::now);
    if clock::since(*since) > MAX_LAG && is_available(cluster) {
        *since = clock::now();
        let message = format!("{key} is Available although reads have failed for {MAX_LAG:?}");
        state.checks.report(Invariant::AvailableIsTrue, message);
    }
}
