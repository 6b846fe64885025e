//! Reports that the cluster has no leader, and with it why clients are not served.

use std::sync::Arc;
use std::time::Duration;

use crate::member::Member;

/// Longer than an election takes.
const REPORT_AFTER: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn report(member: Arc<Member>) {
    let mut leadership = member.handle.leadership();
    loop {
        let Ok(since) = leadership.wait_for(|now| now.leader == 0).await.map(|now| now.since) else {
            return;
        };

        let mut next_report = since + REPORT_AFTER;
        loop {
            tokio::select! {
                elected = leadership.wait_for(|now| now.leader != 0) => {
                    if elected.is_err() {
                        return;
                    }
                    break;
                }
                () = tokio::time::sleep_until(next_report.into()) => {}
            }
            next_report += REPORT_INTERVAL;

            let members = member.handle.members();
            let own_id = member.handle.member_id();
            let is_reachable = |id| id == own_id || member.handle.active_since(id).is_some();
            let reachable = members.iter().filter(|member| is_reachable(member.id)).count();
            tracing::warn!(
                no_leader_for = ?since.elapsed(),
                reachable_members = reachable,
                members = members.len(),
                "the cluster has no leader: most of its voting members must reach each other"
            );
        }
    }
}
