//! Everything that a member is started with, except for its own name and addresses.
//!
//! Invariants:
//! - A set is whole. Its flags are stored as they were rendered, so a later release starts members with the same ones.
//! - A set refers to Secrets, but contains none, so using an earlier one brings back no deleted or replaced credential.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use serde::{Deserialize, Serialize};

use super::access::SignedTokens;
use super::resources;
use super::spec::{ClusterSpec, PodSettings, Program};
use crate::prelude::*;

const QUOTA_FLAG: &str = "quota-backend-bytes";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberSettings {
    /// The [hash](resources::template) that members with these settings carry.
    pub template: String,
    pub program: Program,
    /// See [`resources::member_flags`].
    pub flags: Vec<(String, String)>,
    pub client_cert_auth: bool,
    /// It is not among `flags`, because a member also needs the file.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub checks_revocations: bool,
    pub tokens: Option<SignedTokens>,
    pub restart_token: String,
    pub pod: PodSettings,
    /// `None` in the record of an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_compaction: Option<QuotaCompaction>,
}

/// Whether members free space themselves, which follows `maintenance.alarms.nospace`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct QuotaCompaction {
    pub is_on: bool,
    /// The value that adds nothing to the [hash](resources::template). It is `true`, unless an earlier release has
    /// recorded `false`. Changing it would restart the members.
    pub unhashed: bool,
}

impl QuotaCompaction {
    pub(crate) fn of(spec: &ClusterSpec) -> QuotaCompaction {
        let stored = spec.stored_settings.as_ref().and_then(|stored| stored.quota_compaction);
        stored.unwrap_or(QuotaCompaction {
            is_on: spec.maintenance.nospace_auto,
            unhashed: spec.unhashed_quota_compaction,
        })
    }
}

impl MemberSettings {
    pub fn of(spec: &ClusterSpec) -> MemberSettings {
        MemberSettings {
            template: resources::template(spec),
            program: spec.program(),
            flags: resources::member_flags(spec),
            client_cert_auth: spec.tls.client_cert_auth,
            checks_revocations: spec.checks_revocations(),
            tokens: spec.signed_tokens().cloned(),
            restart_token: spec.restart_token.clone(),
            pod: spec.pod.clone(),
            quota_compaction: Some(QuotaCompaction::of(spec)),
        }
    }

    /// The same cluster, with these settings for its members.
    pub fn apply_to(&self, spec: &ClusterSpec) -> ClusterSpec {
        let mut spec = spec.with_program(&self.program);
        spec.tls.client_cert_auth = self.client_cert_auth;
        spec.restart_token.clone_from(&self.restart_token);
        spec.pod.clone_from(&self.pod);
        if let Some(quota) = self.quota() {
            spec.options.quota_bytes = quota;
        }
        spec.stored_settings = Some(Arc::new(self.clone()));
        spec
    }

    pub(crate) fn quota(&self) -> Option<u64> {
        self.flags.iter().find(|(flag, _)| flag == QUOTA_FLAG)?.1.parse().ok()
    }

    /// The hash stays the same, so the higher quota causes no further restart.
    pub(crate) fn with_quota_at_least(&self, other: &MemberSettings) -> MemberSettings {
        let mut settings = self.clone();
        if let Some(quota) = self.quota().max(other.quota())
            && let Some((_, value)) = settings.flags.iter_mut().find(|(flag, _)| flag == QUOTA_FLAG)
        {
            *value = quota.to_string();
        }
        settings
    }

    /// Whether they differ in something that an operator upgrade does not change.
    pub(crate) fn differs_by_edit(&self, other: &MemberSettings) -> bool {
        self.client_cert_auth != other.client_cert_auth
            || self.tokens != other.tokens
            || self.pod != other.pod
            || self.differs_in_quota_compaction(other)
            || self.quota() != other.quota()
            || self.program.minor_version() != other.program.minor_version()
    }

    fn differs_in_quota_compaction(&self, other: &MemberSettings) -> bool {
        let both = self.quota_compaction.zip(other.quota_compaction);
        both.is_some_and(|(own, others)| own.is_on != others.is_on)
    }

    pub(crate) fn differs_only_in_restart_token(&self, other: &MemberSettings) -> bool {
        let is_equal = !self.differs_by_edit(other) && self.program == other.program && self.flags == other.flags;
        is_equal && self.checks_revocations == other.checks_revocations && self.restart_token != other.restart_token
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
            ("clients", self.checks_revocations && !other.checks_revocations),
            ("auth", self.tokens != other.tokens),
            ("maintenance.alarms.nospace", self.differs_in_quota_compaction(other)),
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
