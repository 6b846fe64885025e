//! The pod that takes, checks or deletes one backup, or records for a policy. Pure.
//!
//! Invariants:
//! 1. It meets the `restricted` Pod Security Standard and has no token for the API server.
//! 2. Its name is a function of the backup's name, so two operators cannot create two pods.
//! 3. Unless it is a recorder, it always ends: by its own timeout, or by the kubelet's deadline after that.

use super::login::LoginSource;
use crate::api::EtcdBackup;
use crate::api::parts::{NameRef, PodTemplate};
use crate::backup::mounts;
use crate::backup::pod::TLS;
use crate::planner::resources::short_hash;
use crate::reconciler::backups::{Attempt, Purpose};
use crate::runtime::kubernetes::account;
use crate::runtime::kubernetes::{containers, pod_security};
use k8s_openapi::api::core::v1::Toleration;
use k8s_openapi::api::core::v1::{
    Capabilities, Container, LocalObjectReference, Pod, PodSpec, ResourceRequirements, SecurityContext, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Resource, ResourceExt};
use std::collections::BTreeMap;
use std::time::Duration;

/// Label: name of the backup.
pub const BACKUP_LABEL: &str = "quorate.dev/backup";
/// Annotation: number of the attempt, from 1.
pub const ATTEMPT: &str = "quorate.dev/attempt";
/// Annotation: [`Attempt::basis`].
pub const BASIS: &str = "quorate.dev/basis";
pub const CONTAINER: &str = "backup";
/// The kubelet terminates the pod this long after its timeout.
const DEADLINE_GRACE: Duration = Duration::from_secs(60);

/// The cluster that a backup is read from.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Origin {
    /// Name of the cluster in keys and manifests.
    pub cluster: String,
    pub endpoints: Vec<String>,
    /// Expected cluster id.
    pub cluster_id: Option<String>,
    pub cluster_uid: Option<String>,
    /// Secret with the client certificate.
    pub tls_secret: Option<String>,
    pub login: Option<LoginSource>,
    pub db_bytes: Option<i64>,
    pub pull_secrets: Vec<NameRef>,
}

pub fn name(backup: &str, purpose: Purpose) -> String {
    let suffix = match purpose {
        Purpose::Take => "backup",
        Purpose::Check => "check",
        Purpose::Remove => "remove",
        Purpose::Record => "recorder",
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

pub fn render(object: &EtcdBackup, attempt: &Attempt, origin: &Origin, image: &str) -> Pod {
    let own = object.spec.pod_template.clone().unwrap_or_default();
    let (mut volumes, mut volume_mounts) = mounts::store_volumes(&object.spec.destination, false);
    let (spool, spool_mount) = mounts::spool();
    volumes.push(spool);
    volume_mounts.push(spool_mount);
    if let Some(secret) = &origin.tls_secret {
        volumes.push(mounts::secret("tls", secret));
        volume_mounts.push(VolumeMount {
            name: "tls".into(),
            mount_path: TLS.into(),
            read_only: Some(true),
            ..VolumeMount::default()
        });
    }
    if let Some((volume, mount)) = origin.login.as_ref().map(LoginSource::volume) {
        volumes.push(volume);
        volume_mounts.push(mount);
    }
    let container = Container {
        name: CONTAINER.into(),
        image: Some(image.to_owned()),
        args: Some(arguments(object, attempt.purpose, origin)),
        resources: Some(resources(object.spec.resources.as_ref(), origin.db_bytes)),
        security_context: Some(SecurityContext {
            allow_privilege_escalation: Some(false),
            capabilities: Some(Capabilities {
                drop: Some(vec!["ALL".into()]),
                add: None,
            }),
            read_only_root_filesystem: Some(true),
            run_as_non_root: Some(true),
            ..SecurityContext::default()
        }),
        // The last log lines of a killed container are better than no message.
        termination_message_policy: Some("FallbackToLogsOnError".into()),
        volume_mounts: Some(volume_mounts),
        ..Container::default()
    };
    let pull_secret = |secret: &NameRef| LocalObjectReference {
        name: secret.name.clone(),
    };
    let timeout = object.spec.timeout.get().unwrap_or(Duration::from_secs(900));
    let deadline = crate::clock::scaled_to_size(timeout, origin.db_bytes.map_or(0, i64::unsigned_abs)) + DEADLINE_GRACE;
    let mut spec = PodSpec {
        restart_policy: Some("Never".into()),
        active_deadline_seconds: i64::try_from(deadline.as_secs()).ok(),
        automount_service_account_token: Some(false),
        enable_service_links: Some(false),
        image_pull_secrets: (!origin.pull_secrets.is_empty())
            .then(|| origin.pull_secrets.iter().map(pull_secret).collect()),
        containers: vec![container],
        volumes: Some(volumes),
        termination_grace_period_seconds: Some(5),
        ..template(&own)
    };
    mounts::prefer_recorder_node(&mut spec, &object.spec.destination);
    if attempt.purpose == Purpose::Record {
        keep_running(&mut spec);
    }
    Pod {
        metadata: metadata(object, &own, attempt),
        spec: Some(spec),
        status: None,
    }
}

/// The kubelet restarts a recorder without the operator. It leaves a failed node well before kube-apiserver compacts the history.
fn keep_running(spec: &mut PodSpec) {
    (spec.restart_policy, spec.active_deadline_seconds) = (Some("Always".into()), None);
    let tolerations = spec.tolerations.get_or_insert_default();
    for taint in ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"] {
        if tolerations.iter().all(|own| own.key.as_deref() != Some(taint)) {
            tolerations.push(Toleration {
                key: Some(taint.into()),
                operator: Some("Exists".into()),
                effect: Some("NoExecute".into()),
                toleration_seconds: Some(15),
                value: None,
            });
        }
    }
}

fn metadata(object: &EtcdBackup, own: &PodTemplate, attempt: &Attempt) -> ObjectMeta {
    let given = own.metadata.clone().unwrap_or_default();
    let mut labels = given.labels;
    for (key, value) in [
        ("app.kubernetes.io/name", "etcd-backup"),
        ("app.kubernetes.io/managed-by", "quorate"),
        ("quorate.dev/role", "backup"),
    ] {
        labels.insert(key.into(), value.into());
    }
    if let Some(pvc) = object
        .spec
        .destination
        .pvc
        .as_ref()
        .filter(|_| attempt.purpose == Purpose::Record)
    {
        labels.insert(mounts::RECORDS_TO.into(), short_hash(&pvc.claim_name));
    }
    let backup = object.name_any();
    // A label holds 63 characters; without it, the pod's end is seen at the next look instead of at once.
    if backup.len() <= 63 {
        labels.insert(BACKUP_LABEL.into(), backup.clone());
    }
    let mut annotations = given.annotations;
    annotations
        .entry(containers::DEFAULT_CONTAINER.into())
        .or_insert_with(|| CONTAINER.into());
    annotations.insert(ATTEMPT.into(), attempt.number.to_string());
    if !attempt.basis.is_empty() {
        annotations.insert(BASIS.into(), attempt.basis.clone());
    }
    ObjectMeta {
        name: Some(name(&backup, attempt.purpose)),
        namespace: object.namespace(),
        labels: Some(labels),
        annotations: Some(annotations),
        owner_references: object.controller_owner_ref(&()).map(|mut owner| {
            owner.block_owner_deletion = Some(false);
            vec![owner]
        }),
        ..ObjectMeta::default()
    }
}

fn arguments(object: &EtcdBackup, purpose: Purpose, origin: &Origin) -> Vec<String> {
    let mut passed = EtcdBackup::new(&object.name_any(), object.spec.clone());
    passed.metadata.namespace = object.namespace();
    passed.metadata.uid = object.uid();
    // The program in the pod does not need it.
    passed.spec.pod_template = None;
    if !purpose.reads_cluster() {
        passed.status.clone_from(&object.status);
    }
    let mut arguments = vec![
        "backup".to_owned(),
        format!("--object={}", serde_json::to_string(&passed).unwrap_or_default()),
        format!("--cluster={}", origin.cluster),
    ];
    match purpose {
        Purpose::Remove => arguments.push("--remove".into()),
        Purpose::Check => arguments.push("--check".into()),
        Purpose::Take | Purpose::Record => {
            arguments.extend(origin.cluster_uid.iter().map(|uid| format!("--cluster-uid={uid}")));
            arguments.push(format!("--endpoints={}", origin.endpoints.join(",")));
            arguments.extend(origin.login.as_ref().and_then(LoginSource::argument));
            match purpose {
                // A restore changes the id, and the recorder then starts a new timeline.
                Purpose::Record => arguments.push("--record".into()),
                _ => arguments.extend(origin.cluster_id.iter().map(|id| format!("--cluster-id={id}"))),
            }
        }
    }
    arguments
}

/// The user's pod template with defaults.
fn template(own: &PodTemplate) -> PodSpec {
    let own = own.spec.clone().unwrap_or_default();
    let some = |map: BTreeMap<String, String>| (!map.is_empty()).then_some(map);
    PodSpec {
        affinity: own.affinity,
        node_selector: some(own.node_selector),
        tolerations: (!own.tolerations.is_empty()).then_some(own.tolerations),
        topology_spread_constraints: (!own.topology_spread_constraints.is_empty())
            .then_some(own.topology_spread_constraints),
        priority_class_name: own.priority_class_name,
        service_account_name: own.service_account_name.or_else(|| Some(account::NAME.into())),
        runtime_class_name: own.runtime_class_name,
        security_context: Some(own.security_context.unwrap_or_else(pod_security::default_context)),
        ..PodSpec::default()
    }
}

/// Memory does not grow with the database, because backups are streamed. The spool does: it holds two copies. Requesting that space
/// keeps the pod off nodes without it, and makes it the first to be evicted when a node fills up.
fn resources(given: Option<&ResourceRequirements>, db_bytes: Option<i64>) -> ResourceRequirements {
    const DISK: &str = "ephemeral-storage";
    let mut resources = given.cloned().unwrap_or_else(default_resources);
    let limited = resources
        .limits
        .as_ref()
        .is_some_and(|limits| limits.contains_key(DISK));
    if let Some(bytes) = db_bytes.filter(|_| !limited) {
        let requests = resources.requests.get_or_insert_default();
        requests
            .entry(DISK.into())
            .or_insert_with(|| Quantity(bytes.saturating_mul(2).to_string()));
    }
    resources
}

fn default_resources() -> ResourceRequirements {
    let map = |entries: &[(&str, &str)]| {
        let quantities = entries
            .iter()
            .map(|(key, value)| ((*key).to_owned(), Quantity((*value).to_owned())));
        Some(quantities.collect())
    };
    ResourceRequirements {
        requests: map(&[("cpu", "50m"), ("memory", "64Mi")]),
        limits: map(&[("memory", "256Mi")]),
        ..ResourceRequirements::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            cluster_uid: None,
            cluster: "db".into(),
            endpoints: vec!["https://a:2379".into(), "https://b:2379".into()],
            cluster_id: Some("cafe".into()),
            tls_secret: Some("db-client".into()),
            login: None,
            db_bytes: Some(500),
            pull_secrets: vec![NameRef {
                name: "registry".into(),
            }],
        };
        let pod = render(
            &object("one"),
            &Attempt {
                purpose: Purpose::Take,
                number: 2,
                basis: String::new(),
            },
            &origin,
            "image",
        );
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
        let requests = container.resources.clone().unwrap().requests.unwrap();
        assert_eq!(requests["ephemeral-storage"], Quantity("1000".into()));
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
}
