//! Points the Services of an adopted cluster to the new members, or back.

use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::api_client::writer::Writer;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::manifests::adopted_services::patch;
use crate::operator::runtime::kubernetes::observation::observer::KubernetesObserver;
use k8s_openapi::api::core::v1::Service;
use kube::api::Patch;

pub(crate) async fn route_clients(
    observer: &mut KubernetesObserver,
    writer: &Writer,
    name: &str,
    to_new_members: bool,
) -> Result<(), Failure> {
    observer.adopted_services.read = None;
    let api = writer.api::<Service>();
    let service = api.get(name).await?;
    let body = patch(&service, &observer.render.names.selector(), to_new_members)
        .map_err(|why| Failure::Other(format!("bootstrap.adopt.services: Service {name} {why}")))?;
    api.patch(name, &apply::merge(), &Patch::Merge(&body)).await?;
    Ok(())
}
