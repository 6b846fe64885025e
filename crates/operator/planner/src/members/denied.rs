//! A cluster whose members run, but cannot be called: a login, a certificate or a connection is rejected.
//!
//! Invariant: such a cluster may serve its clients, so it is not reported as without quorum, and no recovery is
//! proposed for it.

use crate::prelude::*;
use crate::vocabulary::state::Rejected;
use crate::{ClusterView, Reason, cause};

/// Describes the first member's rejection of the operator, with the remedy. Returns `None` if there is none.
pub(crate) fn reason(view: &ClusterView<'_>) -> Option<Reason> {
    let denying: Vec<_> = view.denying_members().collect();
    let first = denying.first()?;
    let message = &first.health.message;
    let rejected = first.access_denied?;
    let is_member_external = first.external_url.is_some();

    let remedy = match (rejected, view.spec.is_external()) {
        (Rejected::Connection, _) => {
            "check the NetworkPolicies, the service mesh and the firewall between the operator and port 2379: \
             see docs/network.md"
        }
        (Rejected::Login, true) => "set external.passwordSecretRef to the password of a user with the role root",
        (Rejected::Certificate, true) => {
            "check the scheme of external.endpoints and the Secret in external.clientTLSSecretRef"
        }
        (Rejected::Login, false) => {
            "set auth.enabled to true and auth.rootPasswordSecretRef to the password that root has in etcd"
        }
        (Rejected::Certificate, false) if is_member_external && view.spec.adopts() => {
            "check the scheme of bootstrap.adopt.endpoints and the Secret in bootstrap.adopt.clientTLSSecretRef"
        }
        (Rejected::Certificate, false) => "check the certificates that tls.client names, and their expiry",
    };

    Some(Reason::AccessDenied {
        rejected,
        members: denying.iter().map(|m| m.name.clone()).collect(),
        detail: cause::truncate(message.split_once(" failed: ").map_or(message, |(_, cause)| cause)),
        remedy,
    })
}
