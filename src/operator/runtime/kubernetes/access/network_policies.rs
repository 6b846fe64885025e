//! Applies the NetworkPolicies of a cluster. The API server validates the user's selectors, so a policy can be
//! rejected.
//!
//! Invariants:
//! 1. An invalid selector does not leave a new cluster open: it gets the default policy.
//! 2. An invalid selector cuts off no client of a cluster that has served, and no backup: what exists stays.

use crate::operator::runtime::kubernetes::KubernetesRuntime;
use crate::operator::runtime::kubernetes::failure::Failure;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use std::sync::Arc;

impl KubernetesRuntime {
    pub(crate) async fn ensure_network_policies(&mut self, external_peers: bool) -> Result<(), Failure> {
        let members = self.ensure_members_policy(external_peers).await;
        members.and(self.ensure_jobs_policy(external_peers).await)
    }

    pub(crate) async fn remove_network_policies(&mut self) -> Result<(), Failure> {
        let render = Arc::clone(&self.observer.render);
        self.remove::<NetworkPolicy>(render.names.own()).await?;
        self.remove::<NetworkPolicy>(&render.names.jobs_policy()).await
    }

    async fn ensure_members_policy(&mut self, external_peers: bool) -> Result<(), Failure> {
        let render = Arc::clone(&self.observer.render);
        let failure = match self.apply(&render.network_policy(external_peers)).await {
            Err(failure) if is_invalid(&failure) => failure,
            result => return result,
        };
        let is_new = (self.observer.record.as_ref()).is_none_or(|record| record.journal.cluster_id.is_none());
        if is_new && self.api::<NetworkPolicy>().get_opt(render.names.own()).await?.is_none() {
            self.apply(&render.network_policy_for(&[], external_peers)).await?;
        }
        Err(with_remedy(&failure, "clientSelectors"))
    }

    async fn ensure_jobs_policy(&mut self, external_peers: bool) -> Result<(), Failure> {
        let render = Arc::clone(&self.observer.render);
        let Some(policy) = render.jobs_policy(external_peers) else {
            return self.remove::<NetworkPolicy>(&render.names.jobs_policy()).await;
        };
        match self.apply(&policy).await {
            Err(failure) if is_invalid(&failure) => Err(with_remedy(&failure, "egress.stores")),
            result => result,
        }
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
