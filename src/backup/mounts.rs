//! Volumes and mounts with which a pod can open a store, see [`super::pod`]. Pure.
//!
//! Invariants: Secrets are mounted as files, never passed in the environment; a Secret used by two fields is mounted
//! once.

use super::pod::{SECRETS, SPOOL, VOLUME};
use crate::api::parts::Store;
use crate::planner::resources::short_hash;
use k8s_openapi::api::core::v1::{
    EmptyDirVolumeSource, PersistentVolumeClaimVolumeSource, SecretVolumeSource, Volume, VolumeMount,
};
use k8s_openapi::api::core::v1::{PodAffinityTerm, PodSpec, WeightedPodAffinityTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use std::collections::BTreeSet;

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

/// Label of a recorder that writes to a claim: the hash of the claim's name.
pub const RECORDS_TO: &str = "quorate.dev/records-to";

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
