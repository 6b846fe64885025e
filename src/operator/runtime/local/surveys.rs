//! Runs the surveys of a cluster's stores as tasks, and fetches the data that a member is restored from.

use super::backups::objects;
use super::{Layout, LocalObserver};
use crate::api::EtcdBackup;
use crate::backup;
use crate::backup::recovery::restore::{self, Fetched};
use crate::backup::recovery::stores::ClusterStores;
use crate::backup::recovery::survey;
use crate::operator::reconciler::runtime::Error;
use crate::planner::resolver::RestorePlan;
use crate::planner::spec::Bootstrap;
use crate::planner::survey::{Intervals, Outcome, Progress, Stores, SurveyJob};
use crate::system::files;
use futures_util::FutureExt;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// A task costs less than a pod, so stores are read more often here.
const INTERVALS: Intervals = Intervals {
    retry: Duration::from_secs(1),
    routine: Duration::from_secs(30),
};
const SURVEY_TIMEOUT: Duration = Duration::from_secs(900);

/// By [`SurveyJob::id`].
pub(super) type Surveys = BTreeMap<String, (Arc<OnceLock<Outcome>>, AbortOnDropHandle<()>)>;

impl LocalObserver {
    fn cluster_stores(&self) -> Result<ClusterStores, files::Error> {
        let (objects, accepted) = (self.backup_objects()?, self.record.accepted());
        let spec = accepted.as_ref().map(|accepted| &accepted.spec);
        Ok(ClusterStores::new(
            &self.desired.name,
            spec,
            &objects.iter().collect::<Vec<_>>(),
        ))
    }

    pub(super) fn observe_stores(&self) -> Result<Stores, files::Error> {
        let ended = self
            .surveys
            .iter()
            .filter_map(|(id, (outcome, _))| Some((id.clone(), Progress::Ended(outcome.get()?.clone()))));
        Ok(Stores {
            progress: ended.collect(),
            intervals: INTERVALS,
            site: self.layout.site(),
            ..self.cluster_stores()?.stores
        })
    }

    /// Keeps one task for each of `jobs`: starts the missing tasks and aborts all others.
    pub(super) fn keep_surveys(&mut self, jobs: &[SurveyJob]) -> Result<(), files::Error> {
        self.surveys.retain(|id, _| jobs.iter().any(|job| job.id == *id));
        if self.surveys.len() == jobs.len() {
            return Ok(());
        }

        let stores = self.cluster_stores()?;
        for job in jobs {
            // A job whose store is no longer known gets no task.
            let Ok(access) = stores.access(&job.store) else {
                continue;
            };
            if self.surveys.contains_key(&job.id) {
                continue;
            }

            let (location, question, spool) = (
                self.manifests.location(&access.store),
                job.question.clone(),
                self.layout.file("spool"),
            );
            let read = async move {
                let location = location?;
                let read = tokio::time::timeout(SURVEY_TIMEOUT, survey::run(&location, &question, &spool)).await;
                read.unwrap_or_else(|_| {
                    Err(backup::Error::Search(format!(
                        "it was not listed within {SURVEY_TIMEOUT:?}"
                    )))
                })
            };

            let outcome = Arc::new(OnceLock::new());
            let result = Arc::clone(&outcome);
            let task = tokio::spawn(AssertUnwindSafe(read).catch_unwind().map(move |read| {
                result.get_or_init(|| match read {
                    Ok(Ok(inventory)) => Outcome::Read(inventory),
                    Ok(Err(error)) => Outcome::Failed(error.to_string()),
                    Err(_) => Outcome::Failed("the task that reads it panicked".to_owned()),
                });
            }));
            self.surveys
                .insert(job.id.clone(), (outcome, AbortOnDropHandle::new(task)));
        }
        Ok(())
    }

    /// Writes the state of a plan into a snapshot file.
    pub(super) async fn download(&self, plan: &RestorePlan, into: &Path) -> Result<Fetched, Error> {
        let access = self.cluster_stores()?.access_for(plan).map_err(Error::runtime)?;
        let location = self.manifests.location(&access.store).map_err(Error::runtime)?;
        let fetched = restore::execute(&location, plan, into).await.map_err(Error::runtime)?;
        let mut fetched = fetched.map_err(Error::Unusable)?;
        fetched.provenance.origin = Some(access.origin(plan));
        Ok(fetched)
    }

    /// Lists the stored `EtcdBackup`s of this cluster, and those that are only in the manifest so far. A bootstrap may
    /// restore another cluster's backup, so the readable ones of the whole directory are then included. A policy (an
    /// object with a schedule) of this cluster counts only while it is in the manifest.
    fn backup_objects(&self) -> Result<Vec<EtcdBackup>, files::Error> {
        let mut all = objects(&self.layout)?;
        let mut others = Vec::new();
        if matches!(self.desired.bootstrap, Bootstrap::Restore(_)) {
            let directory = self.layout.root().parent().unwrap_or(self.layout.root());
            let siblings = std::fs::read_dir(directory).into_iter().flatten().flatten();
            let layouts = siblings.map(|entry| Layout::new(directory, &entry.file_name().to_string_lossy()));
            others.extend(
                layouts
                    .filter(|layout| layout.root() != self.layout.root())
                    .flat_map(|layout| objects(&layout).unwrap_or_default()),
            );
        }

        for other in others.into_iter().chain(self.manifests.backups.iter().cloned()) {
            if all.iter().all(|known| known.metadata.name != other.metadata.name) {
                all.push(other);
            }
        }

        let in_manifest = |object: &EtcdBackup| {
            let mut written = self.manifests.backups.iter();
            written.find(|written| written.metadata.name == object.metadata.name)
        };
        all.retain(|object| {
            let is_own_policy = object.spec.schedule.is_some() && object.is_of(&self.desired.name);
            !is_own_policy || in_manifest(object).is_some()
        });
        // The stored policy lags behind an edit of the manifest, so the manifest's spec is used.
        for policy in all.iter_mut().filter(|object| object.spec.schedule.is_some()) {
            if let Some(written) = in_manifest(policy) {
                policy.spec = written.spec.clone();
            }
        }
        Ok(all)
    }
}
