//! Restarts the members of upstream etcd after access was withdrawn. It checks a client only when a watch starts, so
//! nothing else ends the watches of a removed client, or those that were opened with an old password.
//!
//! Invariant: a member needs no restart only if its process began after the withdrawal had reached etcd, or its data.

use alloc::collections::BTreeSet;
use core::time::Duration;

use super::rollout;
use crate::prelude::*;
use crate::vocabulary::credentials::{OpenConnections, PreparedData};
use crate::vocabulary::revocation::Stage;
use crate::vocabulary::spec::Engine;
use crate::vocabulary::state::{Member, Process};
use crate::vocabulary::step::CreateMode;
use crate::{ClusterView, Journal, Next, Reason, Step, Timestamp};

/// The restarts begin when nothing has been withdrawn for this long, so that the edits of one rollout share them.
const QUIET_TIME: Duration = Duration::from_secs(20);

/// Forgets the members that have restarted, and adds all after a new withdrawal.
pub(crate) fn advance(view: &ClusterView<'_>, journal: &mut Journal) {
    let access = &mut journal.access;
    if let Some(open) = &mut access.open_connections {
        open.members.retain(|name, recorded| {
            let current = view.member(name).and_then(process_start);
            current.is_some_and(|current| current.zip(*recorded).is_none_or(|(now, then)| now == then))
        });
    }
    access.open_connections.take_if(|open| open.members.is_empty());

    let Some(observed) = view.state.credentials.withdrawals else {
        return;
    };
    let mut before = core::mem::replace(&mut access.withdrawals, observed);
    if let Some(prepared) = access.prepared.filter(|data| data.replaces != journal.cluster_id) {
        before.removals = before.removals.max(prepared.withdrawals.removals);
        before.new_passwords = before.new_passwords.max(prepared.withdrawals.new_passwords);
        if observed == view.state.credentials.recorded_withdrawals {
            access.prepared = None;
        }
    }
    let has_removal = observed.removals > before.removals;
    let is_withdrawn = has_removal || observed.new_passwords > before.new_passwords;
    // A revocation ends with its own restarts.
    let mut revocation = journal.revocation.iter();
    let restarts_anyway = revocation.any(|last| last.stage == Stage::Requested || last.is_replacing());
    if !is_withdrawn || view.spec.engine != Engine::Etcd || restarts_anyway {
        return;
    }

    let running = view
        .own_voters()
        .filter_map(|member| Some((member.name.clone(), process_start(member)?)));
    let earlier = access.open_connections.take();
    access.open_connections = Some(OpenConnections {
        members: running.collect(),
        first_withdrawal: earlier.as_ref().map_or(view.now, |open| open.first_withdrawal),
        last_withdrawal: view.now,
        has_removal: has_removal || earlier.is_some_and(|open| open.has_removal),
        has_started: false,
    });
}

/// Notes the withdrawals that restored or recovered data will contain. Only the first attempt counts, because a later
/// one may find the work of the first.
pub(crate) fn note_prepared_data(view: &ClusterView<'_>, journal: &mut Journal, next: &Next) {
    let prepares_data = matches!(
        next,
        Next::Take {
            step: Step::RecoverQuorum { .. }
                | Step::CreateMember {
                    create: CreateMode::Restored { .. },
                    ..
                },
            ..
        }
    );
    if prepares_data && view.spec.engine == Engine::Etcd {
        journal.access.prepared.get_or_insert(PreparedData {
            replaces: journal.cluster_id,
            withdrawals: view.state.credentials.recorded_withdrawals,
        });
    }
}

/// `None` if no process can have connections. The inner value is `None` while the member's node does not respond.
fn process_start(member: &Member) -> Option<Option<Timestamp>> {
    match member.process {
        Process::Running { since } => Some(Some(since)),
        Process::Unknown { .. } => Some(None),
        Process::Absent | Process::Pending { .. } | Process::Exited { .. } => None,
    }
}

/// Why the operator does not restart the members now.
fn hold(view: &ClusterView<'_>, journal: &Journal, open: &OpenConnections) -> Option<&'static str> {
    let window = view.spec.update.window.as_ref();
    let is_closed = window.is_some_and(|window| !window.is_open(open.first_withdrawal, view.now));
    // A removed client would keep reading until the window, which may be weeks away.
    let awaits_window = is_closed && !open.has_started && !open.has_removal;
    if view.spec.has_external_members(journal) {
        Some("the operator must run all members first")
    } else if !view.spec.update.rolling {
        Some("delete their pods one at a time")
    } else if !open.has_removal && view.voters().count() == 1 {
        Some("a single member is not restarted for a password, so run kubectl quorate restart")
    } else if awaits_window {
        Some("that waits for the maintenance window, unless you run kubectl quorate restart")
    } else {
        None
    }
}

fn names(open: &OpenConnections) -> String {
    Vec::from_iter(open.members.keys().map(String::as_str)).join(", ")
}

fn reason(open: &OpenConnections) -> Reason {
    let detail = format!("{} must restart", names(open));
    Reason::Revoking { detail }
}

/// The connections that the operator is to end now.
fn due<'a>(view: &ClusterView<'_>, journal: &'a Journal) -> Option<&'a OpenConnections> {
    let open = journal.access.open_connections.as_ref()?;
    (!open.members.is_empty() && hold(view, journal, open).is_none()).then_some(open)
}

pub(crate) fn decide(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    let open = due(view, journal)?;
    if !view.quorate || view.now.since(open.last_withdrawal) < QUIET_TIME {
        return None;
    }
    let members = BTreeSet::from_iter(open.members.keys().cloned());
    rollout::force_restart(view, &members, reason(open))
}

pub(crate) fn wait(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    Some(Next::wait(reason(due(view, journal)?), Duration::from_secs(1)))
}

/// What is still open, for the status.
pub(crate) fn describe(view: &ClusterView<'_>, journal: &Journal) -> Option<String> {
    let open = journal.access.open_connections.as_ref()?;
    let who = if open.has_removal {
        "removed clients or revoked certificates"
    } else {
        "old passwords"
    };
    let message = format!(
        "connections with {who} may stay open until these members restart: {}",
        names(open)
    );
    (!open.members.is_empty()).then(|| match hold(view, journal, open) {
        Some(hold) => format!("{message}; {hold}"),
        None => message,
    })
}
