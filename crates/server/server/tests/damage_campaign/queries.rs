//! Fills all buckets of a member, and reads them back in every way that a client can.

use std::error::Error;

use disk::RealDisk;
use prost::Message;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use replica::state_machine::OnDamage;
use replica::state_machine::backend::{Backend, Options};
use replica::state_machine::mvcc::Revision;
use replica::state_machine::schema::Bucket;
use test_support::eventually;
use tokio_stream::StreamExt;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// The revisions that can be read after [`fill`].
#[derive(Debug, Clone, Copy, Default)]
pub struct History {
    compacted: i64,
    last: i64,
}

/// Retries a write across elections. "Already exists" and "compacted" mean that an earlier attempt has succeeded.
async fn apply<T>(mut write: impl AsyncFnMut() -> Result<T, Status>) {
    let is_applied = |status: &Status| matches!(status.code(), Code::FailedPrecondition | Code::OutOfRange);
    eventually("a write succeeds", async || {
        write()
            .await
            .err()
            .filter(|status| !is_applied(status))
            .map_or(Ok(()), Err)
    })
    .await;
}

pub async fn put(channel: &Channel, key: &str, value: &str) -> i64 {
    let request = pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    };
    let mut kv = KvClient::new(channel.clone());
    let response = eventually("a put succeeds", async || kv.put(request.clone()).await).await;
    response.into_inner().header.unwrap().revision
}

/// Writes all keys again, adds leases, users and roles, and compacts half of the new revisions.
pub async fn fill(channel: &Channel, round: usize) -> History {
    let (mut leases, mut auth) = (LeaseClient::new(channel.clone()), AuthClient::new(channel.clone()));
    let mut history = History::default();
    for n in 0..50 {
        let value = format!("<{round}/{n:02}>").repeat([5, 30, 60, 300, 1200][n % 5]);
        history.last = put(channel, &format!("key/{}", n % 40), &value).await;
        let id = (1 + 50 * round + n) as i64;
        apply(async || leases.lease_grant(pb::LeaseGrantRequest { id, ttl: 1_000_000 }).await).await;
    }
    for name in (0..4).map(|n| format!("{round}{n}").repeat(150)) {
        let options = Some(proto::authpb::UserAddOptions { no_password: true });
        let user = pb::AuthUserAddRequest {
            name: name.clone(),
            options,
            ..Default::default()
        };
        apply(async || auth.user_add(user.clone()).await).await;
        apply(async || auth.role_add(pb::AuthRoleAddRequest { name: name.clone() }).await).await;
    }
    history.compacted = history.last - 25;
    let compaction = pb::CompactionRequest {
        revision: history.compacted,
        physical: true,
    };
    apply(async || KvClient::new(channel.clone()).compact(compaction).await).await;
    history
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Query {
    List,
    OldList,
    Watch,
    Hash,
    Leases,
    UsersAndRoles,
    Members,
    Snapshot,
}

fn encode<M: Message>(messages: &[M]) -> Vec<u8> {
    messages
        .iter()
        .map(M::encode_length_delimited_to_vec)
        .collect::<Vec<_>>()
        .concat()
}

impl Query {
    pub const ALL: [Query; 8] = [
        Query::List,
        Query::OldList,
        Query::Watch,
        Query::Hash,
        Query::Leases,
        Query::UsersAndRoles,
        Query::Members,
        Query::Snapshot,
    ];

    /// The part of the response that writes to other keys do not change.
    pub async fn run(self, channel: Channel, history: History) -> Result<Vec<u8>, Box<dyn Error>> {
        let (key, range_end) = ("key/".into(), "key0".into());
        Ok(match self {
            Query::List | Query::OldList => {
                let revision = if self == Query::List { 0 } else { history.compacted };
                let request = pb::RangeRequest {
                    key,
                    range_end,
                    revision,
                    serializable: true,
                    ..Default::default()
                };
                encode(&KvClient::new(channel).range(request).await?.get_ref().kvs)
            }
            Query::Watch => {
                let create = pb::WatchCreateRequest {
                    key,
                    range_end,
                    start_revision: history.compacted + 1,
                    prev_kv: true,
                    ..Default::default()
                };
                let request = pb::WatchRequest {
                    request_union: Some(RequestUnion::CreateRequest(create)),
                };
                let requests = tokio_stream::once(request).chain(tokio_stream::pending());
                let mut responses = WatchClient::new(channel).watch(requests).await?.into_inner();
                let mut events: Vec<proto::mvccpb::Event> = Vec::new();
                while events
                    .last()
                    .and_then(|event| event.kv.as_ref())
                    .is_none_or(|kv| kv.mod_revision < history.last)
                {
                    events.extend(responses.message().await?.ok_or("the watch has ended")?.events);
                }
                encode(&events)
            }
            Query::Hash => {
                let request = pb::HashKvRequest { revision: history.last };
                encode(&[MaintenanceClient::new(channel).hash_kv(request).await?.get_ref().hash])
            }
            Query::Leases => {
                let mut leases = LeaseClient::new(channel)
                    .lease_leases(pb::LeaseLeasesRequest {})
                    .await?
                    .into_inner()
                    .leases;
                leases.sort_by_key(|lease| lease.id);
                encode(&leases)
            }
            Query::UsersAndRoles => {
                let mut auth = AuthClient::new(channel);
                let users = auth.user_list(pb::AuthUserListRequest {}).await?.into_inner().users;
                encode(
                    &[
                        users,
                        auth.role_list(pb::AuthRoleListRequest {}).await?.into_inner().roles,
                    ]
                    .concat(),
                )
            }
            Query::Members => encode(
                &ClusterClient::new(channel)
                    .member_list(pb::MemberListRequest::default())
                    .await?
                    .get_ref()
                    .members,
            ),
            Query::Snapshot => {
                let mut chunks = MaintenanceClient::new(channel)
                    .snapshot(pb::SnapshotRequest {})
                    .await?
                    .into_inner();
                let mut file = Vec::new();
                while let Some(chunk) = chunks.message().await? {
                    file.extend_from_slice(&chunk.blob);
                }
                if file.len() % 512 != 32 {
                    return Err("the snapshot does not end with its hash".into());
                }
                records(&file, history).unwrap_or_else(|error| error.to_string().into())
            }
        })
    }
}

/// The records of a snapshot, regardless of their checksums.
fn records(snapshot: &[u8], history: History) -> Result<Vec<u8>, Box<dyn Error>> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, snapshot).unwrap();
    let mut options = Options::default();
    (options.file.read_only, options.file.on_damage) = (true, OnDamage::Report);
    let backend = Backend::open(RealDisk, file.path(), options)?;
    let mut pairs = backend.scan(
        Bucket::Key,
        b"",
        Some(&Revision::start_of(history.last + 1).encode()),
        0,
    )?;
    for bucket in [Bucket::Lease, Bucket::AuthUsers, Bucket::AuthRoles, Bucket::Auth] {
        pairs.extend(backend.scan(bucket, b"", None, 0)?);
    }
    Ok(encode(
        &pairs
            .into_iter()
            .flat_map(|(key, value)| [key, value])
            .collect::<Vec<_>>(),
    ))
}
