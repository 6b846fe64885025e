//! The store of backups, and the pods that take, check and delete them.

use super::argument;
use crate::api::object::{Key, field, text, timestamp};
use crate::etcd::CLIENT_PORT;
use crate::etcd::data::{DataDir, hash_id};
use crate::world::State;
use quorate::backup::Manifest;
use quorate::backup::jobs::batch::{Action, Batch, Results};
use quorate::backup::jobs::run::Outcome;
use serde_json::{Value, json};

pub(super) const STORE_DOWN: &str = "the store refuses connections";
pub(super) const NO_MEMBER: &str = "no endpoint is reachable";

#[derive(Debug, Clone)]
pub struct StoredBackup {
    pub name: String,
    /// The name and the UID of its cluster, and what that was restored from.
    cluster: String,
    cluster_uid: Option<String>,
    parent: Option<String>,
    pub site: Option<String>,
    pub data: DataDir,
    pub taken: String,
    pub defect: Option<Defect>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    /// Only a complete download shows it.
    Damaged,
    /// Its key was replaced.
    Sealed,
    /// Another cluster has overwritten it, with its manifest. Only the fingerprint shows it.
    Foreign,
}

impl StoredBackup {
    pub(crate) fn key(&self) -> String {
        format!("{}/{}", self.cluster, self.name)
    }

    pub(crate) fn manifest(&self) -> Manifest {
        let is_foreign = self.defect == Some(Defect::Foreign);
        let (key, cluster_id) = (self.key(), self.data.cluster_id ^ u64::from(is_foreign));
        let checksum = format!("{:x}", hash_id(&[&key, &cluster_id.to_string(), &self.taken]));
        let (uid, parent) = if is_foreign {
            (Some("foreign"), None)
        } else {
            (self.cluster_uid.as_deref(), self.parent.as_deref())
        };
        let manifest = json!({
            "format": 1, "backup": self.name, "cluster": self.cluster, "namespace": crate::script::NAMESPACE,
            "clusterID": format!("{cluster_id:x}"), "clusterUID": uid, "site": self.site,
            "parent": parent, "memberID": "1", "etcdVersion": "3.7.3", "revision": self.data.revision(), "raftTerm": 1, "keys": 1,
            "hash": 1, "compactRevision": -1, "snapshotBytes": 1, "snapshotSha256": "", "artifact": key, "artifactBytes": 1,
            "artifactSha256": checksum, "compression": "none", "takenAt": self.taken, "verified": self.taken,
        });
        serde_json::from_value(manifest).expect("a manifest")
    }
}

/// Name of the EtcdBackup that a pod works for.
fn requested_name(pod: &Value) -> String {
    let object: Value = serde_json::from_str(argument(pod, "--object").unwrap_or_default()).unwrap_or_default();
    text(&object, "/metadata/name").to_owned()
}

fn outcome(message: &str, defect: Option<&str>) -> String {
    json!({"status": {"phase": "Failed", "message": message}, "mayPass": true, "defect": defect}).to_string()
}

/// Checks or removes the backups of a batch.
pub(super) fn batch(state: &mut State, arguments: &[&str]) -> Result<String, String> {
    if state.etcd.store_down {
        return Err(outcome(STORE_DOWN, None));
    }
    let parts = arguments
        .iter()
        .filter_map(|argument| argument.strip_prefix("--batch="));
    let mut results = Results::default();
    for item in Batch::decode(parts).ok_or("--batch is not a list of backups")?.items {
        let name = item.key.rsplit('/').next().unwrap_or_default();
        let defect = match (item.action, state.etcd.backups.get(name).map(|backup| backup.defect)) {
            (Action::Remove, _) => state.etcd.backups.remove(name).and(None),
            (_, None) => Some("Missing"),
            (_, Some(Some(Defect::Sealed))) => Some("KeyMissing"),
            (Action::Read, Some(Some(Defect::Foreign))) => Some("Replaced"),
            (Action::Read, Some(Some(Defect::Damaged))) => Some("Damaged"),
            (Action::Find, _) | (Action::Read, Some(None)) => None,
        };
        let failure = defect.map(|defect| Outcome {
            defect: Some(defect.to_owned()),
            ..Outcome::failure(&format!("{}: {defect}", item.key), true)
        });
        results.push(&item, failure.unwrap_or_default());
    }
    Ok(results.add_to(Outcome::default()).text())
}

pub(super) fn check(state: &State, pod: &Value) -> Result<String, String> {
    match state.etcd.backups.get(&requested_name(pod)).map(|backup| backup.defect) {
        _ if state.etcd.store_down => Err(outcome(STORE_DOWN, None)),
        None => Err(outcome("it does not exist", Some("Missing"))),
        Some(Some(Defect::Sealed)) => Err(outcome("its key is missing", Some("KeyMissing"))),
        Some(Some(Defect::Foreign)) => Err(outcome("it was replaced", Some("Replaced"))),
        Some(None | Some(Defect::Damaged)) => Ok(json!({"status": {}}).to_string()),
    }
}

pub(super) fn probe(state: &State) -> Result<String, String> {
    if state.etcd.store_down {
        Err(outcome(STORE_DOWN, None))
    } else {
        Ok(json!({"status": {}}).to_string())
    }
}

/// The Secret with the credentials of a backup, if it has none.
fn incomplete_secret(state: &State, pod_key: &Key, pod: &Value) -> Option<String> {
    let object: Value = serde_json::from_str(argument(pod, "--object")?).ok()?;
    let name = field(&object, "/spec/destination/s3/credentialsSecretRef/name")?.as_str()?;
    let secret = state.store.get(&Key::new("secrets", &pod_key.namespace, name));
    let complete = secret.is_some_and(|secret| secret["data"]["accessKeyID"].is_string());
    (!complete).then(|| name.to_owned())
}

pub(super) fn take(state: &mut State, key: &Key, pod: &Value) -> Result<String, String> {
    let failed = |message: &str| {
        json!({"status": {"phase": "Failed", "failures": 0, "message": message}, "mayPass": true}).to_string()
    };
    if let Some(secret) = incomplete_secret(state, key, pod) {
        let message = format!("Secret {secret} has no entry accessKeyID");
        let status = json!({"phase": "Failed", "failures": 0, "message": message});
        return Err(json!({"status": status, "mayPass": true, "waitsForSecret": true}).to_string());
    }
    let volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
    let mut secrets = volumes
        .filter(|volume| volume["name"] == "tls")
        .filter_map(|volume| volume["secret"]["secretName"].as_str());
    if let Some(name) = secrets.find(|name| state.store.get(&Key::new("secrets", &key.namespace, name)).is_none()) {
        return Err(failed(&format!("Secret {name} cannot be mounted")));
    }
    if state.etcd.store_down {
        return Err(failed(STORE_DOWN));
    }
    let endpoints = argument(pod, "--endpoints").unwrap_or_default();
    let (etcd, is_restricted) = (&mut state.etcd, state.kubernetes.restricts_jobs);
    let process = etcd.processes.values().find(|process| {
        let hosts = [format!("//{}.", process.name), format!("//{}:", process.address)];
        endpoints
            .split(',')
            .any(|url| hosts.iter().any(|host| url.contains(host)) && crate::network::port(url) == process.client_port)
            && (!is_restricted || process.client_port == CLIENT_PORT)
            && !etcd.is_silent(process)
            && etcd.data(process).is_some()
    });
    let data = process.and_then(|process| etcd.data(process)).cloned();
    let data = data.ok_or_else(|| {
        let status = json!({"phase": "Failed", "failures": 0, "message": NO_MEMBER});
        json!({"status": status, "mayPass": true, "reachedNoMember": true}).to_string()
    })?;
    let expected = argument(pod, "--cluster-id").and_then(|id| u64::from_str_radix(id, 16).ok());
    if expected.is_some_and(|id| id != data.cluster_id) {
        return Err(failed("the cluster id does not match"));
    }
    let now = timestamp(state.store.now());
    let backup = StoredBackup {
        name: requested_name(pod),
        cluster: argument(pod, "--cluster").unwrap_or_default().to_owned(),
        cluster_uid: argument(pod, "--cluster-uid").map(str::to_owned),
        parent: argument(pod, "--parent").map(str::to_owned),
        site: argument(pod, "--site").map(str::to_owned),
        data: data.clone(),
        taken: now.clone(),
        defect: None,
    };
    let (key, checksum) = (backup.key(), backup.manifest().artifact_sha256);
    etcd.backups.insert(backup.name.clone(), backup);
    Ok(json!({"status": {
        "phase": "Completed", "completedAt": now, "failures": 0,
        "artifact": {
            "uri": format!("s3://bucket/{key}"), "sizeBytes": 1, "checksum": format!("sha256:{checksum}"), "revision": data.revision(),
            "raftTerm": 1, "clusterID": format!("{:x}", data.cluster_id), "etcdVersion": "3.7.3", "keys": 1,
            "compression": "none", "store": {"key": key, "bucket": "bucket"},
        },
        "verified": {"time": now, "hash": "00", "revision": data.revision(), "keys": 1},
    }})
    .to_string())
}
