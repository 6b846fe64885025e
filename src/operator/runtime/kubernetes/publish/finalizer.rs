//! The finalizer of an `EtcdCluster`.

use crate::api::EtcdCluster;
use crate::api::decode::Decoded;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::api_client::writer::Writer;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::DATA_FINALIZER;
use crate::planner::ClusterSpec;
use kube::ResourceExt;
use kube::api::Patch;
use serde_json::json;

/// Adds or removes the finalizer, which keeps the object until its deletion policy was carried out. Not by
/// server-side apply, which would keep a finalizer that came with an exported manifest.
pub(crate) async fn set(writer: &Writer, desired: &ClusterSpec, keep: bool) -> Result<(), Failure> {
    let api = writer.api::<Decoded<EtcdCluster>>();
    let live = api.get_metadata_opt(&desired.name).await?;
    let Some(live) = live.filter(|live| live.uid().as_ref() == Some(&desired.uid)) else {
        return Ok(());
    };
    let mut finalizers = live.finalizers().to_vec();
    finalizers.retain(|finalizer| finalizer != DATA_FINALIZER);
    if keep {
        finalizers.push(DATA_FINALIZER.to_owned());
    }
    // With the resource version, so that no other finalizer that was changed meanwhile is overwritten.
    let version = live.resource_version();
    let body = json!({ "metadata": { "resourceVersion": version, "finalizers": finalizers } });
    match api.patch(&desired.name, &apply::merge(), &Patch::Merge(&body)).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 && !keep => Ok(()),
        Err(error) => Err(error.into()),
    }
}
