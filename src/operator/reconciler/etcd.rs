//! Calls to running members: one observation for the planner, and the leader.
//!
//! Invariant: a member that does not respond now has no report. Only a successful commit counts for longer; see
//! [`commits`].

use super::runtime::Error;
use super::{commits, exit_log};
use crate::etcd_client::{self, Connections, Member, Status, WriteFault};
use crate::planner::state::{Alarm, AlarmKind, HealthStatus, ListedMember, MemberReport, Process};
use crate::planner::{self, MemberId, Timestamp};
use std::sync::Arc;

const DISK_HANGS: &str = "its disk hangs";

/// Observes a member at `at`: its report, and its health with the reason. Notes in `seen` whether its disk is full, and
/// whether it denies access.
async fn observe(
    connections: &Connections,
    endpoint: &str,
    at: Timestamp,
    seen: &mut planner::state::Member,
) -> (Option<MemberReport>, HealthStatus, String) {
    let responded = async {
        let member = connections.member(endpoint).await?;
        let status = member.status().await?;
        Ok::<_, etcd_client::Error>((member, status))
    };
    let (member, status) = match responded.await {
        Ok(responded) => responded,
        Err(error) => {
            // Dial again next time instead of waiting out the back-off of a failed connection.
            connections.forget(endpoint);
            seen.access_denied = error.rejected();
            return (None, HealthStatus::Unknown, error.to_string());
        }
    };

    seen.disk_full = status.reports(WriteFault::DiskFull);
    let stall = [WriteFault::DiskStalled, WriteFault::QuorumStalled]
        .into_iter()
        .find(|fault| status.reports(*fault));
    let mut report = MemberReport {
        at,
        member_id: MemberId(status.member_id),
        cluster_id: status.cluster_id,
        leader: (status.leader != 0).then_some(MemberId(status.leader)),
        learner: status.is_learner,
        term: status.term,
        index: status.raft_index,
        applied: status.applied_index,
        revision: status.revision,
        db_bytes: status.db_size,
        db_in_use_bytes: status.db_size_in_use,
        quota_bytes: status.db_size_quota,
        version: status.version.clone(),
        storage_version: status.storage_version.clone(),
        downgrade: status.downgrade.clone(),
        scrubbed: status.scrubbed.map(Timestamp::from_seconds),
        frees_space: status.frees_space,
        space: status.space.clone(),
        sickness: status.sickness.clone(),
        alarms: Vec::new(),
        linearizable: false,
        // Every write passes through the leader, so only the leader's stall counts as a write error.
        write_error: stall
            .filter(|_| status.leader == status.member_id)
            .map(|stall| format!("{}: {stall}", seen.name)),
        members: Vec::new(),
    };

    if status.leader == 0 {
        return (Some(report), HealthStatus::Unhealthy, "it has no leader".to_owned());
    }
    // A follower with a stalled disk refuses all further calls.
    if stall == Some(WriteFault::DiskStalled) && status.leader != status.member_id {
        return (Some(report), HealthStatus::Unhealthy, DISK_HANGS.to_owned());
    }
    // A learner serves neither reads nor lists (etcd server/etcdserver/api/v3rpc/interceptor.go).
    if status.is_learner {
        return (Some(report), HealthStatus::Healthy, String::new());
    }

    // This member has applied everything up to the confirmed read, so its member list is at least as new.
    let confirmed = member.linearizable().await;
    // Older versions report their status to everybody, so only this read shows that they deny access.
    if let Some(error) = confirmed.as_ref().err().filter(|error| error.is_access_denied()) {
        seen.access_denied = error.rejected();
        return (Some(report), HealthStatus::Unknown, error.to_string());
    }

    match member.members().await {
        Ok(members) => report.members = members.into_iter().map(listed).collect(),
        Err(error) => return (Some(report), HealthStatus::Unhealthy, error.to_string()),
    }
    // Listing alarms writes a log entry, so do it only when the status mentions one.
    if status.has_alarm() {
        match member.alarms().await {
            Ok(alarms) => report.alarms = alarms.into_iter().map(alarm).collect(),
            Err(error) => return (Some(report), HealthStatus::Unhealthy, error.to_string()),
        }
    }

    match confirmed {
        Ok(()) => {
            report.linearizable = true;
            if seen.disk_full {
                (Some(report), HealthStatus::Unhealthy, "its disk is full".to_owned())
            } else if stall == Some(WriteFault::DiskStalled) {
                (Some(report), HealthStatus::Unhealthy, DISK_HANGS.to_owned())
            } else {
                (Some(report), HealthStatus::Healthy, String::new())
            }
        }
        Err(error) => (Some(report), HealthStatus::Unhealthy, error.to_string()),
    }
}

/// Queries all members concurrently, each at its endpoint if it runs: this takes as long as the slowest, not as their
/// sum.
pub async fn observe_all(
    connections: &Arc<Connections>,
    members: Vec<(planner::state::Member, Option<String>)>,
    at: Timestamp,
) -> Vec<planner::state::Member> {
    let mut queries = tokio::task::JoinSet::new();
    for (mut member, endpoint) in members {
        let connections = Arc::clone(connections);
        queries.spawn(async move {
            if let Process::Exited { message, .. } = &member.process {
                member.disk_full = exit_log::is_disk_full(message);
            }
            if let Some(endpoint) = &endpoint {
                (member.report, member.health.status, member.health.message) =
                    observe(&connections, endpoint, at, &mut member).await;
            }
            (member, endpoint)
        });
    }
    let mut members = queries.join_all().await;
    members.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
    commits::check(connections, &mut members).await;
    members.into_iter().map(|(member, _)| member).collect()
}

/// The leader among the members at `endpoints`, and its status.
pub async fn leader<'a>(
    connections: &Arc<Connections>,
    endpoints: impl Iterator<Item = &'a String>,
) -> Result<(Member, Status), Error> {
    statuses(connections, endpoints)
        .await
        .into_iter()
        .filter(|(_, status)| status.leader == status.member_id && status.leader != 0)
        .max_by_key(|(_, status)| status.term)
        .ok_or_else(|| Error::refused("the cluster has no leader: wait for an election"))
}

/// How many of the members with these `ids` answer, follow a leader and can write.
pub async fn count_followers<'a>(
    connections: &Arc<Connections>,
    endpoints: impl Iterator<Item = &'a String>,
    ids: &[u64],
) -> usize {
    statuses(connections, endpoints)
        .await
        .iter()
        .filter(|(_, status)| status.leader != 0 && ids.contains(&status.member_id))
        .filter(|(_, status)| !status.has_disk_fault())
        .count()
}

/// The status of every member that responds, queried concurrently.
async fn statuses<'a>(
    connections: &Arc<Connections>,
    endpoints: impl Iterator<Item = &'a String>,
) -> Vec<(Member, Status)> {
    let mut queries = tokio::task::JoinSet::new();
    for endpoint in endpoints {
        let (connections, endpoint) = (Arc::clone(connections), endpoint.clone());
        queries.spawn(async move {
            let member = connections.member(&endpoint).await?;
            let status = member.status().await?;
            Ok::<_, etcd_client::Error>((member, status))
        });
    }
    queries.join_all().await.into_iter().flatten().collect()
}

fn listed(listed: etcd_client::Listed) -> ListedMember {
    ListedMember {
        id: MemberId(listed.id),
        name: listed.name,
        peer_urls: listed.peer_urls,
        learner: listed.is_learner,
    }
}

fn alarm((member, kind): (u64, etcd_client::Alarm)) -> Alarm {
    let kind = match kind {
        etcd_client::Alarm::NoSpace => AlarmKind::NoSpace,
        etcd_client::Alarm::Corrupt => AlarmKind::Corrupt,
    };
    Alarm {
        member: MemberId(member),
        kind,
    }
}
