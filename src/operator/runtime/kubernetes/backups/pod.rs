//! Describes the job pods of an EtcdBackup: they take, check or delete a backup, record for a policy, or read its
//! history. Pure.
//!
//! Invariant: the name of an attempt's pod is a function of the backup's name, so two operators cannot create two pods.

use super::login::LoginSource;
use crate::api::EtcdBackup;
use crate::api::etcd_backup::{Compression, Verify};
pub use crate::api::keys::{ATTEMPT, BACKUP_LABEL, BASIS, BATCH_OF, READER_LABEL};
use crate::api::parts::NameRef;
use crate::api::summary::BackupView;
use crate::backup::continuous::backlog;
use crate::backup::jobs::batch::Batch;
use crate::backup::jobs::mounts;
use crate::backup::jobs::pod::TLS;
use crate::operator::reconciler::backups::{Attempt, Purpose};
use crate::operator::runtime::kubernetes::api_client::reader::is_object_name;
use crate::operator::runtime::kubernetes::jobs::{self, JobPod, StoreAccess};
use crate::planner::ClusterId;
use crate::planner::resources::short_hash;
use k8s_openapi::api::core::v1::{Pod, VolumeMount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Resource, ResourceExt};
use std::collections::BTreeMap;
use std::time::Duration;

/// The plugin waits this long for that pod to start.
pub const READER_START_TIMEOUT: Duration = Duration::from_secs(180);
const READER_LIFETIME: Duration = Duration::from_secs(3 * 3600);
/// The temporary member of `verify: Restore` preallocates two log files.
const TRIAL_LOG_BYTES: u64 = 128 << 20;
/// The deadline of a pod is this long after its timeout.
const DEADLINE_GRACE: Duration = Duration::from_secs(60);
const BATCH_FLAG: &str = "--batch=";

/// The cluster that a backup is read from.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Origin {
    /// Name of the cluster in keys and manifests.
    pub cluster: String,
    pub endpoints: Vec<String>,
    /// For a recorder: the URL of a fenced member, with `*` in place of its name.
    pub fenced_endpoint: Option<String>,
    /// Expected cluster id.
    pub cluster_id: Option<ClusterId>,
    pub cluster_uid: Option<String>,
    pub site: Option<String>,
    /// See [`crate::backup::Manifest::parent`].
    pub parent: Option<String>,
    /// See [`SourceCluster::undecided`](crate::backup::jobs::run::SourceCluster::undecided).
    pub undecided: Vec<u64>,
    /// See [`Settings::encode`](crate::backup::artifact::settings::Settings::encode).
    pub settings: Option<String>,
    /// See [`SourceCluster::earlier_search`](crate::backup::jobs::run::SourceCluster::earlier_search).
    pub earlier_search: Option<String>,
    /// Secret with the client certificate.
    pub tls_secret: Option<String>,
    pub login: Option<LoginSource>,
    pub db_bytes: Option<i64>,
    /// The stored size of the cluster's newest backup with the same compression.
    pub last_artifact_bytes: Option<i64>,
    pub pull_secrets: Vec<NameRef>,
}

pub fn name(backup: &str, purpose: Purpose) -> String {
    let suffix = match purpose {
        Purpose::Take => "backup",
        Purpose::Check => "check",
        Purpose::CheckAll => "check-all",
        Purpose::Remove => "remover",
        Purpose::Record => "recorder",
        Purpose::Probe => "probe",
    };
    if backup.len() + suffix.len() < 63 {
        return format!("{backup}-{suffix}");
    }
    let mut end = 38;
    while !backup.is_char_boundary(end) {
        end -= 1;
    }
    format!(
        "{}-{}-{suffix}",
        backup[..end].trim_end_matches(['.', '-']),
        short_hash(backup)
    )
}

/// The pod for one attempt at a job of `object`. `origin` describes the cluster that it reads from.
pub fn for_attempt(object: &EtcdBackup, attempt: &Attempt, origin: &Origin) -> JobPod {
    let mut job = on_store(object, name(&object.name_any(), attempt.purpose), origin);
    job.arguments = arguments(object, attempt, origin);
    let annotations = job.metadata.annotations.get_or_insert_default();
    annotations.insert(ATTEMPT.into(), attempt.number.to_string());
    if !attempt.input_hash.is_empty() {
        annotations.insert(BASIS.into(), attempt.input_hash.clone());
    }

    if !attempt.batch.items.is_empty() {
        annotations.insert(BATCH_OF.into(), object.directory().to_owned());
        job.lifetime = Some(attempt.batch.time_limit(&object.spec).saturating_add(DEADLINE_GRACE));
        return job;
    }

    if let Some(secret) = &origin.tls_secret {
        let mount = VolumeMount {
            name: "tls".into(),
            mount_path: TLS.into(),
            read_only: Some(true),
            ..VolumeMount::default()
        };
        job.mounts.push((mounts::secret("tls", secret), mount));
    }
    job.mounts.extend(origin.login.as_ref().map(LoginSource::volume));

    if attempt.purpose == Purpose::Record {
        // Beside its spooled segments, a recorder keeps the snapshot from which it verifies the archive.
        job.scratch_bytes =
            Some(jobs::scratch_bytes([origin.db_bytes.unwrap_or(0); 2]).saturating_add(backlog::BYTES_MAX));
        // The cleanup after a backup tool selects this label. A restored recorder would block its successor.
        let labels = job.metadata.labels.get_or_insert_default();
        if let Some(cluster) = labels.get(crate::api::keys::JOB_OF).cloned() {
            labels.insert(crate::api::keys::CLUSTER.into(), cluster);
        }
        // Other jobs that mount this claim find the recorder's node by this label.
        if let Some(pvc) = &object.spec.destination.pvc {
            let labels = job.metadata.labels.get_or_insert_default();
            labels.insert(mounts::RECORDS_TO.into(), short_hash(&pvc.claim_name));
        }
        // A recorder runs until it is deleted, so it gets no lifetime.
        return job;
    }

    job.scratch_bytes = (origin.db_bytes).map(|db_bytes| backup_scratch_bytes(object, attempt, origin, db_bytes));
    // The fallback equals the default of `spec.timeout`.
    let timeout = object.spec.timeout.get().unwrap_or(Duration::from_secs(900));
    let bytes = origin.db_bytes.max(object.artifact().map(|stored| stored.size_bytes));
    let timeout = crate::system::clock::scaled_to_size(timeout, bytes.map_or(0, i64::unsigned_abs));
    job.lifetime = Some(timeout.saturating_add(DEADLINE_GRACE));
    job
}

/// The batch that a pod works on. It must not be from the cache, which keeps no arguments.
pub fn batch_of(pod: &Pod) -> Batch {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let arguments = containers.flat_map(|container| container.args.iter().flatten());
    Batch::decode(arguments.filter_map(|argument| argument.strip_prefix(BATCH_FLAG))).unwrap_or_default()
}

/// The space for the snapshot of a database, and for the second file that the backup makes of it.
fn backup_scratch_bytes(object: &EtcdBackup, attempt: &Attempt, origin: &Origin, db_bytes: i64) -> u64 {
    let spec = &object.spec;
    // This verification restores the snapshot, and starts a temporary member, which preallocates its log files.
    if spec.verify == Verify::Restore {
        return jobs::scratch_bytes([db_bytes; 2]).saturating_add(TRIAL_LOG_BYTES);
    }
    let packed_bytes = match (spec.compression, origin.last_artifact_bytes) {
        // The snapshot itself is stored.
        (Compression::None, _) if spec.destination.encryption_secret_ref.is_none() => 0,
        // A pod may be evicted if the data compresses much worse than before, so a retry does not rely on that.
        (Compression::Zstd, Some(last)) if attempt.number == 1 => last.saturating_mul(2).min(db_bytes),
        _ => db_bytes,
    };
    jobs::scratch_bytes([db_bytes, packed_bytes])
}

/// The pod in which the plugin runs its queries. `source` is the argument with the store.
pub fn for_reader(object: &EtcdBackup, name: String, source: String, origin: &Origin) -> JobPod {
    let mut job = on_store(object, name, origin);
    job.metadata
        .labels
        .get_or_insert_default()
        .insert(READER_LABEL.into(), "true".into());
    job.arguments = vec!["read-history".to_owned(), source];
    job.lifetime = Some(READER_LIFETIME);
    job
}

/// A pod with access to the store of `object`. The caller adds the arguments for its job.
fn on_store(object: &EtcdBackup, name: String, origin: &Origin) -> JobPod {
    let labels = [
        ("app.kubernetes.io/name", "etcd-backup"),
        ("app.kubernetes.io/managed-by", "quorate"),
        (crate::api::keys::ROLE, "backup"),
    ];
    let mut labels = BTreeMap::from(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
    // A label value holds 63 characters. Without the label, pod completion is detected only by polling.
    if object.name_any().len() <= 63 {
        labels.insert(BACKUP_LABEL.into(), object.name_any());
    }
    // A reference that is not a valid label value matches no cluster.
    if let Some(cluster) = super::cluster_name(object).filter(|name| name.len() <= 63 && is_object_name(name)) {
        labels.insert(crate::api::keys::JOB_OF.into(), cluster.clone());
    }

    JobPod {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: object.namespace(),
            labels: Some(labels),
            owner_references: object.controller_owner_ref(&()).map(|mut owner| {
                owner.block_owner_deletion = Some(false);
                vec![owner]
            }),
            ..ObjectMeta::default()
        },
        template: object.spec.pod_template.clone().unwrap_or_default(),
        store: Some(StoreAccess {
            store: object.spec.destination.clone(),
            read_only: false,
            identity: object.spec.pod_template.clone(),
        }),
        mounts: vec![mounts::spool()],
        resources: object.spec.resources.clone(),
        scratch_bytes: origin.db_bytes.map(|bytes| jobs::scratch_bytes([bytes; 2])),
        pull_secrets: origin.pull_secrets.clone(),
        ..JobPod::default()
    }
}

/// The command line of a job. The pod cannot call the API server, so it gets a reduced copy of `object` as JSON.
fn arguments(object: &EtcdBackup, attempt: &Attempt, origin: &Origin) -> Vec<String> {
    let purpose = attempt.purpose;
    let mut passed = EtcdBackup::new(&object.name_any(), object.spec.clone());
    passed.metadata.namespace = object.namespace();
    passed.metadata.uid = object.uid();
    // Only the operator uses the pod template.
    passed.spec.pod_template = None;
    // The location of the stored backup is in the status.
    if purpose == Purpose::Check {
        passed.status.clone_from(&object.status);
    }

    let mut arguments = vec![
        "backup-job".to_owned(),
        format!("--object={}", serde_json::to_string(&passed).unwrap_or_default()),
        format!("--cluster={}", origin.cluster),
    ];
    match purpose {
        Purpose::CheckAll | Purpose::Remove => {
            arguments.extend(attempt.batch.encode().iter().map(|part| format!("{BATCH_FLAG}{part}")));
        }
        Purpose::Check => arguments.push("--check".into()),
        Purpose::Probe => arguments.push("--probe".into()),
        Purpose::Take | Purpose::Record => {
            arguments.extend(origin.cluster_uid.iter().map(|uid| format!("--cluster-uid={uid}")));
            arguments.extend(origin.site.iter().map(|site| format!("--site={site}")));
            arguments.push(format!("--endpoints={}", origin.endpoints.join(",")));
            arguments.extend(origin.login.as_ref().and_then(LoginSource::argument));
            match purpose {
                // A recorder gets no cluster id: a restore changes the id, and the recorder then starts a new timeline.
                Purpose::Record => {
                    arguments.push("--record".into());
                    arguments.extend(
                        origin
                            .fenced_endpoint
                            .iter()
                            .map(|url| format!("--fenced-endpoint={url}")),
                    );
                }
                _ => {
                    arguments.extend(origin.cluster_id.iter().map(|id| format!("--cluster-id={id}")));
                    arguments.extend(origin.parent.iter().map(|parent| format!("--parent={parent}")));
                    arguments.extend(origin.undecided.iter().map(|id| format!("--undecided={id}")));
                    arguments.extend(origin.settings.iter().map(|settings| format!("--settings={settings}")));
                    arguments.extend((origin.earlier_search.iter()).map(|found| format!("--earlier-search={found}")));
                }
            }
        }
    }
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::runtime::kubernetes::Settings;

    fn object(name: &str) -> EtcdBackup {
        let spec = serde_yaml::from_str(
            "{clusterRef: {name: db}, destination: {s3: {bucket: abc, credentialsSecretRef: {name: s3}}}}",
        )
        .unwrap();
        let mut object = EtcdBackup::new(name, spec);
        object.metadata.uid = Some("u".into());
        object.metadata.namespace = Some("n".into());
        object
    }

    #[test]
    fn the_pod_is_restricted_and_has_a_deadline() {
        let origin = Origin {
            fenced_endpoint: None,
            cluster_uid: None,
            site: None,
            parent: None,
            undecided: Vec::new(),
            settings: None,
            earlier_search: None,
            cluster: "db".into(),
            endpoints: vec!["https://a:2379".into(), "https://b:2379".into()],
            cluster_id: Some(ClusterId(0xcafe)),
            tls_secret: Some("db-client".into()),
            login: None,
            db_bytes: Some(500),
            last_artifact_bytes: None,
            pull_secrets: vec![NameRef {
                name: "registry".into(),
            }],
        };
        let pod = for_attempt(&object("one"), &Attempt::new(Purpose::Take, 2, String::new()), &origin)
            .render(&Settings::default());
        let spec = pod.spec.unwrap();
        let container = &spec.containers[0];
        assert_eq!(spec.active_deadline_seconds, Some(960));
        assert_eq!(spec.automount_service_account_token, Some(false));
        assert_eq!(spec.restart_policy.as_deref(), Some("Never"));
        assert!(container.env.is_none() && container.env_from.is_none());
        let arguments = container.args.clone().unwrap();
        assert!(
            arguments.contains(&"--endpoints=https://a:2379,https://b:2379".to_owned()),
            "{arguments:?}"
        );
        assert!(arguments.contains(&"--cluster-id=cafe".to_owned()));
        assert_eq!(spec.image_pull_secrets.unwrap()[0].name, "registry");
        assert_eq!(pod.metadata.annotations.unwrap()[ATTEMPT], "2");
        let secure = container.security_context.clone().unwrap();
        assert_eq!(
            (secure.read_only_root_filesystem, secure.run_as_non_root),
            (Some(true), Some(true))
        );
    }

    #[test]
    fn pod_names_fit_long_backup_names() {
        assert_eq!(
            name("nightly-202601010300", Purpose::Take),
            "nightly-202601010300-backup"
        );
        let (a, b) = (format!("{}a", "x".repeat(200)), format!("{}b", "x".repeat(200)));
        assert!(name(&a, Purpose::Take).len() <= 63);
        assert_ne!(name(&a, Purpose::Take), name(&b, Purpose::Take));
        assert_ne!(name(&a, Purpose::Take), name(&a, Purpose::Remove));
    }

    fn rendered(purpose: Purpose, verify: Verify, db_bytes: Option<i64>) -> serde_json::Value {
        let mut object = object("one");
        object.spec.verify = verify;
        let attempt = Attempt::new(purpose, 1, String::new());
        let job = for_attempt(
            &object,
            &attempt,
            &Origin {
                db_bytes,
                ..Origin::default()
            },
        );
        serde_json::json!(job.render(&Settings::default()))
    }

    #[test]
    fn the_storage_request_covers_the_trial_member_and_the_recorders_spool() {
        for (purpose, verify, db_bytes, expected) in [
            (Purpose::Take, Verify::Hash, Some(1 << 30), Some("2368Mi")),
            (Purpose::Take, Verify::Restore, Some(24 << 10), Some("193Mi")),
            (Purpose::Take, Verify::Restore, None, None),
            (Purpose::Record, Verify::Hash, Some(24 << 10), Some("1089Mi")),
        ] {
            let pod = rendered(purpose, verify, db_bytes);
            assert_eq!(
                pod["spec"]["containers"][0]["resources"]["requests"]["ephemeral-storage"].as_str(),
                expected
            );
        }
    }

    #[test]
    fn only_a_recorder_is_safe_to_evict() {
        let key = "cluster-autoscaler.kubernetes.io/safe-to-evict";
        let is_safe = |purpose| rendered(purpose, Verify::Hash, None)["metadata"]["annotations"][key] == "true";
        assert!(is_safe(Purpose::Record) && !is_safe(Purpose::Take));
    }

    #[test]
    fn storage_request_covers_only_the_files_that_a_backup_writes() {
        let mebibytes = |compression, last_artifact_bytes, number| {
            let mut object = object("one");
            object.spec.compression = compression;
            let attempt = Attempt::new(Purpose::Take, number, String::new());
            let origin = Origin {
                db_bytes: Some(6 << 30),
                last_artifact_bytes,
                ..Origin::default()
            };
            for_attempt(&object, &attempt, &origin).scratch_bytes.unwrap() >> 20
        };
        assert_eq!(mebibytes(Compression::None, None, 1), 6976);
        assert_eq!(mebibytes(Compression::Zstd, Some(1 << 30), 1), 9280);
        for (last, number) in [(None, 1), (Some(5 << 30), 1), (Some(1 << 30), 2)] {
            assert_eq!(mebibytes(Compression::Zstd, last, number), 13_888);
        }
    }
}
