//! Members give up streams that carry nothing, and send their messages by the pipeline instead.

use crate::fixture::cluster::Cluster;
use crate::fixture::process::quorate;
use crate::fixture::relay::Relays;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipeline_takes_over_from_stalled_streams() {
    let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
    let relays = Relays::start(cluster.members.iter().map(|member| member.peer.address())).await;
    let urls = &relays.urls;
    let members = format!("--initial-cluster=m0={},m1={},m2={}", urls[0], urls[1], urls[2]);
    for (n, url) in urls.iter().enumerate() {
        cluster.start(n, &[&members, &format!("--initial-advertise-peer-urls={url}")]);
    }
    cluster.move_leader(0).await;
    cluster.put(2, "before", b"").await.unwrap();

    relays.stall_streams_to(cluster.status(2).await.header.unwrap().member_id);
    // Unlike a firewall, the relay acknowledges data until its buffer is full.
    for _ in 0..4 {
        cluster.put(0, "large", &[0; 500_000]).await.unwrap();
    }
    cluster.put(2, "after", b"").await.unwrap();
}
