//! Chooses the resources that a cluster needs besides its members.

use core::time::Duration;

use super::{deletion, evictions, membership};
use crate::prelude::*;
use crate::vocabulary::resources::Ensure;
use crate::vocabulary::spec::{ClusterSpec, Tls};
use crate::vocabulary::state::{ClusterState, Data};
use crate::{ClusterView, Journal};

/// The resources of a cluster. None if it is external, and while it is being deleted, unless its members are needed for
/// a final backup or an archive.
pub(crate) fn ensure(view: &ClusterView<'_>, journal: &Journal) -> Vec<Ensure> {
    let (spec, state) = (view.spec, view.state);
    if spec.is_external() {
        return Vec::new();
    }
    if spec.deleting.is_some() && !deletion::needs_members(view) {
        return Vec::new();
    }

    let mut all = vec![
        Ensure::Certificates {
            tls: Box::new(tls(spec, state)),
            members: view.own_members().map(|m| m.name.clone()).collect(),
            may_separate_cas: !spec.has_external_members(&state.journal),
        },
        Ensure::UnboundVolumes,
        Ensure::PeerService,
    ];
    // The member list may change while a learner waits to join, so its `--initial-cluster` is kept up to date.
    if view.quorate {
        let learners = view.learner_members();
        let joining = learners.filter(|m| m.external_url.is_none() && m.data == Data::Unknown && m.may_run());
        all.extend(joining.map(|member| Ensure::InitialCluster {
            member: member.name.clone(),
            members: membership::initial_cluster(view),
        }));
    }

    // An adopted Service with the cluster's name serves as its client Service.
    if state.services.iter().all(|service| service.name != spec.name) {
        all.push(Ensure::ClientService(spec.client_service.clone()));
    }
    // Ordinal names are the DNS names of a StatefulSet's pods, pointed to the client Service. The members of an adopted
    // StatefulSet find each other by these names, so the names are taken over only after those members have left.
    if !spec.client_service.ordinal_names {
        all.push(Ensure::NoOrdinalNames);
    } else if !spec.has_external_members(journal) {
        all.push(Ensure::OrdinalNames);
    }

    all.extend(spec.passwords.clone().map(Ensure::Login));
    // A change of users or passwords would end the sessions of an adopted cluster's clients, and could not be undone.
    let is_adopting = spec.adopts() && spec.has_external_members(journal);

    // Users are written through a quorum. They come first, so that new credentials work at once.
    let confirmed = state.reports().find(|report| report.linearizable);
    if !is_adopting && let (Some(enabled), Some(report)) = (spec.auth, confirmed) {
        all.push(Ensure::Access {
            enabled,
            clients: spec.clients.clone(),
            cluster: report.cluster_id,
        });
    }
    all.push(Ensure::ClientSecrets(spec.clients.clone()));

    if spec.disruption_budget {
        let budget = evictions::budget(view, journal);
        all.push(Ensure::DisruptionBudget {
            min_available: u32::try_from(budget.min_available).unwrap_or(u32::MAX),
            evicts_unready: budget.evicts_unready,
        });
    } else {
        all.push(Ensure::NoDisruptionBudget);
    }
    all.push(if spec.network_policy {
        Ensure::NetworkPolicy {
            external_peers: spec.has_external_members(&state.journal),
        }
    } else {
        Ensure::NoNetworkPolicy
    });
    all
}

/// External members know the current CA only, so it is not replaced during a migration.
fn tls(spec: &ClusterSpec, state: &ClusterState) -> Tls {
    let mut tls = spec.tls.clone();
    if spec.has_external_members(&state.journal) {
        for side in [&mut tls.client, &mut tls.peer].into_iter().flatten() {
            side.ca_renew_before = Duration::ZERO;
            side.rotates_first_ca = false;
        }
    }
    tls
}
