//! Bootstraps a cluster, new or from a backup, exactly once per cluster uid.
//!
//! The bootstrap is static: all initial members are decided and recorded first, then created, then started with the
//! same member list. After a crash it continues from the record. (Growing a single seed member would take three
//! membership changes, each with a moment in which one lost disk loses everything.)
//!
//! Invariants:
//! - Nothing is decided while the cluster has any volume, retired or not, or a recorded cluster id, nor beside the
//!   restored members or record of an earlier cluster with the same name.
//! - Nothing is created before the decision was read back, and nothing is started before all members are created.
//! - `--initial-cluster-state=new` is never used once a cluster id is recorded, that is, once a quorum has confirmed
//!   it: a late initial member joins instead. If the id is lost with the journal, `new` is still harmless: it only
//!   starts volumes that were never written to, and those belong to a minority if there ever was a quorum.

pub(crate) mod restore;

use core::time::Duration;

use super::processes;
use crate::prelude::*;
use crate::vocabulary::journal::{BootstrapDecision, Journal};
use crate::vocabulary::spec::Bootstrap;
use crate::vocabulary::state::{Data, Member, Origin};
use crate::vocabulary::step::{CreateMode, StartMode, Step};
use crate::{ClusterView, Next, Reason};

/// Bootstraps the cluster; `None` once that is done.
pub(crate) fn decide(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    if view.quorate || view.state.journal.cluster_id.is_some() || journal.recovery.is_some() {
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

    // Membership has changed since the bootstrap: the cluster exists, only the recorded id was lost with the journal.
    let later = |m: &Member| !decision.members.contains(&m.name);
    if view.members().any(later) || !view.state.retired.is_empty() {
        return None;
    }

    let reason = reason(view);
    let any_started = view.members().any(|m| m.volume.started);
    if let Some(name) = decision.members.iter().find(|name| view.member(name).is_none()) {
        // A volume that disappears after the start belongs to a lost member, which is replaced once the others respond.
        if !any_started {
            return Some(create(view, journal, &decision, name));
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

fn reason(view: &ClusterView<'_>) -> Reason {
    match &view.spec.bootstrap {
        Bootstrap::New | Bootstrap::Adopt => Reason::Bootstrap,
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

    // Nothing is started beside an earlier cluster with this name that a backup tool has restored.
    let earlier = &view.state.predecessor;
    let ignores_restored_volumes =
        view.spec.bootstrap == Bootstrap::New && earlier.restored && !earlier.volumes.names.is_empty();
    if ignores_restored_volumes || !earlier.running.is_empty() {
        return Next::blocked(Reason::PredecessorRestored {
            cluster: view.spec.name.clone(),
            running: earlier.running.clone(),
            volumes: earlier.volumes.clone(),
        });
    }

    let count = match view.spec.bootstrap {
        Bootstrap::New => view.spec.replicas as usize,
        // A backup is restored into one member; the others join as learners.
        Bootstrap::Restore(_) => 1,
        // Its members join a cluster that exists.
        Bootstrap::Adopt => {
            return Next::blocked(Reason::ClusterUnreachable);
        }
    };
    let Some(members) = view.state.fresh_names.get(..count) else {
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

fn create(view: &ClusterView<'_>, journal: &mut Journal, decision: &BootstrapDecision, name: &str) -> Next {
    let create = match &view.spec.bootstrap {
        Bootstrap::New | Bootstrap::Adopt => CreateMode::Initial {
            cluster: decision.members.clone(),
            token: decision.token.clone(),
        },
        Bootstrap::Restore(source) => match restore::data(view, journal, source) {
            Ok(data) => restore::mode(source, data, &decision.token),
            Err(unresolved) => return unresolved.into_next(),
        },
    };
    Next::Take {
        step: Step::CreateMember {
            name: name.to_string(),
            create,
        },
        reason: reason(view),
    }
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
