//! The leader collects the server versions of all members, which determine the cluster version (etcd
//! server/etcdserver/server.go, monitorVersions).

use std::sync::Arc;
use std::time::Duration;

use crate::config::VERSION;
use crate::member::Member;

/// etcd's monitorVersionInterval.
const INTERVAL: Duration = Duration::from_secs(4);
const TIMEOUT: Duration = Duration::from_secs(2);

/// Reports the versions to the run loop while this member is the leader, and immediately when it becomes leader.
pub(super) async fn monitor(member: Arc<Member>) {
    let mut leadership = member.handle.leadership();
    loop {
        if member.leader() == member.handle.member_id() {
            let versions = fetch_versions(&member).await;
            member.handle.report(replica::Input::Versions(versions));
        }
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            changed = leadership.changed() => if changed.is_err() { return },
        }
    }
}

/// Returns member IDs with their versions; `None` if a member did not respond.
async fn fetch_versions(member: &Member) -> Vec<(u64, Option<String>)> {
    let client = member.transport.client().with_timeout(TIMEOUT);
    let mut versions = Vec::new();
    for other in member.handle.members() {
        if other.id == member.handle.member_id() {
            versions.push((other.id, Some(VERSION.to_owned())));
            continue;
        }
        let version = match client.fetch_versions(&other.peer_ur_ls).await {
            Ok(versions) => Some(versions.server),
            Err(error) => {
                tracing::warn!(remote_member_id = format!("{:x}", other.id), %error, "failed to get version");
                None
            }
        };
        versions.push((other.id, version));
    }
    versions
}
