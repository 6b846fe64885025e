//! The script commands about the Secrets of clients.
//!
//! ```text
//! secret NAME remember [AS]             notes its entries under its name, or under another one
//! secret NAME same|other ENTRY ...      these entries are the remembered ones, or all differ from them
//! secret NAME revoked COUNT             the record of certificates has this many revoked ones; NAME is the cluster
//! secret NAME copy TO                   a user copies it with its labels and annotations
//! secret NAME restore                   a tool brings it back as it was remembered, published for the same cluster
//! ```

use super::{NAMESPACE, create, parse};
use crate::api::object::{Key, secret_data, text};
use crate::world::State;
use quorate::api::keys::CLIENT_OF;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) fn execute(state: &mut State, words: &[&str]) -> Result<(), String> {
    match words {
        [name, "remember", other @ ..] => {
            let secret = get(state, name)?;
            let mut entries = secret_data(&secret).unwrap_or_default();
            let owner = secret["metadata"]["labels"][CLIENT_OF].as_str();
            entries.extend(owner.map(|uid| (CLIENT_OF.to_owned(), uid.to_owned())));
            let name = other.first().unwrap_or(name);
            state.checks.remembered.insert((*name).to_owned(), entries);
        }
        [name, relation @ ("same" | "other"), keys @ ..] => {
            let (before, now) = (
                remembered(state, name)?,
                secret_data(&*get(state, name)?).unwrap_or_default(),
            );
            let holds =
                |key: &&&str| now.contains_key(**key) && (now.get(**key) == before.get(**key)) == (*relation == "same");
            if let Some(key) = keys.iter().find(|key| !holds(key)) {
                return Err(format!("not so for {key}"));
            }
        }
        [cluster, "revoked", count] => {
            let secrets = state.store.list("secrets", Some(NAMESPACE));
            let is_record = |key: &Key| key.name.starts_with(cluster) && key.name.ends_with("-revoked");
            let record = secrets.iter().find(|(key, _)| is_record(key)).ok_or("no record")?;
            let bytes: k8s_openapi::ByteString =
                serde_json::from_value(record.1["data"]["issued.json"].clone()).map_err(|error| error.to_string())?;
            let issued: quorate::certificates::Issued =
                serde_json::from_slice(&bytes.0).map_err(|error| error.to_string())?;
            let revoked = issued.revoked_serials().count();
            if revoked != parse::<usize>(count)? {
                return Err(format!("{revoked} are revoked"));
            }
        }
        [name, "copy", to] => {
            let secret = get(state, name)?;
            let (labels, annotations) = (&secret["metadata"]["labels"], &secret["metadata"]["annotations"]);
            let metadata = json!({"name": to, "labels": labels, "annotations": annotations});
            let copy = json!({"metadata": metadata, "type": text(&secret, "/type"), "data": secret["data"]});
            create(state, "secrets", NAMESPACE, copy)?;
        }
        [name, "restore"] => {
            let owner = remembered(state, name)?.remove(CLIENT_OF);
            let restored = json!({"metadata": {"name": name, "labels": {CLIENT_OF: owner}}});
            create(state, "secrets", NAMESPACE, restored)?;
        }
        _ => return Err("unknown command".to_owned()),
    }
    Ok(())
}

fn get(state: &State, name: &str) -> Result<Arc<Value>, String> {
    let secret = state.store.get(&Key::new("secrets", NAMESPACE, name));
    secret.ok_or_else(|| "Secret not found".to_owned())
}

fn remembered(state: &State, name: &str) -> Result<BTreeMap<String, String>, String> {
    let entries = state.checks.remembered.get(name).cloned();
    entries.ok_or_else(|| "nothing is remembered".to_owned())
}
