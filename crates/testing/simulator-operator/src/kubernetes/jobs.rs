//! Pods of the operator that run to completion: recovery, salvage and restore.

use super::kubelet::attach_volume;
use super::surveys;
use super::{argument, backup_jobs, claim_of};
use crate::api::object::timestamp;
use crate::api::object::{Key, field, text, uid};
use crate::checks::Invariant;
use crate::etcd::data::DataDir;
use crate::etcd::{Etcd, Volume};
use crate::world::State;
use quorate::api::schedule::parse_rfc3339;
use quorate::backup::recovery::restore::provenance;
use quorate::planner::backup::Provenance;
use quorate::planner::resolver::Defect;
use quorate::planner::step::RestoreData;
use quorate::system::clock;
use serde_json::{Value, json};

/// The termination message of a pod that succeeded or failed; `None` while it waits.
pub(super) fn run(state: &mut State, key: &Key, pod: &Value) -> Option<Result<String, String>> {
    let arguments = super::container(pod)["args"].as_array()?;
    let arguments: Vec<&str> = arguments.iter().filter_map(Value::as_str).collect();
    let opens_store = argument(pod, "--object").or(argument(pod, "--location")).is_some();
    let required = state.kubernetes.store_account.as_deref().filter(|_| opens_store);
    if required.is_some_and(|account| account != text(pod, "/spec/serviceAccountName")) {
        return Some(Err("the pod has no credentials for the store".to_owned()));
    }
    if let [_, "recover" | "restore", ..] = arguments[..]
        && let Some(error) = shortage(state, key, pod)
    {
        return Some(Err(error.to_owned()));
    }

    match arguments.as_slice() {
        ["backup-job", ..] if argument(pod, "--batch").is_some() => Some(backup_jobs::batch(state, &arguments)),
        ["backup-job", ..] if arguments.contains(&"--check") => Some(backup_jobs::check(state, pod)),
        ["backup-job", ..] if arguments.contains(&"--probe") => Some(backup_jobs::probe(state)),
        ["backup-job", ..] => Some(backup_jobs::take(state, key, pod)),
        ["read-history", ..] | [.., "--version"] => Some(Ok(String::new())),
        [_, "search", ..] => {
            let now = parse_rfc3339(&timestamp(state.store.now())).unwrap_or_default();
            Some(surveys::survey(&mut state.etcd, pod, now))
        }
        [_, "salvage", ..] => Some(Ok(match damaged_data(state, key, pod) {
            Some(data) => {
                let id = format!("{:x}", data.cluster_id);
                json!({"complete": true, "revision": data.revision(), "totalKey": 1, "clusterId": id}).to_string()
            }
            None => json!({"uncertain": ["nothing is left"]}).to_string(),
        })),
        [_, "restore", ..] => {
            let claim = state
                .store
                .get(&Key::new("persistentvolumeclaims", &key.namespace, claim_of(pod)?))?;
            attach_volume(state, &claim, &key.name);
            let data: RestoreData = serde_json::from_str(argument(pod, "--data")?).ok()?;
            let mut source = match &data {
                RestoreData::Backup(plan) => surveys::read(&state.etcd, plan),
                RestoreData::Salvage { .. } => {
                    let changed = Defect {
                        key: String::new(),
                        cause: "the data has changed".to_owned(),
                    };
                    Ok(damaged_data(state, key, pod)
                        .map(|data| (data, "salvage revision".to_owned()))
                        .ok_or(changed))
                }
                RestoreData::Empty => Ok(Ok((DataDir::new(0, 0), "an empty snapshot".to_owned()))),
            };
            if let Ok(Ok((restored, _))) = &mut source
                && arguments.contains(&"--enable-auth")
            {
                restored.enable_auth(root_password(state, key, pod)?);
            }
            Some(source.map(|source| restore(&mut state.etcd, uid(&claim), (&data, source), key, pod).to_string()))
        }
        [_, command, ..] => {
            let claim = Key::new("persistentvolumeclaims", &key.namespace, claim_of(pod)?);
            let claim = state.store.get(&claim)?;
            attach_volume(state, &claim, &key.name);
            Some(work_on_volume(&mut state.etcd, uid(&claim), command, pod))
        }
        _ => Some(Err(format!("invalid arguments {arguments:?}"))),
    }
}

/// The password in the login that a pod mounts, or else one that nobody knows. `None` while that Secret is missing.
fn root_password(state: &State, key: &Key, pod: &Value) -> Option<String> {
    let volumes = field(pod, "/spec/volumes")?.as_array()?;
    let Some(login) = volumes.iter().find(|volume| volume["name"] == "login") else {
        return Some(uid(pod).to_owned());
    };
    let name = text(login, "/secret/secretName");
    let secret = state.store.get(&Key::new("secrets", &key.namespace, name))?;
    crate::api::object::secret_data(&secret)?.remove("password")
}

/// What a job lacks of its claim size and its memory.
fn shortage(state: &State, key: &Key, pod: &Value) -> Option<&'static str> {
    let [size, memory] = state.kubernetes.job_needs.as_ref()?;
    let claim = state
        .store
        .get(&Key::new("persistentvolumeclaims", &key.namespace, claim_of(pod)?))?;
    if text(&claim, "/spec/resources/requests/storage") != size {
        return Some("no space left on device");
    }
    (text(super::container(pod), "/resources/limits/memory") != memory).then_some("out of memory")
}

fn work_on_volume(etcd: &mut Etcd, id: &str, command: &str, pod: &Value) -> Result<String, String> {
    let volume = etcd.volumes.entry(id.to_owned()).or_default();

    let data = volume.data.clone();
    let mark = argument(pod, "--mark").unwrap_or_default();
    if command == "recover" && volume.recovery == mark {
        return Ok(volume.result.to_string());
    }
    let data = data.ok_or("the volume has no data")?;
    match command {
        "inspect" if volume.damaged => Err("snapshot file integrity check failed. 1 errors found.".to_owned()),
        "inspect" => {
            let (term, index) = data.last_position();
            Ok(json!({"term": term, "index": index, "commit": index, "revision": data.revision()}).to_string())
        }
        "recover" => {
            mark.clone_into(&mut volume.recovery);
            let recovered = single_member_data(pod, &data, 0);
            volume.result = json!({"revision": data.revision(), "startRevision": recovered.revision()});
            volume.data = Some(recovered);
            let result = volume.result.to_string();
            let owner = volume.owner.clone();
            etcd.index_volume(id);
            check_recovery(etcd, owner, &data);
            Ok(result)
        }
        _ => Err(format!("invalid command {command:?}")),
    }
}

/// Data of a new single-member cluster, as the pod's arguments describe it.
fn single_member_data(pod: &Value, source: &DataDir, highest_revision: i64) -> DataDir {
    DataDir::restore(
        source,
        argument(pod, "--name").unwrap_or_default(),
        argument(pod, "--peer-url").unwrap_or_default(),
        argument(pod, "--token").unwrap_or_default(),
        argument(pod, "--above-revision")
            .and_then(|text| text.parse().ok())
            .max(Some(highest_revision)),
    )
}

/// The data on the damaged volume that a pod mounts.
fn damaged_data(state: &State, key: &Key, pod: &Value) -> Option<DataDir> {
    let volumes = field(pod, "/spec/volumes")?.as_array()?;
    let name = text(
        volumes.iter().find(|volume| volume["name"] == "damaged")?,
        "/persistentVolumeClaim/claimName",
    );
    let claim = state
        .store
        .get(&Key::new("persistentvolumeclaims", &key.namespace, name))?;
    state.etcd.volumes.get(uid(&claim))?.data.clone()
}

fn restore(
    etcd: &mut Etcd,
    id: &str,
    (data, source): (&RestoreData, Result<(DataDir, String), Defect>),
    key: &Key,
    pod: &Value,
) -> Value {
    let volume = etcd.volumes.get(id).cloned().unwrap_or_default();
    if volume.data.is_some() {
        if volume.restored.is_none() {
            let message = format!("pod {} restores over data that no restore wrote", key.name);
            etcd.report(Invariant::RestoreIntoEmpty, message);
        }
        return volume.result;
    }
    if volume.used {
        let message = format!("pod {} restores onto a volume that lost its data", key.name);
        etcd.report(Invariant::RestoreIntoEmpty, message);
    }
    let (source, description) = match source {
        Ok(found) => found,
        Err(why) => return json!({"unusable": why}),
    };
    let (provenance, highest_revision) = match data {
        RestoreData::Backup(plan) => (Some(provenance(plan, &description)), plan.highest_revision),
        RestoreData::Salvage { .. } | RestoreData::Empty => (None, 0),
    };
    let data = single_member_data(pod, &source, highest_revision);
    let result = match provenance {
        Some(provenance) => json!({"from": Provenance { start_revision: data.revision(), ..provenance }}),
        None => json!({"done": "restored"}),
    };
    let restored = Volume {
        data: Some(data),
        result: result.clone(),
        used: true,
        restored: Some(description),
        ..volume
    };
    etcd.volumes.insert(id.to_owned(), restored);
    etcd.index_volume(id);
    result
}

/// A recovery from one member is allowed if a majority lost its data, if fenced nodes have stayed away for the default of
/// `repair.after`, or if a user accepted the loss. It is also allowed if the others cannot form a quorum without that
/// member, but then it must lose nothing.
fn check_recovery(etcd: &mut Etcd, owner: String, data: &DataDir) {
    let has_data = |id: &u64| {
        etcd.volumes.values().any(|volume| {
            let data_of_member = volume.data.as_ref();
            data_of_member.is_some_and(|found| found.member_id == *id && found.cluster_id == data.cluster_id)
        })
    };
    let voters = data.voters();
    // The data of the survivor already has its new identity.
    let intact = voters
        .iter()
        .filter(|id| **id == data.member_id || has_data(id))
        .count();
    let are_given_up = etcd
        .fenced_since
        .is_some_and(|since| clock::since(since).as_secs() >= 300);
    if intact > voters.len() / 2 && !are_given_up && !etcd.data_loss_accepted.contains(&owner) {
        if intact - 1 <= voters.len() / 2 {
            return;
        }
        let message = format!(
            "a quorum is abandoned although {intact} of {} voters have their data and nobody approved",
            voters.len()
        );
        etcd.report(Invariant::AcknowledgedWritesSurvive, message);
    }
    etcd.data_loss_accepted.insert(owner);
}
