//! Describes the job pods of a cluster: those on a member's volume, and surveys of stores. Pure.
//!
//! Invariant: a job on a volume is placed like a member, because the first pod that mounts a claim determines where it
//! is bound.

use super::job::{JobPod, Mount, StoreAccess};
use super::render::{MOUNT, Render, read_only_mount};
use crate::api::keys::SURVEY;
use crate::api::parts::PodTemplate;
use crate::backup::jobs::mounts;
use crate::backup::jobs::pod::LOGIN;
use crate::backup::recovery::stores::Access;
use crate::operator::runtime::kubernetes::names::{JOB_OF, MEMBER, Names, ROLE, WORK};
use crate::planner::resources::short_hash;
use crate::planner::survey::{Purpose, SurveyJob};
use crate::system::clock;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaimVolumeSource, Pod, PodAffinityTerm, Volume, VolumeMount, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kube::core::{Selector, SelectorExt};
use serde_json::json;
use std::time::Duration;

/// Mount path of a volume with damaged data.
pub const DAMAGED: &str = "/run/quorate/damaged";

/// Users cannot raise this deadline, so it allows for a slow disk, a slow store and a long archive.
const VOLUME_LIFETIME: Duration = Duration::from_secs(6 * 3600);
const SURVEY_LIFETIME: Duration = Duration::from_secs(900);

impl Render {
    /// A job that runs `quorate volume WORK` on the volume of a stopped member.
    pub(crate) fn volume_job(&self, member: &str, work: &str, arguments: Vec<String>) -> JobPod {
        let mut metadata = self.job_metadata(&Names::work_pod(member, work));
        metadata
            .labels
            .get_or_insert_default()
            .insert(MEMBER.into(), member.into());
        JobPod {
            metadata,
            arguments: [vec!["volume".to_owned(), work.to_owned()], arguments].concat(),
            template: self.volume_job_template(),
            mounts: vec![claim_mount("data", member, MOUNT)],
            // The quotas and policies that admit a member then also admit this pod.
            resources: Some(self.resources()),
            pull_secrets: self.pod.pull_secrets.clone(),
            // The size of the data is unknown while no member runs. The default quota does not extend the lifetime.
            lifetime: Some(clock::scaled_to_size(
                VOLUME_LIFETIME,
                self.desired.options.quota_bytes / 2,
            )),
            ..JobPod::default()
        }
    }

    /// Gives a job the passwords, if the cluster has any. Its pod waits until they are stored.
    pub(crate) fn login_mount(&self) -> Option<Mount> {
        self.desired.passwords.as_ref()?;
        let volume = mounts::secret("login", &self.names.login_secret());
        Some((volume, read_only_mount("login", LOGIN)))
    }

    /// A job that surveys a store. It runs where the pods of the store's `EtcdBackup` do, or else where a restore
    /// would.
    pub(crate) fn survey_job(&self, survey: &SurveyJob, access: &Access) -> JobPod {
        let mut metadata = self.job_metadata(&self.names.search_pod(&survey.id));
        metadata
            .labels
            .get_or_insert_default()
            .insert(SURVEY.into(), survey.id.clone());
        let question = serde_json::to_string(&survey.question).unwrap_or_default();
        let mut job = JobPod {
            metadata,
            arguments: vec![
                "volume".to_owned(),
                "search".to_owned(),
                location_argument(access),
                format!("--selection={question}"),
            ],
            template: self.volume_job_template(),
            resources: Some(self.resources()),
            pull_secrets: self.pod.pull_secrets.clone(),
            lifetime: Some(SURVEY_LIFETIME),
            ..JobPod::default()
        };

        if let Some(backup) = &access.object {
            job.template = backup.spec.pod_template.clone().unwrap_or_default();
            job.resources.clone_from(&backup.spec.resources);
            if !backup.spec.image_pull_secrets.is_empty() {
                job.pull_secrets.clone_from(&backup.spec.image_pull_secrets);
            }
        }

        // Only a survey for a restore may stop a recorder that holds the store's volume. One for the status needs write
        // access if it stores missing parent links.
        if survey.purpose == Purpose::Status {
            job.mounts.push(mounts::spool());
            let read_only = !survey.question.records_links;
            job.store = Some(store_access(access, read_only));
        } else {
            read_for_restore(&mut job, access);
        }
        job
    }

    pub(crate) fn job_metadata(&self, name: &str) -> ObjectMeta {
        let mut metadata = self.meta(name);
        let labels = metadata.labels.get_or_insert_default();
        labels.insert(ROLE.into(), WORK.into());
        labels.insert(JOB_OF.into(), self.desired.name.clone());
        metadata
    }

    /// The members' template, in which rules about the members themselves are only preferences. A restore runs beside
    /// the members that it replaces, which may occupy every eligible node.
    pub(crate) fn volume_job_template(&self) -> PodTemplate {
        let mut template = self.pod_template();
        let mut labels = template.metadata.clone().unwrap_or_default().labels;
        labels.extend(self.names.labels().into_iter().chain(self.names.selector()));
        let selects_members = |selector: &Option<LabelSelector>| {
            let selector = selector.clone().and_then(|selector| Selector::try_from(selector).ok());
            selector.is_some_and(|selector| selector.matches(&labels))
        };

        let relax = |required: &mut Option<Vec<PodAffinityTerm>>,
                     preferred: &mut Option<Vec<WeightedPodAffinityTerm>>| {
            let Some(required) = required else { return };
            for pod_affinity_term in required.extract_if(.., |term| selects_members(&term.label_selector)) {
                preferred.get_or_insert_default().push(WeightedPodAffinityTerm {
                    pod_affinity_term,
                    weight: 100,
                });
            }
        };

        let spec = template.spec.get_or_insert_default();
        if let Some(rules) = spec.affinity.as_mut().and_then(|all| all.pod_anti_affinity.as_mut()) {
            relax(
                &mut rules.required_during_scheduling_ignored_during_execution,
                &mut rules.preferred_during_scheduling_ignored_during_execution,
            );
        }
        if let Some(rules) = spec.affinity.as_mut().and_then(|all| all.pod_affinity.as_mut()) {
            relax(
                &mut rules.required_during_scheduling_ignored_during_execution,
                &mut rules.preferred_during_scheduling_ignored_during_execution,
            );
        }

        for spread in &mut spec.topology_spread_constraints {
            if selects_members(&spread.label_selector) {
                // Any skew is accepted, but a required spread still excludes nodes without the topology label.
                spread.max_skew = spread.max_skew.max(1000);
            }
        }
        template
    }
}

pub(crate) fn location_argument(access: &Access) -> String {
    format!(
        "--location={}",
        serde_json::to_string(&access.store).unwrap_or_default()
    )
}

/// The job has the identity of the EtcdBackup that has the store as its destination.
fn store_access(access: &Access, read_only: bool) -> StoreAccess {
    let object = access.object.as_ref();
    StoreAccess {
        store: access.store.clone(),
        read_only,
        identity: object.map(|backup| backup.spec.pod_template.clone().unwrap_or_default()),
    }
}

/// Gives a job read access to a store. A recorder that holds its volume on another node is stopped for it.
pub(crate) fn read_for_restore(job: &mut JobPod, access: &Access) {
    job.store = Some(store_access(access, true));
    if let Some(pvc) = &access.store.pvc {
        let labels = job.metadata.labels.get_or_insert_default();
        labels.insert(mounts::RESTORES_FROM.into(), short_hash(&pvc.claim_name));
    }
}

/// Mounts the volume of a damaged member read-only. If that member's pod keeps trying to start on a node, the job must
/// run there.
pub(crate) fn mount_damaged(job: &mut JobPod, member: &str, node: Option<&str>) {
    let (volume, mut mount) = claim_mount("damaged", member, DAMAGED);
    mount.read_only = Some(true);
    job.mounts.push((volume, mount));
    if let Some(node) = node {
        run_on_node(job, node);
    }
}

/// A volume that a pod uses can be mounted only on the node of that pod.
fn run_on_node(job: &mut JobPod, node: &str) {
    let term = json!({ "matchFields": [{ "key": "metadata.name", "operator": "In", "values": [node] }] });
    let required = json!({ "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [term] } });
    job.template.spec.get_or_insert_default().affinity =
        serde_json::from_value(json!({ "nodeAffinity": required })).ok();
}

/// The same pod with requests of zero. Without any, they would default to its limits.
pub(crate) fn without_requests(pod: &Pod) -> Pod {
    let mut pod = pod.clone();
    for container in pod.spec.iter_mut().flat_map(|spec| &mut spec.containers) {
        let requests = container
            .resources
            .get_or_insert_default()
            .requests
            .get_or_insert_default();
        requests.extend(["cpu", "memory"].map(|name| (name.to_owned(), Quantity("0".to_owned()))));
    }
    pod
}

fn claim_mount(name: &str, claim: &str, path: &str) -> Mount {
    let volume = Volume {
        name: name.into(),
        persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
            claim_name: claim.into(),
            read_only: None,
        }),
        ..Volume::default()
    };
    let mount = VolumeMount {
        name: name.into(),
        mount_path: path.into(),
        ..VolumeMount::default()
    };
    (volume, mount)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{EtcdBackup, EtcdCluster, convert};
    use crate::operator::runtime::kubernetes::Settings;
    use crate::planner::ClusterSpec;
    use crate::planner::step::StartMode;
    use serde_json::Value;
    use std::sync::Arc;

    const CLUSTER: &str = "
podTemplate:
  metadata: {labels: {team: a}}
  spec:
    serviceAccountName: member
    env: [{name: TZ, value: UTC}, {name: no_proxy, value: minio}]
    affinity:
      nodeAffinity:
        requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: \
          [{matchExpressions: [{key: etcd, operator: Exists}]}]}
      podAntiAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
        - {topologyKey: members, labelSelector: {matchLabels: {quorate.dev/role: member}}}
        - {topologyKey: others, labelSelector: {matchLabels: {app: kafka}}}
";
    const IDENTITY: &str = "{destination: {s3: {bucket: abc}}, podTemplate: {metadata: {labels: {identity: use}}, \
        spec: {serviceAccountName: writer, nodeSelector: {pool: jobs}}}}";

    fn render() -> Render {
        let proxies = [("HTTPS_PROXY", "http://proxy"), ("NO_PROXY", ".svc")];
        let settings = Settings {
            proxy_variables: proxies.map(|(name, value)| (name.into(), value.into())).into(),
            ..Settings::default()
        };
        let object = EtcdCluster::new("c", serde_yaml::from_str(CLUSTER).unwrap());
        Render::new(ClusterSpec::new("c", "u", 3), Arc::new(object), Arc::new(settings))
    }

    fn backup(spec: &str) -> EtcdBackup {
        EtcdBackup::new("b", serde_yaml::from_str(spec).unwrap())
    }

    fn access(backup: &EtcdBackup) -> Access {
        Access {
            store: backup.spec.destination.clone(),
            object: Some(backup.clone()),
        }
    }

    fn restore(backup: &EtcdBackup) -> Value {
        let mut job = render().volume_job("m", "restore", Vec::new());
        read_for_restore(&mut job, &access(backup));
        json!(job.render(&render().settings))
    }

    #[test]
    fn a_restore_is_placed_like_a_member_but_may_share_a_node_with_one() {
        let (pod, member) = (restore(&backup(IDENTITY)), json!(render().pod("m", &StartMode::Resume)));
        let affinity = &pod["spec"]["affinity"];
        assert_eq!(affinity["nodeAffinity"], member["spec"]["affinity"]["nodeAffinity"]);
        assert_eq!(pod["spec"]["nodeSelector"], Value::Null);
        assert_eq!(
            affinity["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"],
            json!([{"topologyKey": "others", "labelSelector": {"matchLabels": {"app": "kafka"}}}])
        );
    }

    #[test]
    fn restores_and_surveys_have_the_identity_of_the_backup() {
        let object = backup(IDENTITY);
        let survey = SurveyJob {
            id: "s".to_owned(),
            store: String::new(),
            purpose: Purpose::Recovery,
            question: Default::default(),
        };
        let search = render().survey_job(&survey, &access(&object));
        for pod in [restore(&object), json!(search.render(&Settings::default()))] {
            assert_eq!(pod["spec"]["serviceAccountName"], "writer");
            assert_eq!(pod["metadata"]["labels"]["identity"], "use");
        }
        let account = |spec| restore(&backup(spec))["spec"]["serviceAccountName"].clone();
        assert_eq!(account("destination: {s3: {bucket: abc}}"), "quorate-backup");
        assert_eq!(
            account("destination: {s3: {bucket: abc, credentialsSecretRef: {name: s3}}}"),
            "member"
        );
    }

    #[test]
    fn a_backup_follows_the_pod_settings_of_its_policy_only_for_the_same_store() {
        let follows = |spec| {
            convert::effective_backup(&backup(spec), Some(&backup(IDENTITY)))
                .spec
                .pod_template
                .is_some()
        };
        assert!(follows("destination: {s3: {bucket: abc}}"));
        assert!(!follows("destination: {s3: {bucket: previous}}"));
    }

    #[test]
    fn jobs_get_proxy_variables_and_members_do_not() {
        let names = |pod: Value| {
            let variables = pod["spec"]["containers"][0]["env"].as_array().unwrap();
            variables
                .iter()
                .map(|variable| variable["name"].clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(names(restore(&backup(IDENTITY))), ["HTTPS_PROXY", "TZ", "no_proxy"]);
        assert_eq!(
            names(json!(render().pod("m", &StartMode::Resume))),
            [
                "ETCD_INITIAL_CLUSTER",
                "ETCD_INITIAL_CLUSTER_STATE",
                "TZ",
                "ETCD_QUOTA_COMPACTION",
                "ETCD_AUTO_DEFRAG"
            ]
        );
    }

    #[test]
    fn reserved_variables_are_rejected_and_never_reach_a_pod() {
        for name in ["AWS_ENDPOINT_URL_STS", "ETCD_DATA_DIR", "QUORATE_SERVER_BIN"] {
            let object = backup(&format!(
                "{{destination: {{s3: {{bucket: abc}}}}, podTemplate: {{spec: {{env: [{{name: {name}}}]}}}}}}"
            ));
            assert!(
                convert::check_backup(&object)
                    .iter()
                    .any(|error| error.to_string().contains(name))
            );
            assert!(!restore(&object).to_string().contains(name));
        }
    }
}
