//! Enum values with two spellings.
//!
//! The documented values are capitalized, as in Kubernetes' own APIs. The exceptions are `engine`, which names a
//! server, and the values in `options`, which are those of etcd's flags.
//!
//! Invariant: only the documented spelling is written. Stored objects have the other one, so the schema accepts it.

/// The path of a field, and pairs of a documented spelling and the other one.
const SPELLINGS: &[(&str, &[(&str, &str)])] = &[
    ("spec.backupOwnerReference", &[("None", "none"), ("Self", "self")]),
    ("spec.compression", &[("Zstd", "zstd"), ("None", "none")]),
    ("spec.method", &[("Full", "full")]),
    ("spec.maintenance.alarms.nospace", &[("Automatic", "Auto")]),
    (
        "spec.options.autoCompactionMode",
        &[("periodic", "Periodic"), ("revision", "Revision"), ("off", "Off")],
    ),
    (
        "spec.options.logLevel",
        &[
            ("debug", "Debug"),
            ("info", "Info"),
            ("warn", "Warn"),
            ("error", "Error"),
        ],
    ),
    (
        "spec.options.metrics",
        &[("basic", "Basic"), ("extensive", "Extensive")],
    ),
    (
        "spec.recovery.from",
        &[("Survivor", "survivor"), ("Backup", "backup"), ("Salvage", "salvage")],
    ),
    ("spec.recovery.fromBackup", &[("Automatic", "Auto")]),
    ("spec.recovery.mode", &[("Automatic", "Auto")]),
    ("spec.repair.mode", &[("Automatic", "Auto")]),
];

/// The spellings of the field at `path` that are accepted but not documented.
pub fn others(path: &str) -> impl Iterator<Item = &'static str> {
    let of_field = SPELLINGS.iter().filter(move |(field, _)| *field == path);
    of_field.flat_map(|(_, pairs)| pairs.iter().map(|(_, other)| *other))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::{self, Document};
    use serde_json::{Value, json};

    /// The spec after reading a manifest with this one setting.
    fn read(path: &str, value: &str) -> Value {
        let nested = |value, name: &str| json!({ name: value });
        let mut object = path.rsplit('.').fold(json!(value), nested);
        object["kind"] = json!("EtcdCluster");
        object["apiVersion"] = json!("quorate.dev/v1alpha1");
        object["metadata"] = json!({ "name": "db" });
        // Only backups have such fields at the top level.
        if path.split('.').count() == 2 {
            object["kind"] = json!("EtcdBackup");
            object["spec"]["clusterRef"] = json!({ "name": "db" });
            object["spec"]["schedule"] = json!("@daily");
            object["spec"]["destination"] = json!({ "directory": { "path": "backups" } });
        }
        match manifest::read(&object.to_string()).as_deref() {
            Ok([Document::Cluster(cluster)]) => json!(cluster.spec),
            Ok([Document::Backup(backup)]) => json!(backup.spec),
            other => panic!("{path}: {value}: {other:?}"),
        }
    }

    #[test]
    fn both_spellings_are_written_as_documented() {
        for (path, pairs) in SPELLINGS {
            for (documented, other) in *pairs {
                let spec = read(path, other);
                assert_eq!(read(path, documented), spec, "{path}");
                let written = path.split('.').skip(1).fold(&spec, |value, name| &value[name]);
                let expected = (*path != "spec.method").then_some(*documented);
                assert_eq!(written.as_str(), expected, "{path}");
            }
        }
    }
}
