//! The etcd calls that the operator uses, and how it connects: over TCP, or to the members of a simulation.
//!
//! Invariant: nothing here has a deadline; [`super::Member`] adds one to every call.

use super::range::{Entry, Page};
use super::token::Authenticator;
use super::{Access, Alarm, Error, HashKv, Listed, STATUS_TIMEOUT, Status, tls};
use etcd_client::{
    AlarmAction, AlarmOptions, AlarmType, AuthClient, Certificate, Channel, Client, CompactionOptions, ConnectOptions,
    DowngradeOptions, GetOptions, Identity, MemberAddOptions, SnapshotStreaming, TlsOptions,
};
use planner::space::{HistoryCut, SpaceReport};
use prost::Message;
use proto::etcdserverpb::StatusRequest;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use std::fmt::Debug;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
pub(super) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub enum CallError {
    /// The member returned an error, or cannot be reached.
    Refused(Box<etcd_client::Error>),
    /// A part of the response is missing.
    Missing(&'static str),
}

impl From<etcd_client::Error> for CallError {
    fn from(error: etcd_client::Error) -> CallError {
        CallError::Refused(Box::new(error))
    }
}

/// The future of a response.
pub type ResponseFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, CallError>> + Send + 'a>>;
pub type Dialing<'a> = Pin<Box<dyn Future<Output = Result<Connection, Error>> + Send + 'a>>;
pub type Opening<'a> = Pin<Box<dyn Future<Output = std::io::Result<Box<dyn Stream>>> + Send + 'a>>;

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Opens connections to members.
pub trait Dialer: Debug + Send + Sync {
    /// Connects to the member at `endpoint`. With `name`, its certificate must be valid for that name.
    fn dial<'a>(
        &'a self,
        endpoint: &'a str,
        name: Option<&'a str>,
        access: Option<&'a Access>,
        login: Option<&'a Authenticator>,
    ) -> Dialing<'a>;

    /// Opens a TCP stream to a port of a member, for a TLS handshake.
    fn open<'a>(&'a self, address: &'a str, port: i32) -> Opening<'a>;
}

#[derive(Debug, Clone, Copy, Default)]
pub struct TcpDialer;

impl Dialer for TcpDialer {
    fn dial<'a>(
        &'a self,
        endpoint: &'a str,
        name: Option<&'a str>,
        access: Option<&'a Access>,
        login: Option<&'a Authenticator>,
    ) -> Dialing<'a> {
        Box::pin(dial_member(endpoint, name, access, login))
    }

    fn open<'a>(&'a self, address: &'a str, port: i32) -> Opening<'a> {
        Box::pin(async move {
            let stream = tokio::net::TcpStream::connect(format!("{address}:{port}")).await?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }
}

/// The calls of one member; [`super::Member`] documents them.
pub struct Connection {
    client: Client,
    channel: Channel,
}

impl Connection {
    /// Sends all calls through `transport`, which leads to the member at `endpoint`.
    pub async fn new(endpoint: &str, transport: Channel, login: Option<&Authenticator>) -> Result<Connection, Error> {
        let channel = match login {
            Some(login) => login.wrap(transport),
            None => transport,
        };
        let client = Client::from_channel(channel.clone(), None).await;
        let client = client.map_err(|error| Error::unreachable(endpoint, error.to_string()))?;
        Ok(Connection { client, channel })
    }

    /// Returns the member's status. Uses the generated client, because `etcd_client` drops the response metadata, in
    /// which our server reports when it last verified (scrubbed) all checksums of its database.
    pub(super) fn status(&self) -> ResponseFuture<'_, Status> {
        let mut client = MaintenanceClient::new(self.channel());
        Box::pin(async move {
            let response = client.status(StatusRequest {}).await;
            let (metadata, response, _) = response.map_err(etcd_client::Error::GRpcStatus)?.into_parts();
            let header = response.header.ok_or(CallError::Missing("header"))?;

            Ok(Status {
                member_id: header.member_id,
                cluster_id: planner::ClusterId(header.cluster_id),
                revision: header.revision,
                term: response.raft_term,
                leader: response.leader,
                raft_index: response.raft_index,
                applied_index: response.raft_applied_index,
                is_learner: response.is_learner,
                version: response.version,
                db_size: unsigned(response.db_size),
                db_size_in_use: unsigned(response.db_size_in_use),
                db_size_quota: unsigned(response.db_size_quota),
                storage_version: response.storage_version,
                downgrade: response
                    .downgrade_info
                    .filter(|info| info.enabled)
                    .map(|info| info.target_version),
                errors: response.errors,
                scrubbed: metadata
                    .get("quorate-scrubbed")
                    .and_then(|value| value.to_str().ok()?.parse().ok()),
                frees_space: metadata.contains_key("quorate-frees-space"),
                sickness: metadata
                    .get("quorate-sick")
                    .and_then(|value| Some(value.to_str().ok()?.to_owned())),
                space: metadata
                    .get_bin("quorate-space-bin")
                    .and_then(|value| space_report(&value.to_bytes().ok()?))
                    .unwrap_or_default(),
            })
        })
    }

    pub(super) fn members(&self) -> ResponseFuture<'_, Vec<Listed>> {
        let mut client = self.client.cluster_client();
        Box::pin(async move { Ok(client.member_list().await?.members().iter().map(listed).collect()) })
    }

    pub(super) fn linearizable(&self) -> ResponseFuture<'_, ()> {
        let mut client = self.client.kv_client();
        let options = GetOptions::new().with_count_only().with_limit(1);
        Box::pin(async move { Ok(client.get("health", Some(options)).await.map(drop)?) })
    }

    pub(super) fn add(&self, peer_urls: Vec<String>, learner: bool) -> ResponseFuture<'_, Listed> {
        let mut client = self.client.cluster_client();
        let options = learner.then(|| MemberAddOptions::new().with_is_learner());
        Box::pin(async move {
            let response = client.member_add(peer_urls, options).await?;
            Ok(listed(response.member().ok_or(CallError::Missing("member"))?))
        })
    }

    pub(super) fn promote(&self, id: u64) -> ResponseFuture<'_, ()> {
        let mut client = self.client.cluster_client();
        Box::pin(async move { Ok(client.member_promote(id).await.map(drop)?) })
    }

    pub(super) fn remove(&self, id: u64) -> ResponseFuture<'_, ()> {
        let mut client = self.client.cluster_client();
        Box::pin(async move { Ok(client.member_remove(id).await.map(drop)?) })
    }

    pub(super) fn update(&self, id: u64, peer_urls: Vec<String>) -> ResponseFuture<'_, ()> {
        let mut client = self.client.cluster_client();
        Box::pin(async move { Ok(client.member_update(id, peer_urls).await.map(drop)?) })
    }

    pub(super) fn move_leader(&self, target: u64) -> ResponseFuture<'_, ()> {
        let mut client = self.client.maintenance_client();
        Box::pin(async move { Ok(client.move_leader(target).await.map(drop)?) })
    }

    pub(super) fn defragment(&self) -> ResponseFuture<'_, ()> {
        let mut client = self.client.maintenance_client();
        Box::pin(async move { Ok(client.defragment().await.map(drop)?) })
    }

    pub(super) fn compact(&self, revision: i64, physical: bool) -> ResponseFuture<'_, ()> {
        let mut client = self.client.kv_client();
        let options = physical.then(|| CompactionOptions::new().with_physical());
        Box::pin(async move { Ok(client.compact(revision, options).await.map(drop)?) })
    }

    pub(super) fn alarms(&self) -> ResponseFuture<'_, Vec<(u64, Alarm)>> {
        let mut client = self.client.maintenance_client();
        Box::pin(async move {
            let response = client.alarm(AlarmAction::Get, AlarmType::None, None).await?;
            Ok(response
                .alarms()
                .iter()
                .filter_map(|alarm| match alarm.alarm() {
                    AlarmType::Nospace => Some((alarm.member_id(), Alarm::NoSpace)),
                    AlarmType::Corrupt => Some((alarm.member_id(), Alarm::Corrupt)),
                    AlarmType::None => None,
                })
                .collect())
        })
    }

    pub(super) fn disarm(&self, id: u64, alarm: Alarm) -> ResponseFuture<'_, ()> {
        let mut client = self.client.maintenance_client();
        let kind = match alarm {
            Alarm::NoSpace => AlarmType::Nospace,
            Alarm::Corrupt => AlarmType::Corrupt,
        };
        let mut options = AlarmOptions::new();
        options.with_member(id);
        Box::pin(async move {
            Ok(client
                .alarm(AlarmAction::Deactivate, kind, Some(options))
                .await
                .map(drop)?)
        })
    }

    pub(super) fn downgrade(&self, to: Option<String>) -> ResponseFuture<'_, ()> {
        let mut client = self.client.maintenance_client();
        let options = to.map_or(DowngradeOptions::Cancel, DowngradeOptions::Enable);
        Box::pin(async move { Ok(client.downgrade(options).await.map(drop)?) })
    }

    pub(super) fn hash_kv(&self, revision: i64) -> ResponseFuture<'_, HashKv> {
        let mut client = self.client.maintenance_client();
        Box::pin(async move {
            let response = client.hash_kv(revision).await?;
            let header = response.header().ok_or(CallError::Missing("header"))?;
            // Before etcd 3.6 there is no hash_revision. Then the latest revision in the header was hashed if none was
            // requested.
            let hashed = match response.hash_revision() {
                0 if revision == 0 => header.revision(),
                0 => revision,
                hashed => hashed,
            };
            Ok(HashKv {
                hash: response.hash(),
                revision: hashed,
                compact_revision: response.compact_version(),
            })
        })
    }

    pub(super) fn count_keys(&self, revision: i64) -> ResponseFuture<'_, u64> {
        let mut client = self.client.kv_client();
        let options = GetOptions::new()
            .with_all_keys()
            .with_count_only()
            .with_serializable()
            .with_revision(revision);
        Box::pin(async move { Ok(unsigned(client.get("", Some(options)).await?.count())) })
    }

    pub(super) fn snapshot(&self) -> ResponseFuture<'_, SnapshotStreaming> {
        let mut client = self.client.maintenance_client();
        Box::pin(async move { Ok(client.snapshot().await?) })
    }

    pub(super) fn auth(&self) -> AuthClient {
        self.client.auth_client()
    }

    pub(super) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Reads the keys in `[from, end)` from the member's own store. Revision 0 is the latest.
    pub(super) fn range(&self, from: Vec<u8>, end: Vec<u8>, limit: i64, revision: i64) -> ResponseFuture<'_, Page> {
        let mut client = self.client.kv_client();
        // One value may exceed the default limit if max-request-bytes was raised.
        if limit == 1 {
            client = client.max_decoding_message_size(usize::MAX);
        }
        let options = GetOptions::new()
            .with_range(end)
            .with_limit(limit)
            .with_revision(revision)
            .with_serializable();

        Box::pin(async move {
            let mut response = client.get(from, Some(options)).await?;
            let header = response.header().ok_or(CallError::Missing("header"))?;
            let (revision, more) = (header.revision(), response.more());
            let pairs = response.take_kvs().into_iter().map(|pair| {
                let (version, created, modified) = (pair.version(), pair.create_revision(), pair.mod_revision());
                let lease = pair.lease();
                let (key, value) = pair.into_key_value();
                Entry {
                    key,
                    value,
                    version,
                    created,
                    modified,
                    lease,
                }
            });
            Ok(Page {
                entries: pairs.collect(),
                more,
                revision,
            })
        })
    }
}

async fn dial_member(
    endpoint: &str,
    name: Option<&str>,
    access: Option<&Access>,
    login: Option<&Authenticator>,
) -> Result<Connection, Error> {
    let failed = |source| Error::Refused {
        endpoint: endpoint.to_owned(),
        what: "connect",
        source: Box::new(source),
    };
    let channel = match access {
        Some(access) if endpoint.starts_with("https://") => tls::channel(endpoint, name, access),
        _ => plain_channel(endpoint),
    };
    let channel = channel.map_err(|error| failed(etcd_client::Error::InvalidArgs(error.to_string())))?;
    Connection::new(endpoint, Channel::Tonic(channel), login).await
}

fn plain_channel(endpoint: &str) -> Result<tonic::transport::Channel, tls::Error> {
    let url = match endpoint.split_once("://") {
        None => format!("http://{endpoint}"),
        Some(("https", _)) => return Err("an https endpoint needs a CA bundle".into()),
        Some(_) => endpoint.to_owned(),
    };
    Ok(tonic::transport::Endpoint::from_shared(url)?
        .connect_timeout(STATUS_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .connect_lazy())
}

/// A client of all `endpoints`.
pub(super) async fn dial(endpoints: &[&str], access: Option<&Access>) -> Result<Client, Error> {
    let mut options = ConnectOptions::new()
        .with_connect_timeout(STATUS_TIMEOUT)
        .with_keep_alive(KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT)
        .with_keep_alive_while_idle(false);
    if let Some(access) = access
        && endpoints.iter().any(|url| url.starts_with("https://"))
    {
        let mut tls = TlsOptions::new().ca_certificate(Certificate::from_pem(&access.ca_bundle));
        if !access.identity.certificate.is_empty() {
            tls = tls.identity(Identity::from_pem(&access.identity.certificate, &access.identity.key));
        }
        options = options.with_tls(tls);
    }
    let failed = |source| Error::Refused {
        endpoint: endpoints.join(","),
        what: "connect",
        source: Box::new(source),
    };
    Client::connect(endpoints, Some(options)).await.map_err(failed)
}

fn space_report(encoded: &[u8]) -> Option<SpaceReport> {
    let report = proto::quoratepb::SpaceReport::decode(encoded).ok()?;
    let printable = |key: &[u8]| String::from_utf8_lossy(key).escape_debug().to_string();
    Some(SpaceReport {
        live_bytes: Some(report.live_bytes),
        cut: report.cut.map(|cut| HistoryCut {
            age: Duration::from_secs(cut.age_seconds),
            kept_revisions: cut.kept_revisions,
            kept: (cut.kept_seconds > 0).then(|| Duration::from_secs(cut.kept_seconds)),
            source: (!cut.source.is_empty()).then(|| printable(&cut.source)),
        }),
        refused: report.refused.iter().map(|prefix| printable(prefix)).collect(),
    })
}

fn listed(member: &etcd_client::Member) -> Listed {
    Listed {
        id: member.id(),
        name: member.name().to_owned(),
        peer_urls: member.peer_urls().to_vec(),
        client_urls: member.client_urls().to_vec(),
        is_learner: member.is_learner(),
    }
}

/// Sizes are signed in etcd's API. A negative one is treated as 0.
fn unsigned(size: i64) -> u64 {
    u64::try_from(size).unwrap_or(0)
}
