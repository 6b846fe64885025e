//! The CRDs keep every released field that has had an effect, with its type and enum values, and require no new field.

use super::release::{Release, read};
use serde_json::Value;

/// The API server drops these from a stored object when it reads it.
const WITHOUT_EFFECT: [&str; 2] = [
    "EtcdBackup.spec.concurrencyPolicy",
    "EtcdCluster.spec.tls.peer.clientSecretRef",
];

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn assert_compatible(path: &str, released: &Value, current: &Value) {
    if WITHOUT_EFFECT.contains(&path) {
        return;
    }
    assert!(current.is_object(), "{path} was renamed or removed");
    for key in [
        "type",
        "x-kubernetes-int-or-string",
        "x-kubernetes-preserve-unknown-fields",
    ] {
        assert_eq!(released[key], current[key], "{key} of {path}");
    }
    for value in items(&released["enum"]) {
        assert!(
            current["enum"].is_null() || items(&current["enum"]).contains(value),
            "{path} rejects {value}"
        );
    }
    for name in items(&current["required"]) {
        assert!(items(&released["required"]).contains(name), "{path} requires {name}");
    }

    for (name, field) in released["properties"].as_object().into_iter().flatten() {
        assert_compatible(&format!("{path}.{name}"), field, &current["properties"][name]);
    }
    for key in ["items", "additionalProperties"] {
        if released[key].is_object() {
            assert_compatible(&format!("{path}.*"), &released[key], &current[key]);
        }
    }
}

#[test]
fn released_fields_remain() {
    let definitions = quorate::api::crds::definitions().into_iter();
    let current = Vec::from_iter(definitions.map(|(_, crd)| serde_json::to_value(crd.spec).unwrap()));
    let schema = |version: &Value| version["schema"]["openAPIV3Schema"].clone();
    for release in Release::all() {
        let released: Vec<Value> = read(&release.unpack("crds").path().join("crds.json"));
        assert!(released.len() >= 2);
        for old in released {
            let kind = old["names"]["kind"].as_str().unwrap();
            let new = current.iter().find(|new| new["names"]["kind"] == kind).expect(kind);
            assert_eq!(old["group"], new["group"]);
            for version in items(&old["versions"]) {
                let same = items(&new["versions"])
                    .iter()
                    .find(|new| new["name"] == version["name"]);
                assert_compatible(kind, &schema(version), &schema(same.expect("the released version")));
            }
        }
    }
}

#[test]
fn stored_policy_with_a_removed_field_loads() {
    let stored = "{schedule: '@daily', concurrencyPolicy: Forbid, method: full, compression: zstd, destination: {}}";
    let spec: quorate::api::etcd_backup::EtcdBackupSpec = serde_yaml::from_str(stored).unwrap();
    let written = serde_json::to_value(spec).unwrap();
    assert_eq!(
        (&written["schedule"], &written["compression"]),
        (&"@daily".into(), &"Zstd".into())
    );
    assert_eq!((written.get("method"), written.get("concurrencyPolicy")), (None, None));
}
