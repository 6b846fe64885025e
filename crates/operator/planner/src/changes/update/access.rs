//! The credentials that clients need while `clientCertAuth` differs between the spec and the members.
//!
//! Invariant: a client's Secret works with every member that may run, and with the spec.

use alloc::borrow::Cow;
use mutant::Bug;

use crate::facts::peer_port;
use crate::vocabulary::access::{PasswordSource, Passwords, SecretFormat};
use crate::vocabulary::spec::{ClusterSpec, Issuer};
use crate::vocabulary::state::Member;
use crate::vocabulary::update::Updates;
use crate::{ClusterView, MemberSettings};

const RESTRICTING_FLAG: &str = "client-cert-allowed-hostname";

impl Updates {
    /// A member can outlive the record of its settings, for example after a revert, so the difference is remembered.
    pub(super) fn note_mixed_access(&mut self, view: &ClusterView<'_>) {
        let has_other_settings =
            |member: &Member| member.may_run() && !member.has(&self.working) && !member.has(self.started());
        self.has_mixed_access = self.started().client_cert_auth != self.working.client_cert_auth
            || (self.has_mixed_access && view.own_members().any(has_other_settings));
    }

    /// Whether a member may admit a client that it would refuse with the edit.
    pub(super) fn may_admit_more_than(&self, edit: &MemberSettings) -> bool {
        let working = &self.working;
        let may_ignore_certificates = self.has_mixed_access || !working.client_cert_auth;
        let mut tokens = working.tokens.iter().zip(&edit.tokens);
        let mut new_flags = edit.flags.iter().filter(|flag| !working.flags.contains(flag));

        (edit.client_cert_auth && may_ignore_certificates)
            || tokens.any(|(old, new)| old.key != new.key)
            || new_flags
                .any(|(flag, _)| flag == RESTRICTING_FLAG || peer_port::RESTRICTING_FLAGS.contains(&flag.as_str()))
    }
}

/// The spec, with the certificates or passwords that it has dropped and that members still need.
pub(crate) fn with_needed_credentials<'a>(updates: &Updates, spec: &'a ClusterSpec) -> Cow<'a, ClusterSpec> {
    let differs = updates.has_mixed_access || updates.working.client_cert_auth != spec.tls.client_cert_auth;
    // With a provided certificate, clients have passwords and no certificates of their own in either case.
    let issuer = spec.tls.client.as_ref().map(|side| &side.issuer);
    let can_issue = !matches!(issuer, None | Some(Issuer::Secret { .. }));
    if !differs || !can_issue || spec.auth != Some(true) || mutant::planted(Bug::PublishSecretsOfSpec) {
        return Cow::Borrowed(spec);
    }

    // The user's own Secrets may have been deleted with the edit, so nothing here refers to them.
    let mut spec = spec.clone();
    let passwords = spec.passwords.get_or_insert_with(|| Passwords {
        root: PasswordSource::Unchanged,
        tokens: updates.working.tokens.clone().filter(|tokens| tokens.key.is_none()),
        with_certificates: true,
    });
    passwords.with_certificates = true;
    // Only clients whose Secret has the plain format may have a password.
    let clients = spec.clients.iter_mut();
    for client in clients.filter(|client| client.secret.format == SecretFormat::Plain) {
        // A password is generated only if the client's Secret has none.
        client.password.get_or_insert(PasswordSource::Generated);
        // A certificate that names its user logs in without a password. If the spec has dropped `clientCertAuth`, a
        // client keeps such a certificate if it has one, but a new certificate names no user (`requires_password`).
        client.keeps_named_certificate = !spec.tls.client_cert_auth && !client.requires_password;
        client.requires_password |= client.keeps_named_certificate;
    }
    Cow::Owned(spec)
}
