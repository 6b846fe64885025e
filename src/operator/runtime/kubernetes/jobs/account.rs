//! The default ServiceAccount of pods that access backup stores. It has no permissions in Kubernetes; cloud providers
//! attach their identities to it.
//!
//! Invariant: an existing account is never changed.

use crate::operator::runtime::kubernetes::names::BACKUP_ACCOUNT;
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::api::PostParams;
use kube::{Api, ResourceExt};

/// Creates the account if `pod` uses it and it does not exist.
pub async fn ensure(api: &Api<ServiceAccount>, pod: &Pod) -> Result<(), kube::Error> {
    let named = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
    if named != Some(BACKUP_ACCOUNT) || api.get_opt(BACKUP_ACCOUNT).await?.is_some() {
        return Ok(());
    }
    let mut account = ServiceAccount {
        automount_service_account_token: Some(false),
        ..ServiceAccount::default()
    };
    account.metadata.name = Some(BACKUP_ACCOUNT.into());
    account
        .labels_mut()
        .insert("app.kubernetes.io/managed-by".into(), "quorate".into());
    match api.create(&PostParams::default(), &account).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        Err(error) => Err(error),
    }
}
