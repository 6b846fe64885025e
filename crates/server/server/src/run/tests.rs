//! Members with real threads and files. Messages between them are method calls.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use disk::RealDisk;
use parking_lot::RwLock;
use proto::etcdserverpb::{CompactionRequest, InternalRaftRequest, Member, PutRequest, RangeRequest};
use proto::raftpb::{Message, MessageType, Snapshot, SnapshotMetadata};
use replica::state_machine::mvcc::KvReader;
use replica::{Config, Input, Replica, Start};
use test_support::eventually;
use tokio::sync::oneshot;

use super::{ExitReason, Settings, start};
use crate::config::ThreadLayout;
use crate::error::Error;
use crate::handle::{Handle, OutgoingSnapshot, PeerSender, Response};
use crate::metrics::Metrics;
use crate::pacing::DiskPacer;

/// Connects the members of a test.
#[derive(Default)]
struct Network {
    handles: RwLock<BTreeMap<u64, Handle>>,
    runtime: OnceLock<tokio::runtime::Handle>,
}

struct DirectSender {
    me: u64,
    net: Arc<Network>,
}

impl PeerSender for DirectSender {
    fn send(&self, messages: Vec<Message>) {
        let handles = self.net.handles.read();
        for message in messages {
            match handles.get(&message.to) {
                Some(handle) => handle.deliver(message).ok(),
                None => handles
                    .get(&self.me)
                    .map(|me| me.report(Input::Unreachable(message.to))),
            };
        }
    }

    fn send_snapshot(&self, snapshot: OutgoingSnapshot) {
        let handles = self.net.handles.read();
        let (me, to) = (
            handles.get(&self.me).cloned(),
            handles.get(&snapshot.message.to).cloned(),
        );
        let (Some(me), Some(to)) = (me, to) else { return };
        self.net.runtime.get().unwrap().spawn(async move {
            let id = snapshot.message.to;
            let chunks = tokio_stream::iter(snapshot.database);
            let ok = to.deliver_snapshot(snapshot.message, Box::pin(chunks)).await.is_ok();
            me.report(Input::SnapshotSent { member_id: id, ok });
        });
    }

    fn set_peers(&self, _: &[Member], _: &[u64]) {}

    fn active_since(&self, member_id: u64) -> Option<Instant> {
        self.net.handles.read().contains_key(&member_id).then(Instant::now)
    }
}

struct TestMember {
    id: u64,
    handle: Handle,
    exited: oneshot::Receiver<ExitReason>,
    kv: KvReader<RealDisk>,
}

impl TestMember {
    async fn stop(self, net: &Network) {
        net.handles.write().remove(&self.id);
        self.handle.stop();
        assert!(matches!(self.exited.await, Ok(ExitReason::Stopped)));
    }

    async fn put(&self, key: &str, value: &str) -> Result<Response, Error> {
        let put = PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        self.handle
            .propose(InternalRaftRequest {
                put: Some(put),
                ..Default::default()
            })
            .await
    }

    fn get(&self, key: &str) -> Option<String> {
        let range = RangeRequest {
            key: key.to_owned().into(),
            ..Default::default()
        };
        let found = self.kv.range(&range).unwrap().kvs.pop()?;
        Some(String::from_utf8(found.value.to_vec()).unwrap())
    }

    async fn wait_until(&self, what: &str, condition: impl Fn(&TestMember) -> bool) {
        let status = || format!("{:?}", self.handle.status());
        eventually(what, async || condition(self).then_some(()).ok_or_else(status)).await;
    }
}

fn start_member(
    dir: &Path,
    net: &Arc<Network>,
    name: &str,
    all: &[&str],
    configure: impl Fn(&mut Config),
) -> TestMember {
    net.runtime.get_or_init(tokio::runtime::Handle::current);
    let members = all
        .iter()
        .map(|name| ((*name).to_owned(), vec![format!("http://{name}:2380")]))
        .collect();
    let mut config = Config {
        data_dir: dir.join(name),
        name: name.into(),
        client_urls: vec![format!("http://{name}:2379")],
        start: Start::New {
            members,
            token: "run".into(),
        },
        tick: Duration::from_millis(20),
        seed: 7,
        first_request_id: 1 << 40,
        ..Config::default()
    };
    configure(&mut config);
    // Members with and without a thread for the replica work together, also after a restart.
    let thread_layout = match (name, &config.start) {
        ("b", _) | (_, Start::Resume) => ThreadLayout::Dedicated,
        _ => ThreadLayout::Shared,
    };
    let clock = Instant::now();
    let (replica, writer) = Replica::open(RealDisk, config, Duration::ZERO).unwrap();
    let id = replica.identity().member_id;
    let kv = replica.state().reader();
    let settings = Settings {
        clock,
        max_request_bytes: 1 << 20,
        early_election: true,
        metrics: Arc::new(Metrics::new(false)),
        thread_layout,
        pacer: Arc::new(DiskPacer::generous()),
    };
    let peers = Arc::new(DirectSender {
        me: id,
        net: net.clone(),
    });
    let (handle, exited) = start(replica, writer, peers, settings).unwrap();
    net.handles.write().insert(id, handle.clone());
    TestMember { id, handle, exited, kv }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_resumes_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let net = Arc::new(Network::default());
    let member = start_member(dir.path(), &net, "a", &["a"], |_| {});
    member.wait_until("published", |m| m.handle.status().published).await;
    for n in 0..50 {
        assert!(
            matches!(member.put(&format!("k{n}"), "v").await, Ok(Response::Put(_))),
            "put {n}"
        );
    }
    member.handle.read_barrier().await.unwrap();
    assert_eq!(member.get("k49").as_deref(), Some("v"));
    let large = "x".repeat(2 << 20);
    assert_eq!(member.put("large", &large).await, Err(Error::RequestTooLarge));
    let compaction = Some(CompactionRequest {
        revision: 20,
        physical: true,
    });
    let request = InternalRaftRequest {
        compaction,
        ..Default::default()
    };
    member.handle.propose(request.clone()).await.unwrap();
    let again = member.handle.propose(request).await;
    assert_eq!(
        again.unwrap_err().to_string(),
        "etcdserver: mvcc: required revision has been compacted"
    );
    let view = member.handle.snapshot().await.unwrap();
    let bytes: usize = view.stream(8192).map(|chunk| chunk.unwrap().len()).sum();
    assert_eq!(bytes as u64, view.size());
    drop(view);
    member.stop(&net).await;

    let member = start_member(dir.path(), &net, "a", &["a"], |config| config.start = Start::Resume);
    assert_eq!(
        member.get("k49").as_deref(),
        Some("v"),
        "all entries are committed to the database on shutdown"
    );
    member.wait_until("leads", |m| m.handle.leader() == m.id).await;
    member.put("again", "v").await.unwrap();
    member.stop(&net).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn physical_compaction_may_exceed_the_request_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let net = Arc::new(Network::default());
    let member = start_member(dir.path(), &net, "a", &["a"], |config| {
        config.compaction_batch = 1;
        config.compaction_pause = Duration::from_millis(160);
    });
    member.wait_until("leads", |m| m.handle.leader() == m.id).await;
    for n in 0..40 {
        member.put("k", &n.to_string()).await.unwrap();
    }
    let compaction = Some(CompactionRequest {
        revision: 41,
        physical: true,
    });
    let request = InternalRaftRequest {
        compaction,
        ..Default::default()
    };
    let started = Instant::now();
    member.handle.propose(request).await.unwrap();
    assert!(started.elapsed() > member.handle.limits().request_timeout);
    member.stop(&net).await;
}

/// Starts a member whose database is mostly free space: 3 of 60 values remain.
async fn start_with_free_space(dir: &Path, net: &Arc<Network>, value: &str) -> TestMember {
    let member = start_member(dir, net, "a", &["a"], |_| {});
    member.wait_until("leads", |m| m.handle.leader() == m.id).await;
    for n in 0..60 {
        member.put(&format!("k{}", n % 3), value).await.unwrap();
    }
    let compaction = Some(CompactionRequest {
        revision: 61,
        physical: true,
    });
    member
        .handle
        .propose(InternalRaftRequest {
            compaction,
            ..Default::default()
        })
        .await
        .unwrap();
    member
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragmentation_continues_without_its_client() {
    let dir = tempfile::tempdir().unwrap();
    let net = Arc::new(Network::default());
    let member = start_with_free_space(dir.path(), &net, &"v".repeat(10_000)).await;
    let size = || std::fs::metadata(dir.path().join("a/member/snap/db")).unwrap().len();
    let before = size();
    // On a busy machine it may finish before the timeout.
    tokio::time::timeout(Duration::ZERO, member.handle.defragment())
        .await
        .ok();
    member.wait_until("the file is shorter", |_| size() < before / 2).await;
    member.stop(&net).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragmentation_shrinks_the_file_during_writes() {
    let dir = tempfile::tempdir().unwrap();
    let net = Arc::new(Network::default());
    let value = "v".repeat(100_000);
    let member = start_with_free_space(dir.path(), &net, &value).await;
    let db = dir.path().join("a/member/snap/db");
    let before = std::fs::metadata(&db).unwrap().len();
    let (defragmented, put) = tokio::join!(member.handle.defragment(), member.put("k0", "small"));
    defragmented.unwrap();
    put.unwrap();
    let after = std::fs::metadata(&db).unwrap().len();
    println!("{before} -> {after} bytes");
    assert!(after < before / 4, "{before} -> {after}");
    member
        .wait_until("size", |m| m.handle.status().db_size as u64 <= after)
        .await;
    member.stop(&net).await;
    let member = start_member(dir.path(), &net, "a", &["a"], |config| config.start = Start::Resume);
    assert_eq!(member.get("k0").as_deref(), Some("small"));
    assert_eq!(member.get("k1").as_deref(), Some(value.as_str()));
    member.stop(&net).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_replicate_and_catch_up() {
    let dir = tempfile::tempdir().unwrap();
    let net = Arc::new(Network::default());
    let names = ["a", "b", "c"];
    let small = |config: &mut Config| {
        config.snapshot_count = 100;
        config.catch_up_entries = 50;
    };
    let mut all: Vec<TestMember> = names
        .iter()
        .map(|name| start_member(dir.path(), &net, name, &names, small))
        .collect();
    for member in &all {
        member.wait_until("published", |m| m.handle.status().published).await;
    }
    for (n, member) in all.iter().cycle().take(30).enumerate() {
        member.put(&format!("k{n}"), "v").await.unwrap();
        member.handle.read_barrier().await.unwrap();
        assert_eq!(
            member.get(&format!("k{n}")).as_deref(),
            Some("v"),
            "a member reads its own writes"
        );
    }
    let leader = all[0].handle.leader();
    let other = all.iter().position(|member| member.id != leader).unwrap();
    let leading = all.iter().position(|member| member.id == leader).unwrap();
    all[leading].handle.transfer_leader(all[other].id).await.unwrap();
    assert_eq!(all[leading].handle.transfer_leader(1).await, Err(Error::NotLeader));
    all[other].wait_until("leads", |m| m.handle.leader() == m.id).await;

    // One member is stopped until the log no longer has all entries it needs.
    let behind = all.remove(leading);
    behind.stop(&net).await;
    for n in 0..400 {
        all[0].put("many", &n.to_string()).await.unwrap();
    }
    let back = start_member(dir.path(), &net, names[leading], &names, |config| {
        small(config);
        config.start = Start::Resume;
    });
    back.wait_until("caught up", |m| m.get("many").as_deref() == Some("399"))
        .await;
    back.put("after", "v").await.unwrap();
    all.push(back);
    for member in &all {
        member.handle.read_barrier().await.unwrap();
    }
    let hashes: Vec<_> = all.iter().map(|member| member.kv.hash_kv(0).unwrap()).collect();
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "{hashes:?}");
    for member in all {
        member.stop(&net).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_incomplete_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let net = Arc::new(Network::default());
    let member = start_member(dir.path(), &net, "a", &["a"], |_| {});
    let metadata = SnapshotMetadata {
        index: 1000,
        ..Default::default()
    };
    let message = Message {
        r#type: MessageType::MsgSnap.into(),
        to: member.id,
        snapshot: Some(Snapshot {
            metadata: Some(metadata),
            ..Default::default()
        }),
        ..Default::default()
    };
    let received = || {
        let files = std::fs::read_dir(dir.path().join("a/member/snap")).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with("tmp-")).count()
    };
    let stalled = Box::pin(tokio_stream::pending());
    let handle = member.handle.clone();
    let receiving = tokio::spawn(async move { handle.deliver_snapshot(message, stalled).await });
    member.wait_until("a file", |_| received() == 1).await;
    receiving.abort();
    assert!(receiving.await.is_err());
    member.wait_until("no file", |_| received() == 0).await;
    member.stop(&net).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_time_out_without_a_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let net = Arc::new(Network::default());
    let member = start_member(dir.path(), &net, "a", &["a", "b", "c"], |config| {
        config.tick = Duration::from_millis(5)
    });
    let (put, read) = tokio::join!(member.put("k", "v"), member.handle.read_barrier());
    assert_eq!(put, Err(Error::DeadlineExceeded));
    assert_eq!(read, Err(Error::Timeout));
    assert_eq!(member.handle.status().proposals_failed, 1, "only the put is a proposal");
    member.stop(&net).await;
}

/// Prints the throughput of a single member, which depends on the machine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_puts_succeed() {
    let dir = tempfile::tempdir().unwrap();
    let net = Arc::new(Network::default());
    let member = Arc::new(start_member(dir.path(), &net, "a", &["a"], |_| {}));
    member.wait_until("leads", |m| m.handle.leader() == m.id).await;
    let (clients, each) = (200, 20);
    let started = Instant::now();
    let tasks = (0..clients).map(|client| {
        let member = member.clone();
        tokio::spawn(async move {
            for n in 0..each {
                member.put(&format!("c{client}-{n}"), "0123456789abcdef").await.unwrap();
            }
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        task.await.unwrap();
    }
    let puts = clients * each;
    println!("{puts} puts of {clients} clients took {:?}", started.elapsed());
    assert_eq!(member.kv.current_revision(), 1 + i64::from(puts));
    Arc::into_inner(member).unwrap().stop(&net).await;
}
