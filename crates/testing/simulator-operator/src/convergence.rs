//! Whether every EtcdCluster and EtcdBackup has reached its spec.

mod access;

use crate::api::object::{Key, is_deleting, uid};
use crate::checks::{Invariant, Violation};
use crate::world::{State, World};
use quorate::system::clock;
use serde_json::{Value, json};
use std::time::Duration;

pub const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(1200);
/// Seconds in a row that everything must be up to date.
const STABLE_SECONDS: u32 = 6;

/// Waits until everything is up to date. The error names the first object that is not.
pub async fn wait(world: &World, timeout: Duration) -> Result<(), Violation> {
    let end = clock::now() + timeout;
    let mut stable = 0;
    loop {
        let pending = pending(&world.lock());
        match pending {
            None => stable += 1,
            Some(_) => stable = 0,
        }
        if stable >= STABLE_SECONDS {
            return Ok(());
        }
        if clock::now() > end {
            let cause = pending.unwrap_or_default();
            let message = format!("not up to date after {timeout:?}: {cause}");
            return Err(Violation::new(Invariant::Converges, message));
        }
        clock::sleep(Duration::from_secs(1)).await;
    }
}

fn pending(state: &State) -> Option<String> {
    let faults = &state.faults;
    if faults.paused.values().any(|until| *until > clock::now())
        || faults.stale.is_some_and(|(_, until)| until > clock::now())
    {
        return Some("the fault is still active".to_owned());
    }
    for plural in ["namespaces", "etcdclusters", "etcdbackups"] {
        let objects = state.store.list(plural, None);
        if let Some((key, _)) = objects.iter().find(|(_, object)| is_deleting(object)) {
            return Some(format!("{key} is still being deleted"));
        }
    }
    let clusters = state.store.list("etcdclusters", None);
    let cluster = clusters.iter().find_map(|(key, cluster)| {
        let cause = pending_cluster(state, key, cluster)?;
        Some(format!("{key}: {cause}; plan: {}", cluster["status"]["plan"]))
    });
    cluster.or_else(|| {
        let backups = state.store.list("etcdbackups", None);
        let mut pending = backups.iter().filter(|(_, backup)| {
            backup["spec"]["schedule"].is_null()
                && !matches!(backup["status"]["phase"].as_str(), Some("Completed" | "Unusable"))
        });
        let (key, backup) = pending.next()?;
        Some(format!("{key}: {}", backup["status"]))
    })
}

fn pending_cluster(state: &State, key: &Key, cluster: &Value) -> Option<String> {
    let generation = cluster["metadata"]["generation"].as_i64();
    let status = &cluster["status"];
    if status["observedGeneration"].as_i64() != generation {
        return Some(format!("generation {generation:?} is not observed"));
    }
    if cluster["spec"]["paused"] == json!(true) {
        return None;
    }
    let has_backup = state
        .store
        .list("etcdbackups", Some(&key.namespace))
        .iter()
        .any(|(_, backup)| {
            backup["spec"]["clusterRef"]["name"] == *key.name
                && backup["status"]["verified"].is_object()
                && backup["status"]["phase"] == "Completed"
                && backup["status"]["artifact"]["clusterID"] == status["clusterID"]
        });
    if has_backup && status["lastBackup"].is_null() {
        return Some("the status does not name the last backup".to_owned());
    }
    if cluster["spec"]["external"].is_object() {
        return pending_external(state, cluster);
    }
    let replicas = cluster["spec"]["replicas"].as_u64().unwrap_or(3);
    let replicas = usize::try_from(replicas).unwrap_or(0);
    let Some(data) = state.etcd.data_of_owner(uid(cluster)) else {
        return Some("no member has data".to_owned());
    };
    let healthy = state.etcd.healthy_members(data.cluster_id);
    let voters = data.voters().intersection(&healthy).count();
    let members = data.members.len();
    let external = state.etcd.external_voters(data.cluster_id);
    let adopt = &cluster["spec"]["bootstrap"]["adopt"];
    let (replicas, expected) = match adopt["goal"].as_str() {
        Some("Leave") => (0, external.max(1)),
        Some("Replace") => (replicas, replicas),
        _ if adopt.is_object() => {
            let joined = replicas.min(external.saturating_sub(1));
            (joined, joined + external.max(1))
        }
        _ => (replicas, replicas),
    };
    if voters != expected || members != expected {
        return Some(format!(
            "{voters} healthy voters of {members} members, {expected} expected"
        ));
    }
    let uid = &cluster["metadata"]["uid"];
    let pods = state.store.list("pods", Some(&key.namespace));
    let pods = pods
        .iter()
        .filter(|(_, pod)| pod["metadata"]["ownerReferences"][0]["uid"] == *uid)
        .count();
    let claims = state.store.list("persistentvolumeclaims", Some(&key.namespace));
    let class = &cluster["spec"]["storage"]["storageClassName"];
    let volumes = claims
        .iter()
        .filter(|(_, claim)| {
            claim["metadata"]["annotations"]["quorate.dev/cluster-uid"] == *uid
                && claim["metadata"]["labels"]["quorate.dev/retired"].is_null()
                && (class.is_null() || claim["spec"]["storageClassName"] == *class)
        })
        .count();
    if pods != replicas || volumes != replicas {
        return Some(format!("{pods} pods and {volumes} volumes, {replicas} expected"));
    }
    if let Some((key, _)) = claims
        .iter()
        .find(|(_, claim)| claim["metadata"]["labels"]["app.kubernetes.io/instance"].is_string())
    {
        return Some(format!("Argo CD would delete volume {}", key.name));
    }
    if status["plan"]["blockedBy"].is_string() {
        return Some("blocked".to_owned());
    }
    if let Some(cause) = access::pending(state, cluster, data) {
        return Some(cause);
    }
    let running = ["Running", "Ready", "Healthy"].contains(&status["phase"].as_str().unwrap_or_default());
    (!running).then(|| format!("phase {}", status["phase"]))
}

/// Whether an external etcd still needs care.
fn pending_external(state: &State, cluster: &Value) -> Option<String> {
    let data = state.etcd.data_of_owner(uid(cluster))?;
    let phase = &cluster["status"]["phase"];
    if !data.alarms.is_empty() {
        return Some(format!("alarms {:?}", data.alarms));
    }
    let fragmented = state.etcd.volumes.values().find(|volume| {
        let own = volume.data.as_ref().filter(|other| other.cluster_id == data.cluster_id);
        own.is_some_and(|own| own.database.total > own.database.in_use * 2)
    });
    if fragmented.is_some() {
        return Some("a database is fragmented".to_owned());
    }
    (*phase != json!("Running")).then(|| format!("phase {phase}"))
}
