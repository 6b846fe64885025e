//! Work on the data of a stopped member, in a pod that mounts its volume and runs `quorate volume`.
//!
//! Invariant: one pod per volume at a time. Its name is a function of the member and the work, so a restarted operator waits
//! for the pod that exists.

use super::names::Names;
use super::{Failure, KubernetesRuntime, account, apply, pods, stale_pods};
use crate::api::parts::Store;
use crate::clock;
use crate::planner::step::CreateMode;
use crate::reconciler::volume::LogRecord;
use k8s_openapi::api::core::v1::Pod;
use kube::api::Api;
use std::time::Duration;

/// Reading a log takes seconds even on a slow disk. Scheduling and attaching the volume come on top.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(300);
/// Copying, recovering or restoring a large database on a slow disk.
const COPY_TIMEOUT: Duration = Duration::from_secs(3600);

impl KubernetesRuntime {
    pub(super) async fn inspect(&self, member: &str) -> Result<LogRecord, Failure> {
        let result = self.run_job(member, "inspect", Vec::new(), None).await?;
        serde_json::from_str(&result).map_err(|error| {
            Failure::Other(format!(
                "pod {member}-inspect returned no log position ({error}): {result}"
            ))
        })
    }

    pub(super) async fn recover(&self, member: &str, above_revision: i64, hash: &str) -> Result<(), Failure> {
        let arguments = vec![
            format!("--name={member}"),
            format!("--peer-url={}", self.observer.render.peer_url(member)),
            format!("--token={}-{hash}", self.observer.render.wanted.uid),
            format!("--above-revision={above_revision}"),
            format!("--mark={hash}"),
        ];
        self.run_job(member, "recover", arguments, None).await.map(drop)
    }

    /// Creates a new member's data from a backup.
    pub(super) async fn restore_data(&self, member: &str, create: &CreateMode) -> Result<(), Failure> {
        let CreateMode::Restored {
            backup,
            token,
            above_revision,
            revision_bump,
            skip_hash_check,
        } = create
        else {
            return Ok(());
        };
        let (location, search) = self.observer.backup_location(backup)?;
        let mut arguments = vec![
            format!("--name={member}"),
            format!("--peer-url={}", self.observer.render.peer_url(member)),
            format!("--token={token}"),
            format!("--location={}", serde_json::to_string(&location).unwrap_or_default()),
        ];
        arguments.extend(above_revision.map(|revision| format!("--above-revision={revision}")));
        arguments.extend(revision_bump.map(|bump| format!("--revision-bump={bump}")));
        if *skip_hash_check {
            arguments.push("--skip-hash-check".to_owned());
        }
        arguments.extend(search);
        self.run_job(member, "restore", arguments, Some(&location))
            .await
            .map(drop)
    }

    pub(super) async fn create_job(&self, pod: &Pod) -> Result<Pod, Failure> {
        account::ensure(&self.api(), pod).await?;
        Ok(self.api().create(&apply::post(), pod).await?)
    }

    /// Runs a pod to completion and returns its termination message.
    pub(super) async fn run_job(
        &self,
        member: &str,
        work: &str,
        arguments: Vec<String>,
        store: Option<&Store>,
    ) -> Result<String, Failure> {
        let timeout = if work == "inspect" {
            INSPECT_TIMEOUT
        } else {
            COPY_TIMEOUT
        };
        let mut all = vec!["volume".to_owned(), work.to_owned()];
        all.extend(arguments);
        let name = Names::work_pod(member, work);
        let mut pod = self.observer.render.work_pod(&name, Some(member), all, store);
        stale_pods::add_gate(&mut pod);
        let pods: Api<Pod> = self.api();
        let job = match pods.get_opt(&name).await? {
            Some(live) => {
                self.observer.must_be_ours(&live)?;
                if pods::job_arguments(&live) != pods::job_arguments(&pod) {
                    apply::delete(&pods, &live, None).await?;
                    return Err(Failure::Other(format!(
                        "pod {name} belongs to a previous job and is being deleted"
                    )));
                }
                live
            }
            None => self.create_job(&pod).await?,
        };
        stale_pods::remove_gate(&pods, &job).await?;
        let end = clock::now() + timeout;
        let (live, result) = loop {
            let live = pods.get(&name).await?;
            if let Some(result) = pods::job_result(&live) {
                break (live, result);
            }
            if clock::now() > end {
                // The pod is kept: the next attempt waits for it again.
                return Err(Failure::Other(format!(
                    "pod {name} has not finished after {} s: {}",
                    timeout.as_secs(),
                    pods::pending_reason(&live, "work")
                )));
            }
            clock::sleep(Duration::from_millis(500)).await;
        };
        apply::delete(&pods, &live, Some(0)).await?;
        result.map_err(|why| Failure::Other(format!("pod {name} failed: {why}")))
    }
}
