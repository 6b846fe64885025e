//! The `EtcdBackup` objects of a directory, and the tasks that run their jobs.
//!
//! An object is stored as `backups/<name>.json` in the directory of its cluster. One that has no cluster here is stored
//! in `.standalone` instead.
//!
//! Invariants:
//! 1. An object is created before its job starts, and its name is unique: a tick never makes two backups.
//! 2. Jobs run in the background and never delay the reconciliation of a cluster.

use super::manifests::Manifests;
use super::{Layout, log_event, now, random_uid};
use crate::api::etcd_backup::{BackupPhase, EtcdBackupStatus, PRUNE};
use crate::api::events::EventReason;
use crate::api::status::{ConditionReason, ConditionStatus, ConditionType};
use crate::api::summary::{BackupView, Entry, Summarizer, Summary};
use crate::api::{EtcdBackup, convert};
use crate::backup::artifact::seal::Key;
use crate::backup::artifact::settings::Settings;
use crate::backup::continuous::recorder::{self, Recording};
use crate::backup::continuous::report::{Known, NoReport, Report};
use crate::backup::jobs::batch;
use crate::backup::jobs::run::{self, BackupTools, Outcome, SourceCluster};
use crate::backup::snapshot::trial_restore;
use crate::backup::storage::location::KEY_FIELD;
use crate::backup::storage::store;
use crate::etcd_client::Connections;
use crate::operator::reconciler::backups::{
    self, Admission, Attempt, BackupRuntime, Job, JobInputs, JobState, Obstacle, Purpose, lifecycle, stored,
};
use crate::operator::reconciler::runtime::{Error, Event};
use crate::planner::Timestamp;
use crate::planner::backup::Request;
use crate::planner::resources::short_hash;
use crate::system::files;
use crate::system::process::Programs;
use futures_util::FutureExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// Objects are files, so nothing reports their changes.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// No cluster can have this name.
const STANDALONE: &str = ".standalone";

/// How to reach the healthy voters of each cluster, and what its jobs are told about it, as of its last status.
pub(super) type Sources = Arc<Mutex<BTreeMap<String, (SourceCluster, JobInputs)>>>;

/// All objects of a cluster, sorted by name.
pub fn objects(layout: &Layout) -> Result<Vec<EtcdBackup>, files::Error> {
    let mut objects = Vec::new();
    for entry in std::fs::read_dir(layout.file("backups"))
        .into_iter()
        .flatten()
        .flatten()
    {
        let path = entry.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            objects.extend(files::read_json::<EtcdBackup>(&path)?);
        }
    }
    objects.sort_by_key(ResourceExt::name_any);
    Ok(objects)
}

/// Where the objects without a cluster are stored.
pub fn standalone(directory: &Path) -> Layout {
    Layout::new(directory, STANDALONE)
}

/// Where an object belongs.
pub fn home(directory: &Path, object: &EtcdBackup) -> Layout {
    let cluster = object
        .spec
        .cluster_ref
        .as_ref()
        .map(|of| Layout::new(directory, &of.name));
    cluster
        .filter(|layout| layout.file("cluster.json").is_file())
        .unwrap_or_else(|| standalone(directory))
}

pub fn file(layout: &Layout, name: &str) -> PathBuf {
    layout.file("backups").join(format!("{name}.json"))
}

/// Creates an object. Returns false if the name exists.
pub fn create(layout: &Layout, mut object: EtcdBackup) -> Result<bool, files::Error> {
    let place = file(layout, &object.name_any());
    if place.exists() {
        return Ok(false);
    }
    object.metadata.uid = Some(random_uid());
    object.metadata.creation_timestamp = Some(Time(jiff::Timestamp::now()));
    files::write_json(&place, &object).map(|_| true)
}

/// Changes an object, if it exists.
pub fn edit(layout: &Layout, name: &str, change: impl FnOnce(&mut EtcdBackup)) -> Result<(), files::Error> {
    let file = file(layout, name);
    if let Some(mut object) = files::read_json(&file)? {
        change(&mut object);
        files::write_json(&file, &object)?;
    }
    Ok(())
}

/// Creates a backup with the settings of another object of the same cluster.
pub(super) fn create_requested(layout: &Layout, request: &Request) -> Result<(), files::Error> {
    if let Some(policy) = files::read_json(&file(layout, &request.policy))? {
        create(layout, convert::requested(&policy, request))?;
    }
    Ok(())
}

/// Makes a policy that the manifest no longer has look like a suspended one. It stays, because it names a store.
fn mark_removed(policy: &mut EtcdBackup) {
    const REMOVED: &str = "the policy is not in the manifest, so nothing is backed up: add it again";
    policy.spec.suspend = Some(true);
    let status = policy.status.get_or_insert_default();
    (status.phase, status.next_schedule_time) = (Some(BackupPhase::Suspended), None);
    status.message = Some(REMOVED.to_owned());
    let mut kinds = vec![ConditionType::Ready];
    if let Some(archive) = &mut status.archive {
        archive.lag_seconds = None;
        kinds.push(ConditionType::Archiving);
    }
    for kind in kinds {
        lifecycle::set_condition(
            status,
            kind,
            ConditionStatus::False,
            ConditionReason::Suspended,
            REMOVED,
            now(),
        );
    }
}

/// The file of an object, and the purpose of a task that runs beside the object's own.
type TaskKey = (PathBuf, Option<Purpose>);

struct Task {
    job: Arc<Mutex<Job>>,
    handle: AbortOnDropHandle<()>,
    recording: Option<Arc<Recording>>,
}

/// The backups of all clusters in a directory.
pub(super) struct LocalBackups {
    directory: PathBuf,
    programs: Programs,
    verbose: bool,
    manifests: watch::Receiver<Arc<Manifests>>,
    sources: Sources,
    /// By the file of their object.
    tasks: Mutex<BTreeMap<TaskKey, Task>>,
}

impl LocalBackups {
    pub fn new(
        directory: &Path,
        programs: Programs,
        verbose: bool,
        manifests: watch::Receiver<Arc<Manifests>>,
        sources: Sources,
    ) -> LocalBackups {
        LocalBackups {
            directory: directory.to_owned(),
            programs,
            verbose,
            manifests,
            sources,
            tasks: Mutex::default(),
        }
    }

    /// Reconciles all objects until the future is dropped, which aborts their jobs.
    pub async fn run(self) {
        let mut reported = Vec::new();
        loop {
            let errors = self.reconcile_all().await;
            for error in errors.iter().filter(|error| !reported.contains(*error)) {
                tracing::warn!("{error}");
            }
            reported = errors;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the errors. One does not keep other objects from being reconciled.
    async fn reconcile_all(&self) -> Vec<String> {
        let manifests = self.manifests();
        let stored = manifests.backups.iter().map(|written| self.store(written));
        let mut errors: Vec<String> = stored.filter_map(Result::err).map(|error| error.to_string()).collect();
        let clusters: Vec<String> = self.sources.lock().keys().cloned().collect();
        for name in clusters.iter().map(String::as_str).chain([STANDALONE]) {
            let layout = Layout::new(&self.directory, name);
            let objects = objects(&layout).map_err(|error| errors.push(error.to_string()));
            let (summarizer, mut entries) = (Summarizer::default(), Vec::new());
            for object in objects.unwrap_or_default() {
                // A policy that was removed from the manifest has no schedule any more.
                let is_written = manifests
                    .backups
                    .iter()
                    .any(|written| written.metadata.name == object.metadata.name);
                let is_active = is_written || object.spec.schedule.is_none();
                if !is_active {
                    let policy = file(&layout, &object.name_any());
                    self.tasks.lock().retain(|(owner, _), _| *owner != policy);
                    let marked = edit(&layout, &object.name_any(), mark_removed);
                    errors.extend(marked.err().map(|error| error.to_string()));
                }
                if is_active && self.home(&object).root() == layout.root() {
                    if let Err(error) = backups::reconcile(self, &object).await {
                        errors.push(format!("EtcdBackup {}: {error}", object.name_any()));
                    }
                    entries.push(Arc::new(summarizer.entry(object)));
                }
            }
            if let Err(error) = stored::reconcile(self, name, &entries).await {
                errors.push(format!("the stored backups of {name}: {error}"));
            }
        }
        errors
    }

    /// Stores an object of the manifest. It counts as created when it is first seen.
    fn store(&self, written: &EtcdBackup) -> Result<(), files::Error> {
        let (home, name) = (self.home(written), written.name_any());
        let standalone = standalone(&self.directory);
        if home.root() != standalone.root() {
            files::remove(&file(&standalone, &name))?;
        }
        create(&home, written.clone())?;
        edit(&home, &name, |known| {
            known.spec = written.spec.clone();
            known.labels_mut().extend(written.labels().clone());
            known.annotations_mut().extend(written.annotations().clone());
        })
    }

    fn manifests(&self) -> Arc<Manifests> {
        Arc::clone(&self.manifests.borrow())
    }

    fn home(&self, object: &EtcdBackup) -> Layout {
        home(&self.directory, object)
    }

    fn file(&self, object: &EtcdBackup) -> PathBuf {
        file(&self.home(object), &object.name_any())
    }

    fn task_key(&self, object: &EtcdBackup, purpose: Purpose) -> TaskKey {
        let runs_beside = matches!(purpose, Purpose::Probe | Purpose::CheckAll | Purpose::Remove);
        (self.file(object), runs_beside.then_some(purpose))
    }

    fn job_with(&self, key: &TaskKey) -> Option<Job> {
        self.tasks.lock().get(key).map(|task| task.job.lock().clone())
    }

    fn source(&self, object: &EtcdBackup) -> Result<SourceCluster, Obstacle> {
        source(&self.manifests(), &self.sources, object)
    }

    /// The encoded settings that a backup carries.
    fn settings(&self, backup: &EtcdBackup) -> Option<String> {
        let manifests = self.manifests();
        let cluster = manifests.clusters.get(&backup.spec.cluster_ref.as_ref()?.name)?;
        Settings::of(&cluster.spec, backup, &manifests.backups)?.encode()
    }

    fn recording(&self, policy: &EtcdBackup) -> Recording {
        let (manifests, sources, object) = (self.manifests.clone(), Arc::clone(&self.sources), policy.clone());
        let (secrets, destination) = (self.manifests.clone(), policy.spec.destination.clone());
        Recording::new(recorder::Job {
            policy: policy.clone(),
            cluster: policy
                .spec
                .cluster_ref
                .as_ref()
                .map_or_else(|| policy.name_any(), |of| of.name.clone()),
            site: self.home(policy).site(),
            source: Box::new(move || {
                source(&manifests.borrow(), &sources, &object).map_err(|why| anyhow::anyhow!("{}", why.describe().1))
            }),
            open: Box::new(move || secrets.borrow().location(&destination)),
            spool: self
                .home(policy)
                .file("spool")
                .join(format!("recorder-{}", policy.name_any())),
        })
    }
}

/// Returns how to reach the cluster that `object` backs up: at the endpoints in its spec or, with a `clusterRef`, at
/// the healthy voters that `sources` lists for that cluster.
fn source(manifests: &Manifests, sources: &Sources, object: &EtcdBackup) -> Result<SourceCluster, Obstacle> {
    let Some(cluster) = object.spec.cluster_ref.as_ref().map(|of| &of.name) else {
        let connections = Connections::new();
        if let Some(secret) = &object.spec.client_tls_secret_ref {
            let access = manifests.access(&secret.name);
            connections.trust(Some(access.map_err(|error| {
                Obstacle::SecretMissing(format!("spec.clientTLSSecretRef: {error}"))
            })?));
        }
        if let Some(reference) = &object.spec.password_secret_ref {
            let login = manifests.login(object.spec.user.as_deref(), &reference.into());
            connections.log_in(Some(login.map_err(|error| Obstacle::SecretMissing(error.to_string()))?));
        }

        // No EtcdCluster gives the cluster a name, so it is named after the policy that scheduled the backup, if any.
        let policy = object.labels().get(convert::SCHEDULED_BY_LABEL).cloned();
        return Ok(SourceCluster {
            cluster: policy.unwrap_or_else(|| object.name_any()),
            namespace: None,
            site: None,
            cluster_id: None,
            cluster_uid: None,
            parent: None,
            undecided: Vec::new(),
            settings: None,
            earlier_search: None,
            endpoints: object.spec.endpoints.clone().unwrap_or_default(),
            connections,
        });
    };

    match sources.lock().get(cluster) {
        Some((source, ..)) if !source.endpoints.is_empty() => Ok(source.clone()),
        None if !manifests.clusters.contains_key(cluster) => Err(Obstacle::NoCluster(format!(
            "spec.clusterRef: the manifest has no EtcdCluster {cluster:?}: correct the name, or add the cluster"
        ))),
        _ => Err(Obstacle::NoMember(format!(
            "waiting for a healthy member of EtcdCluster {cluster}"
        ))),
    }
}

impl BackupRuntime for LocalBackups {
    const REPORT_INTERVAL: Duration = Duration::from_secs(1);
    const KEEPS_BACKLOG: bool = true;

    fn now(&self) -> Timestamp {
        now()
    }

    fn children(&self, policy: &EtcdBackup) -> Vec<Arc<Entry>> {
        let (all, summarizer) = (objects(&self.home(policy)).unwrap_or_default(), Summarizer::default());
        let children = all
            .into_iter()
            .filter(|child| child.policy_name() == Some(policy.backup_name()));
        children.map(|child| Arc::new(summarizer.entry(child))).collect()
    }

    async fn read(&self, backup: &Summary) -> Result<Option<EtcdBackup>, Error> {
        Ok(files::read_json(&self.file(&backup.settings()))?)
    }

    fn inputs(&self, object: &EtcdBackup) -> Option<JobInputs> {
        Some(
            self.sources
                .lock()
                .get(&object.spec.cluster_ref.as_ref()?.name)?
                .1
                .clone(),
        )
    }

    fn volume_claimant(&self, _: &EtcdBackup) -> Option<String> {
        None
    }

    fn policy(&self, backup: &EtcdBackup) -> Option<Arc<EtcdBackup>> {
        let name = backup.labels().get(convert::SCHEDULED_BY_LABEL)?;
        files::read_json(&file(&self.home(backup), name)).ok()?.map(Arc::new)
    }

    async fn key_version(&self, object: &EtcdBackup) -> Result<String, Error> {
        let Some(secret) = &object.spec.destination.encryption_secret_ref else {
            return Ok(String::new());
        };
        let entries = self.manifests().secret(&secret.name).unwrap_or_default();
        let keys = Key::from_secret(&entries).into_iter().chain(Key::previous(&entries));
        Ok(short_hash(&keys.map(|key| key.id().to_owned()).collect::<String>()))
    }

    async fn create(&self, policy: &EtcdBackup, request: &Request) -> Result<(), Error> {
        Ok(create_requested(&self.home(policy), request)?)
    }

    async fn replace(&self, outdated: &EtcdBackup, successor: EtcdBackup) -> Result<(), Error> {
        create(&self.home(outdated), successor)?;
        self.prune(outdated, &outdated.name_any()).await
    }

    async fn prune(&self, policy: &EtcdBackup, name: &str) -> Result<(), Error> {
        Ok(edit(&self.home(policy), name, |object| {
            object.annotations_mut().insert(PRUNE.to_owned(), "true".to_owned());
        })?)
    }

    async fn put_status(&self, object: &EtcdBackup, status: EtcdBackupStatus) -> Result<(), Error> {
        Ok(edit(&self.home(object), &object.name_any(), |object| {
            object.status = Some(status)
        })?)
    }

    async fn protect(&self, object: &EtcdBackup) -> Result<(), Error> {
        Ok(edit(&self.home(object), &object.name_any(), |object| {
            object
                .finalizers_mut()
                .push(lifecycle::STORED_OBJECT_FINALIZER.to_owned())
        })?)
    }

    async fn release(&self, object: &EtcdBackup) -> Result<(), Error> {
        self.tasks.lock().retain(|(owner, _), _| *owner != self.file(object));
        Ok(files::remove(&self.file(object))?)
    }

    async fn emit(&self, object: &EtcdBackup, event: &Event) {
        // Every new cluster would cause this one.
        if event.reason == EventReason::NoSource && matches!(self.source(object), Err(Obstacle::NoMember(_))) {
            return;
        }
        // The log is that of the cluster, and has one reason for the end of a backup.
        let reason = match event.reason {
            EventReason::BackupCompleted | EventReason::BackupFailed => EventReason::Backup,
            other => other,
        };
        let event = Event {
            normal: event.normal,
            reason,
            message: format!("backup {}: {}", object.name_any(), event.message),
        };
        log_event(&self.home(object), &event, self.verbose);
    }

    fn count(&self, _: &'static str) {}

    async fn job(&self, object: &EtcdBackup) -> Result<Option<Job>, Error> {
        Ok(self.job_with(&self.task_key(object, Purpose::Take)))
    }

    async fn probe_job(&self, policy: &EtcdBackup) -> Result<Option<Job>, Error> {
        Ok(self.job_with(&self.task_key(policy, Purpose::Probe)))
    }

    async fn batch_jobs(&self, directory: &str) -> Result<Vec<(EtcdBackup, Job)>, Error> {
        let (objects, mut jobs) = (Layout::new(&self.directory, directory).file("backups"), Vec::new());
        let mut tasks = self.tasks.lock();
        let is_batch = |(file, purpose): &TaskKey| {
            file.starts_with(&objects) && matches!(purpose, Some(Purpose::CheckAll | Purpose::Remove))
        };
        // A job ends with its object, whose file a user can delete.
        tasks.retain(|key, _| !is_batch(key) || key.0.exists());
        for ((file, _), task) in tasks.iter().filter(|(key, _)| is_batch(key)) {
            jobs.extend(files::read_json(file)?.map(|first| (first, task.job.lock().clone())));
        }
        Ok(jobs)
    }

    async fn obstacle(&self, object: &EtcdBackup, purpose: Purpose) -> Result<Option<Obstacle>, Error> {
        Ok(match self.manifests().location(&object.spec.destination) {
            Err(error @ store::Error::Secret { field: KEY_FIELD, .. }) => {
                Some(Obstacle::KeyMissing(format!("spec.{error}")))
            }
            Err(error @ store::Error::Secret { .. }) => Some(Obstacle::SecretMissing(format!("spec.{error}"))),
            _ if purpose == Purpose::Take => self.source(object).err(),
            _ => None,
        })
    }

    async fn try_job(&self, _: &EtcdBackup) -> Result<Admission, Error> {
        Ok(Admission::Accepted)
    }

    async fn start_job(&self, object: &EtcdBackup, attempt: &Attempt) -> Result<Admission, Error> {
        let job = Job {
            attempt: attempt.clone(),
            state: JobState::Running,
            terminating: false,
        };
        let job = Arc::new(Mutex::new(job));

        let tools = BackupTools {
            spool: self.home(object).file("spool"),
            etcdutl: self.programs.etcdutl.clone().into(),
            server: trial_restore::Server {
                program: self.programs.server.path.clone().into_os_string(),
                leading: self.programs.server.first.clone(),
            },
        };
        let (location, source) = (self.manifests().location(&object.spec.destination), self.source(object));
        let source = source.map(|source| SourceCluster {
            settings: self.settings(object),
            earlier_search: (source.cluster_id).and_then(|id| backups::earlier_search(self, object, id)),
            ..source
        });
        let (object, purpose, shared) = (object.clone(), attempt.purpose, Arc::clone(&job));
        let (key, batch) = (self.task_key(&object, purpose), Arc::clone(&attempt.batch));
        let recording = (purpose == Purpose::Record).then(|| Arc::new(self.recording(&object)));
        let recorder = recording.clone();

        let handle = AbortOnDropHandle::new(tokio::spawn(async move {
            let on_verify = || shared.lock().state = JobState::Verifying;
            let work = async {
                // Every `Record` job returns here. It gets no stop signal, because dropping the handle aborts it.
                if let Some(recorder) = recorder {
                    return recorder
                        .run(std::future::pending())
                        .await
                        .err()
                        .map(Outcome::from)
                        .unwrap_or_default();
                }
                match (purpose, source) {
                    (Purpose::Take, Ok(source)) => run::take(&object, &source, location, tools, &on_verify).await,
                    (Purpose::Take | Purpose::Record, _) => Outcome::failure("no member is healthy", true),
                    (Purpose::Check, _) => run::check(&object, location).await,
                    (Purpose::Probe, _) => run::probe(&object, location, &tools.spool).await,
                    (Purpose::CheckAll | Purpose::Remove, _) => batch::run(&object.spec, location, &batch).await,
                }
            };
            let outcome = AssertUnwindSafe(work).catch_unwind().await;
            let outcome = outcome.unwrap_or_else(|_| Outcome::failure("its task panicked", true));
            shared.lock().state = JobState::Ended(Box::new(outcome));
        }));

        self.tasks.lock().insert(key, Task { job, handle, recording });
        Ok(Admission::Accepted)
    }

    fn recorder_settings(&self, _: &EtcdBackup) -> String {
        String::new()
    }

    async fn report(&self, policy: &EtcdBackup, known: Known) -> Result<Report, NoReport> {
        let recording = self
            .tasks
            .lock()
            .get(&self.task_key(policy, Purpose::Record))
            .and_then(|task| task.recording.clone());
        Ok(recording.ok_or(NoReport::NotRunning)?.report(known))
    }

    async fn delete_job(&self, object: &EtcdBackup, job: &Job) -> Result<(), Error> {
        let task = self.tasks.lock().remove(&self.task_key(object, job.attempt.purpose));
        if let Some(task) = task {
            task.handle.abort();
            task.handle.await.ok();
        }
        Ok(())
    }
}
