//! Runs the surveys of a cluster's stores. Pods do that, because they have the credentials.
//!
//! Invariant: a pod is deleted only when the plan no longer lists its survey, and so after its result is in the
//! journal.

use super::Progress;
pub use crate::api::keys::SURVEY;
use crate::operator::reconciler::runtime::Observer;
use crate::operator::runtime::kubernetes::api_client::writer::Writer;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::jobs;
use crate::operator::runtime::kubernetes::objects::quota;
use crate::operator::runtime::kubernetes::observation::observer::KubernetesObserver;
use crate::planner::survey::SurveyJob;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use std::collections::BTreeMap;

/// Creates the pods of `jobs`, and deletes those of other surveys. Returns the problems.
pub(crate) async fn run(observer: &mut KubernetesObserver, writer: &Writer, jobs: &[SurveyJob]) -> Vec<String> {
    let mut missing: Vec<(&SurveyJob, Pod)> = Vec::new();
    if !jobs.is_empty() {
        let stores = observer.cluster_stores();
        // A job whose store is no longer known gets no pod.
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

    // Pods that exist are taken out of `missing`.
    let mut unneeded = Vec::new();
    for live in &observer.surveys.pods {
        let desired = missing
            .extract_if(.., |(_, pod)| pod.name_any() == live.name_any())
            .next();
        let is_blocked = matches!(observer.job_progress(live), Progress::Blocked(_));
        // A pod that cannot start is also deleted if its settings have changed. A later pass creates it again.
        if desired.is_none_or(|(_, pod)| is_blocked && jobs::is_outdated(live, &pod)) {
            unneeded.push(live.clone());
        }
    }

    // A stale observation must not delete a pod, so `confirm` checks that the caches were current. The reconciler skips
    // that check for a plan that changes nothing else. If the caches are behind, their next event starts another pass.
    if !unneeded.is_empty() && !matches!(observer.confirm().await, Ok(true)) {
        return Vec::new();
    }

    let mut problems = Vec::new();
    for pod in unneeded {
        match jobs::delete(&writer.api(), &pod, observer.now()).await {
            Ok(()) => {}
            // The pod has changed, and that event starts another pass.
            Err(Failure::Api(kube::Error::Api(status))) if status.code == 409 => {}
            Err(error) => problems.push(format!("cannot delete the unneeded pod {}: {error}", pod.name_any())),
        }
    }

    let mut rejected = BTreeMap::new();
    for (job, pod) in missing {
        match jobs::create(&writer.client, &pod).await {
            Ok(_) => {}
            // The cache does not have it yet.
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(error) => {
                let stores = observer.cluster_stores();
                let object = stores.access(&job.store).ok().and_then(|access| access.object.as_ref());
                let owner = object.map_or("the EtcdCluster".to_owned(), |object| {
                    format!("EtcdBackup {}", object.name_any())
                });
                let why = quota::with_remedy(&Failure::Api(error).to_string(), &owner);
                rejected.insert(
                    job.id.clone(),
                    format!("the pod that reads it cannot be created: {why}"),
                );
            }
        }
    }
    observer.surveys.rejected = rejected;
    problems
}
