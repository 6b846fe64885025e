//! One `EtcdBackup` on Kubernetes: the [`BackupRuntime`] whose jobs are pods.
//!
//! ```text
//! pod     the manifest of a job's pod (pure)      job      what that pod shows (pure)
//! origin  the members that a job reads from       login    how a pod logs in to them (pure)
//! report  queries the pod of a recorder           ingress  the NetworkPolicy of a recorder
//! last    keeps the policy for a cluster's last writes (pure)
//! trial   whether the pod of a policy's next backup can start
//! batches the pods that check or remove many backups
//! ```
//! Invariant: a status is written with the resource version that it is based on.

pub mod batches;
mod ingress;
mod job;
mod last;
pub mod login;
mod origin;
pub mod pod;
mod report;
mod trial;

pub use super::jobs::backups::{LAST_BACKUP_FINALIZER, create};

use crate::api::decode::{self, Decoded};
use crate::api::etcd_backup::{EtcdBackupStatus, PRUNE};
use crate::api::events::EventReason;
use crate::api::summary::{BackupView, Entry, Summary};
use crate::api::{EtcdBackup, EtcdCluster, convert};
use crate::backup::continuous::report::{Known, NoReport, Report};
use crate::backup::jobs::mounts;
use crate::backup::storage::location::KEY_FIELD;
use crate::operator::reconciler::backups::lifecycle::STORED_OBJECT_FINALIZER;
use crate::operator::reconciler::backups::{
    self, Admission, Attempt, BackupRuntime, Job, JobInputs, JobState, Obstacle, Purpose, REQUEUE_WAITING, RESYNC,
};
use crate::operator::reconciler::runtime::{Error, Event};
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::api_client::cache::{Cache, Key};
use crate::operator::runtime::kubernetes::api_client::reader::{ReadApi, Reader, is_object_name};
use crate::operator::runtime::kubernetes::api_client::watched::Watched;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::jobs::{self, Progress};
use crate::operator::runtime::kubernetes::objects::pods::creation_time;
use crate::operator::runtime::kubernetes::objects::quota;
use crate::operator::runtime::kubernetes::publish::events::Recorder;
use crate::operator::runtime::kubernetes::settings::Settings;
use crate::planner::Timestamp;
use crate::planner::backup::{Request, child_name};
use crate::system::clock::{self, Instant};
use crate::system::environment::Environment;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim, Pod, Secret};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Client, Resource, ResourceExt};
use parking_lot::Mutex;
use pod::Origin;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Users' Secrets are not watched, so the version of an encryption Secret is read this often.
pub(crate) const KEY_INTERVAL: Duration = Duration::from_secs(60);
/// At most this many probes start within [`REQUEUE_WAITING`].
const PROBES_MAX: usize = 10;

/// The policy that a backup belongs to.
pub fn policy_of(object: &EtcdBackup) -> Option<String> {
    object.labels().get(convert::SCHEDULED_BY_LABEL).cloned()
}

/// The name in `spec.clusterRef`.
pub fn cluster_name(object: &EtcdBackup) -> Option<&String> {
    object.spec.cluster_ref.as_ref().map(|cluster| &cluster.name)
}

/// The cluster that a backup or policy names.
pub fn cluster_of(object: &EtcdBackup) -> Option<Key> {
    Some(Key::new(&object.namespace().unwrap_or_default(), cluster_name(object)?))
}

/// An empty cache, in which a directory counts as the cluster of its backups, and a policy as their owner.
pub fn cache() -> Cache<Entry> {
    Cache::with_owners(|entry| Some(entry.directory()), Entry::policy_name)
}

/// What all backups remember together between their reconciliations.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    /// When the recent probes were started.
    probes: Mutex<Vec<Instant>>,
    /// The pods with batches that were recently admitted.
    batches: Mutex<BTreeMap<Key, (Purpose, Instant)>>,
    /// Resource versions of encryption Secrets, and when they were read. Many backups use the same Secret.
    key_versions: Mutex<BTreeMap<(String, String), (String, Instant)>>,
}

/// The parts of the operator that a backup uses.
pub(crate) struct Context<'a> {
    pub client: &'a Client,
    pub settings: &'a Settings,
    pub environment: &'a dyn Environment,
    pub events: &'a Recorder,
    pub watched: &'a Watched,
    pub clusters: &'a Cache<EtcdCluster>,
    pub backups: &'a Cache<Entry>,
    pub memory: &'a Memory,
    /// See [`BackupRuntime::count`].
    pub count_attempt: &'a (dyn Fn(&str) + Sync),
}

/// Whether a namespace is being deleted, so that no pod can be created in it to delete a stored backup.
async fn is_namespace_terminating(client: &Client, namespace: &str) -> Result<bool, kube::Error> {
    let found = Api::<Namespace>::all(client.clone())
        .get_metadata_opt(namespace)
        .await?;
    Ok(found.is_none_or(|found| found.metadata.deletion_timestamp.is_some()))
}

/// Succeeds also if the API server refuses a call with one of these codes.
fn tolerate<T>(result: kube::Result<T>, codes: &[u16]) -> Result<(), Error> {
    match result {
        Err(kube::Error::Api(status)) if codes.contains(&status.code) => Ok(()),
        result => Ok(result.map(drop)?),
    }
}

/// Deletes this version of an object, and no later object with its name.
fn pinned(object: &impl ResourceExt) -> DeleteParams {
    DeleteParams::default().preconditions(Preconditions {
        uid: object.uid(),
        resource_version: object.resource_version(),
    })
}

fn owns(object: &EtcdBackup, pod: &Pod) -> bool {
    pod.owner_references()
        .iter()
        .any(|owner| Some(&owner.uid) == object.metadata.uid.as_ref())
}

/// What a reconciliation has learned about the pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    /// It is starting or running, and counts against the limit for its purpose.
    Active(Purpose),
    /// It is blocked, has ended or is being deleted.
    Inactive,
    Rejected,
}

/// `name` is that of the object that is reconciled, or of the directory whose stored backups are.
pub(crate) struct KubernetesBackups<'a> {
    context: Context<'a>,
    name: &'a str,
    namespace: &'a str,
    api: Api<Decoded<EtcdBackup>>,
    pods: Api<Pod>,
    activity: OnceLock<Activity>,
}

impl<'a> KubernetesBackups<'a> {
    pub fn new(context: Context<'a>, key: &'a Key) -> KubernetesBackups<'a> {
        KubernetesBackups {
            name: &key.name,
            namespace: &key.namespace,
            api: Api::namespaced(context.client.clone(), &key.namespace),
            pods: Api::namespaced(context.client.clone(), &key.namespace),
            activity: OnceLock::new(),
            context,
        }
    }

    pub fn activity(&self) -> Option<Activity> {
        self.activity.get().copied()
    }

    /// Whether the cache has this object's pod for a purpose.
    pub fn has_pod(&self, purpose: Purpose) -> bool {
        let key = Key::new(self.namespace, &pod::name(self.name, purpose));
        self.context.watched.pods.get(&key).is_some()
    }

    /// Reads an object of this namespace from the API server.
    pub async fn read_object(&self, name: &str) -> Result<Option<EtcdBackup>, Error> {
        Ok(self.api.get_opt(name).await?.map(|Decoded(object)| object))
    }

    pub async fn reconcile_backup(&self) -> Result<Option<Duration>, Error> {
        // Read from the API server, not from the cache: the decision creates and deletes objects.
        match self.read_object(self.name).await? {
            Some(live) if self.skips_undecodable(&live).await => Ok(Some(RESYNC)),
            Some(live) => backups::reconcile(self, &live).await,
            None => Ok(None),
        }
    }

    /// Corrects the finalizer for the cluster's last backup if necessary, and otherwise reconciles the policy.
    pub async fn reconcile_policy(&self, cached: &EtcdBackup) -> Result<Option<Duration>, Error> {
        let Some(finalizers) = last::change(cached, self.must_stay(cached).await?) else {
            return backups::reconcile(self, cached).await;
        };
        self.put_finalizers(cached, &finalizers).await?;
        Ok(Some(
            cached
                .metadata
                .deletion_timestamp
                .as_ref()
                .map_or(Duration::ZERO, |_| REQUEUE_WAITING),
        ))
    }

    /// The existing pod for a purpose.
    async fn pod(&self, object: &EtcdBackup, purpose: Purpose) -> Result<Option<Pod>, Error> {
        let found = self.pods.get_opt(&pod::name(object.backup_name(), purpose)).await?;
        Ok(found.filter(|pod| owns(object, pod)))
    }

    fn desired_pod(&self, object: &EtcdBackup, attempt: &Attempt) -> Result<Pod, Obstacle> {
        let job = if attempt.purpose.reads_cluster() {
            let mut origin = self.origin(object)?;
            if attempt.purpose == Purpose::Take {
                origin.settings = self.carried_settings(object);
                origin.last_artifact_bytes = self.last_artifact_bytes(object);
                origin.earlier_search = (origin.cluster_id).and_then(|id| backups::earlier_search(self, object, id));
            }
            pod::for_attempt(object, attempt, &origin)
        } else {
            let policy = self.policy(object).map(|policy| attempt.purpose.view(&policy));
            let object = convert::effective_backup(&attempt.purpose.view(object), policy.as_ref());
            let origin = Origin {
                pull_secrets: self.pull_secrets(&object),
                ..Origin::default()
            };
            pod::for_attempt(&object, attempt, &origin)
        };
        Ok(job.render(self.context.settings))
    }

    fn progress(&self, pod: &Pod) -> Progress {
        jobs::progress(pod, &self.context.watched.nodes, self.now())
    }

    async fn job_of(&self, object: &EtcdBackup, pod: &Pod, purpose: Purpose) -> Result<Job, Error> {
        let mut job = job::job(pod, purpose, self.progress(pod), |attempt| {
            self.desired_pod(object, attempt)
                .is_ok_and(|desired| jobs::is_outdated(pod, &desired))
        });
        if purpose == Purpose::Record
            && jobs::is_stranded(pod, &self.context.watched.nodes, self.now())
            && self.can_share_store(object).await?
        {
            job.state = JobState::Stranded;
        }
        Ok(job)
    }

    /// Whether another node can use the store while a failed one may still have it.
    async fn can_share_store(&self, object: &EtcdBackup) -> Result<bool, Error> {
        let Some(pvc) = &object.spec.destination.pvc else {
            return Ok(true);
        };
        let claims = Reader::new(self.context.client.clone()).namespaced::<PersistentVolumeClaim>(self.namespace);
        let modes = claims
            .get_opt(&pvc.claim_name)
            .await?
            .and_then(|claim| claim.spec?.access_modes);
        Ok(modes.is_some_and(|modes| modes.iter().any(|mode| mode == "ReadWriteMany")))
    }

    /// Deletes the pods that an interrupted `kubectl quorate history` has left. They exit when they get no more
    /// queries.
    pub async fn delete_abandoned_readers(&self, object: &EtcdBackup) {
        let is_reader = |pod: &Pod| owns(object, pod) && pod.labels().contains_key(pod::READER_LABEL);
        for pod in self.context.watched.pods.filter(Some(self.namespace), is_reader) {
            let is_abandoned = match self.progress(&pod) {
                Progress::Starting | Progress::Running => false,
                Progress::Blocked(_) | Progress::Unreachable(_) => {
                    self.now().since(creation_time(&*pod)) > pod::READER_START_TIMEOUT * 2
                }
                Progress::Succeeded(_) | Progress::Failed(_) => true,
            };
            let delete = async {
                match self.pods.get_opt(&pod.name_any()).await? {
                    Some(live) if live.uid() == pod.uid() => jobs::delete(&self.pods, &live, self.now()).await,
                    _ => Ok(()),
                }
            };
            if is_abandoned && let Err(error) = delete.await {
                tracing::warn!(pod = pod.name_any(), %error, "cannot delete an abandoned pod");
            }
        }
    }

    /// Whether a policy is still needed for the last writes of its cluster.
    async fn must_stay(&self, policy: &EtcdBackup) -> Result<bool, Error> {
        let cluster = cluster_of(policy).and_then(|key| self.context.clusters.get(&key));
        let must_stay = last::must_stay(policy, cluster.as_deref(), self.now());
        let is_deleting = policy.metadata.deletion_timestamp.is_some();
        // No backup can be taken in a namespace that is being deleted.
        Ok(must_stay && !(is_deleting && is_namespace_terminating(self.context.client, self.namespace).await?))
    }

    fn secrets(&self) -> ReadApi<Secret> {
        Reader::new(self.context.client.clone()).namespaced(self.namespace)
    }

    /// Describes a Secret that the backup references and that does not exist. Contents are never read here.
    async fn missing_secret(&self, object: &EtcdBackup) -> Result<Option<Obstacle>, Error> {
        let named = mounts::secrets(&object.spec.destination)
            .into_iter()
            .map(|(field, name)| (format!("spec.destination.{field}"), name))
            .chain(
                object
                    .spec
                    .client_tls_secret_ref
                    .iter()
                    .map(|named| ("spec.clientTLSSecretRef".to_owned(), named.name.clone())),
            )
            .chain(
                object
                    .spec
                    .password_secret_ref
                    .iter()
                    .map(|named| ("spec.passwordSecretRef".to_owned(), named.name.clone())),
            );

        for (field, name) in named {
            if self.secrets().get_metadata_opt(&name).await?.is_none() {
                let why = if is_object_name(&name) {
                    format!("{field}: Secret {name:?} does not exist in this namespace: create it")
                } else {
                    format!("{field}: {name:?} is not a valid Secret name: use only a-z, 0-9, - and .")
                };
                // A missing encryption key is distinguished, because it counts as a defect of a stored backup.
                return Ok(Some(if field.ends_with(KEY_FIELD) {
                    Obstacle::KeyMissing(why)
                } else {
                    Obstacle::SecretMissing(why)
                }));
            }
        }
        Ok(None)
    }

    /// Reports the fields that cannot be decoded. Returns whether the object must be left as it is: without those
    /// fields, a stored backup might be deleted or taken again. Policies and new backups report an invalid spec in
    /// their status instead.
    pub async fn skips_undecodable(&self, object: &EtcdBackup) -> bool {
        let Some(why) = decode::describe_errors(object) else {
            return false;
        };
        let has_bad_status = !decode::errors_in(object, "status").is_empty();
        let must_skip = object.spec.schedule.is_none() && (object.artifact().is_some() || has_bad_status);
        if must_skip || has_bad_status {
            self.emit(object, &Event::warning(EventReason::Undecodable, why)).await;
        }
        must_skip
    }

    async fn put_finalizers(&self, object: &EtcdBackup, finalizers: &[String]) -> Result<(), Error> {
        let patch = json!({ "metadata": {
            "resourceVersion": object.resource_version(),
            "finalizers": finalizers,
        }});
        self.api
            .patch(object.backup_name(), &PatchParams::default(), &Patch::Merge(patch))
            .await?;
        Ok(())
    }
}

impl BackupRuntime for KubernetesBackups<'_> {
    const REPORT_INTERVAL: Duration = Duration::from_secs(12);
    const KEEPS_BACKLOG: bool = false;

    fn now(&self) -> Timestamp {
        self.context.environment.timestamp()
    }

    fn children(&self, policy: &EtcdBackup) -> Vec<Arc<Entry>> {
        self.context
            .backups
            .of_owner(&Key::new(self.namespace, policy.backup_name()))
    }

    async fn read(&self, backup: &Summary) -> Result<Option<EtcdBackup>, Error> {
        self.read_object(&backup.name).await
    }

    fn inputs(&self, object: &EtcdBackup) -> Option<JobInputs> {
        Some(self.inputs_of(self.context.clusters.get(&cluster_of(object)?)?.as_ref()))
    }

    fn volume_claimant(&self, policy: &EtcdBackup) -> Option<String> {
        let claim = &policy.spec.destination.pvc.as_ref()?.claim_name;
        let pods = &self.context.watched.pods;
        let recorder = pods.get(&Key::new(self.namespace, &pod::name(self.name, Purpose::Record)));
        let claimants = pods.filter(Some(self.namespace), |other| {
            mounts::must_yield(recorder.as_deref(), other, claim, self.now())
        });
        claimants.first().map(|pod| pod.name_any())
    }

    fn policy(&self, backup: &EtcdBackup) -> Option<Arc<EtcdBackup>> {
        let entry = self
            .context
            .backups
            .get(&Key::new(self.namespace, backup.policy_name()?))?;
        entry.as_policy().cloned()
    }

    async fn key_version(&self, object: &EtcdBackup) -> Result<String, Error> {
        let Some(secret) = &object.spec.destination.encryption_secret_ref else {
            return Ok(String::new());
        };
        let key = (self.namespace.to_owned(), secret.name.clone());
        let versions = || self.context.memory.key_versions.lock();
        versions().retain(|_, (_, read)| clock::since(*read) < KEY_INTERVAL);
        if let Some((version, _)) = versions().get(&key) {
            return Ok(version.clone());
        }
        let found = self.secrets().get_metadata_opt(&secret.name).await?;
        let version = found
            .and_then(|found| found.resource_version())
            .unwrap_or_else(|| "missing".to_owned());
        versions().insert(key, (version.clone(), clock::now()));
        Ok(version)
    }

    async fn create(&self, policy: &EtcdBackup, request: &Request) -> Result<(), Error> {
        // The backup of a tick has a fixed name. Any other is named after the current second, so a stale cache would
        // add one in every reconciliation. The event that updates the cache starts the next one.
        if request.name != child_name(&request.policy, request.scheduled) {
            let selector = format!("{}={}", convert::SCHEDULED_BY_LABEL, self.name);
            let children = self.api.list_metadata(&ListParams::default().labels(&selector)).await?;
            let is_cached = |child| self.context.backups.get(&Key::of(child)).is_some();
            if !children.items.iter().all(is_cached) {
                return Ok(());
            }
        }
        Ok(create(&self.api, self.context.events, policy, request, false).await?)
    }

    async fn replace(&self, outdated: &EtcdBackup, successor: EtcdBackup) -> Result<(), Error> {
        tolerate(
            self.api.create(&PostParams::default(), &Decoded(successor)).await,
            &[409],
        )?;
        let mark =
            json!({ "metadata": { "resourceVersion": outdated.resource_version(), "annotations": { PRUNE: "true" } } });
        let marked = self
            .api
            .patch(&outdated.name_any(), &PatchParams::default(), &Patch::Merge(mark))
            .await;
        tolerate(marked, &[404, 409])
    }

    async fn prune(&self, _: &EtcdBackup, name: &str) -> Result<(), Error> {
        let mark = json!({ "metadata": { "annotations": { PRUNE: "true" } } });
        tolerate(
            self.api.patch(name, &PatchParams::default(), &Patch::Merge(mark)).await,
            &[404],
        )
    }

    async fn put_status(&self, object: &EtcdBackup, status: EtcdBackupStatus) -> Result<(), Error> {
        let mut written = object.clone();
        written.status = Some(status);
        written.metadata.managed_fields = None;
        self.api
            .replace_status(object.backup_name(), &PostParams::default(), &Decoded(written))
            .await?;
        Ok(())
    }

    async fn protect(&self, object: &EtcdBackup) -> Result<(), Error> {
        self.put_finalizers(
            object,
            &[object.finalizers(), &[STORED_OBJECT_FINALIZER.to_owned()]].concat(),
        )
        .await
    }

    async fn release(&self, object: &EtcdBackup) -> Result<(), Error> {
        // An object with the finalizer stays, and is released once more.
        if object.metadata.deletion_timestamp.is_none() {
            return tolerate(
                self.api.delete(object.backup_name(), &pinned(object)).await,
                &[404, 409],
            );
        }
        let left: Vec<String> = object
            .finalizers()
            .iter()
            .filter(|name| *name != STORED_OBJECT_FINALIZER)
            .cloned()
            .collect();
        if left.len() < object.finalizers().len() {
            self.put_finalizers(object, &left).await
        } else {
            Ok(())
        }
    }

    async fn emit(&self, object: &EtcdBackup, event: &Event) {
        self.context.events.emit(&object.object_ref(&()), event).await;
    }

    fn count(&self, result: &'static str) {
        (self.context.count_attempt)(result);
    }

    async fn job(&self, object: &EtcdBackup) -> Result<Option<Job>, Error> {
        let purposes: &[Purpose] = match object.spec.schedule {
            Some(_) => &[Purpose::Record],
            None => &[Purpose::Take, Purpose::Check],
        };
        for &purpose in purposes {
            if let Some(pod) = self.pod(object, purpose).await? {
                let job = self.job_of(object, &pod, purpose).await?;
                self.activity.get_or_init(|| match job.state {
                    JobState::Starting | JobState::Running if !job.terminating => Activity::Active(purpose),
                    _ => Activity::Inactive,
                });
                return Ok(Some(job));
            }
        }
        Ok(None)
    }

    async fn probe_job(&self, policy: &EtcdBackup) -> Result<Option<Job>, Error> {
        if !self.has_pod(Purpose::Probe) {
            return Ok(None);
        }
        let Some(pod) = self.pod(policy, Purpose::Probe).await? else {
            return Ok(None);
        };
        Ok(Some(self.job_of(policy, &pod, Purpose::Probe).await?))
    }

    async fn batch_jobs(&self, directory: &str) -> Result<Vec<(EtcdBackup, Job)>, Error> {
        self.jobs_with_batches(directory).await
    }

    fn admit_batch(&self, first: &Summary, purpose: Purpose) -> bool {
        self.admit_batch_pod(&first.name, purpose)
    }

    fn admit_probe(&self) -> bool {
        let mut started = self.context.memory.probes.lock();
        started.retain(|at| clock::since(*at) < REQUEUE_WAITING);
        let is_admitted = started.len() < PROBES_MAX;
        started.extend(is_admitted.then(clock::now));
        is_admitted
    }

    async fn obstacle(&self, object: &EtcdBackup, purpose: Purpose) -> Result<Option<Obstacle>, Error> {
        if object.spec.destination.directory.is_some() {
            let why = "spec.destination.directory: is for `quorate local`; use s3, gcs, azure or pvc";
            return Ok(Some(Obstacle::Invalid(why.to_owned())));
        }
        if purpose != Purpose::Take && is_namespace_terminating(self.context.client, self.namespace).await? {
            return Ok(Some(Obstacle::Terminating));
        }
        let missing = self.missing_secret(object).await?;
        if missing.is_none() && purpose.reads_cluster() {
            return Ok(self.origin(object).err());
        }
        Ok(missing)
    }

    async fn start_job(&self, object: &EtcdBackup, attempt: &Attempt) -> Result<Admission, Error> {
        let pod = self
            .desired_pod(object, attempt)
            .map_err(|_| Error::refused("the cluster has changed"))?;
        let name = pod.name_any();
        let admission = match jobs::create(self.context.client, &pod).await {
            Ok(_) => Admission::Accepted,
            Err(kube::Error::Api(status)) if status.code == 409 => match self.pods.get_opt(&name).await? {
                Some(live) if owns(object, &live) => Admission::Accepted,
                Some(_) => Admission::Rejected(format!(
                    "pod {name} already exists and is not owned by this EtcdBackup: delete it"
                )),
                // Concurrent updates of a ResourceQuota cause conflicts too.
                None => return Err(kube::Error::Api(status).into()),
            },
            // An unreachable admission webhook causes status 500.
            Err(kube::Error::Api(status)) if status.code != 429 => {
                let why = quota::with_remedy(&status.message, "the EtcdBackup");
                Admission::Rejected(format!("pod {name} was rejected: {why}"))
            }
            Err(error) => return Err(error.into()),
        };
        self.activity.get_or_init(|| match admission {
            Admission::Accepted => Activity::Active(attempt.purpose),
            Admission::Rejected(_) => Activity::Rejected,
        });
        Ok(admission)
    }

    async fn try_job(&self, backup: &EtcdBackup) -> Result<Admission, Error> {
        self.try_pod(backup).await
    }

    fn recorder_settings(&self, policy: &EtcdBackup) -> String {
        // The id and the size of the cluster change while a recorder runs.
        let origin = self.origin(policy).map(|origin| Origin {
            cluster_id: None,
            parent: None,
            db_bytes: None,
            ..origin
        });
        let settings = self.context.settings;
        format!(
            "{} {:?} {:?}",
            settings.operator_image,
            settings.proxy_variables,
            origin.ok()
        )
    }

    async fn report(&self, policy: &EtcdBackup, known: Known) -> Result<Report, NoReport> {
        let pod = self
            .pod(policy, Purpose::Record)
            .await
            .map_err(|error| NoReport::Lookup(error.into()))?;
        let dialer = self.context.environment.dialer();
        let pod = pod.ok_or(NoReport::NoPod)?;
        let mut report = report::query(dialer.as_ref(), &pod, &policy.uid().unwrap_or_default(), &known).await;
        // Most namespaces work without the NetworkPolicy, so its rejection must not stop the recorder.
        if let Err(failure) = self.ensure_ingress(policy, &pod, report.is_ok()).await {
            tracing::warn!(backup = self.name, %failure, "cannot write the recorder's NetworkPolicy");
            if let Err(NoReport::NoResponse { error, .. }) = &mut report {
                *error = anyhow::anyhow!("{error}; its NetworkPolicy cannot be written: {failure}");
            }
        }
        report
    }

    async fn delete_job(&self, object: &EtcdBackup, job: &Job) -> Result<(), Error> {
        let purpose = job.attempt.purpose;
        match self.pod(object, purpose).await? {
            Some(pod) if self.job_of(object, &pod, purpose).await? == *job => {
                let deleted = match job.state {
                    // Its kubelet would not confirm the deletion, and recorders may overlap.
                    JobState::Stranded => apply::delete(&self.pods, &pod, Some(0)).await,
                    _ => jobs::delete(&self.pods, &pod, self.now()).await,
                };
                match deleted {
                    Err(Failure::Api(kube::Error::Api(status))) if status.code == 409 => Ok(()),
                    result => Ok(result?),
                }
            }
            _ => Ok(()),
        }
    }
}
