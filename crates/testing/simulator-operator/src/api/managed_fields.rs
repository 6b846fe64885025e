//! Server-side apply and merge patches, with field ownership.
//!
//! Invariants:
//! 1. A field that a manager stops applying is removed, unless another manager owns it too.
//! 2. An unforced apply conflicts with fields of other managers that have another value.
//!
//! Lists are atomic, except those in [`LIST_MAPS`].

use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};

/// Path of a field: its names, and the keys of list entries.
pub type Path = Vec<String>;
/// Owned fields by manager, operation and subresource.
pub type Managers = BTreeMap<String, BTreeSet<Path>>;

/// Lists that are merged by entry: path, and the fields that identify an entry (none: the value itself).
const LIST_MAPS: &[(&[&str], &[&str])] = &[
    (&["metadata", "finalizers"], &[]),
    (&["metadata", "ownerReferences"], &["uid"]),
    (&["spec", "ports"], &["port", "protocol"]),
];

fn list_keys(path: &[String]) -> Option<&'static [&'static str]> {
    LIST_MAPS
        .iter()
        .find(|(end, _)| path.len() == end.len() && path.iter().zip(*end).all(|(a, b)| a == b))
        .map(|(_, keys)| *keys)
}

fn entry_key(entry: &Value, keys: &[&str]) -> String {
    if keys.is_empty() {
        return format!("={entry}");
    }
    let parts: Vec<String> = keys
        .iter()
        .map(|key| entry.get(key).map(Value::to_string).unwrap_or_default())
        .collect();
    format!("={}", parts.join(","))
}

fn collect_leaves(value: &Value, path: &mut Path, into: &mut BTreeSet<Path>) {
    match value {
        Value::Object(map) if !map.is_empty() => {
            for (name, value) in map {
                path.push(name.clone());
                collect_leaves(value, path, into);
                path.pop();
            }
        }
        Value::Array(entries) if list_keys(path).is_some() => {
            let keys = list_keys(path).unwrap_or_default();
            for entry in entries {
                path.push(entry_key(entry, keys));
                into.insert(path.clone());
                path.pop();
            }
        }
        _ => {
            into.insert(path.clone());
        }
    }
}

/// The fields that a configuration sets, without those that identify the object; `status`: of the status subresource.
pub fn fields(config: &Value, status: bool) -> BTreeSet<Path> {
    let mut all = BTreeSet::new();
    collect_leaves(config, &mut Vec::new(), &mut all);
    all.retain(|path| {
        let first = path.first().map(String::as_str);
        let second = path.get(1).map(String::as_str);
        match first {
            Some("apiVersion" | "kind") | None => false,
            Some("metadata") => {
                !status
                    && matches!(
                        second,
                        Some("labels" | "annotations" | "finalizers" | "ownerReferences")
                    )
            }
            Some("status") => status,
            Some(_) => !status,
        }
    });
    all
}

fn get<'a>(object: &'a Value, path: &[String]) -> Option<&'a Value> {
    let mut value = object;
    for (depth, name) in path.iter().enumerate() {
        value = match value {
            Value::Object(map) => map.get(name)?,
            Value::Array(entries) => {
                let keys = list_keys(&path[..depth])?;
                entries.iter().find(|entry| entry_key(entry, keys) == *name)?
            }
            _ => return None,
        };
    }
    Some(value)
}

fn set(object: &mut Value, path: &[String], new: &Value) {
    set_below(object, path, 0, new);
}

fn set_below(value: &mut Value, path: &[String], depth: usize, new: &Value) {
    let Some(name) = path.get(depth) else {
        *value = new.clone();
        return;
    };
    if let Some(keys) = list_keys(&path[..depth]) {
        if !value.is_array() {
            *value = Value::Array(Vec::new());
        }
        let Value::Array(entries) = value else { return };
        match entries.iter_mut().find(|entry| entry_key(entry, keys) == *name) {
            Some(entry) => *entry = new.clone(),
            None => entries.push(new.clone()),
        }
        return;
    }
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    let Value::Object(map) = value else { return };
    set_below(map.entry(name.clone()).or_insert(Value::Null), path, depth + 1, new);
}

fn remove(object: &mut Value, path: &[String]) {
    remove_below(object, path, 0);
}

/// Returns whether `value` is empty afterwards, so that its parent is removed too.
fn remove_below(value: &mut Value, path: &[String], depth: usize) -> bool {
    let Some(name) = path.get(depth) else { return true };
    let last = depth + 1 == path.len();
    match value {
        Value::Object(map) => {
            if last {
                map.remove(name);
            } else if let Some(below) = map.get_mut(name)
                && remove_below(below, path, depth + 1)
            {
                map.remove(name);
            }
            map.is_empty()
        }
        Value::Array(entries) => {
            if let Some(keys) = list_keys(&path[..depth]) {
                entries.retain(|entry| entry_key(entry, keys) != *name);
            }
            entries.is_empty()
        }
        _ => false,
    }
}

fn overlaps(a: &Path, b: &Path) -> bool {
    a.starts_with(b) || b.starts_with(a)
}

/// Applies `config` to `live` as `manager`. The error lists the conflicting fields and their managers.
pub fn apply(
    live: &Value,
    managers: &Managers,
    manager: &str,
    config: &Value,
    status: bool,
    force: bool,
) -> Result<(Value, Managers), Vec<String>> {
    let applied = fields(config, status);
    let mut conflicts = Vec::new();
    let mut managers = managers.clone();
    for path in &applied {
        if get(live, path) == get(config, path) {
            continue;
        }
        for (other, owned) in managers.iter_mut().filter(|(other, _)| other.as_str() != manager) {
            if owned.iter().any(|own| overlaps(own, path)) {
                if force {
                    owned.retain(|own| !overlaps(own, path))
                } else {
                    conflicts.push(format!(".{} of {other}", path.join(".")))
                }
            }
        }
    }
    if !conflicts.is_empty() {
        return Err(conflicts);
    }
    let mut merged = live.clone();
    let previous = managers.get(manager).cloned().unwrap_or_default();
    for path in previous.difference(&applied) {
        let shared = managers
            .iter()
            .any(|(other, owned)| other != manager && owned.iter().any(|own| overlaps(own, path)));
        // A field whose parent or child is applied now is still applied.
        let still_applied = applied.iter().any(|own| overlaps(own, path));
        if !shared && !still_applied {
            remove(&mut merged, path);
        }
    }
    for path in &applied {
        if let Some(new) = get(config, path) {
            set(&mut merged, path, new);
        }
    }
    managers.insert(manager.to_owned(), applied);
    managers.retain(|_, owned| !owned.is_empty());
    Ok((merged, managers))
}

/// Records that `manager` replaced `before` by `after`.
pub fn update(managers: &mut Managers, manager: &str, before: &Value, after: &Value, status: bool) {
    let (old, new) = (fields(before, status), fields(after, status));
    let changed: BTreeSet<Path> = new
        .iter()
        .filter(|path| !old.contains(*path) || get(before, path) != get(after, path))
        .cloned()
        .collect();
    // A write to the object ignores the status in its body, and a status write ignores the rest.
    let written = |path: &Path| path.first().is_some_and(|first| first == "status") == status;
    for (other, owned) in managers.iter_mut() {
        owned.retain(|path| {
            !written(path) || (get(after, path).is_some() && (other == manager || !changed.contains(path)))
        });
    }
    managers.entry(manager.to_owned()).or_default().extend(changed);
    managers.retain(|_, owned| !owned.is_empty());
}

/// Applies a JSON merge patch (RFC 7386).
pub fn merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let Value::Object(map) = target else { return };
    for (name, value) in patch {
        if value.is_null() {
            map.remove(name);
        } else {
            merge_patch(map.entry(name.clone()).or_insert(Value::Null), value);
        }
    }
}
