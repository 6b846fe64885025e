//! Bootstraps a cluster, new or from a backup, exactly once per cluster uid.
//!
//! The bootstrap is static: all initial members are decided and recorded first, then created, then started with the
//! same member list. After a crash it continues from the record. (Growing a single seed member would take three
//! membership changes, each with a moment in which one lost disk loses everything.)
//!
//! Invariants:
//! - Nothing is decided while the cluster has any volume, retired or not, or a recorded cluster id, nor beside the
//!   restored members or record of an earlier cluster with the same name.
//! - Until a member has started, the decision is withdrawn if the spec or [earlier data](earlier) contradicts it.
//! - A cluster that demands authentication starts from prepared data, so that it is never open.
//! - Nothing is created before the decision was read back, and nothing is started before all members are created.
//! - `--initial-cluster-state=new` is never used once a cluster id is recorded, that is, once a quorum has confirmed
//!   it: a late initial member joins instead. If the id is lost with the journal, `new` is still harmless: it only
//!   starts volumes that were never written to, and those belong to a minority if there ever was a quorum.

mod approval;
pub(crate) mod earlier;
mod other_site;
pub(crate) mod restore;

use core::time::Duration;

use super::processes;
use crate::facts::{inquiry, peer_port};
use crate::prelude::*;
use crate::vocabulary::journal::{BootstrapDecision, Journal};
use crate::vocabulary::spec::Bootstrap;
use crate::vocabulary::state::{Data, Member, Origin, Process};
use crate::vocabulary::step::{CreateMode, RestoreData, StartMode, Step};
use crate::{ClusterView, Next, Reason};
use earlier::Search;

/// Bootstraps the cluster; `None` once that is done.
pub(crate) fn decide(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    if view.quorate || view.state.journal.cluster_id.is_some() || journal.recovery.is_some() {
        (journal.offered_restore, journal.watched_archive) = (None, None);
        return None;
    }

    // Act only on a durable decision: one that was read back from the stored journal, or else the one in `journal`,
    // which was rebuilt from the volumes.
    let Some(decision) = view
        .state
        .journal
        .bootstrap
        .clone()
        .or_else(|| journal.bootstrap.clone())
    else {
        // Members without a decision: it was lost with the journal and the initial volumes, but the cluster exists.
        return view.state.members.is_empty().then(|| record(view, journal));
    };

    let search = earlier::search(view, journal);
    // A cluster that waits for a choice has no volumes, so that any choice can be made.
    let must_choose = matches!(search, Search::NeedsChoice(_)) && view.members().next().is_some();
    if is_unstarted(view) && (must_choose || !fits(view, &decision)) {
        return Some(withdraw(view, journal));
    }
    if would_start_open(view) {
        // A pod may get its node at any time, so all are stopped before the first volume is given up.
        return Some(match view.members().find(|member| member.may_run()) {
            Some(member) => Next::take(view.step_to_stop(member), Reason::BootstrapWithdrawn),
            None => withdraw(view, journal),
        });
    }
    let reason = match search {
        Search::NeedsChoice(reason) => return Some(Next::blocked(*reason)),
        Search::Reading(stores) => return Some(inquiry::wait(stores)),
        Search::MayStart => reason(view),
    };

    // Membership has changed since the bootstrap: the cluster exists, only the recorded id was lost with the journal.
    let later = |m: &Member| !decision.members.contains(&m.name);
    if view.members().any(later) || !view.state.retired.is_empty() {
        return None;
    }

    let any_started = view.members().any(|m| m.volume.started);
    if let Some(name) = decision.members.iter().find(|name| view.member(name).is_none()) {
        // A volume that disappears after the start belongs to a lost member, which is replaced once the others respond.
        if !any_started {
            return Some(create(view, journal, &decision, name, reason));
        }
    }

    let initial = || view.members().filter(|m| decision.members.contains(&m.name));
    let urls: Vec<(String, String)> = initial().map(|m| (m.name.clone(), m.peer_url.clone())).collect();
    let startable = |m: &&Member| {
        m.data == Data::Fresh
            && matches!(m.volume.origin, Origin::Initial { .. })
            && processes::start_backoff(m, view).is_some_and(|p| p.is_zero())
    };
    // All initial members start with the same member list, so none starts before all are created.
    if urls.len() == decision.members.len()
        && let Some(member) = initial().find(startable)
    {
        let start = StartMode::New {
            initial_cluster: urls,
            token: decision.token.clone(),
        };
        let step = Step::StartMember {
            member: view.member_ref(member),
            start,
        };
        return Some(Next::take(step, reason));
    }

    // A stopped member that already has data is restarted by `processes::start`.
    if initial().any(|m| m.data == Data::Present && processes::start_backoff(m, view).is_some()) {
        return None;
    }

    let alive = initial()
        .filter(|m| !matches!(m.data, Data::Lost | Data::Corrupt { .. } | Data::Foreign { .. }))
        .count();
    if alive <= decision.members.len() / 2 {
        // Too few members have usable data for a quorum. If their volumes have a cluster id, the cluster has existed,
        // and a recovery takes over.
        let exists = view.cluster_id().is_some();
        return (!exists).then(|| Next::blocked(stuck(view, &decision)));
    }

    let slow = initial().find(|m| !m.healthy());
    let reason = slow.map_or(reason, |m| Reason::Starting {
        member: m.name.clone(),
        detail: m.health_detail(),
    });
    Some(Next::wait(reason, Duration::from_secs(1)))
}

/// Whether no member of the cluster has ever been started. A joiner or a volume with a member id proves the opposite.
pub(crate) fn is_unstarted(view: &ClusterView<'_>) -> bool {
    let shows_cluster = |member: &Member| member.volume.started || member.volume.origin == Origin::Joiner;
    view.cluster_id().is_none()
        && !view.members().any(shows_cluster)
        && view.state.retired.iter().all(|volume| volume.member_id.is_none())
}

/// Whether authentication was added while the first members, which have none, still wait for their nodes.
fn would_start_open(view: &ClusterView<'_>) -> bool {
    let has_never_run = |member: &Member| {
        let is_waiting = member.data == Data::Unknown && member.awaits_node_since().is_some();
        let is_stopped = member.data == Data::Fresh && member.process == Process::Absent;
        matches!(member.volume.origin, Origin::Initial { .. }) && (is_waiting || is_stopped)
    };
    view.spec.auth == Some(true)
        && view.cluster_id().is_none()
        && view.members().next().is_some()
        && view.members().all(has_never_run)
        && view.state.retired.iter().all(|volume| volume.data == Data::Fresh)
}

/// Whether the data of a single member is written before it starts. The others then join it as learners.
fn has_prepared_data(view: &ClusterView<'_>) -> bool {
    matches!(view.spec.bootstrap, Bootstrap::Restore(_)) || view.spec.auth == Some(true)
}

fn initial_count(view: &ClusterView<'_>) -> usize {
    if has_prepared_data(view) {
        1
    } else {
        view.spec.replicas as usize
    }
}

/// Whether a decision and its volumes are those that the spec needs. It may have been edited since.
fn fits(view: &ClusterView<'_>, decision: &BootstrapDecision) -> bool {
    let restores = matches!(view.spec.bootstrap, Bootstrap::Restore(_));
    let belongs = |member: &Member| {
        let is_prepared = matches!(member.volume.origin, Origin::Restored { .. });
        decision.members.contains(&member.name) && is_prepared == has_prepared_data(view)
    };
    (decision.members.len() == initial_count(view) || view.members().next().is_some())
        && (restores || decision.restore.is_none())
        && view.members().all(belongs)
        && view.state.retired.is_empty()
}

/// Drops the decision of a cluster that has never started. Its volumes are deleted first, because a retired volume
/// without a decision means that the cluster has existed.
fn withdraw(view: &ClusterView<'_>, journal: &mut Journal) -> Next {
    let reason = Reason::BootstrapWithdrawn;
    if let Some(member) = view.members().next() {
        let member = view.member_ref(member);
        return Next::take(Step::RetireMember { member }, reason);
    }
    if !view.state.retired.is_empty() {
        return Next::wait(reason, Duration::from_secs(1));
    }

    journal.bootstrap = None;
    let what = "the withdrawal of the initial members".to_owned();
    Next::take(Step::Record { what }, reason)
}

fn reason(view: &ClusterView<'_>) -> Reason {
    match &view.spec.bootstrap {
        Bootstrap::Unspecified | Bootstrap::New | Bootstrap::Discard(_) | Bootstrap::Adopt => Reason::Bootstrap,
        Bootstrap::Restore(source) => Reason::Restore {
            backup: source.from.to_string(),
        },
    }
}

/// Decides on the initial members. Nothing else happens in this plan, because the decision has to be read back first.
fn record(view: &ClusterView<'_>, journal: &mut Journal) -> Next {
    // A retired volume shows that the cluster has existed, and a cluster is bootstrapped only once.
    if !view.state.retired.is_empty() {
        return Next::blocked(Reason::AllMembersLost { unusable: Vec::new() });
    }

    // Nothing is started beside the objects of an earlier cluster that were orphaned, or restored by a backup tool.
    let left = &view.state.predecessor;
    let starts_empty = !matches!(view.spec.bootstrap, Bootstrap::Restore(_) | Bootstrap::Adopt);
    let ignores_restored_volumes = starts_empty && left.restored && !left.volumes.names.is_empty();
    if ignores_restored_volumes || !left.running.is_empty() {
        return Next::blocked(Reason::PredecessorRestored {
            cluster: view.spec.name.clone(),
            running: left.running.clone(),
            volumes: left.volumes.clone(),
        });
    }

    if let Search::NeedsChoice(reason) = earlier::search(view, journal) {
        return Next::blocked(*reason);
    }

    // Its members join a cluster that exists.
    if view.spec.bootstrap == Bootstrap::Adopt {
        return Next::blocked(Reason::ClusterUnreachable);
    }
    let Some(members) = view.state.fresh_names.get(..initial_count(view)) else {
        return Next::blocked(Reason::NoFreshName);
    };

    let members = members.to_vec();
    let what = format!("the initial members {}", members.join(", "));
    journal.bootstrap = Some(BootstrapDecision {
        members,
        token: view.spec.uid.clone(),
        at: view.now,
        restore: None,
    });
    Next::Take {
        step: Step::Record { what },
        reason: reason(view),
    }
}

fn create(
    view: &ClusterView<'_>,
    journal: &mut Journal,
    decision: &BootstrapDecision,
    name: &str,
    why: Reason,
) -> Next {
    let token = decision.token.clone();
    let create = match &view.spec.bootstrap {
        Bootstrap::Restore(source) => match restore::data(view, journal, source) {
            Ok(data) => restore::mode(source, data, &token),
            Err(unresolved) => return unresolved.into_next(),
        },
        _ if has_prepared_data(view) => CreateMode::Restored {
            data: RestoreData::Empty,
            recovery: None,
            token,
            above_revision: None,
            revision_bump: None,
            skip_hash_check: false,
        },
        Bootstrap::Unspecified | Bootstrap::New | Bootstrap::Discard(_) | Bootstrap::Adopt => CreateMode::Initial {
            cluster: decision.members.clone(),
            token,
        },
    };

    // A cluster that returns with its data is not refused, because that data may have authentication.
    let has_data = matches!(&create, CreateMode::Restored { data, .. } if *data != RestoreData::Empty);
    if view.spec.has_unprotected_tenants() && !has_data {
        return Next::blocked(Reason::TenantsUnprotected);
    }
    if peer_port::bypasses_permissions(view.spec, view.state) && !has_data {
        return Next::blocked(Reason::PeerPortOpen);
    }
    let name = name.to_string();
    Next::take(Step::CreateMember { name, create }, why)
}

fn stuck(view: &ClusterView<'_>, decision: &BootstrapDecision) -> Reason {
    let foreign = view.members().find_map(|m| match &m.data {
        Data::Foreign { found } => Some(Reason::ForeignData {
            member: m.name.clone(),
            found: found.clone(),
        }),
        Data::Unknown | Data::Fresh | Data::Present | Data::Lost | Data::Corrupt { .. } => None,
    });
    foreign.unwrap_or_else(|| {
        let ok = |name: &&String| {
            view.member(name)
                .is_some_and(|m| matches!(m.data, Data::Fresh | Data::Present | Data::Unknown))
        };
        let missing: Vec<String> = decision.members.iter().filter(|n| !ok(n)).cloned().collect();
        Reason::QuorumLost {
            alive: decision.members.len() - missing.len(),
            quorum: decision.members.len() / 2 + 1,
            missing,
        }
    })
}
