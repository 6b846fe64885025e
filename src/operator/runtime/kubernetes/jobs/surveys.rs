//! Runs the surveys of a cluster's stores. Pods do that, because they have the credentials.
//!
//! Invariant: a pod is deleted only when the plan no longer lists its survey, and so after its result is in the
//! journal.

use super::Progress;
pub use crate::api::keys::SURVEY;
use crate::backup::recovery::stores::ClusterStores;
use crate::backup::recovery::survey::message;
use crate::operator::reconciler::runtime::Observer;
use crate::operator::runtime::kubernetes::jobs;
use crate::operator::runtime::kubernetes::{KubernetesObserver, KubernetesRuntime};
use crate::planner::survey::{self, Outcome, Stores, SurveyJob};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug, Default)]
pub(crate) struct Surveys {
    /// As of the last observation. They include the searches of earlier releases, which are deleted.
    pub pods: Vec<Pod>,
    /// Why the pods of these surveys could not be created.
    rejected: BTreeMap<String, String>,
}

impl KubernetesObserver {
    pub(crate) fn cluster_stores(&self) -> ClusterStores {
        let objects: Vec<_> = self.backups.iter().map(Arc::as_ref).collect();
        ClusterStores::new(&self.render.desired.name, Some(&self.render.object.spec), &objects)
    }

    pub(crate) fn observe_stores(&self) -> Stores {
        let rejected = self.surveys.rejected.iter();
        let rejected = rejected.map(|(id, why)| (id.clone(), survey::Progress::Blocked(why.clone())));
        let pods = self.surveys.pods.iter();
        let progress = pods.filter_map(|pod| Some((pod.labels().get(SURVEY)?.clone(), self.survey_progress(pod)?)));
        Stores {
            progress: progress.chain(rejected).collect(),
            ..self.cluster_stores().stores
        }
    }

    fn survey_progress(&self, pod: &Pod) -> Option<survey::Progress> {
        let outcome = match self.job_progress(pod) {
            // A pod that someone has deleted says nothing about the store.
            _ if pod.metadata.deletion_timestamp.is_some() => return None,
            Progress::Starting | Progress::Running => return None,
            Progress::Blocked(why) | Progress::Unreachable(why) => return Some(survey::Progress::Blocked(why)),
            // The message has no pod name, so that it stays the same with each attempt.
            Progress::Failed(failure) => Outcome::Failed(format!("the pod that reads it {failure}")),
            Progress::Succeeded(text) => {
                message::decode(&text).map_or_else(|error| Outcome::Failed(error.to_string()), Outcome::Read)
            }
        };
        Some(survey::Progress::Ended(outcome))
    }
}

impl KubernetesRuntime {
    pub(crate) async fn keep_surveys(&mut self, jobs: &[SurveyJob]) -> Vec<String> {
        let observer = &self.observer;
        let mut missing: Vec<(&SurveyJob, Pod)> = Vec::new();
        if !jobs.is_empty() {
            let stores = observer.cluster_stores();
            let pod = |job: &SurveyJob| {
                Some(
                    observer
                        .render
                        .survey_job(job, stores.access(&job.store).ok()?)
                        .render(&observer.render.settings),
                )
            };
            missing.extend(jobs.iter().filter_map(|job| Some((job, pod(job)?))));
        }

        let mut unneeded = Vec::new();
        for live in &observer.surveys.pods {
            let desired = missing
                .extract_if(.., |(_, pod)| pod.name_any() == live.name_any())
                .next();
            let is_blocked = matches!(observer.job_progress(live), Progress::Blocked(_));
            if desired.is_none_or(|(_, pod)| is_blocked && jobs::is_outdated(live, &pod)) {
                unneeded.push(live.clone());
            }
        }

        // A plan with a step is confirmed already. If the caches are behind, their next event starts another pass.
        if !unneeded.is_empty() && !matches!(self.observer.confirm().await, Ok(true)) {
            return Vec::new();
        }

        let mut problems = Vec::new();
        for pod in unneeded {
            if let Err(error) = jobs::delete(&self.api(), &pod, self.observer.now()).await {
                problems.push(format!("cannot delete the unneeded pod {}: {error}", pod.name_any()));
            }
        }

        let mut rejected = BTreeMap::new();
        for (job, pod) in missing {
            match jobs::create(&self.client, &pod).await {
                Ok(_) => {}
                // The cache does not have it yet.
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                Err(error) => drop(rejected.insert(
                    job.id.clone(),
                    format!(
                        "the pod that reads it cannot be created: {}",
                        crate::operator::runtime::kubernetes::Failure::Api(error)
                    ),
                )),
            }
        }
        self.observer.surveys.rejected = rejected;
        problems
    }
}
