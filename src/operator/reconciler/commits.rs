//! Checks that a cluster commits. Reads do not show it, because they need no disk.
//!
//! The check lists the alarms, as `etcdctl endpoint health` does. In both engines, that passes through the Raft log,
//! changes no key and no revision, and works during an alarm. It also makes a member of an idle cluster notice that its
//! disk hangs.

use crate::etcd_client::Connections;
use crate::planner::state::{Member, MemberReport};
use std::time::Duration;

/// How long a successful check counts.
const INTERVAL: Duration = Duration::from_secs(10);
/// One failure may be that of the member, or come from an election.
const ATTEMPTS: usize = 2;

/// Notes in a member's report if writes fail. `members` have been observed, and come with their endpoints.
pub(super) async fn check(connections: &Connections, members: &mut [(Member, Option<String>)]) {
    let mut reports = members.iter().filter_map(|(member, _)| member.report.as_ref());
    if reports.any(|report| report.write_error.is_some()) || connections.has_committed_within(INTERVAL) {
        return;
    }
    let mut own: Vec<_> = members
        .iter_mut()
        .filter(|(member, _)| member.external_url.is_none())
        .collect();
    let leads = |report: &MemberReport| report.leader == Some(report.member_id);
    own.sort_by_key(|(member, _)| (!member.healthy(), !member.report.as_ref().is_some_and(leads)));
    let voters: Vec<(&mut MemberReport, &str)> = own
        .into_iter()
        .filter_map(|(member, endpoint)| Some((member.report.as_mut()?, endpoint.as_deref()?)))
        .filter(|(report, _)| report.linearizable)
        .collect();
    let mut failure = None;
    for (report, endpoint) in voters.into_iter().take(ATTEMPTS) {
        match connections.commit(endpoint).await {
            Ok(()) => return,
            // This says nothing about the disks.
            Err(error) if error.is_access_denied() => return,
            Err(error) => failure = Some((report, error)),
        }
    }
    if let Some((report, error)) = failure {
        report.write_error = Some(error.to_string());
    }
}
