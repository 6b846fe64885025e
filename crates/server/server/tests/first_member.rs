//! A cluster has grown from one member, which then loses its data directory and starts with its old flags.

use std::path::PathBuf;
use std::process::Command;

use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{MemberAddRequest, MemberListRequest, RangeRequest};
use test_support::{eventually, initial_cluster, manual, tool};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::fixture::cluster::{Cluster, restore_member};
use crate::fixture::member::http;
use crate::fixture::process::quorate;

fn start_first(cluster: &mut Cluster) {
    let alone = format!("--initial-cluster={}", initial_cluster(&cluster.members[..1]));
    cluster.start(0, &[&alone]);
}

/// Returns a cluster of three members with the key `old`, of which the first has lost its directory.
async fn grown_and_wiped(peers: PathBuf) -> Cluster {
    let mut cluster = Cluster::new([quorate(), peers.clone(), peers]);
    let alone = format!("--initial-cluster={}", initial_cluster(&cluster.members[..1]));
    cluster.start(0, &[&alone, "--strict-reconfig-check=false"]);
    cluster.put(0, "old", b"value").await.unwrap();
    for n in 1..3 {
        let request = MemberAddRequest {
            peer_ur_ls: vec![cluster.members[n].peer.url()],
            is_learner: false,
        };
        ClusterClient::new(cluster.channel(0))
            .member_add(request)
            .await
            .unwrap();
        let members = format!("--initial-cluster={}", initial_cluster(&cluster.members[..=n]));
        cluster.start(n, &[&members, "--initial-cluster-state=existing"]);
        cluster.put(n, "joined", b"").await.unwrap();
    }
    cluster.put(1, "joined", b"").await.unwrap();
    wipe_first(&mut cluster);
    cluster
}

fn wipe_first(cluster: &mut Cluster) {
    cluster.kill(0);
    std::fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    std::fs::remove_file(cluster.data_dir(0).with_extension("log")).unwrap();
}

async fn has_key(cluster: &Cluster, n: usize, key: &'static str) -> bool {
    let request = RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    };
    let read = async || KvClient::new(cluster.channel(n)).range(request.clone()).await;
    eventually("the member serves", read).await.into_inner().count == 1
}

fn has_served(cluster: &Cluster) -> bool {
    cluster.log(0).contains("ready to serve client requests")
}

async fn assert_stops(cluster: &mut Cluster) {
    let status = eventually("the member exits", async || cluster.exit_status(0)).await;
    let log = cluster.log(0);
    let error = log.lines().last().unwrap();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(
        error.contains("To rejoin") && error.contains("member/first-member"),
        "{log}"
    );
}

async fn stops_before_it_serves(peers: PathBuf) {
    let mut cluster = grown_and_wiped(peers).await;
    // One peer is enough, although it cannot lead.
    cluster.kill(2);
    eventually(
        "the call arrives in time, which a busy machine can prevent",
        async || {
            start_first(&mut cluster);
            let has_ended = async || cluster.exit_status(0).is_some() || has_served(&cluster);
            eventually("the member exits or serves", has_ended).await;
            let has_served = has_served(&cluster);
            if has_served {
                wipe_first(&mut cluster);
            }
            !has_served
        },
    )
    .await;
    assert_stops(&mut cluster).await;
    assert!(cluster.log(0).contains(&cluster.members[1].peer.url()));

    // The stop needs no further call.
    cluster.kill(1);
    start_first(&mut cluster);
    assert_stops(&mut cluster).await;
    assert!(!has_served(&cluster));

    // The directory is kept, even if the peer calls again.
    cluster.start(1, &[]);
    std::fs::remove_file(cluster.data_dir(0).join("member/first-member")).unwrap();
    start_first(&mut cluster);
    assert!(!has_key(&cluster, 0, "old").await);
}

#[tokio::test]
async fn any_former_peer_stops_the_first_start() {
    stops_before_it_serves(quorate()).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_stops_the_first_start() {
    stops_before_it_serves(tool("etcd")).await;
}

async fn later_only_a_leader_stops_it(peers: PathBuf) {
    let mut cluster = grown_and_wiped(peers).await;
    cluster.kill(1);
    cluster.kill(2);
    start_first(&mut cluster);
    cluster.put(0, "new", b"value").await.unwrap();

    // A single old member calls and campaigns, also during a restart.
    // Our server does not log its campaigns, but reports its peers after two election timeouts.
    let signs = ["is starting a new election", "cannot reach a peer"];
    let campaigns = |log: &str| signs.map(|sign| log.matches(sign).count()).iter().sum::<usize>();
    let before = campaigns(&cluster.log(1));
    cluster.start(1, &[]);
    let has_campaigned = async || campaigns(&cluster.log(1)) >= before + 2;
    eventually("the old member campaigns", has_campaigned).await;
    assert_eq!(cluster.exit_status(0), None);
    cluster.stop(0);
    start_first(&mut cluster);
    assert!(has_key(&cluster, 0, "new").await);

    cluster.start(2, &[]);
    assert_stops(&mut cluster).await;
    assert!(has_key(&cluster, 1, "old").await);
    cluster.kill(1);
    cluster.kill(2);
    start_first(&mut cluster);
    assert_stops(&mut cluster).await;

    std::fs::remove_file(cluster.data_dir(0).join("member/first-member")).unwrap();
    start_first(&mut cluster);
    assert!(has_key(&cluster, 0, "new").await && !has_key(&cluster, 0, "old").await);
}

#[tokio::test]
async fn only_a_leader_stops_a_member_that_has_served() {
    later_only_a_leader_stops_it(quorate()).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn only_a_leading_etcd_stops_a_member_that_has_served() {
    later_only_a_leader_stops_it(tool("etcd")).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_that_writes_into_a_dead_stream_stops_the_member() {
    let mut cluster = grown_and_wiped(tool("etcd")).await;
    cluster.kill(1);
    cluster.kill(2);
    start_first(&mut cluster);
    cluster.put(0, "new", b"value").await.unwrap();
    let own = cluster.status(0).await.header.unwrap();
    cluster.stop(0);
    cluster.start(1, &[]);
    cluster.start(2, &[]);
    assert!(has_key(&cluster, 1, "old").await);

    // These connections stand for those of a machine that has vanished: they stay open, and nobody reads them.
    let mut dead_streams = Vec::new();
    for (n, kind) in [(1, "message"), (1, "msgapp"), (2, "message"), (2, "msgapp")] {
        let peer = cluster.status(n).await.header.unwrap().member_id;
        let request = format!(
            "GET /raft/stream/{kind}/{:x} HTTP/1.1\r\nHost: 127.0.0.1\r\nX-Server-Version: 3.7.3\r\n\
             X-Min-Cluster-Version: 3.0.0\r\nX-Etcd-Cluster-Id: {:x}\r\nX-Raft-To: {peer:x}\r\n\r\n",
            own.member_id, own.cluster_id
        );
        let mut stream = TcpStream::connect(cluster.members[n].peer.address()).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        dead_streams.push(stream);
    }

    start_first(&mut cluster);
    assert_stops(&mut cluster).await;
}

#[tokio::test]
async fn restored_member_only_rejects_its_former_peers() {
    let mut cluster = grown_and_wiped(quorate()).await;
    let (old_ids, snapshot) = (cluster.status(1).await.header.unwrap(), cluster.dir.path().join("db"));
    cluster.stop(2);
    std::fs::copy(cluster.data_dir(2).join("member/snap/db"), &snapshot).unwrap();
    cluster.start(2, &[]);
    cluster.put(1, "after the snapshot", b"").await.unwrap();

    restore_member(&cluster.members[..1], 0, &cluster.data_dir(0), &snapshot);
    start_first(&mut cluster);
    let rejected = async || (1..3).all(|n| cluster.log(n).contains("rejected by a peer"));
    eventually("both peers have called", rejected).await;
    cluster.put(0, "new", b"value").await.unwrap();
    assert!(has_key(&cluster, 0, "old").await && !has_key(&cluster, 0, "after the snapshot").await);
    assert_eq!(cluster.status(0).await.header.unwrap().cluster_id, old_ids.cluster_id);
}

#[tokio::test]
async fn peer_that_only_the_log_names_ends_the_guard() {
    let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
    let alone = format!("--initial-cluster={}", initial_cluster(&cluster.members[..1]));
    cluster.start(0, &[&alone]);
    let ids = cluster.status(0).await.header.unwrap();
    cluster.stop(0);
    let (database, copy) = (
        cluster.data_dir(0).join("member/snap/db"),
        cluster.dir.path().join("db"),
    );
    std::fs::copy(&database, &copy).unwrap();

    let is_guarded = async |cluster: &Cluster| {
        let headers = format!(
            "X-Server-Version: 3.7.3\r\nX-Min-Cluster-Version: 3.0.0\r\nX-Etcd-Cluster-Id: {:x}\r\n",
            ids.cluster_id
        );
        let response = http(
            &cluster.members[0].peer.address(),
            "POST",
            "/raft/snapshot",
            &headers,
            "",
        )
        .await;
        response.body.contains("cluster of one")
    };
    start_first(&mut cluster);
    cluster.status(0).await;
    assert!(is_guarded(&cluster).await);
    let request = MemberAddRequest {
        peer_ur_ls: vec![cluster.members[1].peer.url()],
        is_learner: true,
    };
    ClusterClient::new(cluster.channel(0))
        .member_add(request)
        .await
        .unwrap();
    eventually("the guard ends", async || !is_guarded(&cluster).await).await;

    // As after a crash before the next commit of the database.
    cluster.stop(0);
    std::fs::copy(&copy, &database).unwrap();
    start_first(&mut cluster);
    cluster.status(0).await;
    assert!(!is_guarded(&cluster).await);
}

#[tokio::test]
async fn commands_of_the_guide_replace_the_member() {
    let mut cluster = grown_and_wiped(quorate()).await;
    start_first(&mut cluster);
    assert_stops(&mut cluster).await;
    cluster.put(1, "meanwhile", b"").await.unwrap();

    let guide = manual::root().join("docs/drop-in.md").canonicalize().unwrap();
    let blocks = manual::pages().remove(&guide).unwrap().blocks.into_iter();
    let scripts = blocks.map(|(_, text)| text).filter(|text| text.contains("member_id"));
    let [variables, replace, promote] = scripts.collect::<Vec<_>>().try_into().unwrap();
    let own_values = format!(
        "NAME=m0 PEER_URL={} DATA_DIR={} ETCDCTL_ENDPOINTS={}\nquorate() {{ {} \"$@\"; }}",
        cluster.members[0].peer.url(),
        cluster.data_dir(0).display(),
        cluster.members[1].client.url(),
        quorate().display()
    );
    let run = |script: &str| {
        let script = format!("{variables}{own_values}\n{script}");
        test_support::run(Command::new("timeout").args(["300", "sh", "-c", &script]))
    };

    let output = run(&replace);
    let printed = |name: &str| {
        let value = output.lines().find_map(|line| line.strip_prefix(name));
        value.unwrap().trim_matches('"').to_owned()
    };
    let members = format!("--initial-cluster={}", printed("ETCD_INITIAL_CLUSTER="));
    let state = format!("--initial-cluster-state={}", printed("ETCD_INITIAL_CLUSTER_STATE="));
    cluster.start(0, &[&members, &state]);
    run(&promote);

    assert!(has_key(&cluster, 0, "old").await && has_key(&cluster, 0, "meanwhile").await);
    let request = MemberListRequest { linearizable: true };
    let list = ClusterClient::new(cluster.channel(0)).member_list(request).await;
    let members = list.unwrap().into_inner().members;
    assert!(members.len() == 3 && members.iter().all(|member| !member.is_learner));
}
