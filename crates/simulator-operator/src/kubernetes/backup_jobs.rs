//! The store of backups, and the pods that take, check, delete, find and read them.

use super::argument;
use crate::api::object::{Key, field, text, timestamp};
use crate::etcd::Etcd;
use crate::etcd::data::{DataDir, hash_id};
use crate::world::State;
use quorate::backup::source::BackupFilter;
use quorate::planner::ClusterId;
use quorate::planner::backup::Fingerprint;
use serde_json::{Value, json};

const STORE_DOWN: &str = "the store refuses connections";
const PREFIX: &str = "simulated/";

#[derive(Debug, Clone)]
pub struct StoredBackup {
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
    fn fingerprint(&self, key: &str) -> Fingerprint {
        let cluster_id = self.data.cluster_id ^ u64::from(self.defect == Some(Defect::Foreign));
        let checksum = format!("{:x}", hash_id(&[key, &cluster_id.to_string(), &self.taken]));
        Fingerprint {
            cluster_id: Some(ClusterId(cluster_id)),
            revision: self.data.revision(),
            checksum,
        }
    }
}

pub fn key_of(name: &str) -> String {
    format!("{PREFIX}{name}")
}

/// Key of the EtcdBackup that a pod works for.
fn requested_key(pod: &Value) -> String {
    let object: Value = serde_json::from_str(argument(pod, "--object").unwrap_or_default()).unwrap_or_default();
    key_of(text(&object, "/metadata/name"))
}

fn outcome(message: &str, defect: Option<&str>) -> String {
    json!({"status": {"phase": "Failed", "message": message}, "mayPass": true, "defect": defect}).to_string()
}

pub(super) fn remove(state: &mut State, pod: &Value) -> Result<String, String> {
    if state.etcd.store_down {
        return Err(outcome(STORE_DOWN, None));
    }
    state.etcd.backups.remove(&requested_key(pod));
    Ok(json!({"status": {}}).to_string())
}

pub(super) fn check(state: &State, pod: &Value) -> Result<String, String> {
    match state.etcd.backups.get(&requested_key(pod)).map(|backup| backup.defect) {
        _ if state.etcd.store_down => Err(outcome(STORE_DOWN, None)),
        None => Err(outcome("it does not exist", Some("Missing"))),
        Some(Some(Defect::Sealed)) => Err(outcome("its key is missing", Some("KeyMissing"))),
        Some(Some(Defect::Foreign)) => Err(outcome("it was replaced", Some("Replaced"))),
        Some(None | Some(Defect::Damaged)) => Ok(json!({"status": {}}).to_string()),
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
    let etcd = &mut state.etcd;
    let process = etcd.processes.values().find(|process| {
        let hosts = [format!("//{}.", process.name), format!("//{}:", process.address)];
        endpoints
            .split(',')
            .any(|url| hosts.iter().any(|host| url.contains(host)))
            && !etcd.is_silent(process)
            && etcd.data(process).is_some()
    });
    let data = process.and_then(|process| etcd.data(process)).cloned();
    let data = data.ok_or_else(|| failed("no endpoint is reachable"))?;
    let expected = argument(pod, "--cluster-id").and_then(|id| u64::from_str_radix(id, 16).ok());
    if expected.is_some_and(|id| id != data.cluster_id) {
        return Err(failed("the cluster id does not match"));
    }
    let (key, now) = (requested_key(pod), timestamp(state.store.now()));
    let backup = StoredBackup {
        data: data.clone(),
        taken: now.clone(),
        defect: None,
    };
    let checksum = backup.fingerprint(&key).checksum;
    etcd.backups.insert(key.clone(), backup);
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

/// The newest backup that a pod's arguments select.
fn select<'a>(etcd: &'a Etcd, pod: &Value) -> Result<Option<(&'a String, &'a StoredBackup)>, String> {
    if etcd.store_down {
        return Err(STORE_DOWN.to_owned());
    }
    let selection: BackupFilter =
        serde_json::from_str(argument(pod, "--selection").unwrap_or_default()).map_err(|error| error.to_string())?;
    let location: Value = serde_json::from_str(argument(pod, "--location").unwrap_or_default()).unwrap_or_default();
    let named = selection.key.as_deref().or(location["s3"]["key"].as_str());
    let matches = |(key, backup): &(&String, &StoredBackup)| {
        let stored = backup.fingerprint(key);
        named.is_none_or(|named| named == *key)
            && selection
                .expected
                .as_ref()
                .is_none_or(|expected| *expected == stored.encode())
            && selection
                .cluster_id
                .as_ref()
                .is_none_or(|id| ClusterId::parse(id) == stored.cluster_id)
            && selection.backup.as_ref().is_none_or(|name| key_of(name) == **key)
            && !selection.except.contains(&stored.checksum)
    };
    Ok(etcd
        .backups
        .iter()
        .filter(matches)
        .max_by_key(|(_, backup)| &backup.taken))
}

/// The manifest of the selected backup, or `null`.
pub(super) fn find(etcd: &Etcd, pod: &Value) -> Result<String, String> {
    let manifest = select(etcd, pod)?.map(|(key, backup)| {
        let stored = backup.fingerprint(key);
        json!({
            "format": 1, "backup": key.trim_start_matches(PREFIX), "cluster": "db",
            "clusterID": stored.cluster_id.map(|id| id.to_string()), "memberID": "1", "etcdVersion": "3.7.3",
            "revision": stored.revision, "raftTerm": 1, "keys": 1, "hash": 1, "compactRevision": -1, "snapshotBytes": 1,
            "snapshotSha256": "", "artifact": key, "artifactBytes": 1, "artifactSha256": stored.checksum, "compression": "none",
            "takenAt": backup.taken, "verified": backup.taken,
        })
    });
    Ok(json!(manifest).to_string())
}

/// The data of the selected backup with the words by which a plan names it, or why it is unusable.
pub(super) fn read(etcd: &Etcd, pod: &Value) -> Result<Result<(DataDir, String), &'static str>, String> {
    let Some((key, backup)) = select(etcd, pod)? else {
        return Ok(Err("the expected backup does not exist"));
    };
    Ok(match backup.defect {
        Some(Defect::Damaged) => Err("it is damaged"),
        Some(Defect::Sealed) => Err("its key is missing"),
        Some(Defect::Foreign) => Ok((backup.data.clone(), "restore the data of another cluster".to_owned())),
        None => {
            let selection: BackupFilter =
                serde_json::from_str(argument(pod, "--selection").unwrap_or_default()).unwrap_or_default();
            let description = format!("restore backup {} ", key.trim_start_matches(PREFIX));
            super::recorder::replay(etcd, &backup.data, selection.target).map(|data| (data, description))
        }
    })
}
