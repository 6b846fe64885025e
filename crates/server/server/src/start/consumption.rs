//! Makes the limits of a client apply to the whole cluster.

use std::sync::Arc;
use std::time::Duration;

use crate::member::Member;

const SHARE_INTERVAL: Duration = Duration::from_millis(200);

/// Tells the peers what limited clients have used here. A message that is lost is not repeated.
pub(super) async fn share(member: Arc<Member>) {
    let client = member.transport.client().with_timeout(5 * SHARE_INTERVAL);
    loop {
        member.clients.limits.used().await;
        tokio::time::sleep(SHARE_INTERVAL).await;
        let consumption = member.clients.limits.take_unshared();
        if consumption.clients.is_empty() {
            continue;
        }
        let peers = member.handle.members().into_iter();
        for peer in peers.filter(|peer| peer.id != member.handle.member_id()) {
            let (client, consumption) = (client.clone(), consumption.clone());
            // A peer that hangs must not delay the others.
            tokio::spawn(async move { client.share_consumption(&peer.peer_ur_ls, &consumption).await });
        }
    }
}
