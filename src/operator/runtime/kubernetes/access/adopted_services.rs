//! Points the Services of an adopted cluster to the new members, or back.

use crate::operator::runtime::kubernetes::KubernetesRuntime;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::manifests::adopted_services::patch;
use k8s_openapi::api::core::v1::Service;
use kube::api::Patch;

impl KubernetesRuntime {
    pub(crate) async fn point_service(&mut self, name: &str, to_new_members: bool) -> Result<(), Failure> {
        self.observer.adopted_services.read = None;
        let api = self.api::<Service>();
        let service = api.get(name).await?;
        let body = patch(&service, &self.observer.render.names.selector(), to_new_members)
            .map_err(|why| Failure::Other(format!("bootstrap.adopt.services: Service {name} {why}")))?;
        api.patch(name, &apply::merge(), &Patch::Merge(&body)).await?;
        Ok(())
    }
}
