//! Runs a new image with the members' flags and `--version` in a pod of its own, before a member is stopped. Both
//! servers parse their flags first. The same pod tries the settings that a node may not support (see
//! [`crate::operator::runtime::kubernetes::manifests::pod_settings`]).
//!
//! Invariant: the pod has the members' placement, user and pull settings, but none of their volumes or Secrets.

use crate::operator::reconciler::exit_log;
use crate::operator::reconciler::runtime::Observer;
use crate::operator::runtime::kubernetes::api_client::writer::Writer;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::jobs::{self, JobPod, Progress};
use crate::operator::runtime::kubernetes::manifests::render::Render;
use crate::operator::runtime::kubernetes::names::{TEMPLATE, TRIAL_IMAGE};
use crate::operator::runtime::kubernetes::objects::{containers, pods, quota};
use crate::operator::runtime::kubernetes::observation::observer::KubernetesObserver;
use crate::planner::spec::Engine;
use crate::planner::update::Trial;
use crate::planner::{MemberSettings, Timestamp};
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt;
use std::sync::Arc;
use std::time::Duration;

/// The timeout for pulling and running the image. A trial that has not passed is retried after twice this timeout.
const LIFETIME: Duration = Duration::from_secs(300);
/// The kubelet's reasons for a container that it cannot start. `ErrImagePull` is only the first attempt.
const UNSTARTABLE: [&str; 6] = [
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "InvalidImageName",
    "CreateContainerError",
    "CreateContainerConfigError",
    "RunContainerError",
];

/// The kubelet's reasons for rejecting the sandbox of a pod.
const SANDBOX_REJECTIONS: [&str; 2] = ["SysctlForbidden", "AppArmor"];

fn template_of(pod: &Pod) -> Option<&String> {
    pod.annotations().get(TEMPLATE)
}

impl Render {
    /// Builds the pod that tries `settings`. Its annotations identify the image and the settings (by their hash,
    /// `template`), so that a later observation can tell what was tried.
    fn trial_pod(mut self, settings: &MemberSettings) -> Pod {
        self.use_spec(Arc::new(settings.apply_to(&self.desired)));
        let program = &settings.program;
        let flags = settings.flags.iter().map(|(flag, value)| format!("--{flag}={value}"));
        let small =
            [("cpu", "50m"), ("memory", "64Mi")].map(|(name, amount)| (name.to_owned(), Quantity(amount.into())));
        let mut metadata = self.job_metadata(&format!("{}-image-trial", self.names.own()));
        metadata.annotations = program.image.clone().map(|image| {
            [
                (TRIAL_IMAGE.to_owned(), image),
                (TEMPLATE.to_owned(), settings.template.clone()),
            ]
            .into()
        });

        let job = JobPod {
            metadata,
            arguments: flags.chain(["--version".into()]).collect(),
            template: self.volume_job_template(),
            resources: Some(ResourceRequirements {
                requests: Some(small.clone().into()),
                limits: Some(small.into()),
                claims: None,
            }),
            pull_secrets: self.pod.pull_secrets.clone(),
            lifetime: Some(LIFETIME),
            ..JobPod::default()
        };

        let mut pod = job.render(&self.settings);
        for container in pod.spec.iter_mut().flat_map(|spec| &mut spec.containers) {
            container.image.clone_from(&program.image);
            container.image_pull_policy = self.pull_policy();
            // Only upstream's image needs a command, because it has no entry point.
            container.command = (program.engine == Engine::Etcd).then(|| vec!["etcd".into()]);
        }
        pod
    }
}

/// `None` while the pod may still succeed soon.
fn result(pod: &Pod, progress: Progress) -> Option<Trial> {
    let state = containers::status(pod, containers::JOB).and_then(|status| status.state.as_ref());
    let waiting = state.and_then(|state| state.waiting.as_ref()?.reason.as_deref());
    let why = format!("does not start ({})", pods::pending_reason(pod, containers::JOB));
    let rejection = pod.status.as_ref().and_then(|status| status.reason.as_deref());
    match progress {
        Progress::Succeeded(_) => Some(Trial::Passed),
        _ if rejection.is_some_and(|reason| SANDBOX_REJECTIONS.contains(&reason)) => Some(Trial::Failed(format!(
            "is rejected by its node ({})",
            pods::end_reason(pod)
        ))),
        _ if waiting.is_some_and(|reason| UNSTARTABLE.contains(&reason)) => Some(Trial::Failed(why)),
        Progress::Blocked(_) if waiting == Some("ErrImagePull") => Some(Trial::Failed(why)),
        Progress::Blocked(_) | Progress::Failed(_) if pods::node_name(pod).is_empty() => Some(Trial::NoRoom(why)),
        Progress::Failed(jobs::JobFailure::NodeLost(_) | jobs::JobFailure::Terminated(_)) => None,
        Progress::Failed(jobs::JobFailure::Exited { code, message }) => {
            let lines: Vec<&str> = message.lines().filter(|line| !line.trim().is_empty()).collect();
            Some(Trial::Failed(exit_log::describe(
                &format!("failed with exit code {code}"),
                exit_log::relevant(&lines).iter().copied(),
            )))
        }
        Progress::Failed(failure) => Some(Trial::Failed(failure.to_string())),
        Progress::Starting | Progress::Running | Progress::Blocked(_) | Progress::Unreachable(_) => None,
    }
}

fn is_reusable(live: &Pod, desired: &Pod, now: Timestamp) -> bool {
    template_of(live) == template_of(desired)
        && !jobs::is_outdated(live, desired)
        && now.since(pods::creation_time(live)) < LIFETIME * 2
}

/// Runs the trial pod of one cluster.
#[derive(Default)]
pub(crate) struct ImageTrial {
    /// The hash of the settings whose trial pod the API server has rejected.
    rejection: Option<(String, Trial)>,
}

impl ImageTrial {
    pub(crate) fn result(&self, observer: &KubernetesObserver) -> Option<(String, Trial)> {
        let Some(pod) = &observer.trial_pod else {
            return self.rejection.clone();
        };
        if pod.metadata.deletion_timestamp.is_some() {
            return None;
        }
        Some((template_of(pod)?.clone(), result(pod, observer.job_progress(pod))?))
    }

    pub(crate) async fn ensure(
        &mut self,
        observer: &KubernetesObserver,
        writer: &Writer,
        settings: Option<&MemberSettings>,
    ) -> Result<(), Failure> {
        self.rejection = None;
        let now = observer.now();
        let result = match (
            &observer.trial_pod,
            settings.map(|settings| Render::clone(&observer.render).trial_pod(settings)),
        ) {
            (Some(live), Some(desired)) if is_reusable(live, &desired, now) => Ok(()),
            (Some(live), _) => jobs::delete(&writer.api(), live, now).await,
            (None, Some(desired)) => self.create(&observer.render, writer, desired).await,
            (None, None) => Ok(()),
        };
        match result {
            // The observation was stale.
            Err(Failure::Api(kube::Error::Api(status))) if status.code == 409 => Ok(()),
            result => result,
        }
    }

    async fn create(&mut self, render: &Render, writer: &Writer, mut pod: Pod) -> Result<(), Failure> {
        let mut created = jobs::create(&writer.client, &pod).await;
        // A LimitRange may demand more resources. It admits those of the members.
        if matches!(&created, Err(kube::Error::Api(status)) if status.code == 403) {
            for container in pod.spec.iter_mut().flat_map(|spec| &mut spec.containers) {
                container.resources = Some(render.resources());
            }
            created = jobs::create(&writer.client, &pod).await;
        }
        let lacks_room = created.as_ref().is_err_and(quota::is_exceeded);
        match created {
            Err(kube::Error::Api(status)) if matches!(status.code, 400 | 403 | 422) => {
                let why = format!("is rejected ({})", status.message);
                let trial = if lacks_room {
                    Trial::NoRoom(why)
                } else {
                    Trial::Rejected(why)
                };
                self.rejection = template_of(&pod).map(|template| (template.clone(), trial));
                Ok(())
            }
            created => Ok(created.map(drop)?),
        }
    }
}
