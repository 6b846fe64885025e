//! `quorate uninstall`: the pre-delete hook of the chart `etcd`.
//!
//! Invariant: it succeeds only once the objects are gone. Their finalizers need the operator, which Helm deletes next.

use crate::api::decode::Decoded;
use crate::api::{EtcdBackup, EtcdCluster};
use crate::system::{clock, kube_client, pod_network};
use anyhow::Context;
use clap::Args;
use kube::api::DeleteParams;
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use std::fmt::Debug;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub struct Options {
    /// Name of the EtcdCluster in the namespace of this pod
    cluster: String,
    /// An EtcdBackup to delete afterwards
    #[arg(long)]
    backup: Option<String>,
}

pub async fn run(options: &Options) -> anyhow::Result<()> {
    let client = kube_client::builder(kube_client::infer().await?)?.build();
    delete(
        &Api::<Decoded<EtcdCluster>>::default_namespaced(client.clone()),
        &options.cluster,
    )
    .await?;
    match &options.backup {
        Some(name) => delete(&Api::<Decoded<EtcdBackup>>::default_namespaced(client), name).await,
        None => Ok(()),
    }
}

async fn delete<K>(api: &Api<K>, name: &str) -> anyhow::Result<()>
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug,
{
    let object = format!("{} {name}", K::kind(&()));
    let params = DeleteParams::background();
    let is_unreachable = |error: &kube::Error| matches!(error, kube::Error::Service(_) | kube::Error::HyperError(_));
    match pod_network::retry(|| api.delete(name, &params), is_unreachable).await {
        Err(kube::Error::Api(status)) if status.code == 404 => return Ok(()),
        deleted => deleted.with_context(|| format!("deleting {object}"))?,
    };
    tracing::info!("waiting for the deletion of {object}; its status shows what the operator waits for");
    while api
        .get_metadata_opt(name)
        .await
        .with_context(|| format!("reading {object}"))?
        .is_some()
    {
        clock::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
