//! Members whose syncs never return.
//!
//! Invariant: a member whose disk or quorum is stalled fails `/health` and `/readyz`, but not `/livez`.

use std::process::Command;

use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{MemberAddRequest, StatusRequest};
use test_support::{Identity, Process, eventually, initial_cluster};

use crate::fixture::cluster::Cluster;
use crate::fixture::member::http;
use crate::fixture::process::{quorate, start_member};

/// The syncs hang until the returned process is dropped.
fn hang_syncs(cluster: &Cluster, n: usize) -> Process {
    let mut command = Command::new("strace");
    command.args(["-f", "-e", "trace=fsync,fdatasync", "-p", &cluster.pid(n).to_string()]);
    command.args(["-e", "inject=fsync,fdatasync:delay_enter=600s"]);
    let strace = Process::spawn(&mut command, &cluster.dir.path().join(format!("strace{n}.log")));
    test_support::wait_for("strace is attached", || strace.log().contains("attached"));
    strace
}

#[tokio::test]
#[ignore = "needs strace"]
async fn hung_member_reports_its_disk_and_does_not_block_a_join() {
    let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
    (0..3).for_each(|n| cluster.start(n, &["--strict-reconfig-check=false"]));
    for n in 0..3 {
        cluster.put(n, "k", b"before").await.unwrap();
    }
    let hang = hang_syncs(&cluster, 0);
    cluster.put(1, "k", b"meanwhile").await.unwrap();

    let address = cluster.client_address(0);
    let get = async |path| http(&address, "GET", path, "", "").await;
    eventually("the metric reports the disk", async || {
        get("/metrics")
            .await
            .body
            .contains("quorate_server_writes_stalled{cause=\"disk\"} 1")
    })
    .await;
    let ready = get("/readyz").await;
    assert!(ready.body.contains("the disk is stalled"), "{}", ready.body);
    let status = http(&address, "POST", "/v3/maintenance/status", "", "{}").await;
    assert!(status.body.contains("the disk is stalled"), "{}", status.body);
    eventually("the gRPC status reports the disk", async || {
        let status = MaintenanceClient::new(cluster.channel(0))
            .status(StatusRequest {})
            .await;
        status.is_ok_and(|status| status.get_ref().errors.concat().contains("the disk is stalled"))
    })
    .await;
    for (path, code) in [
        ("/readyz", 503),
        ("/health", 503),
        ("/livez", 200),
        ("/health?serializable=true", 200),
    ] {
        assert_eq!(get(path).await.status, code, "{path}");
    }

    // The hung member is the first in --initial-cluster, and never learns of the new one.
    let new = Identity::new("m3");
    eventually("the learner is added", async || {
        let request = MemberAddRequest {
            peer_ur_ls: vec![new.peer.url()],
            is_learner: true,
        };
        let added = ClusterClient::new(cluster.channel(1)).member_add(request).await;
        added.err().is_none_or(|status| status.message().contains("exist"))
    })
    .await;
    let members = initial_cluster(cluster.members.iter().chain([&new]));
    let learner = start_member(
        &quorate(),
        &new,
        &cluster.data_dir(3),
        &members,
        &["--initial-cluster-state=existing"],
    );
    eventually("the learner has joined", async || {
        learner.log().contains("published local member")
    })
    .await;

    drop(hang);
    eventually("the member is ready again", async || get("/readyz").await.status == 200).await;
}
