//! Finds the pods that check or remove many backups, and limits how many of them run.
//!
//! Invariant: only a pod that is starting or running counts, so one that cannot start keeps no other from starting.

use super::KubernetesBackups;
use super::pod::{self, BATCH_OF};
use crate::api::EtcdBackup;
use crate::operator::reconciler::backups::{Job, Purpose, REQUEUE_WAITING};
use crate::operator::reconciler::runtime::Error;
use crate::operator::runtime::kubernetes::api_client::cache::Key;
use crate::operator::runtime::kubernetes::api_client::watched::owning_backup;
use crate::operator::runtime::kubernetes::jobs::Progress;
use crate::system::clock;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

/// The pods that check backups, and those that remove them, in all namespaces together.
const CHECKS_MAX: usize = 4;
const REMOVALS_MAX: usize = 8;

/// The directory whose backups a pod checks or removes.
pub fn directory_of(pod: &Pod) -> Option<&String> {
    pod.annotations().get(BATCH_OF)
}

fn purpose_of(pod: &Pod) -> Option<Purpose> {
    let (owner, name) = (owning_backup(pod)?, pod.metadata.name.as_ref()?);
    let mut purposes = [Purpose::CheckAll, Purpose::Remove].into_iter();
    purposes.find(|purpose| pod::name(owner, *purpose) == *name)
}

impl KubernetesBackups<'_> {
    pub(super) async fn jobs_with_batches(&self, directory: &str) -> Result<Vec<(EtcdBackup, Job)>, Error> {
        let is_own = |pod: &Pod| directory_of(pod).is_some_and(|name| name == directory);
        let mut jobs = Vec::new();
        for cached in self.context.watched.pods.filter(Some(self.namespace), is_own) {
            // A pod whose owner is gone is deleted by the garbage collector.
            if let Some((owner, purpose)) = owning_backup(&cached).zip(purpose_of(&cached))
                && let Some(first) = self.read_object(owner).await?
                && let Some(pod) = self.pod(&first, purpose).await?
            {
                let job = self.job_of(&first, &pod, purpose).await?;
                jobs.push((first, job));
            }
        }
        Ok(jobs)
    }

    /// Whether the pod for a batch that starts with the backup `first` may be created now.
    pub(super) fn admit_batch_pod(&self, first: &str, purpose: Purpose) -> bool {
        let pods = &self.context.watched.pods;
        let is_active = |pod: &Pod| {
            directory_of(pod).is_some()
                && purpose_of(pod) == Some(purpose)
                && matches!(self.progress(pod), Progress::Starting | Progress::Running)
        };
        let limit = if purpose == Purpose::Remove {
            REMOVALS_MAX
        } else {
            CHECKS_MAX
        };

        // An admitted pod counts until the cache has it, or until it must have been rejected.
        let key = Key::new(self.namespace, &pod::name(first, purpose));
        let mut admitted = self.context.memory.batches.lock();
        admitted
            .retain(|other, (_, at)| *other != key && pods.get(other).is_none() && clock::since(*at) < REQUEUE_WAITING);
        let unseen = admitted.values().filter(|(other, _)| *other == purpose).count();
        let is_admitted = unseen + pods.filter(None, is_active).len() < limit;
        admitted.extend(is_admitted.then(|| (key, (purpose, clock::now()))));
        is_admitted
    }
}
