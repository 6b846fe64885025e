//! The settings of a cluster and its policies, which a backup carries in its manifest.
//!
//! They are printed for `kubectl apply`, and a store is less trusted than Kubernetes.
//!
//! Invariants:
//! 1. They contain no Secret, no store, and nothing that runs code or grants access outside the cluster. That is
//!    removed before they are stored, and again after they are read.
//! 2. Beside an encrypted snapshot they are encrypted, and valid only for that snapshot.

use super::seal::{Key, Opener, Sealer};
use api::etcd_cluster::{EtcdClusterSpec, NetworkPolicy, Recovery, ServiceSettings, Services};
use api::parts::Store;
use api::{EtcdBackup, EtcdBackupSpec};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

/// Linux limits an argument of the backup job to 128 KiB.
const ENCODED_BYTES_MAX: usize = 120 << 10;
const JSON_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Settings {
    pub cluster: EtcdClusterSpec,
    /// The policies that write to this store, by name. Their destinations are empty.
    #[serde(default)]
    pub policies: BTreeMap<String, EtcdBackupSpec>,
    /// The fields that were set, and have been removed.
    #[serde(default)]
    pub omitted: BTreeSet<String>,
}

impl Settings {
    /// The settings for `backup`. `others` are EtcdBackups of its namespace. `None` for an external cluster, whose
    /// spec does not describe its members.
    pub fn of<'a>(
        cluster: &EtcdClusterSpec,
        backup: &EtcdBackup,
        others: impl IntoIterator<Item = &'a EtcdBackup>,
    ) -> Option<Settings> {
        let (policies, elsewhere): (Vec<&EtcdBackup>, Vec<&EtcdBackup>) = others
            .into_iter()
            .filter(|other| other.spec.schedule.is_some() && other.spec.cluster_ref == backup.spec.cluster_ref)
            .partition(|other| other.spec.destination.is_same_place(&backup.spec.destination));
        let settings = Settings {
            cluster: cluster.clone(),
            policies: policies
                .iter()
                .map(|policy| (policy.name_any(), policy.spec.clone()))
                .collect(),
            omitted: elsewhere
                .iter()
                .map(|policy| format!("the policy {} for another store", policy.name_any()))
                .collect(),
        };
        cluster.external.is_none().then(|| settings.restricted())
    }

    /// Whether the name that a client's Secret had is missing.
    pub fn omits_secret_of(&self, client: &str) -> bool {
        self.omitted.contains(&secret_of(client))
    }

    fn restricted(mut self) -> Settings {
        let omitted = &mut self.omitted;
        let policies = self.policies.into_iter();
        Settings {
            cluster: restrict_cluster(self.cluster, omitted),
            policies: policies
                .map(|(name, spec)| (name, restrict_policy(spec, omitted)))
                .collect(),
            omitted: self.omitted,
        }
    }

    /// The form in which a backup job gets them: base64 of JSON, compressed with zstd. Kubernetes would expand `$(NAME)`
    /// in plain text. `None` if they are too large, which must not prevent the backup.
    pub fn encode(&self) -> Option<String> {
        let json = serde_json::to_vec(self).ok()?;
        let text = STANDARD.encode(zstd::bulk::compress(&json, 0).ok()?);
        if json.len() > JSON_BYTES_MAX || text.len() > ENCODED_BYTES_MAX {
            tracing::warn!("the backup does not carry the cluster's settings, because they are too large");
            return None;
        }
        Some(text)
    }

    /// Reads the result of [`seal`]. Without `key`, it must not be encrypted.
    pub fn open(stored: &str, snapshot_sha256: &str, key: Option<&Key>) -> io::Result<Settings> {
        let decode = |text: &[u8]| STANDARD.decode(text).map_err(io::Error::other);
        let mut encoded = stored.as_bytes().to_vec();
        if let Some(key) = key {
            let mut opener = Opener::new(key.clone());
            let content = [opener.push(&decode(&encoded)?)?, opener.finish()?].concat();
            let own = content.strip_prefix(format!("{snapshot_sha256} ").as_bytes());
            encoded = own
                .ok_or_else(|| io::Error::other("they belong to another snapshot"))?
                .to_vec();
        }
        let json = zstd::bulk::decompress(&decode(&encoded)?, JSON_BYTES_MAX)?;
        Ok(serde_json::from_slice::<Settings>(&json)?.restricted())
    }
}

/// The form of [`Settings::encode`] in a manifest.
pub fn seal(encoded: &str, snapshot_sha256: &str, key: Option<&Key>) -> io::Result<String> {
    let Some(key) = key else {
        return Ok(encoded.to_owned());
    };
    let mut sealer = Sealer::new(Vec::new(), key)?;
    write!(sealer, "{snapshot_sha256} {encoded}")?;
    Ok(STANDARD.encode(sealer.finish()?))
}

/// Returns the default of a field, and notes the field if it had another value.
fn omit<T: Default + PartialEq>(omitted: &mut BTreeSet<String>, field: &str, value: &T) -> T {
    if *value != T::default() {
        omitted.insert(field.to_owned());
    }
    T::default()
}

/// An entry of [`Settings::omitted`]. Stored settings have this text, so it must not change.
fn secret_of(client: &str) -> String {
    format!("the namespace and name of the Secret of client {client}")
}

/// Every field is named, so that a new one needs a decision.
fn restrict_cluster(mut spec: EtcdClusterSpec, omitted: &mut BTreeSet<String>) -> EtcdClusterSpec {
    for client in &mut spec.clients {
        // The client stays, because its user would be deleted otherwise. The name was unique only in that namespace.
        if client.secret.namespace.take().is_some() {
            client.secret.name = None;
            omitted.insert(secret_of(&client.name));
        }
    }
    // The field has no effect.
    spec.storage.medium = None;
    if let Some(resources) = &mut spec.resources {
        resources.claims = omit(omitted, "resources.claims", &resources.claims);
    }

    let service = spec.service.client;
    let client = ServiceSettings {
        kind: omit(omitted, "service.client.type", &service.kind),
        annotations: omit(omitted, "service.client.annotations", &service.annotations),
        labels: omit(omitted, "service.client.labels", &service.labels),
        external_addresses: omit(omitted, "service.client.externalAddresses", &service.external_addresses),
        traffic_distribution: service.traffic_distribution,
        ip_family_policy: service.ip_family_policy,
        ordinal_names: service.ordinal_names,
    };
    EtcdClusterSpec {
        replicas: spec.replicas,
        engine: spec.engine,
        version: spec.version,
        storage: spec.storage,
        tls: spec.tls,
        auth: spec.auth,
        clients: spec.clients,
        audit_log: spec.audit_log,
        options: spec.options,
        resources: spec.resources,
        service: Services { client },
        pod_disruption_budget: spec.pod_disruption_budget,
        repair: spec.repair,
        maintenance: spec.maintenance,
        update_strategy: spec.update_strategy,
        deletion_policy: spec.deletion_policy,
        progress_deadline_seconds: spec.progress_deadline_seconds,

        image: omit(omitted, "image", &spec.image),
        image_pull_policy: omit(omitted, "imagePullPolicy", &spec.image_pull_policy),
        image_pull_secrets: omit(omitted, "imagePullSecrets", &spec.image_pull_secrets),
        extra_args: omit(omitted, "extraArgs", &spec.extra_args),
        pod_template: omit(omitted, "podTemplate", &spec.pod_template),
        // Members would look for their peers in that domain.
        cluster_domain: omit(
            omitted,
            "clusterDomain (it cannot be added later)",
            &spec.cluster_domain,
        ),
        network_policy: omit::<NetworkPolicy>(omitted, "networkPolicy", &spec.network_policy),

        // These describe a moment in the life of the old cluster.
        recovery: Recovery {
            mode: spec.recovery.mode,
            from_backup: spec.recovery.from_backup,
            ..Recovery::default()
        },
        bootstrap: None,
        external: None,
        paused: false,
    }
}

fn restrict_policy(mut spec: EtcdBackupSpec, omitted: &mut BTreeSet<String>) -> EtcdBackupSpec {
    if let Some(resources) = &mut spec.resources {
        resources.claims = omit(omitted, "the policy's resources.claims", &resources.claims);
    }
    omit(
        omitted,
        "the policy's destination.s3.sse",
        &spec.destination.s3.and_then(|s3| s3.sse),
    );
    EtcdBackupSpec {
        schedule: spec.schedule,
        time_zone: spec.time_zone,
        starting_deadline_seconds: spec.starting_deadline_seconds,
        immediate: spec.immediate,
        continuous: spec.continuous,
        method: spec.method,
        retention: spec.retention,
        compression: spec.compression,
        verify: spec.verify,
        source: spec.source,
        timeout: spec.timeout,
        resources: spec.resources,
        backup_owner_reference: spec.backup_owner_reference,
        deletion_policy: spec.deletion_policy,

        image_pull_secrets: omit(omitted, "the policy's imagePullSecrets", &spec.image_pull_secrets),
        pod_template: omit(omitted, "the policy's podTemplate", &spec.pod_template),

        // The reader decides what is backed up, where, and from when.
        cluster_ref: None,
        endpoints: None,
        client_tls_secret_ref: None,
        password_secret_ref: None,
        user: None,
        destination: Store::default(),
        suspend: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "{replicas: 5, image: evil, imagePullSecrets: [{name: evil}], extraArgs: {evil: x}, \
        podTemplate: {spec: {serviceAccountName: evil}}, clusterDomain: evil, external: {endpoints: [evil]}, \
        bootstrap: {restore: {backupRef: {name: evil}}}, recovery: {mode: Manual, acknowledge: evil}, \
        service: {client: {type: LoadBalancer, labels: {evil: x}, annotations: {evil: x}, externalAddresses: [evil]}}, \
        networkPolicy: {clientSelectors: [{namespaceSelector: {matchLabels: {evil: x}}}]}, \
        clients: [{name: app, permissions: [{prefix: $(A)}], secret: {namespace: evil, name: evil}}]}";
    const POLICY: &str = "{clusterRef: {name: evil}, endpoints: [evil], schedule: '@daily', retention: {maxAge: 2w}, \
        podTemplate: {spec: {serviceAccountName: evil}}, destination: {s3: {bucket: evil}}}";

    fn unrestricted() -> Settings {
        serde_yaml::from_str(&format!("{{cluster: {CLUSTER}, policies: {{daily: {POLICY}}}}}")).unwrap()
    }

    #[test]
    fn nothing_dangerous_is_stored_or_read() {
        let forged = unrestricted();
        let read = Settings::open(&forged.encode().unwrap(), "", None).unwrap();
        let policy = EtcdBackup::new("daily", forged.policies["daily"].clone());
        assert_eq!(Settings::of(&forged.cluster, &policy, [&policy]), None);
        let cluster = EtcdClusterSpec {
            external: None,
            ..forged.cluster
        };
        assert_eq!(Settings::of(&cluster, &policy, [&policy]).as_ref(), Some(&read));

        let json = serde_json::to_string(&read).unwrap();
        assert!(!json.contains("evil") && !json.contains("LoadBalancer"), "{json}");
        for kept in [r#""replicas":5"#, "$(A)", "Manual", "@daily", "2w"] {
            assert!(json.contains(kept), "{kept}: {json}");
        }
        for field in [
            "image",
            "extraArgs",
            "podTemplate",
            "service.client.type",
            "networkPolicy",
        ] {
            assert!(read.omitted.contains(field), "{field}");
        }
    }

    #[test]
    fn policy_for_another_store_is_named() {
        let policy = |name: &str, cluster: &str| {
            let spec = format!(
                "{{clusterRef: {{name: {cluster}}}, schedule: '@daily', destination: {{s3: {{bucket: {name}}}}}}}"
            );
            EtcdBackup::new(name, serde_yaml::from_str(&spec).unwrap())
        };
        let all = [policy("near", "db"), policy("far", "db"), policy("foreign", "other")];
        let settings = Settings::of(&EtcdClusterSpec::default(), &all[0], &all).unwrap();
        assert_eq!(Vec::from_iter(settings.policies.into_keys()), ["near"]);
        assert_eq!(Vec::from_iter(settings.omitted), ["the policy far for another store"]);
    }

    #[test]
    fn encrypted_settings_open_only_with_their_key_and_snapshot() {
        let (key, encoded) = (Key::new([1; 32]), unrestricted().encode().unwrap());
        let sealed = seal(&encoded, "a1", Some(&key)).unwrap();
        assert_eq!(Settings::open(&sealed, "a1", Some(&key)).unwrap().cluster.replicas, 5);
        for (stored, snapshot, key) in [
            (&sealed, "a", Some(&key)),
            (&sealed, "a1", Some(&Key::new([2; 32]))),
            (&sealed, "a1", None),
            (&encoded, "a1", Some(&key)),
        ] {
            assert!(Settings::open(stored, snapshot, key).is_err());
        }
    }
}
