//! Finds out before the first tick of a policy whether the pod of its backups can start.

use super::KubernetesBackups;
use super::pod::{self, Origin};
use crate::api::EtcdBackup;
use crate::operator::reconciler::backups::{Admission, Attempt, Purpose};
use crate::operator::reconciler::runtime::Error;
use crate::operator::runtime::kubernetes::jobs;
use crate::operator::runtime::kubernetes::reader::Reader;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, PodSpec, Secret};

impl KubernetesBackups<'_> {
    /// Submits the pod as a dry run, and looks for the objects that a kubelet would wait for.
    pub(super) async fn try_pod(&self, backup: &EtcdBackup) -> Result<Admission, Error> {
        let attempt = Attempt {
            purpose: Purpose::Take,
            number: 1,
            basis: String::new(),
        };
        // Members that are down may be back by the next tick.
        let origin = self.origin(backup).unwrap_or_else(|_| Origin {
            pull_secrets: self.pull_secrets(backup),
            ..Origin::default()
        });
        let pod = pod::for_attempt(backup, &attempt, &origin).render(&self.context.runtime.settings);
        match jobs::create_dry_run(&self.context.clients.backups, &pod).await {
            Ok(_) => {}
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(kube::Error::Api(status)) if status.code != 429 => {
                let why = format!("the pod of the next backup would be rejected: {}", status.message);
                return Ok(Admission::Rejected(why));
            }
            Err(error) => return Err(error.into()),
        }
        let missing = self.missing_reference(&pod.spec.unwrap_or_default()).await?;
        Ok(missing.map_or(Admission::Accepted, |(field, kind, name)| {
            Admission::Rejected(format!(
                "{field}: {kind} {name:?} does not exist in this namespace: create it"
            ))
        }))
    }

    /// The field, kind and name of an object that the pod needs and that does not exist.
    async fn missing_reference(&self, pod: &PodSpec) -> kube::Result<Option<(&'static str, &'static str, String)>> {
        let reader = Reader::new(self.context.clients.backups.clone());
        let volumes = pod.volumes.iter().flatten();
        for claim in volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref()) {
            let claims = reader.namespaced::<PersistentVolumeClaim>(self.namespace);
            if claims.get_metadata_opt(&claim.claim_name).await?.is_none() {
                let name = claim.claim_name.clone();
                return Ok(Some(("spec.destination.pvc", "PersistentVolumeClaim", name)));
            }
        }
        const ENV: &str = "spec.podTemplate.spec.env";
        for container in &pod.containers {
            for variable in container.env.iter().flatten() {
                let Some(source) = &variable.value_from else { continue };
                if let Some(key) = source.secret_key_ref.as_ref().filter(|key| key.optional != Some(true)) {
                    let secrets = reader.namespaced::<Secret>(self.namespace);
                    if secrets.get_metadata_opt(&key.name).await?.is_none() {
                        return Ok(Some((ENV, "Secret", key.name.clone())));
                    }
                }
                if let Some(key) = source
                    .config_map_key_ref
                    .as_ref()
                    .filter(|key| key.optional != Some(true))
                {
                    let maps = reader.namespaced::<ConfigMap>(self.namespace);
                    if maps.get_metadata_opt(&key.name).await?.is_none() {
                        return Ok(Some((ENV, "ConfigMap", key.name.clone())));
                    }
                }
            }
        }
        Ok(None)
    }
}
