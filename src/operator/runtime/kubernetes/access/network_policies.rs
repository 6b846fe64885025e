//! Applies the NetworkPolicies of a cluster. The API server validates the user's selectors, so a policy can be
//! rejected.
//!
//! Invariants:
//! 1. An invalid selector does not leave a new cluster open: it gets the default policy.
//! 2. An invalid selector cuts off no client of a cluster that has served, and no backup: what exists stays.

use crate::operator::runtime::kubernetes::api_client::writer::Writer;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::manifests::render::Render;
use crate::operator::runtime::kubernetes::observation::observer::KubernetesObserver;
use k8s_openapi::api::networking::v1::NetworkPolicy;

pub(crate) async fn ensure(
    observer: &KubernetesObserver,
    writer: &mut Writer,
    external_peers: bool,
) -> Result<(), Failure> {
    let members = ensure_members_policy(observer, writer, external_peers).await;
    members.and(ensure_jobs_policy(&observer.render, writer, external_peers).await)
}

pub(crate) async fn remove(render: &Render, writer: &mut Writer) -> Result<(), Failure> {
    writer.remove::<NetworkPolicy>(render.names.own()).await?;
    writer.remove::<NetworkPolicy>(&render.names.jobs_policy()).await
}

async fn ensure_members_policy(
    observer: &KubernetesObserver,
    writer: &mut Writer,
    external_peers: bool,
) -> Result<(), Failure> {
    let render = &observer.render;
    let failure = match writer.apply(&render.network_policy(external_peers)).await {
        Err(failure) if is_invalid(&failure) => failure,
        result => return result,
    };
    let is_new = (observer.record.as_ref()).is_none_or(|record| record.journal.cluster_id.is_none());
    let policies = writer.api::<NetworkPolicy>();
    if is_new && policies.get_opt(render.names.own()).await?.is_none() {
        writer.apply(&render.network_policy_for(&[], external_peers)).await?;
    }
    Err(with_remedy(&failure, "clientSelectors"))
}

async fn ensure_jobs_policy(render: &Render, writer: &mut Writer, external_peers: bool) -> Result<(), Failure> {
    let Some(policy) = render.jobs_policy(external_peers) else {
        return writer.remove::<NetworkPolicy>(&render.names.jobs_policy()).await;
    };
    match writer.apply(&policy).await {
        Err(failure) if is_invalid(&failure) => Err(with_remedy(&failure, "egress.stores")),
        result => result,
    }
}

fn is_invalid(failure: &Failure) -> bool {
    matches!(failure, Failure::Api(kube::Error::Api(status)) if status.code == 422)
}

/// The API server names a field of the policy, which the user has not written.
fn with_remedy(failure: &Failure, field: &str) -> Failure {
    Failure::Other(format!(
        "check spec.networkPolicy.{field}, which is not in effect: {failure}"
    ))
}
