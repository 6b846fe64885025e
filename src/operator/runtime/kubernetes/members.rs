//! Creates, starts, resizes and stops members: one pod and one PersistentVolumeClaim each.
//!
//! The state of a volume has two marks: `started` once a process was started on it, and `wrote` once it has held data.
//! An empty volume with `wrote` set has lost its data.
//!
//! Invariants:
//! 1. A pod is deleted by uid and resource version.
//! 2. A member is started only when no other pod uses its volume.
//! 3. A member on a silent node is not waited for: its name and its volume are never used again.

mod chores;
mod resize;
mod suspension;
mod unbound_claims;
mod volumes;

use crate::operator::reconciler::runtime::{Error, Observer};
use crate::operator::reconciler::volume::VolumeState;
use crate::operator::runtime::kubernetes::api_client::writer::Writer;
use crate::operator::runtime::kubernetes::api_client::{admission, apply};
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::jobs::on_volume::VolumeJobs;
use crate::operator::runtime::kubernetes::manifests::placement;
use crate::operator::runtime::kubernetes::names::{CLUSTER_UID, INITIAL_CLUSTER};
use crate::operator::runtime::kubernetes::objects::suspension::is_suspended;
use crate::operator::runtime::kubernetes::objects::{containers, pods, quota, scheduling};
use crate::operator::runtime::kubernetes::observation::observer::KubernetesObserver;
use crate::operator::runtime::kubernetes::publish::events::Recorder;
use crate::operator::runtime::kubernetes::record::{VolumeRecord, state_of};
use crate::planner::step::{CreateMode, Placement, StartMode};
use crate::system::clock;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ResourceRequirements};
use kube::ResourceExt;
use kube::api::Api;
use mutant::Bug;
use serde_json::json;
use std::time::Duration;

/// Time beyond the grace period in which a kubelet reports that a pod is gone.
const REPORT_DELAY: Duration = Duration::from_secs(30);

pub(super) fn creation_error(error: kube::Error) -> Error {
    if quota::is_exceeded(&error) {
        return Error::QuotaExceeded(Failure::Api(error).to_string());
    }
    error.into()
}

/// How long it may take until a kubelet reports that it has stopped a pod's containers.
fn stop_timeout(pod: &Pod) -> Duration {
    let grace = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    Duration::from_secs(grace.map_or(30, i64::unsigned_abs)) + REPORT_DELAY
}

/// Works on the pods and volumes of one cluster's members.
pub(crate) struct Members<'a> {
    pub observer: &'a mut KubernetesObserver,
    pub writer: &'a Writer,
    pub events: &'a Recorder,
    /// The member whose pod has not taken these resources in place.
    pub abandoned_resize: &'a mut Option<(String, ResourceRequirements)>,
}

impl Members<'_> {
    /// Creates a member's claim, restores data to it if `create` says so, and adds the volume to the record.
    pub(super) async fn create(&mut self, member: &str, create: &CreateMode) -> Result<(), Error> {
        let state = VolumeState::created(create);
        let claim = self.observer.render.claim(member, &state);
        let api: Api<PersistentVolumeClaim> = self.writer.api();
        // A restore continues on its own claim. Creating that again could fail for a quota that it has filled.
        let created = match api.get_opt(member).await? {
            None => api.create(&apply::post(), &claim).await.map_err(creation_error)?,
            Some(live) => {
                let is_ours_and_unused = live.annotations().get(CLUSTER_UID) == Some(&self.observer.render.desired.uid)
                    && state_of(&live).is_some_and(|state| !state.started);
                if !is_ours_and_unused || !matches!(create, CreateMode::Restored { .. }) {
                    return Err(Error::refused(format!("PersistentVolumeClaim {member} exists")));
                }
                if live.metadata.deletion_timestamp.is_some() {
                    return Err(Error::InProgress(format!(
                        "PersistentVolumeClaim {member} is being deleted"
                    )));
                }
                live
            }
        };

        let mut volume = VolumeRecord {
            uid: created.uid().unwrap_or_default(),
            created: pods::creation_time(&created).0,
            state,
            node: None,
        };
        if let CreateMode::Restored { .. } = create {
            let jobs = VolumeJobs {
                observer: self.observer,
                writer: self.writer,
            };
            volume.state.provenance = jobs.restore_data(member, create).await?;
            // The restore is complete, so the volume now counts as one on which a member has run.
            (volume.state.started, volume.state.wrote) = (true, true);
            self.write_state(member, &volume.uid, volume.state.clone()).await?;
        }

        if let Some(record) = &mut self.observer.record {
            record.volumes.insert(member.to_owned(), volume);
        }
        Ok(())
    }

    /// Creates a member's pod, after it has deleted the pods that are left on the volume and stored the volume's
    /// `state`.
    pub(super) async fn start(&mut self, member: &str, start: &StartMode, state: VolumeState) -> Result<(), Error> {
        let pods: Api<Pod> = self.writer.api();
        let present = pods.list(&pods::of_member(member)).await?;
        let mut has_kept_pod = false;
        for pod in present {
            if !self.observer.is_ours(&pod) {
                continue;
            }
            if *start == StartMode::Resume && self.keeps_pod(&pod).await {
                has_kept_pod = true;
                continue;
            }
            let ended = containers::have_all_ended(&pod)
                || containers::termination(&pod, containers::JOB).is_some()
                || is_suspended(&pod);
            // A job that still runs belongs to an abandoned recovery and can be deleted. A running member must stay.
            if !ended && !pods::is_data_job(&pod) {
                return Err(Error::refused(format!(
                    "pod {} has not ended, and two processes must not share a volume; the member starts when that pod \
                     is gone",
                    pod.name_any()
                )));
            }
            let grace_seconds = ended.then_some(0);
            apply::delete(&pods, &pod, grace_seconds).await?;
            self.wait_until_gone(&pod, REPORT_DELAY * 2).await?;
        }

        self.save_volume(member, state).await?;
        if has_kept_pod {
            if self.resume(member).await? {
                return Ok(());
            }
            self.stop(member).await?;
        }
        // A resize that failed for the previous pod may be tried again for the new one.
        self.abandoned_resize.take_if(|(resized, _)| resized == member);

        let mut pod = self.observer.next_pod(member, start).await?;
        // `apart_from` (the members whose nodes to avoid) is set only for a move. If the new pod tolerates the taints
        // of a drain, it could be scheduled on the very node that is being drained.
        if matches!(start, StartMode::Join { placement, .. } if !placement.apart_from.is_empty())
            && let Some(spec) = &mut pod.spec
            && spec.tolerations.iter().flatten().any(scheduling::tolerates_drains)
            && let Some(nodes) = self.observer.all_nodes(Duration::ZERO).await
        {
            placement::avoid_drained_nodes(spec, nodes.iter().map(AsRef::as_ref));
        }

        match admission::create_pod(&self.writer.client, &apply::post(), &pod).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 409 => {
                let live = pods.get(member).await?;
                self.observer.must_be_ours(&live)?;
                Err(Error::refused("its previous pod still exists"))
            }
            Err(error) => Err(creation_error(error)),
        }
    }

    /// Changes the member list that a container reads when it starts.
    pub(super) async fn update_initial_cluster(
        &self,
        member: &str,
        members: &[(String, String)],
    ) -> Result<(), Failure> {
        let start = StartMode::Join {
            initial_cluster: members.to_vec(),
            placement: Placement::default(),
        };
        let annotations = self.observer.render.initial(member, &start);
        let is_outdated = |pod: &Pod| pod.annotations().get(INITIAL_CLUSTER) != annotations.get(INITIAL_CLUSTER);
        let cached = self.observer.watched.pods.get(&self.observer.key(member));
        if cached.is_some_and(|pod| !is_outdated(&pod)) {
            return Ok(());
        }
        match self.observer.find::<Pod>(member).await?.filter(is_outdated) {
            Some(pod) => {
                self.writer
                    .patch_metadata(&pod, "annotations", json!(annotations))
                    .await
            }
            None => Ok(()),
        }
    }

    /// Deletes a member's pod and waits until it is gone.
    pub(super) async fn stop(&mut self, member: &str) -> Result<(), Failure> {
        let Some(pod) = self.delete_pod(member).await? else {
            return Ok(());
        };
        self.wait_until_gone(&pod, stop_timeout(&pod)).await
    }

    /// Requests the deletion of a member's pod. Returns the pod, if it existed.
    async fn delete_pod(&self, member: &str) -> Result<Option<Pod>, Failure> {
        let pods: Api<Pod> = self.writer.api();
        let mut first: Option<Pod> = None;
        loop {
            if mutant::planted(Bug::DeletePodByCachedName) {
                return self.delete_cached_pod(member).await;
            }
            let live = if mutant::planted(Bug::ReadPodFromCacheBeforeDelete) {
                pods.get_with(member, &kube::api::GetParams::any()).await.ok()
            } else {
                self.observer.find(member).await?
            };
            let Some(pod) = live else {
                return Ok(first);
            };

            // On a retry, another uid means that the pod is gone. Its successor must not be deleted.
            let same = first.as_ref().is_none_or(|first| first.uid() == pod.uid());
            if !same || pod.metadata.deletion_timestamp.is_some() {
                return Ok(first.or(Some(pod)));
            }
            let has_just_started =
                first.as_ref().is_some_and(|first| pods::address(first).is_none()) && pods::address(&pod).is_some();
            if has_just_started {
                // The deletion was planned while the member was down. Now that it runs, the quorum may depend on it.
                return Err(Failure::Other(format!(
                    "pod {member} has just started, so it is not deleted"
                )));
            }

            let deleted = apply::delete(&pods, &pod, None).await;
            first = Some(pod);
            match deleted {
                // A kubelet wrote its status in between: read the pod again.
                Err(Failure::Api(kube::Error::Api(status))) if status.code == 409 => {}
                Err(failure) => return Err(failure),
                Ok(()) => return Ok(first),
            }
        }
    }

    /// A planted bug: deletes by name what a cache shows.
    async fn delete_cached_pod(&self, member: &str) -> Result<Option<Pod>, Failure> {
        let pods: Api<Pod> = self.writer.api();
        let cached = pods.get_with(member, &kube::api::GetParams::any()).await.ok();
        if cached.is_some() {
            pods.delete(member, &kube::api::DeleteParams::default()).await?;
        }
        Ok(cached)
    }

    async fn wait_until_gone(&self, pod: &Pod, timeout: Duration) -> Result<(), Failure> {
        let end = clock::now() + timeout;
        let name = pod.name_any();
        loop {
            match self.writer.api::<Pod>().get_metadata_opt(&name).await? {
                Some(live) if live.uid() == pod.uid() => {}
                Some(_) | None => return Ok(()),
            }
            if clock::now() > end {
                return Err(Failure::Other(format!(
                    "pod {name} is still being deleted after {} s: check its node {}",
                    timeout.as_secs(),
                    pods::node_name(pod)
                )));
            }
            clock::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Deletes the pod of a removed member, and the jobs on its volume.
    pub(super) async fn retire_pods(&mut self, member: &str) -> Result<(), Failure> {
        let pods: Api<Pod> = self.writer.api();
        for pod in pods.list(&pods::of_member(member)).await? {
            if self.observer.is_ours(&pod) && pods::is_data_job(&pod) {
                apply::delete(&pods, &pod, None).await?;
            }
        }

        if let Some(pod) = self.observer.find::<Pod>(member).await? {
            if pods::outlives_its_deletion(&pod, self.observer.now())
                || self.observer.is_silent(&pods::node_name(&pod)).await
            {
                // No kubelet confirms that it is gone. The cluster refuses it, and its name and volume stay unused.
                self.delete_pod(member).await?;
            } else {
                self.stop(member).await?;
            }
        }

        Ok(())
    }

    /// Marks the volume of a removed member as retired, or forgets it if its claim is gone.
    pub(super) async fn retire_volume(&mut self, member: &str, volume: VolumeRecord) -> Result<(), Failure> {
        if self.live_claim(member, &volume.uid).await?.is_some() {
            let mut state = volume.state;
            state.retired = Some(self.observer.now());
            self.write_state(member, &volume.uid, state).await?;
        } else if let Some(record) = &mut self.observer.record {
            record.volumes.remove(member);
        }
        self.observer.health.remove(member);
        Ok(())
    }
}
