//! The script commands that configure Kubernetes itself: storage, taints and admission.
//!
//! ```text
//! expansion allow|refuse|hang|offline   volumes grow; the class forbids it; they stay; they grow with the next pod
//! taint KEY NODE ...                    label-node KEY NODE ...      both have the value `true`
//! admit-toleration KEY                  admit-selector KEY           admission adds it to every new pod
//! default-limit RESOURCE QUANTITY       as a LimitRange without a maximum
//! shut-down N ...                       their nodes shut down gracefully, until `heal`
//! power-off N ...                       the same without a report
//! out-of-service N ...                  their nodes get that taint
//! deregister N ...                      their Nodes are deleted, but the machines keep their disks
//! unfence                               those taints are removed, and those Nodes register again
//! image-changes allow|revert|once|CODE  admission allows them, undoes them, allows only the next, or rejects them with the code
//! restrict-ports [jobs] [operator]      these reach only the ports 2379 and 2380 of members
//! ```

use super::{for_each_node, parse};
use crate::api::admission::{Expansion, ImageChange};
use crate::api::object::Key;
use crate::kubernetes;
use crate::world::State;
use quorate::system::clock;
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
        ["image-changes", "allow"] => admission.image_change = ImageChange::Allowed,
        ["image-changes", "revert"] => admission.image_change = ImageChange::Reverted,
        ["image-changes", "once"] => admission.image_change = ImageChange::AllowedOnce,
        ["image-changes", code] => admission.image_change = ImageChange::Rejected(parse(code)?),
        ["restrict-ports", clients @ ..] => {
            state.kubernetes.restricts_jobs = clients.contains(&"jobs");
            state.kubernetes.restricts_operator = clients.contains(&"operator");
        }
        ["taint", key, nodes @ ..] => taint(state, key, nodes),
        ["out-of-service", members @ ..] => for_each_node(state, members, |state, node| {
            taint(state, kubernetes::OUT_OF_SERVICE, &[node]);
            state.etcd.fenced_since = Some(clock::now());
        }),
        ["deregister", members @ ..] => for_each_node(state, members, |state, node| {
            state.store.remove(&Key::new("nodes", "", node));
            state.kubernetes.deregistered.push(node.to_owned());
            state.etcd.fenced_since = Some(clock::now());
        }),
        ["unfence"] => unfence(state),
        ["power-off", members @ ..] => for_each_node(state, members, kubernetes::power_off),
        ["label-node", key, nodes @ ..] => {
            edit_nodes(state, nodes, |node| node["metadata"]["labels"][*key] = json!("true"));
        }
        ["shut-down", members @ ..] => for_each_node(state, members, kubernetes::shut_down),
        _ => return Err("unknown command".to_owned()),
    }
    Ok(())
}

fn unfence(state: &mut State) {
    state.etcd.fenced_since = None;
    for (key, _) in state.store.list("nodes", None) {
        state.store.edit(&key, |node| {
            if let Some(taints) = node.pointer_mut("/spec/taints").and_then(Value::as_array_mut) {
                taints.retain(|taint| taint["key"] != kubernetes::OUT_OF_SERVICE);
            }
        });
    }
    let nodes = std::mem::take(&mut state.kubernetes.deregistered);
    let numbers = nodes.iter().filter_map(|node| node.strip_prefix("node-")?.parse().ok());
    crate::world::add_nodes(&mut state.store, numbers);
}

fn taint(state: &mut State, key: &str, nodes: &[&str]) {
    edit_nodes(state, nodes, |node| {
        node["spec"]["taints"] = json!([{"key": key, "value": "true", "effect": "NoSchedule"}]);
    });
}

fn edit_nodes(state: &mut State, nodes: &[&str], change: impl Fn(&mut Value)) {
    for node in nodes {
        state.store.edit(&Key::new("nodes", "", node), &change);
    }
}
