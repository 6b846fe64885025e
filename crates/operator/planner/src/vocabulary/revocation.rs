//! What the journal stores about a request to revoke all credentials.

use alloc::collections::BTreeSet;
use serde::{Deserialize, Serialize};

use super::access::PasswordSource;
use super::spec::{ClusterSpec, Issuer};
use crate::prelude::*;

/// The last request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Revocation {
    /// The value of the annotation.
    pub token: String,
    pub stage: Stage,
    /// The members that have yet to restart in this stage.
    pub restarts: BTreeSet<String>,
    /// The id of the cluster whose passwords were replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The annotation came with a new cluster.
    Inherited,
    Requested,
    Replacing,
    /// Like `Replacing`, while members restart because upstream etcd reads CAs only at its start.
    LoadingCas,
    /// A restore may have brought back revoked passwords.
    ResettingPasswords,
    EndingConnections,
    Done,
}

impl Revocation {
    pub(crate) fn is_finished(&self) -> bool {
        matches!(self.stage, Stage::Inherited | Stage::Done)
    }

    pub(crate) fn is_replacing(&self) -> bool {
        matches!(
            self.stage,
            Stage::Replacing | Stage::LoadingCas | Stage::ResettingPasswords
        )
    }
}

/// The fields that name credentials which only their owner can replace.
pub fn user_managed_fields(spec: &ClusterSpec) -> Vec<String> {
    let mut fields = Vec::new();
    for (name, side) in [("client", &spec.tls.client), ("peer", &spec.tls.peer)] {
        match side.as_ref().map(|side| &side.issuer) {
            Some(Issuer::CertManager { .. }) => fields.push(format!("tls.{name}.certManager")),
            Some(Issuer::Secret { .. }) => fields.push(format!("tls.{name}.secretRef")),
            Some(Issuer::SelfSigned) | None => {}
        }
    }
    if spec
        .passwords
        .as_ref()
        .is_some_and(|passwords| matches!(passwords.root, PasswordSource::Secret(_)))
    {
        fields.push("auth.rootPasswordSecretRef".to_owned());
    }
    if spec.signed_tokens().is_some_and(|tokens| tokens.key.is_some()) {
        fields.push("auth.token.keySecretRef".to_owned());
    }
    let clients = spec
        .clients
        .iter()
        .filter(|client| matches!(client.password, Some(PasswordSource::Secret(_))));
    fields.extend(clients.map(|client| format!("password.secretRef of client {}", client.name)));
    fields
}
