//! Alarms during a migration. An alarm of one member stops the writes of both sides, and stays when that member is
//! removed.
//!
//! Invariant: while a cluster is being adopted, its history is never compacted to clear an alarm.

use crate::facts::capacity::{SHORT_PERCENT, charged_percent};
use crate::vocabulary::state::{Alarm, AlarmKind};
use crate::{ClusterView, Next, Reason, Step};

/// Disarms an alarm that one of the operator's members has left behind.
pub(super) fn disarm_leftover(view: &ClusterView<'_>) -> Option<Next> {
    let was_own = |alarm: &Alarm| {
        let id = Some(alarm.member);
        view.own_members().any(|m| m.id() == id) || view.state.retired.iter().any(|volume| volume.member_id == id)
    };
    let is_removed = |alarm: &Alarm| view.list.iter().all(|listed| listed.id != alarm.member);
    let alarm = view.alarms().find(|alarm| is_removed(alarm) && was_own(alarm))?;
    let member = view.name_of(alarm.member);
    Some(Next::take(Step::disarm(alarm), Reason::NotAMember { member }))
}

/// Disarms NOSPACE of a new member once its quota suffices, and reports it until then.
pub(super) fn nospace(view: &ClusterView<'_>) -> Option<Next> {
    let alarm = view.alarms().find(|alarm| alarm.kind == AlarmKind::NoSpace)?;
    let name = view.name_of(alarm.member);
    let listed = view.list.iter().find(|listed| listed.id == alarm.member);
    if listed.is_none_or(|listed| view.is_external(listed)) {
        let reason = Reason::RepairElsewhere {
            member: name,
            detail: "alarm NOSPACE".into(),
        };
        return Some(Next::blocked(reason));
    }
    let mut reports = view.own_members().filter_map(|m| m.report.as_ref());
    if reports.all(|report| charged_percent(view.spec, report) < SHORT_PERCENT) {
        return Some(Next::take(Step::disarm(alarm), Reason::NoSpace));
    }
    let problem = format!(
        "{name} has exceeded its quota, so all members refuse writes: raise options.quotaBackendBytes (and \
         storage.size), or set bootstrap.adopt.goal to Leave. Both clear the alarm"
    );
    let reason = Reason::MigrationBlocked {
        problems: vec![problem],
    };
    Some(Next::blocked(reason))
}
