//! Replaces the credentials in a cluster's Secrets.

use crate::api::keys::{JOB_OF, SECRETS_CHANGED};
use crate::operator::reconciler::certificates::{CLIENT, PEER};
use crate::operator::reconciler::passwords;
use crate::operator::runtime::kubernetes::access::CredentialManager;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::planner::resources::short_hash;
use crate::planner::spec::Issuer;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use serde_json::json;
use std::sync::Arc;

impl CredentialManager<'_> {
    pub(crate) async fn revoke(&mut self, token: &str) -> Result<(), Failure> {
        let desired = Arc::clone(&self.observer.render.desired);
        for (side, settings) in [(CLIENT, &desired.tls.client), (PEER, &desired.tls.peer)] {
            if let Some(settings) = settings
                .as_ref()
                .filter(|settings| settings.issuer == Issuer::SelfSigned)
            {
                self.revoke_ca(side, settings, token).await?;
            }
        }
        Ok(passwords::revoke(self, token).await?)
    }

    /// A kubelet updates mounted Secrets about once a minute, or when their pod changes. So the pods of members and
    /// jobs are annotated whenever `revoked` changes, and after the operator's start if a revocation `is_under_way`.
    /// A failure only delays the revocation.
    pub(super) async fn refresh_mounted_secrets(&mut self, revoked: &str, is_under_way: bool) {
        let announced = self.state.announced.replace(revoked.to_owned());
        if !announced.map_or(is_under_way, |announced| announced != revoked) {
            return;
        }
        let render = Arc::clone(&self.observer.render);
        for selector in [
            render.names.selector_text(),
            format!("{JOB_OF}={}", render.desired.name),
        ] {
            let pods = self
                .writer
                .api::<Pod>()
                .list(&ListParams::default().labels(&selector))
                .await;
            for pod in pods.into_iter().flatten() {
                let annotations = json!({ SECRETS_CHANGED: short_hash(revoked) });
                if let Err(error) = self.writer.patch_metadata(&pod, "annotations", annotations).await {
                    tracing::info!(%error, "cannot annotate a pod, so its Secrets are updated later");
                }
            }
        }
    }
}
