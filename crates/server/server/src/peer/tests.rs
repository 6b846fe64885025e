//! Two transports that talk over loopback. Each test reads the commands for the run loops from their channels.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Method, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use prost::Message as _;
use proto::etcdserverpb::{
    HashKvResponse, InternalRaftRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, Member, RequestHeader,
};
use proto::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use proto::raftpb::{Entry, Message, MessageType, Snapshot, SnapshotMetadata};
use replica::state_machine::Error as Refusal;
use test_support::eventually;
use tokio::net::TcpListener;

use super::codec::StreamKind;
use super::*;
use crate::error::Error;
use crate::handle::{
    self, Command, CommandSender, Handle, Leadership, Limits, OutgoingSnapshot, PeerSender, SharedStatus,
};
use replica::Input;

/// Only reached when a test hangs.
const TIMEOUT: Duration = Duration::from_secs(60);

struct Node {
    id: u64,
    url: String,
    transport: Arc<Transport>,
    commands: mpsc::Receiver<Command>,
    dir: tempfile::TempDir,
}

struct FakeMember;

#[async_trait::async_trait]
impl RequestHandler for FakeMember {
    async fn promote(&self, _: u64, _: Option<&str>) -> Result<Vec<Member>, Error> {
        Err(Error::LearnerNotReady)
    }
    async fn lease_renew(&self, request: LeaseKeepAliveRequest) -> Result<LeaseKeepAliveResponse, Error> {
        match request.id {
            7 => Ok(LeaseKeepAliveResponse {
                id: 7,
                ttl: 60,
                header: None,
            }),
            _ => Err(Error::Refused(Refusal::LeaseNotFound)),
        }
    }
    async fn renew_leases(&self, batch: &RenewalBatch) -> Result<Vec<BatchedRenewal>, Error> {
        let renew = |id: &i64| match id {
            7 => BatchedRenewal::Renewed { ttl: 60 },
            8 => BatchedRenewal::NotFound,
            _ => BatchedRenewal::Skipped,
        };
        Ok(batch.ids.iter().map(renew).collect())
    }
    async fn lease_time_to_live(&self, _: LeaseInternalRequest) -> Result<LeaseInternalResponse, Error> {
        Err(Error::Timeout)
    }
    async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, Error> {
        Ok(HashKvResponse {
            hash: 0xdead_beef,
            hash_revision: revision,
            ..HashKvResponse::default()
        })
    }
    fn count_consumption(&self, _: &proto::quoratepb::Consumption) {}

    fn version(&self) -> Bytes {
        Bytes::from_static(br#"{"etcdserver":"3.7.3","etcdcluster":"3.7.0","storage":"3.7.0"}"#)
    }
    async fn downgrade_enabled(&self) -> Result<bool, Error> {
        Ok(false)
    }
}

async fn start_node(id: u64) -> Node {
    start_node_with(id, |client| client).await
}

async fn start_node_with(id: u64, configure: fn(PeerClient) -> PeerClient) -> Node {
    let cluster_id = 9;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let incarnation = replica::Incarnation {
        name: u128::from(id) << 8,
        adopted: false,
    };
    let client = PeerClient::new(vec![url.clone()], None).with_identity(id, cluster_id, incarnation);
    let transport = Transport::new(configure(client), Incarnations::default(), None, || {});
    let (sender, commands) = mpsc::channel();
    let dir = tempfile::tempdir().unwrap();
    let leadership = Leadership {
        leader: 0,
        term: 0,
        since: Instant::now(),
    };
    let shared = handle::Shared {
        member_id: id,
        cluster_id,
        clock: leadership.since,
        limits: Limits {
            tick: Duration::from_millis(100),
            request_timeout: Duration::from_secs(2),
            election_timeout: Duration::from_secs(1),
            max_request_bytes: 1 << 20,
        },
        ids: Arc::new(replica::RequestIds::new(id, 0)),
        status: SharedStatus::default(),
        membership: RwLock::default(),
        leadership: tokio::sync::watch::Sender::new(leadership),
        refuses_clients: tokio::sync::watch::Sender::default(),
        withdrawals: handle::Withdrawals::default(),
        peers: transport.clone(),
        snapshot_writers: handle::SnapshotWriters::default(),
        snapshot_dir: dir.path().to_owned(),
        metrics: Arc::new(crate::metrics::Metrics::new(false)),
    };
    transport.start(
        Handle::new(Arc::new(shared), CommandSender::new(sender, None)),
        Arc::new(FakeMember),
    );
    let server = transport.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let transport = server.clone();
            let service = service_fn(move |request| transport.clone().serve(request));
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    });
    Node {
        id,
        url,
        transport,
        commands,
        dir,
    }
}

async fn start_pair() -> (Node, Node) {
    let (a, b) = (start_node(1).await, start_node(2).await);
    let members = [&a, &b].map(|node| Member {
        id: node.id,
        peer_ur_ls: vec![node.url.clone()],
        ..Member::default()
    });
    a.transport.set_peers(&members, &[]);
    b.transport.set_peers(&members, &[]);
    (a, b)
}

fn next_command(node: &Node) -> Command {
    node.commands.recv_timeout(TIMEOUT).expect("no command arrived")
}

fn append(index: u64, log_term: u64) -> Message {
    let entry = Entry {
        term: 1,
        index: index + 1,
        data: Bytes::from(vec![7; 3000]),
        ..Entry::default()
    };
    Message {
        r#type: MessageType::MsgApp.into(),
        from: 1,
        to: 2,
        term: 1,
        log_term,
        index,
        entries: vec![entry],
        ..Message::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_preserves_message_order() {
    let (a, b) = start_pair().await;
    // Messages sent before both streams of b are attached would use the pipeline, which does not preserve the order.
    let link = a.transport.link(2).unwrap();
    let is_attached = |kind| link.queue(kind).is_attached();
    eventually("both streams are attached", async || {
        is_attached(StreamKind::MsgApp) && is_attached(StreamKind::Message) && link.active_since().is_some()
    })
    .await;
    for index in 0..500 {
        a.transport.send(vec![append(index, u64::from(index > 0))]);
    }
    for index in 0..500 {
        match next_command(&b) {
            Command::Feed(Input::Message(message)) => assert_eq!(message, append(index, u64::from(index > 0))),
            other => panic!("expected message {index}, got {other:?}"),
        }
    }
    assert!(a.transport.active_since(2).is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn one_dial_makes_two_members_known_to_each_other() {
    let (a, b) = (start_node(1).await, start_node(2).await);
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent_url = format!("http://{}", silent.local_addr().unwrap());
    let members = [(a.id, a.url.clone()), (b.id, silent_url)].map(|(id, url)| Member {
        id,
        peer_ur_ls: vec![url],
        ..Member::default()
    });
    a.transport.set_peers(&members, &[]);
    b.transport.set_peers(&members, &[]);
    eventually("the peer is active", async || a.transport.active_since(b.id)).await;

    eventually("the stream is read", async || b.transport.active_since(a.id)).await;
    let other_directory = format!("{:032x}", 7);
    assert!(a.transport.incarnations().check(b.id, &other_directory).is_err());
    assert!(b.transport.incarnations().check(a.id, &other_directory).is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn sends_a_snapshot_and_reports_success() {
    let (a, b) = start_pair().await;
    let message = snapshot_message();
    let chunks: Vec<_> = (0..100u8).map(|i| Ok(Bytes::from(vec![i; 32 * 1024]))).collect();
    let database: Vec<u8> = (0..100u8).flat_map(|i| vec![i; 32 * 1024]).collect();
    a.transport.send_snapshot(OutgoingSnapshot {
        message,
        size: database.len() as u64,
        entry_bytes: None,
        database: Box::new(chunks.into_iter()),
    });
    loop {
        if let Command::SnapshotReceived(message, path, reply) = next_command(&b) {
            assert_eq!(message.snapshot.unwrap().metadata.unwrap().index, 5);
            assert!(std::fs::read(path).unwrap() == database, "the received file differs");
            reply.send(Ok(())).unwrap();
            break;
        }
    }
    loop {
        if let Command::Feed(Input::SnapshotSent { member_id: 2, ok }) = next_command(&a) {
            return assert!(ok);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_other_clusters_and_removed_members() {
    let (a, b) = start_pair().await;
    let client = b.transport.client();
    let dial_stream = async |client: &PeerClient| {
        let headers = [("x-raft-to", "1")];
        let path = "/raft/stream/message/2";
        let response = client.call(Method::GET, &a.url, path, &headers, Bytes::new()).await;
        response.unwrap()
    };
    let other_cluster = client.with_identity(2, 10, client.identity().incarnation);
    let response = dial_stream(&other_cluster).await;
    assert_eq!(response.status(), StatusCode::PRECONDITION_FAILED);
    assert_eq!(response.body(), "cluster ID mismatch\n");

    let members = [Member {
        id: 1,
        peer_ur_ls: vec![a.url.clone()],
        ..Member::default()
    }];
    a.transport.set_peers(&members, &[2]);
    assert_eq!(dial_stream(client).await.status(), StatusCode::GONE);
}

#[tokio::test(flavor = "multi_thread")]
async fn connects_to_unix_sockets() {
    let node = start_node(1).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("peer");
    let listener = tokio::net::UnixListener::bind(&path).unwrap();
    let transport = node.transport.clone();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let service = service_fn(move |request| transport.clone().serve(request));
        http1::Builder::new()
            .serve_connection(TokioIo::new(stream), service)
            .await
    });
    let url = format!("unix://{}", path.display());
    let versions = node.transport.client().fetch_versions(&[url]).await.unwrap();
    assert_eq!(versions.cluster, "3.7.0");
}

#[tokio::test(flavor = "multi_thread")]
async fn forwards_requests_with_their_errors() {
    let (a, b) = start_pair().await;
    let (client, urls) = (b.transport.client(), [a.url.clone()]);
    assert_eq!(
        client.forward_promote(&urls, 5, None).await,
        Err(Error::LearnerNotReady)
    );
    let renew = |id| LeaseKeepAliveRequest { id };
    assert_eq!(client.forward_lease_renew(&urls, &renew(7)).await.unwrap().ttl, 60);
    let unknown = client.forward_lease_renew(&urls, &renew(8)).await.unwrap_err();
    assert_eq!(unknown.to_string(), "etcdserver: requested lease not found");
    let batch = RenewalBatch {
        ids: vec![7, 8, 9],
        renewers: Vec::new(),
    };
    let ttls = client.forward_lease_renewals(&urls, &batch).await.unwrap();
    let renewed = BatchedRenewal::Renewed { ttl: 60 };
    assert_eq!(
        ttls,
        Some(vec![renewed, BatchedRenewal::NotFound, BatchedRenewal::Skipped])
    );
    assert_eq!(client.fetch_versions(&urls).await.unwrap().cluster, "3.7.0");
    let hash = client.fetch_hash_kv(&urls, 12).await.unwrap();
    assert_eq!((hash.hash, hash.hash_revision), (0xdead_beef, 12));
    assert!(client.fetch_members(&[]).await.is_err());
}

/// A proposal of member 1 for each request ID.
fn proposals(ids: &[u64]) -> Message {
    let entry = |&id: &u64| {
        let request = InternalRaftRequest {
            header: Some(RequestHeader {
                id,
                ..RequestHeader::default()
            }),
            ..InternalRaftRequest::default()
        };
        Entry {
            data: request.encode_to_vec().into(),
            ..Entry::default()
        }
    };
    Message {
        r#type: MessageType::MsgProp.into(),
        from: 1,
        to: 2,
        entries: ids.iter().map(entry).collect(),
        ..Message::default()
    }
}

// On a single thread, nothing is written before the test waits.
#[tokio::test]
async fn cancelled_proposals_leave_the_queues() {
    for has_stream in [false, true] {
        let (a, b) = start_pair().await;
        let link = a.transport.link(2).unwrap();
        eventually("the stream is attached", async || {
            !has_stream || link.queue(StreamKind::Message).is_attached()
        })
        .await;
        assert_eq!(link.queue(StreamKind::Message).is_attached(), has_stream);
        a.transport.send(vec![proposals(&[1]), proposals(&[2, 3])]);
        (1..=2).for_each(|id| a.transport.handle().unwrap().cancel(id));
        match eventually("a message arrives", async || b.commands.try_recv().ok()).await {
            Command::Feed(Input::Message(message)) => assert_eq!(message, proposals(&[3])),
            other => panic!("expected proposals, got {other:?}"),
        }
    }
}

fn snapshot_message() -> Message {
    let metadata = Some(SnapshotMetadata {
        index: 5,
        term: 1,
        conf_state: None,
    });
    Message {
        r#type: MessageType::MsgSnap.into(),
        from: 1,
        to: 2,
        snapshot: Some(Snapshot {
            metadata,
            data: Bytes::from_static(b"{}"),
        }),
        ..Message::default()
    }
}

fn impatient(client: PeerClient) -> PeerClient {
    client.with_timeout(Duration::from_millis(200))
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_fails_and_releases_its_database_if_the_receiver_hangs() {
    let node = start_node_with(1, impatient).await;
    let hung = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = Member {
        id: 2,
        peer_ur_ls: vec![format!("http://{}", hung.local_addr().unwrap())],
        ..Member::default()
    };
    node.transport.set_peers(&[peer], &[]);
    // The first database fits into the socket buffers, and the second does not.
    for chunks in [1, 10_000] {
        let chunk = Bytes::from(vec![0; 16 << 10]);
        let database = Box::new(std::iter::repeat_n(chunk.clone(), chunks).map(Ok));
        node.transport.send_snapshot(OutgoingSnapshot {
            message: snapshot_message(),
            size: 0,
            entry_bytes: None,
            database,
        });
        while !matches!(
            next_command(&node),
            Command::Feed(Input::SnapshotSent { ok: false, .. })
        ) {}
        eventually("the database is released", async || chunk.is_unique()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_snapshot_is_removed_if_the_sender_hangs() {
    let (a, b) = (start_node(1).await, start_node_with(2, impatient).await);
    let peer = Member {
        id: 2,
        peer_ur_ls: vec![b.url.clone()],
        ..Member::default()
    };
    a.transport.set_peers(&[peer], &[]);
    let (_disk, chunks) = mpsc::channel();
    a.transport.send_snapshot(OutgoingSnapshot {
        message: snapshot_message(),
        size: 0,
        entry_bytes: None,
        database: Box::new(chunks.into_iter()),
    });
    while !matches!(next_command(&a), Command::Feed(Input::SnapshotSent { ok: false, .. })) {}
    eventually("no file is left", async || {
        b.dir.path().read_dir().unwrap().count() == 0
    })
    .await;
}
