//! Observes the job pods of a cluster: those on volumes, the image trial, and the surveys of its stores.

use super::observer::KubernetesObserver;
use super::progress::{Progress, progress};
use crate::api::keys::SURVEY;
use crate::backup::recovery::stores::ClusterStores;
use crate::backup::recovery::survey::message;
use crate::operator::reconciler::runtime::Observer;
use crate::operator::runtime::kubernetes::names::{MEMBER, TRIAL_IMAGE};
use crate::operator::runtime::kubernetes::objects::pods;
use crate::planner::survey::{self, Outcome, Stores};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug, Default)]
pub(crate) struct Surveys {
    /// As of the last observation.
    pub pods: Vec<Pod>,
    /// Why the pods of these surveys could not be created.
    pub rejected: BTreeMap<String, String>,
}

impl KubernetesObserver {
    pub(crate) fn job_progress(&self, pod: &Pod) -> Progress {
        progress(pod, &self.watched.nodes, self.now())
    }

    /// Notes the pods of surveys, and returns what keeps the cluster's jobs from running.
    pub(crate) fn observe_jobs(&mut self, pods: &[Pod]) -> Vec<String> {
        let mut problems = Vec::new();
        self.trial_pod = None;
        self.surveys.pods.clear();
        for pod in pods {
            if !self.is_ours(pod) || !pods::is_data_job(pod) {
                continue;
            }
            if pod.annotations().contains_key(TRIAL_IMAGE) {
                self.trial_pod = Some(Box::new(pod.clone()));
                continue;
            }
            if !pod.labels().contains_key(MEMBER) {
                self.surveys.pods.push(pod.clone());
            } else if let Progress::Blocked(why) | Progress::Unreachable(why) = self.job_progress(pod) {
                problems.push(why);
            }
        }
        problems
    }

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
            site: self.render.settings.site.get().cloned(),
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
