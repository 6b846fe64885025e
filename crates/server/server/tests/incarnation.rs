//! Three members in this process. A member that restarts with another data directory is rejected, one that restarts
//! with its own is not, and all can be replaced one after the other. Leases are renewed through every member.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::fixture::cluster::restore_member;
use crate::fixture::member::{HttpResponse, TestMember, http, start, urls};
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest};
use server::config::Config;
use server::start::Server;
use test_support::{Identity, eventually, initial_cluster};
use tokio::task::JoinSet;

struct Cluster {
    dir: tempfile::TempDir,
    members: [Identity; 3],
}

impl Cluster {
    fn new() -> Cluster {
        Cluster {
            dir: tempfile::tempdir().unwrap(),
            members: [0, 1, 2].map(|n| Identity::new(&format!("m{n}"))),
        }
    }

    fn data_dir(&self, n: usize) -> PathBuf {
        self.dir.path().join(format!("m{n}"))
    }

    fn config(&self, n: usize) -> Config {
        let peer_urls = urls(&self.members[n].peer.url());
        Config {
            name: self.members[n].name.clone(),
            data_dir: self.data_dir(n),
            listen_peer_urls: peer_urls.clone(),
            initial_advertise_peer_urls: peer_urls,
            listen_client_urls: urls("http://127.0.0.1:0"),
            advertise_client_urls: urls("http://127.0.0.1:1"),
            initial_cluster: initial_cluster(&self.members),
            socket_reuse_port: true,
            ..Config::default()
        }
    }

    async fn start(&self, n: usize) -> Server {
        start(self.config(n)).await.unwrap()
    }

    /// Starts a member and waits until it serves clients.
    async fn start_and_connect(&self, n: usize) -> TestMember {
        TestMember::connect(self.start(n).await).await
    }

    async fn start_all(&self) -> [TestMember; 3] {
        let (m0, m1, m2) = tokio::join!(
            self.start_and_connect(0),
            self.start_and_connect(1),
            self.start_and_connect(2)
        );
        [m0, m1, m2]
    }

    /// Replaces the data of a stopped member with a restored snapshot: the database of a member of this cluster.
    fn restore(&self, n: usize, snapshot: &Path) {
        std::fs::remove_dir_all(self.data_dir(n)).unwrap();
        restore_member(&self.members, n, &self.data_dir(n), snapshot);
    }

    /// Makes a request to a member's peer URL.
    async fn peer_request(&self, n: usize, path: &str, headers: &str) -> HttpResponse {
        let headers = format!("X-Server-Version: 3.7.3\r\nX-Min-Cluster-Version: 3.0.0\r\n{headers}");
        http(&self.members[n].peer.address(), "GET", path, &headers, "").await
    }
}

/// Whether a member has saved the incarnation of a peer.
fn has_registered(data_dir: &Path, peer_id: u64) -> bool {
    let peers = std::fs::read_to_string(data_dir.join("member/peer-incarnations")).unwrap_or_default();
    peers.lines().any(|line| line.starts_with(&format!("{peer_id:x} ")))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn rejects_a_member_with_another_data_directory() {
    let cluster = Cluster::new();
    let [m0, m1, m2] = cluster.start_all().await;
    let id = m2.server.member().handle.member_id();
    let cluster_id = m2.server.member().handle.cluster_id();
    for n in 0..2 {
        let data_dir = cluster.data_dir(n);
        eventually("all peers are registered", async || {
            has_registered(&data_dir, id).then_some(())
        })
        .await;
    }
    m2.stop().await;
    // Registered incarnations must survive a restart.
    m0.stop().await;
    let m0 = cluster.start_and_connect(0).await;

    let incarnation_file = cluster.data_dir(2).join("member/incarnation");
    let incarnation = std::fs::read_to_string(&incarnation_file).unwrap();
    let other_incarnation = format!("{:032x}", 0xbad);
    std::fs::write(&incarnation_file, format!("{other_incarnation}\n")).unwrap();
    let mut rejected = cluster.start(2).await;
    let cluster_header = format!("X-Etcd-Cluster-Id: {cluster_id:x}\r\n");
    let sender_headers = format!("{cluster_header}X-Server-From: {id:x}\r\n");
    for n in 0..2 {
        for path in [format!("/raft/stream/message/{id:x}"), "/members".into()] {
            let headers = format!("{sender_headers}X-Raft-To: 0\r\nX-Quorate-Incarnation: {other_incarnation}\r\n");
            let response = cluster.peer_request(n, &path, &headers).await;
            assert!(
                response.status == 412 && response.body.contains("remove the member"),
                "{path}: {} {}",
                response.status,
                response.body
            );
        }
        // etcd sends no incarnation, and is not checked.
        let response = cluster.peer_request(n, "/members", &sender_headers).await;
        assert_eq!(response.status, 200, "{}", response.body);
    }
    // The member itself rejects messages for its previous directory.
    let expected = incarnation.lines().next().unwrap();
    let headers = format!("{cluster_header}X-Quorate-Incarnation-To: {expected}\r\n");
    let response = cluster.peer_request(2, "/raft/stream/message/1", &headers).await;
    assert_eq!(response.status, 412, "{}", response.body);
    let ready = tokio::time::timeout(Duration::from_secs(3), rejected.ready()).await;
    assert!(ready.is_err(), "the rejected member serves clients");
    assert_eq!(rejected.member().leader(), 0);
    rejected.stop().await;

    // With its own directory, it is accepted again.
    std::fs::write(&incarnation_file, incarnation).unwrap();
    cluster.start_and_connect(2).await.stop().await;
    // So is a directory with data but without a name, which comes from a copy or from etcd.
    std::fs::remove_file(&incarnation_file).unwrap();
    cluster.start_and_connect(2).await.stop().await;
    // An empty directory is rejected at startup.
    std::fs::remove_dir_all(cluster.data_dir(2)).unwrap();
    let config = Config {
        new_cluster: false,
        ..cluster.config(2)
    };
    let error = start(config).await.err().unwrap();
    assert!(
        error.contains("is empty, but this member has run before") && error.contains("remove the member"),
        "{error}"
    );
    m1.stop().await;
    m0.stop().await;
}

async fn put(member: &TestMember, key: &str) {
    let request = PutRequest {
        key: key.as_bytes().to_vec().into(),
        ..Default::default()
    };
    member.kv().put(request).await.unwrap();
}

/// The revision at which a key was written, if it exists.
async fn revision_of(member: &TestMember, key: &str) -> Option<i64> {
    let request = RangeRequest {
        key: key.as_bytes().to_vec().into(),
        ..Default::default()
    };
    let response = member.kv().range(request).await;
    let response = response.unwrap_or_else(|status| panic!("reading {key}: {status}"));
    response.into_inner().kvs.first().map(|kv| kv.mod_revision)
}

async fn assert_rejected(member: &mut Server) {
    let ready = tokio::time::timeout(Duration::from_secs(3), member.ready()).await;
    assert!(ready.is_err(), "a member with other data serves clients");
    assert_eq!(member.member().leader(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn restored_snapshot_replaces_all_members_or_none() {
    let cluster = Cluster::new();
    let [m0, m1, m2] = cluster.start_all().await;
    for key in ["a", "b", "c"] {
        put(&m0, key).await;
    }
    let written = revision_of(&m2, "c").await;
    let ids = [&m0, &m1, &m2].map(|member| member.server.member().handle.member_id());
    for (n, id) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        let data_dir = cluster.data_dir(n);
        eventually("all peers are registered", async || {
            has_registered(&data_dir, ids[id]).then_some(())
        })
        .await;
    }
    m2.stop().await;
    let snapshot = cluster.dir.path().join("snapshot.db");
    std::fs::copy(cluster.data_dir(2).join("member/snap/db"), &snapshot).unwrap();
    put(&m0, "after the snapshot").await;

    // One member: it is rejected, also after restarts of all.
    cluster.restore(2, &snapshot);
    let mut restored = cluster.start(2).await;
    assert_rejected(&mut restored).await;
    tokio::join!(restored.stop(), m0.stop(), m1.stop());
    let (m0, m1) = tokio::join!(cluster.start_and_connect(0), cluster.start_and_connect(1));
    let mut restored = cluster.start(2).await;
    assert_rejected(&mut restored).await;
    assert!(revision_of(&m0, "after the snapshot").await.is_some());

    // A second one: the two have the majority, and the last member with the old data is rejected.
    m1.stop().await;
    cluster.restore(1, &snapshot);
    let m1 = cluster.start_and_connect(1).await;
    let m2 = TestMember::connect(restored).await;
    put(&m1, "after the restore").await;
    for member in [&m1, &m2] {
        assert_eq!(revision_of(member, "c").await, written);
        assert_eq!(revision_of(member, "after the snapshot").await, None);
        assert_eq!(
            revision_of(member, "after the restore").await,
            written.map(|last| last + 1)
        );
    }
    eventually("the old member has no leader", async || {
        (m0.server.member().leader() == 0).then_some(())
    })
    .await;
    m0.stop().await;
    cluster.restore(0, &snapshot);
    let m0 = cluster.start_and_connect(0).await;
    assert_eq!(
        revision_of(&m0, "after the restore").await,
        written.map(|last| last + 1)
    );
    tokio::join!(m0.stop(), m1.stop(), m2.stop());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn new_cluster_replaces_another_one_member_by_member() {
    let cluster = Cluster::new();
    let [m0, m1, m2] = cluster.start_all().await;
    put(&m0, "old").await;
    let config = |n: usize, token: &str| Config {
        data_dir: cluster.dir.path().join(format!("new{n}")),
        initial_cluster_token: token.into(),
        ..cluster.config(n)
    };
    m0.stop().await;
    let same_token = Config::default().initial_cluster_token;
    let error = start(config(0, &same_token)).await.err().unwrap();
    assert!(error.contains("has already been bootstrapped"), "{error}");
    let new0 = start(config(0, "new")).await.unwrap();
    m1.stop().await;
    let new1 = start(config(1, "new")).await.unwrap();
    let (new0, new1) = tokio::join!(TestMember::connect(new0), TestMember::connect(new1));
    m2.stop().await;
    let new2 = TestMember::connect(start(config(2, "new")).await.unwrap()).await;
    assert_eq!(revision_of(&new2, "old").await, None);
    tokio::join!(new0.stop(), new1.stop(), new2.stop());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn stopped_member_no_longer_connects_to_peers() {
    let cluster = Cluster::new();
    let [m0, m1, m2] = cluster.start_all().await;
    m0.stop().await;
    let m0 = cluster.start_and_connect(0).await;
    // A peer accepts one connection of each member: two that dial again and again would end each other's.
    let id = m1.server.member().handle.member_id();
    eventually("the connection lasts", async || {
        let since = m0.server.member().handle.active_since(id)?;
        tokio::time::sleep(Duration::from_millis(500)).await;
        (m0.server.member().handle.active_since(id) == Some(since)).then_some(())
    })
    .await;
    tokio::join!(m0.stop(), m1.stop(), m2.stop());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn renews_leases_through_every_member() {
    let cluster = Cluster::new();
    let members = cluster.start_all().await;
    let client = |n: usize| LeaseClient::new(members[n].channel.clone());
    let keep_alive = |n: usize, id: i64| {
        let mut client = client(n);
        async move {
            let requests = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
            let mut responses = client.lease_keep_alive(requests).await.unwrap().into_inner();
            responses.message().await.unwrap().unwrap()
        }
    };
    for (granter, keeper) in [(0, 1), (1, 2), (2, 0)] {
        let granted = client(granter).lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await;
        let id = granted.unwrap().into_inner().id;
        // On a follower, the second and third request reuse the connection to the leader.
        for _ in 0..3 {
            let response = keep_alive(keeper, id).await;
            assert_eq!((response.id, response.ttl), (id, 60));
        }
        assert_eq!(keep_alive(keeper, id ^ 1).await.ttl, 0, "renewed an unknown lease");
    }
    let granted = client(0).lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await;
    let id = granted.unwrap().into_inner().id;
    // Those through a follower share requests to the leader.
    let together: JoinSet<_> = (0..300)
        .map(|n| keep_alive(n % 3, id ^ i64::from(n % 10 == 0)))
        .collect();
    for response in together.join_all().await {
        assert_eq!(response.ttl, if response.id == id { 60 } else { 0 });
    }
    let renewals = members
        .iter()
        .map(|member| member.server.member().metrics.lease_renewed.get());
    assert_eq!(renewals.sum::<u64>(), 9 + 270, "only the leader counts renewals");
    for member in members {
        member.stop().await;
    }
}
