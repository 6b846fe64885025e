//! Finds out before the first tick of a policy whether the pod of its backups can start.

use super::KubernetesBackups;
use super::pod::{self, Origin};
use crate::api::EtcdBackup;
use crate::operator::reconciler::backups::{Admission, Attempt, Purpose};
use crate::operator::reconciler::runtime::Error;
use crate::operator::runtime::kubernetes::api_client::reader::Reader;
use crate::operator::runtime::kubernetes::jobs;
use crate::operator::runtime::kubernetes::objects::quota;
use crate::operator::runtime::kubernetes::preflight::references;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PodSpec};

impl KubernetesBackups<'_> {
    /// Submits the pod as a dry run, and looks for the objects that a kubelet would wait for.
    pub(super) async fn try_pod(&self, backup: &EtcdBackup) -> Result<Admission, Error> {
        let attempt = Attempt::new(Purpose::Take, 1, String::new());
        // Members that are down may be back by the next tick.
        let origin = self.origin(backup).unwrap_or_else(|_| Origin {
            pull_secrets: self.pull_secrets(backup),
            ..Origin::default()
        });
        let origin = Origin {
            last_artifact_bytes: self.last_artifact_bytes(backup),
            ..origin
        };
        let pod = pod::for_attempt(backup, &attempt, &origin).render(self.context.settings);
        match jobs::create_dry_run(self.context.client, &pod).await {
            Ok(_) => {}
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(kube::Error::Api(status)) if status.code != 429 => {
                let why = quota::with_remedy(&status.message, "the EtcdBackup");
                let why = format!("the pod of the next backup would be rejected: {why}");
                return Ok(Admission::Rejected(why));
            }
            Err(error) => return Err(error.into()),
        }
        let missing = self.missing_reference(&pod.spec.unwrap_or_default()).await?;
        Ok(missing.map_or(Admission::Accepted, Admission::Rejected))
    }

    /// Describes an object that the pod needs and that does not exist.
    async fn missing_reference(&self, pod: &PodSpec) -> kube::Result<Option<String>> {
        let reader = Reader::new(self.context.client.clone());
        let volumes = pod.volumes.iter().flatten();
        for claim in volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref()) {
            let claims = reader.namespaced::<PersistentVolumeClaim>(self.namespace);
            if claims.get_metadata_opt(&claim.claim_name).await?.is_none() {
                return Ok(Some(format!(
                    "spec.destination.pvc: PersistentVolumeClaim {:?} does not exist in this namespace: create it",
                    claim.claim_name
                )));
            }
        }
        references::missing_variable(&reader, self.namespace, pod).await
    }
}
