//! The credentials that clients need while `clientCertAuth` differs between the spec and the members.
//!
//! Invariant: a client's Secret works with every member that may run, and with the spec.

use alloc::borrow::Cow;
use mutant::Bug;

use super::{Updates, own_members};
use crate::input::access::{PasswordSource, Passwords, SecretFormat};
use crate::input::spec::{ClusterSpec, Issuer};
use crate::input::state::Member;
use crate::input::view::ClusterView;

impl Updates {
    /// A member can outlive the record of its settings, for example after a revert, so the difference is remembered.
    pub(super) fn note_mixed_access(&mut self, view: &ClusterView<'_>) {
        let has_other_settings =
            |member: &Member| member.may_run() && !member.has(&self.working) && !member.has(self.started());
        self.has_mixed_access = self.started().client_cert_auth != self.working.client_cert_auth
            || (self.has_mixed_access && own_members(view).any(has_other_settings));
    }

    pub(super) fn may_ignore_certificates(&self) -> bool {
        self.has_mixed_access || !self.working.client_cert_auth
    }

    /// The spec, with the certificates or passwords that it has dropped and that members still need.
    pub(crate) fn with_needed_credentials<'a>(&self, spec: &'a ClusterSpec) -> Cow<'a, ClusterSpec> {
        let differs = self.has_mixed_access || self.working.client_cert_auth != spec.tls.client_cert_auth;
        // With a provided certificate, clients have passwords and no certificates of their own in either case.
        let can_issue = spec
            .tls
            .client
            .as_ref()
            .is_some_and(|side| !matches!(side.issuer, Issuer::Secret { .. }));
        if !differs || !can_issue || spec.auth != Some(true) || mutant::planted(Bug::PublishSecretsOfSpec) {
            return Cow::Borrowed(spec);
        }

        // The user's own Secrets may have been deleted with the edit, so nothing here refers to them.
        let mut spec = spec.clone();
        let passwords = spec.passwords.get_or_insert_with(|| Passwords {
            root: PasswordSource::Unchanged,
            tokens: self.working.tokens.clone().filter(|tokens| tokens.key.is_none()),
            with_certificates: true,
        });
        passwords.with_certificates = true;
        for client in spec
            .clients
            .iter_mut()
            .filter(|client| client.secret.format == SecretFormat::Plain)
        {
            // A password is generated only if the client's Secret has none.
            client.password.get_or_insert(PasswordSource::Generated);
        }
        Cow::Owned(spec)
    }
}
