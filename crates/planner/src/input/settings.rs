//! Everything that a member is started with, except for its own name and addresses.
//!
//! Invariants:
//! - A set is whole. Its flags are stored as they were rendered, so a later release starts members with the same ones.
//! - A set refers to Secrets, but contains none, so using an earlier one brings back no deleted or replaced credential.

use crate::prelude::*;
use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use serde::{Deserialize, Serialize};

use super::access::SignedTokens;
use super::spec::{ClusterSpec, PodSettings, Program};
use crate::actions::resources;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberSettings {
    /// The [hash](resources::template) that members with these settings carry.
    pub template: String,
    pub program: Program,
    /// See [`resources::member_flags`].
    pub flags: Vec<(String, String)>,
    pub client_cert_auth: bool,
    pub tokens: Option<SignedTokens>,
    pub restart_token: String,
    pub pod: PodSettings,
}

impl MemberSettings {
    pub fn of(spec: &ClusterSpec) -> MemberSettings {
        MemberSettings {
            template: resources::template(spec),
            program: spec.program(),
            flags: resources::member_flags(spec),
            client_cert_auth: spec.tls.client_cert_auth,
            tokens: spec.signed_tokens().cloned(),
            restart_token: spec.restart_token.clone(),
            pod: spec.pod.clone(),
        }
    }

    /// The same cluster, with these settings for its members.
    pub fn apply_to(&self, spec: &ClusterSpec) -> ClusterSpec {
        let mut spec = spec.with_program(&self.program);
        spec.tls.client_cert_auth = self.client_cert_auth;
        spec.restart_token.clone_from(&self.restart_token);
        spec.pod.clone_from(&self.pod);
        let quota = self.flags.iter().find(|(flag, _)| flag == "quota-backend-bytes");
        if let Some(quota) = quota.and_then(|(_, value)| value.parse().ok()) {
            spec.options.quota_bytes = quota;
        }
        spec.stored_settings = Some(Arc::new(self.clone()));
        spec
    }

    /// Whether both identify clients in the same way.
    pub(crate) fn authenticates_like(&self, other: &MemberSettings) -> bool {
        self.client_cert_auth == other.client_cert_auth && self.tokens == other.tokens
    }

    /// The fields and flags that differ, for messages.
    pub(crate) fn differences(&self, other: &MemberSettings) -> String {
        let fields = [
            ("engine", self.program.engine != other.program.engine),
            ("version", self.program.version != other.program.version),
            ("image", self.program.image != other.program.image),
            ("resources", self.pod.resources != other.pod.resources),
            ("podTemplate", self.pod.template != other.pod.template),
            ("imagePullPolicy", self.pod.pull_policy != other.pod.pull_policy),
            ("imagePullSecrets", self.pod.pull_secrets != other.pod.pull_secrets),
            (
                "tls.client.clientCertAuth",
                self.client_cert_auth != other.client_cert_auth,
            ),
            ("auth", self.tokens != other.tokens),
            ("quorate.dev/restart", self.restart_token != other.restart_token),
        ];
        let (own, others): (BTreeSet<_>, BTreeSet<_>) = (self.flags.iter().collect(), other.flags.iter().collect());
        let flags: BTreeSet<String> = own
            .symmetric_difference(&others)
            .map(|(flag, _)| format!("--{flag}"))
            .collect();
        let fields = fields
            .into_iter()
            .filter(|(_, differs)| *differs)
            .map(|(field, _)| field.to_owned());
        fields.chain(flags).collect::<Vec<_>>().join(", ")
    }
}
