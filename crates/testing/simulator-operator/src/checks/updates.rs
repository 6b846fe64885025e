//! The invariants of updates: the settings that members start with, and the Secrets that their clients have.

use super::{Invariant, is_shut_down, placement};
use crate::api::object::{Key, secret_data, text, uid};
use crate::kubernetes::drain::is_ready;
use crate::kubernetes::{argument, container};
use crate::world::State;
use quorate::system::clock::{self, Instant};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// A password is set in etcd and published in two steps.
const LOGIN_GAP_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct UpdateChecks {
    /// A text that the container of every member must contain.
    pub kept_text: Option<String>,
    /// Whether clients use whatever their Secrets contain.
    pub has_clients: bool,
    /// The total time for which a cluster that should run had no leader.
    pub downtime: Duration,
    down_at: Option<Instant>,
    locked_out_since: Option<Instant>,
    /// The quota of each member's last start.
    quotas: BTreeMap<Key, u64>,
}

pub(super) fn check(state: &mut State, key: &Key, cluster: &Value, has_leader: bool) {
    let checks = &mut state.checks.updates;
    checks.downtime += checks.down_at.map(clock::since).unwrap_or_default();
    checks.down_at = (!has_leader && !is_shut_down(cluster)).then(clock::now);

    if let Some(kept) = checks.kept_text.clone() {
        let pods = placement::member_pods(state, &key.namespace, uid(cluster));
        if let Some(pod) = pods.iter().find(|pod| !container(pod).to_string().contains(&kept)) {
            let message = format!("{} lacks {kept}", text(pod, "/metadata/name"));
            state.checks.report(Invariant::SettingsKept, message);
        }
    }

    if state.checks.updates.has_clients {
        match refused_client(state, key, cluster) {
            None => state.checks.updates.locked_out_since = None,
            Some(message) => {
                let since = state.checks.updates.locked_out_since.get_or_insert_with(clock::now);
                if clock::since(*since) > LOGIN_GAP_MAX {
                    state.checks.report(Invariant::SecretWorks, message);
                }
            }
        }
    }
}

/// Describes a ready member that does not identify the first client by the contents of its Secret.
fn refused_client(state: &State, key: &Key, cluster: &Value) -> Option<String> {
    let client = text(cluster, "/spec/clients/0/name");
    let secret = state.store.get(&Key::new("secrets", &key.namespace, client));
    let entries = secret.and_then(|secret| secret_data(&secret)).unwrap_or_default();
    let auth = state.etcd.data_of_owner(uid(cluster))?.auth();
    let password = auth.users.get(client).and_then(|user| user.password.as_ref());

    let has_certificate = entries.get("tls.crt").is_some_and(|pem| !pem.is_empty());
    let has_password = password.is_some() && password == entries.get("password");
    let admits = |pod: &Value| match argument(pod, "--client-cert-auth") {
        Some(_) => has_certificate,
        None => has_password,
    };
    let pods = placement::member_pods(state, &key.namespace, uid(cluster));
    let pod = pods.iter().find(|pod| is_ready(pod) && !admits(pod))?;
    Some(format!(
        "{} refuses a client with {:?}",
        text(pod, "/metadata/name"),
        entries.keys()
    ))
}

/// Call it when the process of a member has started.
pub fn check_quota(state: &mut State, key: &Key, pod: &Value) {
    let Some(quota) = argument(pod, "--quota-backend-bytes").and_then(|bytes| bytes.parse().ok()) else {
        return;
    };
    let size = state.etcd.pod_data(uid(pod)).map_or(0, |data| data.database.total);
    let before = state.checks.updates.quotas.insert(key.clone(), quota);
    if Some(quota) < before && quota < size {
        let message = format!("the quota of {key} was lowered to {quota} bytes, and its database has {size}");
        state.checks.report(Invariant::SettingsKept, message);
    }
}
