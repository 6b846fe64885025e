//! `quorate readiness`: the pod of the chart `etcd` that makes `helm --wait` wait for the cluster.
//!
//! Invariants:
//! 1. The probe succeeds only for the spec that was rendered together with this pod.
//!    Helm updates the cluster after the pod.
//! 2. After its first success, the probe always succeeds and no longer calls the API server.

use crate::api::EtcdCluster;
use crate::api::keys::SPEC_HASH;
use crate::api::status::ConditionType;
use crate::system::{http_server, kube_client};
use anyhow::{Context, ensure};
use clap::Args;
use http::StatusCode;
use kube::{Api, ResourceExt};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::OnceCell;

#[derive(Debug, Args)]
pub struct Options {
    /// Name of the EtcdCluster in the namespace of this pod
    cluster: String,
    /// The expected value of the cluster's annotation quorate.dev/spec-hash
    #[arg(long)]
    spec_hash: String,
    /// The address of the probe
    #[arg(long, default_value = "[::]:8080")]
    address: SocketAddr,
}

struct Probe {
    clusters: Api<EtcdCluster>,
    options: Options,
    passed: OnceCell<()>,
}

impl Probe {
    async fn check(&self) -> anyhow::Result<()> {
        let cluster = self
            .clusters
            .get(&self.options.cluster)
            .await
            .context("reading the EtcdCluster")?;
        ensure!(
            cluster.annotations().get(SPEC_HASH) == Some(&self.options.spec_hash),
            "the EtcdCluster does not have the spec of this release yet"
        );
        let status = cluster
            .status
            .filter(|status| status.observed_generation == cluster.metadata.generation);
        let mut conditions = status.iter().flat_map(|status| &status.conditions);
        let ready = conditions.find(|condition| condition.kind == ConditionType::Ready);
        let ready = ready.context("the operator has not observed the current spec yet")?;
        ensure!(ready.is_true(), "the cluster is not ready: {}", ready.message);
        Ok(())
    }

    async fn respond(self: Arc<Self>) -> http_server::TextResponse {
        match self.passed.get_or_try_init(|| self.check()).await {
            Ok(()) => http_server::text(StatusCode::OK, "ok"),
            Err(error) => {
                let why = super::describe::error(error);
                tracing::info!("{why}");
                http_server::text(StatusCode::SERVICE_UNAVAILABLE, why)
            }
        }
    }
}

pub async fn run(options: Options) -> anyhow::Result<()> {
    let client = kube_client::builder(kube_client::infer().await?)?.build();
    let listener = http_server::listen(options.address).await;
    let listener = listener.with_context(|| format!("listening on {}", options.address))?;
    let probe = Arc::new(Probe {
        clusters: Api::default_namespaced(client),
        options,
        passed: OnceCell::new(),
    });
    http_server::serve(listener, "readiness", move |_| Arc::clone(&probe).respond()).await;
    Ok(())
}
