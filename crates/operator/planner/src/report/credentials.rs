//! The conditions about a cluster's certificates and users.

use core::time::Duration;

use super::conditions::Draft;
use crate::changes::revocation;
use crate::facts::peer_port;
use crate::prelude::*;
use crate::vocabulary::credentials::{Authentication, CaChange};
use crate::vocabulary::revocation::{Stage, user_managed_fields};
use crate::vocabulary::values::{ConditionReason, ConditionType};
use crate::{ClusterView, Journal, Reason};

const DAY: Duration = Duration::from_secs(86_400);
const EXPIRY_WARNING_MAX: Duration = DAY.saturating_mul(30);
const RELOAD_WARNING: Duration = DAY.saturating_mul(60);

/// `Ready` of a cluster whose members serve, but not the clients that the spec lists, or others too.
pub(crate) fn unready(view: &ClusterView<'_>, journal: &Journal) -> Option<Draft> {
    let (kind, refused) = (ConditionType::Ready, &journal.access.refused_clients);
    if !refused.is_empty() {
        return Some(Draft::new(
            kind,
            false,
            ConditionReason::ClientNotPublished,
            refused.join("; "),
        ));
    }
    let open = Reason::PeerPortOpen;
    peer_port::bypasses_permissions(view.spec, view.state)
        .then(|| Draft::new(kind, false, open.code(), open.to_string()))
}

/// The reason names the most important kind of problem, and the message has all.
pub(crate) fn platform_ready(view: &ClusterView<'_>, journal: &Journal) -> Draft {
    let mut problems = view.state.problems.clone();
    let mut reason = (!problems.is_empty()).then_some(ConditionReason::PlatformRefused);
    if peer_port::is_open(view.spec, view.state) {
        problems.push(Reason::PeerPortOpen.to_string());
        reason = Some(ConditionReason::PeerPortOpen);
    }

    let observed = view.state.credentials.unpublished.iter().flatten();
    for message in observed
        .map(|client| &client.message)
        .chain(&journal.access.refused_clients)
    {
        if !problems.iter().any(|problem| problem.contains(message)) {
            problems.push(message.clone());
        }
        reason = Some(ConditionReason::ClientNotPublished);
    }

    let code = reason.unwrap_or(ConditionReason::NothingInTheWay);
    Draft::new(
        ConditionType::PlatformReady,
        reason.is_none(),
        code,
        problems.join("; "),
    )
}

pub(crate) fn certificates_valid(view: &ClusterView<'_>) -> Draft {
    let kind = ConditionType::CertificatesValid;
    let all = view.members().filter_map(|member| member.certificate.as_ref());
    let first = all.min_by_key(|certificate| certificate.not_after);
    let Some(first) = first.filter(|first| first.not_after <= view.now.plus(expiry_warning(view))) else {
        return Draft::new(kind, true, ConditionReason::Valid, "");
    };
    let (what, at) = (&first.description, first.not_after);
    if at <= view.now {
        let message = format!("{what} expired at {at}: new connections fail until its issuer renews it");
        return Draft::new(kind, false, ConditionReason::Expired, message);
    }
    let message = format!("{what} expires at {at}: renew it, or find out why its issuer does not");
    Draft::new(kind, true, ConditionReason::ExpiresSoon, message)
}

/// A short-lived certificate is reported only once its renewal is overdue.
fn expiry_warning(view: &ClusterView<'_>) -> Duration {
    let sides = [&view.spec.tls.client, &view.spec.tls.peer].into_iter().flatten();
    let margins = sides.flat_map(|side| [side.renew_before / 2, side.ca_renew_before / 8]);
    margins.fold(EXPIRY_WARNING_MAX, Duration::min)
}

/// Only during a routine rotation of the client CA.
pub(crate) fn clients_must_reload(view: &ClusterView<'_>, journal: &Journal) -> Option<Draft> {
    let CaChange { published, deadline } = journal.client_ca_change?;
    let reason = if deadline.since(view.now) <= RELOAD_WARNING {
        ConditionReason::ChangeIsNear
    } else {
        ConditionReason::ChangeIsScheduled
    };
    let message = format!(
        "the members change to a new client CA by {deadline}: before then, restart the clients that have not read \
         ca.crt since {published}, such as kube-apiservers"
    );
    Some(Draft::new(ConditionType::ClientsMustReload, true, reason, message))
}

/// Authentication that the spec does not manage, as after a restore of data with users. It is no problem by itself,
/// because the clients may have accounts of their own.
fn certificates_refused(view: &ClusterView<'_>) -> Option<Draft> {
    let users = &view.state.credentials.refused_users;
    let (first, all) = (users.first()?, users.join(", "));
    let message = format!(
        "the data has authentication enabled, which keeps out the certificates that the operator hands out for {all}: \
         log in with a user and password of the data. To admit a certificate, run as root: etcdctl user add {first} \
         --no-password, and etcdctl user grant-role {first} ROLE. spec.auth.enabled does that too, but it can delete \
         users and change passwords: see docs/access.md"
    );
    let kind = ConditionType::AuthenticationEnabled;
    Some(Draft::new(kind, true, ConditionReason::CertificatesRefused, message))
}

/// Only if somebody seems to rely on permissions that etcd does not enforce, or is kept out by unmanaged ones.
pub(crate) fn authentication_enabled(view: &ClusterView<'_>) -> Option<Draft> {
    if view.spec.auth == Some(true) {
        return None;
    }
    let consequence = match view.state.credentials.authentication {
        Some(Authentication::Enabled) if view.spec.auth.is_none() => return certificates_refused(view),
        _ if view.spec.has_unprotected_tenants() => "Kamaji's tenants can read and write each other's keys",
        Some(Authentication::Disabled { users: 1.. }) => "the permissions of etcd's users have no effect",
        Some(_) | None => return None,
    };
    let remedy = if view.spec.is_external() {
        "run etcdctl auth enable"
    } else {
        "set spec.auth.enabled to true"
    };
    let message = format!("authentication is disabled, so {consequence}: {remedy}");
    Some(Draft::new(
        ConditionType::AuthenticationEnabled,
        false,
        ConditionReason::PermissionsIgnored,
        message,
    ))
}

/// Returns `CredentialsRevoked` if a revocation was requested. An inherited request came with a new cluster and revokes
/// nothing, so it has no condition. The message starts with the request's token, the value of its annotation.
pub(crate) fn credentials_revoked(view: &ClusterView<'_>, journal: &Journal) -> Option<Draft> {
    let revocation = journal
        .revocation
        .as_ref()
        .filter(|last| last.stage != Stage::Inherited)?;
    let (kind, token) = (ConditionType::CredentialsRevoked, &revocation.token);
    if let Some(detail) = revocation::progress(view, journal, revocation) {
        let message = format!("{token}: earlier credentials may still work, because {detail}");
        return Some(Draft::new(kind, false, ConditionReason::Revoking, message));
    }

    let kept = user_managed_fields(view.spec);
    let (reason, result) = if !kept.is_empty() {
        let result = format!("but only you can replace the credentials in {}", kept.join(", "));
        (ConditionReason::PartlyRevoked, result)
    } else if !view.spec.tls.client_cert_auth && view.spec.auth != Some(true) {
        let result = "but the spec requires neither client certificates nor auth.enabled";
        (ConditionReason::PartlyRevoked, result.to_owned())
    } else {
        (
            ConditionReason::Revoked,
            "and earlier Secrets give no access".to_owned(),
        )
    };
    Some(Draft::new(
        kind,
        true,
        reason,
        format!("{token}: all connections were ended, {result}"),
    ))
}
