//! Work on the data of a stopped member, in a pod that mounts its volume and runs `quorate volume`.
//!
//! Invariant: one pod per volume at a time. Its name is a function of the member and the work, so a restarted operator
//! waits for the pod that exists.

use super::volume_command::{Restored, UserOptions};
use super::{JobFailure, JobPod, Progress, gate};
use crate::backup::jobs::{mounts, pod};
use crate::operator::reconciler::data_dir::{Recovered, Users};
use crate::operator::reconciler::exit_log;
use crate::operator::reconciler::runtime::{Error, Observer};
use crate::operator::reconciler::volume::SalvageRecord;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::api_client::writer::Writer;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::jobs;
use crate::operator::runtime::kubernetes::manifests::cluster_jobs::{self, location_argument};
use crate::operator::runtime::kubernetes::names::MEMBER;
use crate::operator::runtime::kubernetes::objects::{pods, quota, suspension};
use crate::operator::runtime::kubernetes::observation::observer::KubernetesObserver;
use crate::planner::backup::Provenance;
use crate::planner::state::LogEnd;
use crate::planner::step::{CreateMode, RestoreData};
use crate::system::clock;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::Api;
use std::time::Duration;

/// A running job on existing data is waited for this long at a time, so that the plan does not change under it.
const EXCLUSIVE_TIME: Duration = Duration::from_secs(3600);
/// Reading a log takes seconds even on a slow disk. Attaching the volume can take minutes.
const INSPECT_LIFETIME: Duration = Duration::from_secs(900);
/// Any other job is waited for this long at a time, so that the planner can withdraw it.
const POLL_TIME: Duration = Duration::from_secs(5);
/// The step of a blocked pod fails after this long. Observations report the pod earlier.
const START_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, thiserror::Error)]
#[error("pod {pod} {cause}")]
struct FailedJob {
    pod: String,
    cause: JobFailure,
}

/// Runs the jobs on the volumes of one cluster.
pub(crate) struct VolumeJobs<'a> {
    pub observer: &'a KubernetesObserver,
    pub writer: &'a Writer,
}

impl VolumeJobs<'_> {
    pub(crate) async fn inspect(&self, member: &str) -> Result<LogEnd, Error> {
        let mut job = self.survivor_job(member, "inspect", Vec::new()).await?;
        job.lifetime = Some(INSPECT_LIFETIME);
        let result = self.wait_for_job(&job, EXCLUSIVE_TIME).await?;
        let result = result.map_err(|failed| match &failed.cause {
            JobFailure::Exited { message, .. } if exit_log::inspection_found_damage(message) => {
                Error::Damaged(failed.to_string())
            }
            _ => Error::runtime(failed),
        })?;

        serde_json::from_str(&result).map_err(|error| {
            Error::runtime(format!(
                "pod {member}-inspect did not return a log position ({error}): {result}"
            ))
        })
    }

    pub(crate) async fn recover(
        &self,
        member: &str,
        above_revision: i64,
        hash: &str,
    ) -> Result<Option<Recovered>, Error> {
        let arguments = vec![
            format!("--name={member}"),
            format!("--peer-url={}", self.observer.render.peer_url(member)),
            format!("--token={}-{hash}", self.observer.render.desired.uid),
            format!("--above-revision={above_revision}"),
            format!("--mark={hash}"),
        ];
        let mut job = self.survivor_job(member, "recover", arguments).await?;
        self.add_users(&mut job);
        serde_json::from_str(&self.run_job(&job, EXCLUSIVE_TIME).await?).map_err(Error::runtime)
    }

    /// Creates a new member's data from a backup or from a damaged member.
    pub(crate) async fn restore_data(&self, member: &str, create: &CreateMode) -> Result<Option<Provenance>, Error> {
        let CreateMode::Restored {
            data,
            token,
            above_revision,
            revision_bump,
            skip_hash_check,
            ..
        } = create
        else {
            return Ok(None);
        };

        let render = &self.observer.render;
        let mut arguments = vec![
            format!("--name={member}"),
            format!("--peer-url={}", render.peer_url(member)),
            format!("--token={token}"),
        ];
        arguments.extend(above_revision.map(|revision| format!("--above-revision={revision}")));
        arguments.extend(revision_bump.map(|bump| format!("--revision-bump={bump}")));
        arguments.extend(skip_hash_check.then(|| "--skip-hash-check".to_owned()));
        let mut job = render.volume_job(member, "restore", arguments);
        job.arguments.push(format!(
            "--data={}",
            serde_json::to_string(data).map_err(Error::runtime)?
        ));
        self.add_users(&mut job);

        let mut origin = None;
        match data {
            RestoreData::Salvage { member: damaged, .. } => self.mount_damaged(&mut job, damaged).await?,
            RestoreData::Backup(plan) => {
                let access = self
                    .observer
                    .cluster_stores()
                    .access_for(plan)
                    .map_err(Error::runtime)?;
                origin = Some(access.origin(plan));
                job.arguments.push(location_argument(&access));
                cluster_jobs::read_for_restore(&mut job, &access);
            }
            RestoreData::Empty => {}
        }

        match serde_json::from_str(&self.run_job(&job, POLL_TIME).await?) {
            Ok(Restored::Unusable(defect)) => Err(Error::Unusable(defect)),
            Ok(Restored::From(provenance)) => Ok(Some(Provenance { origin, ..provenance })),
            Ok(Restored::Done(_)) => Ok(None),
            Err(error) => Err(Error::runtime(format!(
                "pod {member}-restore did not return a result: {error}"
            ))),
        }
    }

    fn add_users(&self, job: &mut JobPod) {
        let render = &self.observer.render;
        if let Some(users) = Users::of(&render.desired, pod::LOGIN.into()) {
            job.arguments.extend(UserOptions::arguments(&users));
            job.mounts.extend(render.login_mount());
        }
    }

    /// Finds out what can be read from the damaged data of a member.
    pub(crate) async fn salvage(&self, member: &str) -> Result<SalvageRecord, Error> {
        let render = &self.observer.render;
        let mut job = render.volume_job(member, "salvage", Vec::new());
        // The result goes to scratch space: the volume is only read.
        job.mounts = vec![mounts::spool()];
        job.scratch_bytes = render
            .object
            .status
            .as_ref()
            .and_then(|status| status.db_size)
            .map(|bytes| jobs::scratch_bytes([bytes; 2]));
        self.mount_damaged(&mut job, member).await?;
        let result = self.run_job(&job, POLL_TIME).await?;
        serde_json::from_str(&result).map_err(|error| {
            Error::runtime(format!(
                "pod {member}-salvage did not return a report ({error}): {result}"
            ))
        })
    }

    /// A job on the volume of a survivor, which must run even if that volume's node is being drained.
    async fn survivor_job(&self, member: &str, work: &str, arguments: Vec<String>) -> Result<JobPod, Failure> {
        let mut job = self.observer.render.volume_job(member, work, arguments);
        let tolerations = self.observer.tolerations_for_recovery(member).await?;
        job.template
            .spec
            .get_or_insert_default()
            .tolerations
            .extend(tolerations);
        Ok(job)
    }

    /// Creates the pod of a job without more room than its member had.
    async fn create_pod(&self, pod: &Pod) -> Result<Pod, Error> {
        let member = pod.labels().get(MEMBER).cloned().unwrap_or_default();
        // The pod of a suspended member keeps its requests, and uses none of them.
        let has_reservation = self.observer.find::<Pod>(&member).await?;
        if has_reservation.is_some_and(|kept| suspension::is_suspended(&kept)) {
            match jobs::create(&self.writer.client, &cluster_jobs::without_requests(pod)).await {
                // A LimitRange may have a minimum.
                Err(kube::Error::Api(status)) if status.code == 403 => {}
                created => return Ok(created?),
            }
        }

        let created = jobs::create(&self.writer.client, pod).await;
        if created.as_ref().is_err_and(quota::is_exceeded) {
            for kept in &self.observer.dispensable_pods {
                let live = self.observer.find::<Pod>(&kept.name_any()).await?;
                if let Some(live) = live.filter(suspension::is_suspended) {
                    apply::delete(&self.writer.api::<Pod>(), &live, Some(0)).await?;
                }
            }
        }
        Ok(created?)
    }

    async fn node_of(&self, member: &str) -> Result<Option<String>, Failure> {
        let pod = self.observer.find::<Pod>(member).await?;
        Ok(pod.and_then(|pod| pod.spec?.node_name))
    }

    async fn mount_damaged(&self, job: &mut JobPod, member: &str) -> Result<(), Failure> {
        let node = self.node_of(member).await?;
        cluster_jobs::mount_damaged(job, member, node.as_deref());
        Ok(())
    }

    /// Returns the pod of a job, which is created unless it exists. The pod of other work or of outdated settings is
    /// deleted first.
    async fn ensure_job(&self, job: &JobPod) -> Result<Pod, Error> {
        let mut desired = job.render(&self.observer.render.settings);
        gate::add(&mut desired);
        let (pods, name): (Api<Pod>, _) = (self.writer.api(), desired.name_any());
        let live = match pods.get_opt(&name).await? {
            Some(live) => live,
            None => self.create_pod(&desired).await?,
        };
        self.observer.must_be_ours(&live)?;
        // The highest revision rises while a running cluster is restored in place. The margin covers that.
        let work = |pod| {
            pods::job_arguments(pod)
                .iter()
                .filter(|argument| !argument.starts_with("--above-revision"))
        };
        let is_blocked = matches!(self.observer.job_progress(&live), Progress::Blocked(_));
        if work(&live).ne(work(&desired)) || (is_blocked && jobs::is_outdated(&live, &desired)) {
            jobs::delete(&pods, &live, self.observer.now()).await?;
            return Err(Error::runtime(format!(
                "pod {name} is out of date and is being replaced"
            )));
        }
        gate::remove(&pods, &live).await?;
        Ok(live)
    }

    /// Runs a job and returns its termination message. Returns [`Error::InProgress`] and keeps the pod if it takes
    /// longer than `patience`.
    async fn run_job(&self, job: &JobPod, patience: Duration) -> Result<String, Error> {
        self.wait_for_job(job, patience).await?.map_err(Error::runtime)
    }

    /// As [`Self::run_job`], but a failure of the job itself is the inner error.
    async fn wait_for_job(&self, job: &JobPod, patience: Duration) -> Result<Result<String, FailedJob>, Error> {
        let pod = self.ensure_job(job).await?;
        let (pods, name, start): (Api<Pod>, _, _) = (self.writer.api(), pod.name_any(), clock::now());
        loop {
            let (live, now, waited) = (pods.get(&name).await?, self.observer.now(), clock::since(start));
            if live.uid() != pod.uid() {
                return Err(Error::runtime(format!("pod {name} was replaced while it was running")));
            }
            let progress = self.observer.job_progress(&live);
            if let Progress::Blocked(why) | Progress::Unreachable(why) = progress {
                if now.since(pods::creation_time(&live)) > START_TIMEOUT {
                    return Err(Error::runtime(why));
                }
                if waited > POLL_TIME.min(patience) {
                    return Err(Error::InProgress(why));
                }
            } else if let Some(result) = progress.result() {
                match jobs::delete(&pods, &live, now).await {
                    // A kubelet wrote the status of an injected container in between: read the pod again.
                    Err(Failure::Api(kube::Error::Api(status))) if status.code == 409 && waited <= patience => continue,
                    deleted => deleted?,
                }
                return Ok(result.map_err(|cause| FailedJob { pod: name, cause }));
            } else if waited > patience {
                return Err(Error::InProgress(format!("pod {name} is running")));
            }
            clock::sleep(Duration::from_millis(500)).await;
        }
    }
}
