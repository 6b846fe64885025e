//! Carries out a request to revoke all credentials that the operator has issued.
//!
//! The runtime replaces the passwords, the token key and both CAs. Then every member restarts, which loads the token
//! key and ends all connections.
//!
//! Invariants:
//! - The final restarts begin only when no member's Secret has a revoked CA, and etcd has the new passwords.
//! - A revocation that has started is finished, even if its annotation is removed.
//! - A request that is older than the cluster's journal revokes nothing.

use alloc::borrow::Cow;
use alloc::collections::BTreeSet;
use core::time::Duration;

use super::rollout;
use crate::prelude::*;
use crate::vocabulary::credentials::{RevocationList, RevokedCas};
use crate::vocabulary::revocation::{Revocation, Stage};
use crate::vocabulary::spec::Engine;
use crate::{ClusterSpec, ClusterState, ClusterView, Journal, Next, Reason, Step};

/// Moves the revocation in the journal to the stage that this observation justifies.
pub(crate) fn advance(view: &ClusterView<'_>, journal: &mut Journal) {
    let token = &view.spec.revoke_token;
    if !token.is_empty() && journal.revocation.as_ref().is_none_or(|last| last.token != *token) {
        // A journal has no conditions before its first plan. A request that exists by then came with the new cluster,
        // so it revokes nothing.
        let is_new_cluster = view.state.journal.conditions.is_empty();
        journal.revocation = Some(Revocation {
            token: token.clone(),
            stage: if is_new_cluster {
                Stage::Inherited
            } else {
                Stage::Requested
            },
            restarts: BTreeSet::new(),
            cluster: None,
        });
    }
    let Some(revocation) = &mut journal.revocation else {
        return;
    };

    let running = members_with_credentials(view);
    revocation.restarts.retain(|name| running.contains(name));

    // A new cluster id indicates a restore, which brings back old passwords. If a password suffices to log in, the
    // passwords must be reset and the connections ended again.
    let is_restored = view.cluster_id().filter(|_| view.quorate).is_some_and(|id| {
        let before = revocation.cluster.replace(id.to_string());
        before.is_some() && before != revocation.cluster
    });
    let password_suffices = view.spec.passwords.is_some() && !view.spec.tls.client_cert_auth;

    // `revoked_cas` is `None` until the Secrets and etcd's users are up to date. Revoked CAs keep `Signing` until all
    // members trust the new CAs, and are `Gone` once no member's Secret has them.
    match (revocation.stage, view.state.credentials.revoked_cas) {
        (Stage::EndingConnections | Stage::Done, _) if is_restored && password_suffices => {
            revocation.stage = Stage::ResettingPasswords;
            revocation.restarts.clear();
        }
        // A CA's Secret was deleted. Its successor trusts the revoked CAs, so the revocation starts again.
        (Stage::Replacing | Stage::LoadingCas, Some(RevokedCas::Forgotten)) => revocation.stage = Stage::Requested,
        // Upstream etcd reads CAs only at its start, so it needs an extra round of restarts to trust the new ones.
        (Stage::Replacing, Some(RevokedCas::Signing)) if view.spec.engine == Engine::Etcd => {
            (revocation.stage, revocation.restarts) = (Stage::LoadingCas, running);
        }
        (Stage::Replacing | Stage::LoadingCas, Some(RevokedCas::Gone)) | (Stage::ResettingPasswords, Some(_)) => {
            (revocation.stage, revocation.restarts) = (Stage::EndingConnections, running);
        }
        (Stage::EndingConnections, _) if revocation.restarts.is_empty() => revocation.stage = Stage::Done,
        _ => {}
    }
}

/// The members that may have loaded credentials. A pod without a node has loaded none yet.
pub(super) fn members_with_credentials(view: &ClusterView<'_>) -> BTreeSet<String> {
    let running = view
        .members()
        .filter(|member| member.may_run() && member.awaits_node_since().is_none());
    running.map(|member| member.name.clone()).collect()
}

/// The spec, with what is known of the revocation list. The members keep checking it after the last client is removed,
/// and while the operator has not read it yet. They run without one that cannot be created.
pub(crate) fn with_list<'a>(spec: &'a ClusterSpec, state: &ClusterState) -> Cow<'a, ClusterSpec> {
    let updates = state.journal.updates.iter();
    let mut settings = updates.flat_map(|updates| [&updates.working, updates.started()]);
    let has_list = match state.credentials.revocation_list {
        RevocationList::Unknown if !settings.any(|one| one.checks_revocations) => return Cow::Borrowed(spec),
        list => list != RevocationList::Missing,
    };
    Cow::Owned(ClusterSpec {
        has_revocation_list: Some(has_list),
        ..spec.clone()
    })
}

pub(crate) fn note_ca_change(view: &ClusterView<'_>, journal: &mut Journal) {
    let observed = &view.state.credentials;
    if observed.client_ca_change.is_some() || observed.revoked_cas.is_some() {
        journal.client_ca_change = observed.client_ca_change;
    }
}

pub(crate) fn decide(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    let revocation = journal.revocation.as_ref()?;
    if !view.quorate || view.spec.has_external_members(journal) {
        return None;
    }
    let reason = Reason::Revoking {
        detail: progress(view, journal, revocation)?,
    };
    if revocation.stage != Stage::Requested {
        return rollout::force_restart(view, &revocation.restarts, reason);
    }
    let token = revocation.token.clone();
    let step = Step::RevokeCredentials { token };
    Some(Next::take(step, reason))
}

pub(crate) fn wait(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    let detail = progress(view, journal, journal.revocation.as_ref()?)?;
    let reason = Reason::Revoking { detail };
    Some(Next::wait(reason, Duration::from_secs(1)))
}

/// What has yet to happen; `None` if the revocation is over.
pub(crate) fn progress(view: &ClusterView<'_>, journal: &Journal, revocation: &Revocation) -> Option<String> {
    let next = match revocation.stage {
        Stage::Inherited | Stage::Done => return None,
        _ if view.spec.is_external() || view.spec.has_external_members(journal) => {
            "the operator must run all members first".to_owned()
        }
        _ if !view.quorate || view.spec.paused => "the cluster must have quorum, and must not be paused".to_owned(),
        Stage::Requested => "new credentials must be issued".to_owned(),
        _ if !revocation.restarts.is_empty() => {
            let members: Vec<&str> = revocation.restarts.iter().map(String::as_str).collect();
            format!("{} must restart", members.join(", "))
        }
        _ => "every member must accept the new credentials".to_owned(),
    };
    let obstacle = journal
        .failures
        .last()
        .map(|failure| &failure.error)
        .or(view.state.problems.first());
    Some(match obstacle {
        Some(obstacle) => format!("{next} ({obstacle})"),
        None => next,
    })
}
