//! The script commands that configure Kubernetes itself: storage, taints and admission.
//!
//! ```text
//! expansion allow|refuse|hang|offline   volumes grow; the class forbids it; they stay; they grow with the next pod
//! taint KEY NODE ...                    label-node KEY NODE ...      both have the value `true`
//! admit-toleration KEY                  admit-selector KEY           admission adds it to every new pod
//! default-limit RESOURCE QUANTITY       as a LimitRange without a maximum
//! shut-down N ...                       their nodes shut down gracefully, until `heal`
//! ```

use super::for_each_node;
use crate::api::admission::Expansion;
use crate::api::object::Key;
use crate::kubernetes;
use crate::world::State;
use serde_json::{Value, json};

pub(super) fn change_state(state: &mut State, words: &[&str]) -> Result<(), String> {
    let admission = &mut state.store.admission;
    match words {
        ["expansion", "allow"] => admission.expansion = Expansion::Online,
        ["expansion", "refuse"] => admission.expansion = Expansion::Refused,
        ["expansion", "hang"] => admission.expansion = Expansion::Hangs,
        ["expansion", "offline"] => admission.expansion = Expansion::Offline,
        ["admit-toleration", key] => admission.toleration = Some((*key).to_owned()),
        ["admit-selector", key] => admission.selector = Some((*key).to_owned()),
        ["default-limit", resource, quantity] => {
            admission.default_limit = Some(((*resource).to_owned(), (*quantity).to_owned()));
        }
        ["taint", key, nodes @ ..] => edit_nodes(state, nodes, |node| {
            node["spec"]["taints"] = json!([{"key": key, "value": "true", "effect": "NoSchedule"}]);
        }),
        ["label-node", key, nodes @ ..] => {
            edit_nodes(state, nodes, |node| node["metadata"]["labels"][*key] = json!("true"));
        }
        ["shut-down", members @ ..] => for_each_node(state, members, kubernetes::shut_down),
        _ => return Err("unknown command".to_owned()),
    }
    Ok(())
}

fn edit_nodes(state: &mut State, nodes: &[&str], change: impl Fn(&mut Value)) {
    for node in nodes {
        state.store.edit(&Key::new("nodes", "", node), &change);
    }
}
