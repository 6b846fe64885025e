//! Volumes and mounts with which a pod can open a store, see [`super::pod`]. Pure.
//!
//! Invariants: Secrets are mounted as files, never passed in the environment; a Secret used by two fields is mounted
//! once.

use super::pod::{SECRETS, SPOOL, VOLUME};
pub use api::keys::{RECORDS_TO, RESTORES_FROM};
use api::parts::Store;
use k8s_openapi::api::core::v1::{
    EmptyDirVolumeSource, PersistentVolumeClaimVolumeSource, SecretVolumeSource, Volume, VolumeMount,
};
use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm, PodSpec, WeightedPodAffinityTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt;
use planner::Timestamp;
use planner::resources::short_hash;
use std::collections::BTreeSet;
use std::time::Duration;

/// The Secrets of a store with the fields that refer to them.
pub fn secrets(store: &Store) -> Vec<(&'static str, String)> {
    let (s3, gcs, azure) = (store.s3.as_ref(), store.gcs.as_ref(), store.azure.as_ref());
    [
        (
            "s3.credentialsSecretRef",
            s3.and_then(|s3| s3.credentials_secret_ref.as_ref()),
        ),
        ("s3.caSecretRef", s3.and_then(|s3| s3.ca_secret_ref.as_ref())),
        (
            "gcs.credentialsSecretRef",
            gcs.and_then(|gcs| gcs.credentials_secret_ref.as_ref()),
        ),
        ("gcs.caSecretRef", gcs.and_then(|gcs| gcs.ca_secret_ref.as_ref())),
        (
            "azure.credentialsSecretRef",
            azure.and_then(|azure| azure.credentials_secret_ref.as_ref()),
        ),
        (
            "azure.caSecretRef",
            azure.and_then(|azure| azure.ca_secret_ref.as_ref()),
        ),
        ("encryptionSecretRef", store.encryption_secret_ref.as_ref()),
    ]
    .into_iter()
    .filter_map(|(field, named)| Some((field, named?.name.clone())))
    .collect()
}

pub fn spool() -> (Volume, VolumeMount) {
    let volume = Volume {
        name: "spool".into(),
        empty_dir: Some(EmptyDirVolumeSource::default()),
        ..Volume::default()
    };
    let mount = VolumeMount {
        name: "spool".into(),
        mount_path: SPOOL.into(),
        ..VolumeMount::default()
    };
    (volume, mount)
}

/// With `read_only`, the Secrets are optional: the pod then starts without them and reports what is missing.
pub fn store_volumes(store: &Store, read_only: bool) -> (Vec<Volume>, Vec<VolumeMount>) {
    let (mut volumes, mut mounts) = (Vec::new(), Vec::new());
    let names: BTreeSet<String> = secrets(store).into_iter().map(|(_, name)| name).collect();
    for (number, name) in names.into_iter().enumerate() {
        let volume = format!("secret-{number}");
        mounts.push(VolumeMount {
            name: volume.clone(),
            mount_path: format!("{SECRETS}/{name}"),
            read_only: Some(true),
            ..VolumeMount::default()
        });
        let mut volume = secret(&volume, &name);
        volume.secret.get_or_insert_default().optional = read_only.then_some(true);
        volumes.push(volume);
    }

    if let Some(pvc) = &store.pvc {
        volumes.push(Volume {
            name: "backups".into(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: pvc.claim_name.clone(),
                read_only: None,
            }),
            ..Volume::default()
        });
        mounts.push(VolumeMount {
            name: "backups".into(),
            mount_path: VOLUME.into(),
            read_only: Some(read_only),
            ..VolumeMount::default()
        });
    }

    (volumes, mounts)
}

/// Attaching a volume that is free takes less than this.
const ATTACH_TIME: Duration = Duration::from_secs(20);

/// Whether the recorder of a claim must stay stopped, so that a pod can read the claim for a restore. That pod is
/// placed like a member, so it may not be able to run on the recorder's node.
pub fn must_yield(recorder: Option<&Pod>, reader: &Pod, claim: &str, now: Timestamp) -> bool {
    let node = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
    let phase = reader
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        .unwrap_or("Pending");
    if reader.labels().get(RESTORES_FROM) != Some(&short_hash(claim)) || !["Pending", "Running"].contains(&phase) {
        return false;
    }
    let Some(recorder) = recorder.filter(|recorder| recorder.metadata.deletion_timestamp.is_none()) else {
        return true;
    };
    let created = reader
        .creation_timestamp()
        .map_or(0, |time| time.0.as_millisecond().unsigned_abs());
    phase == "Pending" && node(reader) != node(recorder) && now.since(Timestamp(created)) >= ATTACH_TIME
}

/// A recorder keeps its claim mounted, and most volumes can be attached to one node only.
pub fn prefer_recorder_node(spec: &mut PodSpec, store: &Store) {
    let Some(pvc) = &store.pvc else { return };
    let pod_affinity_term = PodAffinityTerm {
        label_selector: Some(LabelSelector {
            match_labels: Some([(RECORDS_TO.to_owned(), short_hash(&pvc.claim_name))].into()),
            match_expressions: None,
        }),
        topology_key: "kubernetes.io/hostname".into(),
        ..PodAffinityTerm::default()
    };
    let affinity = spec
        .affinity
        .get_or_insert_default()
        .pod_affinity
        .get_or_insert_default();
    let preferred = affinity
        .preferred_during_scheduling_ignored_during_execution
        .get_or_insert_default();
    preferred.push(WeightedPodAffinityTerm {
        pod_affinity_term,
        weight: 100,
    });
}

/// Mounts a Secret as files that only the pod's group can read.
pub fn secret(volume: &str, name: &str) -> Volume {
    Volume {
        name: volume.into(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(name.into()),
            default_mode: Some(0o440),
            ..SecretVolumeSource::default()
        }),
        ..Volume::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorder_yields_its_volume_only_to_a_restore_that_waits_on_another_node() {
        let pod = |node: &str, phase: &str| -> Pod {
            let metadata = serde_json::json!({
                "labels": {RESTORES_FROM: short_hash("backups")},
                "creationTimestamp": "1970-01-01T00:01:00Z"
            });
            let pod = serde_json::json!({
                "metadata": metadata,
                "spec": {"nodeName": node, "containers": []},
                "status": {"phase": phase}
            });
            serde_json::from_value(pod).unwrap()
        };
        let recorder = pod("a", "Running");
        let yields =
            |recorder, reader: Pod, seconds| must_yield(recorder, &reader, "backups", Timestamp::from_seconds(seconds));
        assert!(yields(Some(&recorder), pod("b", "Pending"), 90));
        assert!(!yields(Some(&recorder), pod("b", "Pending"), 65));
        assert!(!yields(Some(&recorder), pod("a", "Pending"), 90));
        assert!(!yields(Some(&recorder), pod("b", "Running"), 90));
        assert!(yields(None, pod("b", "Running"), 90));
        assert!(!yields(None, pod("b", "Succeeded"), 90));
        assert!(!must_yield(
            None,
            &pod("b", "Pending"),
            "other",
            Timestamp::from_seconds(90)
        ));
    }

    #[test]
    fn shared_secret_is_mounted_once() {
        let store: Store =
            serde_yaml::from_str("s3: {bucket: abc, credentialsSecretRef: {name: s3}, caSecretRef: {name: s3}}")
                .unwrap();
        let (volumes, mounts) = store_volumes(&store, true);
        assert_eq!((volumes.len(), mounts.len()), (1, 1));
        assert_eq!(mounts[0].mount_path, "/run/quorate/secrets/s3");
        assert_eq!(secrets(&store).len(), 2);
    }
}
