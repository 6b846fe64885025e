//! Work on the data of a stopped member, in a pod that mounts its volume and runs `quorate volume`.
//!
//! Invariant: one pod per volume at a time. Its name is a function of the member and the work, so a restarted operator waits
//! for the pod that exists.

use super::backup_search::selection_arguments;
use super::data_command::{DAMAGED, Restored};
use super::names::Names;
use super::{Failure, KubernetesRuntime, account, apply, pods, stale_pods};
use super::{containers, pod_security};
use crate::api::parts::Store;
use crate::backup::{mounts, source};
use crate::clock;
use crate::planner::spec::BackupSource;
use crate::planner::step::CreateMode;
use crate::reconciler::runtime::{Error, Observer, found_in};
use crate::reconciler::volume::LogRecord;
use crate::reconciler::volume::SalvageRecord;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, Volume, VolumeMount};
use kube::ResourceExt;
use kube::api::Api;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// Reading a log takes seconds even on a slow disk. Scheduling and attaching the volume come on top.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(300);
/// Copying, recovering or restoring a large database on a slow disk.
const COPY_TIMEOUT: Duration = Duration::from_secs(3600);

/// A job that changes no existing data is waited for this long at a time, so that the planner can withdraw it.
const POLL_TIME: Duration = Duration::from_secs(5);
/// Its pod is reported if it has not started by then.
const START_TIMEOUT: Duration = Duration::from_secs(120);

impl KubernetesRuntime {
    pub(super) async fn inspect(&self, member: &str) -> Result<LogRecord, Failure> {
        let result = self.run_job(member, "inspect", Vec::new()).await?;
        serde_json::from_str(&result).map_err(|error| {
            Failure::Other(format!(
                "pod {member}-inspect did not return a log position ({error}): {result}"
            ))
        })
    }

    pub(super) async fn recover(&self, member: &str, above_revision: i64, hash: &str) -> Result<(), Failure> {
        let arguments = vec![
            format!("--name={member}"),
            format!("--peer-url={}", self.observer.render.peer_url(member)),
            format!("--token={}-{hash}", self.observer.render.desired.uid),
            format!("--above-revision={above_revision}"),
            format!("--mark={hash}"),
        ];
        self.run_job(member, "recover", arguments).await.map(drop)
    }

    /// Creates a new member's data from a backup or from a damaged member.
    pub(super) async fn restore_data(&self, member: &str, create: &CreateMode) -> Result<(), Error> {
        let CreateMode::Restored {
            backup,
            expected,
            target,
            token,
            above_revision,
            revision_bump,
            skip_hash_check,
            ..
        } = create
        else {
            return Ok(());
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
        let pod = if let BackupSource::Salvage(damaged) = backup {
            arguments.push(format!("--salvage={}", expected.clone().unwrap_or_default().encode()));
            let mut pod = self.job_pod(member, "restore", arguments, None);
            self.mount_damaged(&mut pod, damaged).await?;
            pod
        } else {
            let objects: Vec<_> = self.observer.backups.iter().map(Arc::as_ref).collect();
            let (cluster, found) = (
                (render.desired.name.as_str(), &render.object.spec),
                found_in(&self.observer.found, expected.as_ref()),
            );
            let mut stores = source::locate(backup, (expected.as_ref(), *target), cluster, &objects, found)
                .map_err(Error::Unusable)?;
            // A pod mounts one store. Which of several holds the backup is known once the search has finished.
            let is_searching =
                expected.is_some() && found.is_none() && stores.len() > 1 && self.observer.searches.is_empty();
            if is_searching {
                return Err(Error::InProgress("the stores are being searched".to_owned()));
            }
            let (store, selection) = stores.swap_remove(0);
            arguments.extend(selection_arguments(&store, &selection));
            self.job_pod(member, "restore", arguments, Some(&store))
        };
        match serde_json::from_str(&self.poll_job(&pod).await?) {
            Ok(Restored::Unusable(why)) => Err(Error::Unusable(why)),
            // Pods of earlier releases report text.
            Ok(Restored::Done(_)) | Err(_) => Ok(()),
        }
    }

    /// Finds out what can be read from the damaged data of a member.
    pub(super) async fn salvage(&self, member: &str) -> Result<SalvageRecord, Error> {
        let mut pod = self.job_pod(member, "salvage", Vec::new(), None);
        // The result goes to scratch space: the volume is only read.
        let (spool, mount) = mounts::spool();
        let spec = pod.spec.get_or_insert_default();
        (spec.volumes, spec.containers[0].volume_mounts) = (Some(vec![spool]), Some(vec![mount]));
        self.mount_damaged(&mut pod, member).await?;
        let result = self.poll_job(&pod).await?;
        serde_json::from_str(&result).map_err(|error| {
            Error::runtime(format!(
                "pod {} did not return a report ({error}): {result}",
                pod.name_any()
            ))
        })
    }

    /// Mounts the volume of a damaged member read-only. The member's pod keeps trying to start, so the job must run on its node.
    async fn mount_damaged(&self, job: &mut Pod, member: &str) -> Result<(), Failure> {
        let node = self
            .observer
            .find::<Pod>(member)
            .await?
            .map(|pod| pods::node_name(&pod));
        let spec = job.spec.get_or_insert_default();
        spec.affinity = node.filter(|node| !node.is_empty()).and_then(|node| {
            let term = json!({ "matchFields": [{ "key": "metadata.name", "operator": "In", "values": [node] }] });
            let required = json!({ "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [term] } });
            serde_json::from_value(json!({ "nodeAffinity": required })).ok()
        });
        spec.volumes.get_or_insert_default().push(Volume {
            name: "damaged".into(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: member.to_owned(),
                read_only: None,
            }),
            ..Volume::default()
        });
        let mount = VolumeMount {
            name: "damaged".into(),
            mount_path: DAMAGED.into(),
            read_only: Some(true),
            ..VolumeMount::default()
        };
        spec.containers[0].volume_mounts.get_or_insert_default().push(mount);
        Ok(())
    }

    pub(super) async fn create_job(&self, pod: &Pod) -> Result<Pod, Failure> {
        account::ensure(&self.api(), pod).await?;
        Ok(pod_security::create(&self.client, &apply::post(), pod).await?)
    }

    fn job_pod(&self, member: &str, work: &str, arguments: Vec<String>, store: Option<&Store>) -> Pod {
        let arguments = [vec!["volume".to_owned(), work.to_owned()], arguments].concat();
        let mut pod = self
            .observer
            .render
            .work_pod(&Names::work_pod(member, work), Some(member), arguments, store);
        if let Some((spec, store)) = pod.spec.as_mut().zip(store) {
            mounts::prefer_recorder_node(spec, store);
        }
        stale_pods::add_gate(&mut pod);
        pod
    }

    /// Runs a pod to completion and returns its termination message.
    pub(super) async fn run_job(&self, member: &str, work: &str, arguments: Vec<String>) -> Result<String, Failure> {
        let timeout = if work == "inspect" {
            INSPECT_TIMEOUT
        } else {
            // The size of the data is unknown while no member runs. The default quota leaves this timeout as it is.
            crate::clock::scaled_to_size(COPY_TIMEOUT, self.observer.desired().options.quota_bytes / 2)
        };
        let ended = self
            .wait_for_job(&self.job_pod(member, work, arguments, None), timeout)
            .await?;
        ended.map_err(|live| {
            let (name, why) = (live.name_any(), pods::pending_reason(&live, containers::JOB));
            Failure::Other(format!(
                "pod {name} has not finished after {} s: {why}",
                timeout.as_secs()
            ))
        })
    }

    /// As [`Self::run_job`], but returns [`Error::InProgress`] instead of waiting for long.
    async fn poll_job(&self, pod: &Pod) -> Result<String, Error> {
        self.wait_for_job(pod, POLL_TIME).await?.map_err(|live| {
            let (name, why) = (live.name_any(), pods::pending_reason(&live, containers::JOB));
            let is_pending = !containers::is_running(&live, containers::JOB);
            match is_pending && self.observer.now().since(pods::creation_time(&*live)) > START_TIMEOUT {
                true => Error::runtime(format!("pod {name} does not start: {why}")),
                false => Error::InProgress(format!("pod {name} is running")),
            }
        })
    }

    /// Creates a pod unless it exists. Returns its termination message, or the pod if it has not ended in time. It is kept then.
    async fn wait_for_job(&self, pod: &Pod, timeout: Duration) -> Result<Result<String, Box<Pod>>, Failure> {
        let (pods, name): (Api<Pod>, _) = (self.api(), pod.name_any());
        // The highest revision rises while a running cluster is restored in place. The margin covers that.
        let work = |pod| {
            pods::job_arguments(pod)
                .iter()
                .filter(|argument| !argument.starts_with("--above-revision"))
                .cloned()
                .collect::<Vec<_>>()
        };
        let job = match pods.get_opt(&name).await? {
            Some(live) => live,
            None => self.create_job(pod).await?,
        };
        self.observer.must_be_ours(&job)?;
        if work(&job) != work(pod) {
            apply::delete(&pods, &job, None).await?;
            return Err(Failure::Other(format!(
                "pod {name} belongs to a previous job and is being deleted"
            )));
        }
        stale_pods::remove_gate(&pods, &job).await?;
        let end = clock::now() + timeout;
        loop {
            let live = pods.get(&name).await?;
            if live.uid() != job.uid() {
                return Err(Failure::Other(format!("pod {name} was replaced while it was running")));
            }
            if let Some(result) = pods::job_result(&live) {
                // The job has exited, so injected containers need no grace period.
                match apply::delete(&pods, &live, Some(0)).await {
                    // A kubelet wrote the status of such a container in between: read the pod again.
                    Err(Failure::Api(kube::Error::Api(status))) if status.code == 409 && clock::now() <= end => {
                        continue;
                    }
                    deleted => deleted?,
                }
                return result
                    .map(Ok)
                    .map_err(|why| Failure::Other(format!("pod {name} failed: {why}")));
            }
            if clock::now() > end {
                return Ok(Err(Box::new(live)));
            }
            clock::sleep(Duration::from_millis(500)).await;
        }
    }
}
