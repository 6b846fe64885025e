//! The script commands about many backups.
//!
//! ```text
//! backups copy NAME POLICY COUNT     the policy has this many hourly backups like NAME, POLICY-1 from two days ago and earlier
//! backups stored COUNT               the store has this many
//! backups pods TEXT COUNT            at most this many pods with the text in their names were created, unless a fault was injected
//! ```

use super::{NAMESPACE, create, parse};
use crate::api::object::{Key, timestamp};
use crate::api::resources::Kind;
use crate::world::State;
use quorate::api::keys::{SCHEDULED_AT_ANNOTATION, SCHEDULED_BY_LABEL};
use quorate::api::schedule::{parse_rfc3339, rfc3339};
use quorate::planner::Timestamp;
use serde_json::json;

pub(super) fn execute(state: &mut State, words: &[&str]) -> Result<(), String> {
    match words {
        ["copy", name, policy, count] => (1..=parse(count)?).try_for_each(|number| copy(state, name, policy, number)),
        ["stored", count] if state.etcd.backups.len() == parse::<usize>(count)? => Ok(()),
        ["stored", _] => Err(format!("it has {:?}", state.etcd.backups.keys())),
        ["pods", text, limit] => {
            let created = state.store.history.iter().filter(|change| change.before.is_none());
            let pods = created.filter(|change| change.key.plural == "pods" && change.key.name.contains(text));
            match pods.count() {
                count if count > parse(limit)? && !state.faults.triggered => Err(format!("there were {count}")),
                _ => Ok(()),
            }
        }
        _ => Err("unknown command".to_owned()),
    }
}

fn copy(state: &mut State, original: &str, policy: &str, number: u64) -> Result<(), String> {
    let now = parse_rfc3339(&timestamp(state.store.now())).unwrap_or_default();
    let (name, taken) = (
        format!("{policy}-{number}"),
        Timestamp(now.0 - (47 + number) * 3_600_000),
    );
    let mut stored = state.etcd.backups.get(original).ok_or("backup not found")?.clone();
    (stored.name, stored.taken) = (name.clone(), rfc3339(taken));

    let original = state.store.get(&Key::new("etcdbackups", NAMESPACE, original));
    let original = original.ok_or("EtcdBackup not found")?;
    let mut status = original["status"].clone();
    status["completedAt"] = json!(stored.taken);
    status["artifact"]["checksum"] = json!(format!("sha256:{}", stored.manifest().artifact_sha256));
    status["artifact"]["store"] = json!({"key": stored.key()});
    state.etcd.backups.insert(name.clone(), stored);

    let metadata = json!({
        "name": name,
        "finalizers": original["metadata"]["finalizers"],
        "labels": {SCHEDULED_BY_LABEL: policy},
        "annotations": {SCHEDULED_AT_ANNOTATION: taken.0.to_string()},
    });
    create(
        state,
        "etcdbackups",
        NAMESPACE,
        json!({"metadata": metadata, "spec": original["spec"]}),
    )?;
    let (kind, key) = (
        Kind::from_plural("etcdbackups").ok_or("unknown resource")?,
        Key::new("etcdbackups", NAMESPACE, &name),
    );
    let patched = state
        .store
        .patch(kind, &key, &json!({"status": status}), "user", Some("status"));
    patched.map(drop).map_err(|error| error.message)
}
