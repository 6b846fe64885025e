//! The etcd client of the operator. It uses only etcd's own API, so that it can manage upstream etcd too.
//!
//! Invariants:
//! 1. Every call has a deadline, so that a member that hangs does not delay the observation of others.
//! 2. A [`Member`] talks to exactly one member, never to "the cluster": its responses are facts about that member.
//! 3. A connection is dropped when the TLS material or the login changes ([`Connections::trust`],
//!    [`Connections::log_in`]).
//! 4. Members that are trusted with TLS get no password or token over plain HTTP, whatever URL they advertise.

pub mod api;
pub mod clients;
pub mod comparison;
pub mod handshake;
pub mod key_space;
pub mod load;
pub mod login;
pub mod range;
mod server_error;
pub mod tls;
pub mod token;
pub mod usage;

pub use server_error::{ServerError, WriteFault};

use crate::certificates::Identity;
use crate::system::clock;
use api::{CallError, Connection, Dialer, ResponseFuture, TcpDialer};
use etcd_client::{AuthClient, Client, SnapshotStreaming};
use login::Login;
use parking_lot::Mutex;
use planner::ClusterId;
use planner::state::Rejected;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use token::{Authenticator, Session};

/// Timeout of calls that a healthy member responds from memory.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout of writes; etcd's own request timeout is 5 s plus two elections.
const WRITE_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout of reads of the whole database.
const SCAN_TIMEOUT: Duration = Duration::from_secs(60);
/// A hash gets further time to read the file at this rate, because the database may exceed the member's memory.
const HASH_BYTES_PER_SECOND_MIN: u64 = 16 << 20;
/// Timeout of a defragmentation or compaction.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(600);

/// Added to the timeout of a call that may have to log in first: members hash the password and commit an entry.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{endpoint}: {what} timed out after {after:?}")]
    Timeout {
        endpoint: String,
        what: &'static str,
        after: Duration,
    },
    /// The member returned an error, or cannot be reached.
    #[error("{endpoint}: {what} failed: {}", root_cause(source))]
    Refused {
        endpoint: String,
        what: &'static str,
        source: Box<etcd_client::Error>,
    },
    /// The response is incomplete.
    #[error("{endpoint}: the response to {what} has no {missing}")]
    Incomplete {
        endpoint: String,
        what: &'static str,
        missing: &'static str,
    },
}

/// The member's message, or the innermost error, such as "Connection refused": the others only say which layer failed.
fn root_cause(error: &etcd_client::Error) -> String {
    use std::error::Error;
    let (mut cause, mut message): (Option<&dyn Error>, _) = match error {
        etcd_client::Error::TransportError(transport) => (Some(transport), transport.to_string()),
        etcd_client::Error::GRpcStatus(status) => (status.source(), status.message().to_owned()),
        other => (None, other.to_string()),
    };
    while let Some(source) = cause {
        message = source.to_string();
        cause = source.source();
    }
    message
}

impl Error {
    /// There is no way to the member.
    pub fn unreachable(endpoint: &str, why: String) -> Error {
        Error::Refused {
            endpoint: endpoint.to_owned(),
            what: "connect",
            source: Box::new(etcd_client::Error::IoError(std::io::Error::other(why))),
        }
    }

    pub fn is_access_denied(&self) -> bool {
        self.rejected().is_some()
    }

    /// The credentials that the member and this client do not accept from each other.
    pub fn rejected(&self) -> Option<Rejected> {
        // What rustls reports about the member's certificate, about ours, and about a member without TLS.
        const TLS: [&str; 3] = [
            "invalid peer certificate",
            "received fatal alert",
            "received corrupt message",
        ];
        let Error::Refused { source, .. } = self else {
            return None;
        };
        let cause = root_cause(source);
        let login = [
            ServerError::AuthFailed,
            ServerError::NoUser,
            ServerError::PermissionDenied,
            ServerError::InvalidToken,
            ServerError::OldAuthRevision,
        ];
        if login.iter().any(|error| error.matches(&cause)) {
            return Some(Rejected::Login);
        }
        TLS.iter()
            .any(|text| cause.contains(text))
            .then_some(Rejected::Certificate)
    }

    /// Whether the call has failed with this error.
    pub fn is(&self, error: ServerError) -> bool {
        self.server_message().is_some_and(|message| error.matches(message))
    }

    /// Whether etcd itself has rejected the call, and not gRPC or the transport.
    pub fn is_from_etcd(&self) -> bool {
        self.server_message()
            .is_some_and(|message| message.starts_with("etcdserver:"))
    }

    /// The requested revision was compacted.
    pub fn is_compacted(&self) -> bool {
        self.is(ServerError::Compacted)
    }

    /// The member has not applied the requested revision yet.
    pub fn is_future_revision(&self) -> bool {
        self.is(ServerError::FutureRevision)
    }

    /// The error message of the member itself. etcd's error texts are stable.
    pub fn server_message(&self) -> Option<&str> {
        match self {
            Error::Refused { source, .. } => match source.as_ref() {
                etcd_client::Error::GRpcStatus(status) => Some(status.message()),
                _ => None,
            },
            _ => None,
        }
    }
}

/// The TLS material of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    /// PEM bundle of the trusted CAs.
    pub ca_bundle: String,
    /// The client certificate; not presented if it is empty.
    pub identity: Identity,
}

/// The message completes a sentence about the Secret.
#[derive(Debug, thiserror::Error)]
#[error("has no {0}: it needs ca.crt, and tls.crt and tls.key if the members require a client certificate")]
pub struct MissingEntry(&'static str);

impl Access {
    /// Reads the entries of a Secret for clients: `ca.crt`, and optionally `tls.crt` with `tls.key`.
    pub fn from_entries(entry: impl Fn(&str) -> Option<String>) -> Result<Access, MissingEntry> {
        let ca_bundle = entry("ca.crt").ok_or(MissingEntry("ca.crt"))?;
        let (certificate, key) = match (entry("tls.crt"), entry("tls.key")) {
            (Some(_), None) => return Err(MissingEntry("tls.key")),
            (None, Some(_)) => return Err(MissingEntry("tls.crt")),
            (certificate, key) => (certificate.unwrap_or_default(), key.unwrap_or_default()),
        };
        Ok(Access {
            ca_bundle,
            identity: Identity { certificate, key },
        })
    }
}

/// A pool with one connection per member, opened when it is first used.
#[derive(Debug)]
pub struct Connections {
    dialer: Arc<dyn Dialer>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    access: Option<Access>,
    /// Endpoints of members that have other certificates.
    access_at: BTreeMap<String, Option<Access>>,
    session: Option<Arc<Session>>,
    open: BTreeMap<String, Member>,
    /// Expected names in the certificates of endpoints that are addresses.
    names: BTreeMap<String, String>,
    /// When [`Connections::commit`] last succeeded.
    committed: Option<clock::Instant>,
}

impl State {
    fn access_for(&self, endpoint: &str) -> Option<Access> {
        self.access_at.get(endpoint).unwrap_or(&self.access).clone()
    }

    fn login(&self) -> Option<&Login> {
        self.session.as_deref().map(Session::login)
    }

    fn authenticator_for(&self, endpoint: &str) -> Option<Authenticator> {
        let is_downgrade = self.access_for(endpoint).is_some() && !endpoint.starts_with("https://");
        if is_downgrade {
            return None;
        }
        Some(Authenticator {
            session: self.session.clone()?,
            signs: !self.access_at.contains_key(endpoint),
        })
    }
}

impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("State")
            .field("open", &self.open.keys())
            .finish_non_exhaustive()
    }
}

impl Connections {
    pub fn new() -> Arc<Connections> {
        Connections::with_dialer(Arc::new(TcpDialer))
    }

    pub fn with_dialer(dialer: Arc<dyn Dialer>) -> Arc<Connections> {
        Arc::new(Connections {
            dialer,
            state: Mutex::default(),
        })
    }

    /// Commits a log entry that changes nothing, through the member at `endpoint`.
    pub async fn commit(&self, endpoint: &str) -> Result<(), Error> {
        let member = self.member(endpoint).await?;
        member.call("empty write", WRITE_TIMEOUT, member.calls.alarms()).await?;
        self.state.lock().committed = Some(clock::now());
        Ok(())
    }

    pub fn has_committed_within(&self, age: Duration) -> bool {
        self.state.lock().committed.is_some_and(|at| clock::since(at) < age)
    }

    pub fn dialer(&self) -> &dyn Dialer {
        self.dialer.as_ref()
    }

    /// Changes the TLS material (`None`: plain text), and drops connections that use another one.
    pub fn trust(&self, access: Option<Access>) {
        let mut state = self.state.lock();
        if state.access != access {
            state.access = access;
            state.open.clear();
        }
    }

    /// The TLS material; `None` for plain text, and before it is known.
    pub fn access(&self) -> Option<Access> {
        let state = self.state.lock();
        state.access.clone()
    }

    /// The TLS material for one member.
    pub fn access_at(&self, endpoint: &str) -> Option<Access> {
        let state = self.state.lock();
        state.access_for(endpoint)
    }

    /// Changes the login (`None`: there is none), and drops connections that use another one.
    pub fn log_in(&self, login: Option<Login>) {
        let mut state = self.state.lock();
        if state.login() != login.as_ref() {
            state.session = login.map(Session::new);
            state.open.clear();
        }
    }

    pub fn login(&self) -> Option<Login> {
        let state = self.state.lock();
        state.login().cloned()
    }

    /// As [`Connections::trust`], for an external member. It has other certificates than the rest, and gets no signed
    /// tokens.
    pub fn trust_at(&self, endpoint: &str, access: Option<Access>) {
        let mut state = self.state.lock();
        if state.access_at.get(endpoint) != Some(&access) {
            state.access_at.insert(endpoint.to_owned(), access);
            state.open.remove(endpoint);
        }
    }

    /// Expects a certificate for `name` at `endpoint`, which is an address: members are dialed without DNS. An address
    /// that moves to another member gets a new connection.
    pub fn set_server_name(&self, endpoint: &str, name: &str) {
        let mut state = self.state.lock();
        if state.names.get(endpoint).is_none_or(|known| known != name) {
            state.names.insert(endpoint.to_owned(), name.to_owned());
            state.open.remove(endpoint);
        }
    }

    /// Drops the connection to one member, so that the next call dials again instead of waiting out a back-off.
    pub fn forget(&self, endpoint: &str) {
        self.state.lock().open.remove(endpoint);
    }

    /// Returns the member with the client URL `endpoint`, and dials it unless a connection is cached.
    pub async fn member(&self, endpoint: &str) -> Result<Member, Error> {
        let (access, name, authenticator, login) = {
            let state = self.state.lock();
            if let Some(member) = state.open.get(endpoint) {
                return Ok(member.clone());
            }
            (
                state.access_for(endpoint),
                state.names.get(endpoint).cloned(),
                state.authenticator_for(endpoint),
                state.login().cloned(),
            )
        };

        let dialing = self
            .dialer
            .dial(endpoint, name.as_deref(), access.as_ref(), authenticator.as_ref());
        let member = Member {
            calls: Arc::new(dialing.await?),
            endpoint: endpoint.to_owned(),
            logs_in: authenticator.is_some(),
            db_bytes: Arc::default(),
        };

        // The settings may have changed during the dial. Caching the connection would then keep stale certificates or a
        // stale login in use.
        let mut state = self.state.lock();
        let is_current = state.access_for(endpoint) == access
            && state.names.get(endpoint) == name.as_ref()
            && state.login() == login.as_ref();
        if is_current {
            state.open.insert(endpoint.to_owned(), member.clone());
        }
        Ok(member)
    }
}

/// A client of all `endpoints` at once, for user workloads such as that of the demo.
pub async fn connect(endpoints: &[&str], access: Option<&Access>) -> Result<Client, Error> {
    api::dial(endpoints, access).await
}

/// A client of one member.
#[derive(Clone)]
pub struct Member {
    calls: Arc<Connection>,
    endpoint: String,
    logs_in: bool,
    /// The size of its database in the last status, for the timeouts of calls that read all of it.
    db_bytes: Arc<AtomicU64>,
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member")
            .field("endpoint", &self.endpoint)
            .finish_non_exhaustive()
    }
}

/// The response of Maintenance.Status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub member_id: u64,
    pub cluster_id: ClusterId,
    /// Latest revision of the key space.
    pub revision: i64,
    pub term: u64,
    /// Member id of the leader; 0 if there is none.
    pub leader: u64,
    pub raft_index: u64,
    pub applied_index: u64,
    pub is_learner: bool,
    pub version: String,
    /// Size of the database file in bytes.
    pub db_size: u64,
    pub db_size_in_use: u64,
    /// Quota in bytes; 0 if the version does not report it.
    pub db_size_quota: u64,
    /// The version that the data is compatible with; empty before etcd 3.6.
    pub storage_version: String,
    /// The version that the cluster is being downgraded to.
    pub downgrade: Option<String>,
    pub errors: Vec<String>,
    /// When our server last verified the checksums of its whole database, in seconds since the epoch.
    pub scrubbed: Option<u64>,
    /// Our server compacts and defragments by itself near its quota.
    pub frees_space: bool,
    /// Why our server is much slower than the other members, or lacks a link.
    pub sickness: Option<String>,
    /// Our server reports this to root, or to everybody without authentication.
    pub space: planner::space::SpaceReport,
}

/// An entry of the member list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    pub id: u64,
    /// Empty until the member has started.
    pub name: String,
    pub peer_urls: Vec<String>,
    /// Empty until the member has started.
    pub client_urls: Vec<String>,
    pub is_learner: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Alarm {
    /// The database exceeds its quota: the cluster rejects writes.
    NoSpace,
    /// The member's data differs from that of the others.
    Corrupt,
}

/// A hash of the key space. Only hashes with the same revisions can be compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashKv {
    /// CRC over all revisions up to `revision`.
    pub hash: u32,
    pub revision: i64,
    pub compact_revision: i64,
}

impl HashKv {
    pub fn is_comparable(self, other: HashKv) -> bool {
        (self.revision, self.compact_revision) == (other.revision, other.compact_revision)
    }
}

impl Member {
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Answered from memory, with or without a quorum.
    pub async fn status(&self) -> Result<Status, Error> {
        let status = self.call("status", STATUS_TIMEOUT, self.calls.status()).await?;
        self.db_bytes.store(status.db_size, Ordering::Relaxed);
        Ok(status)
    }

    fn scaled(&self, timeout: Duration) -> Duration {
        clock::scaled_to_size(timeout, self.db_bytes.load(Ordering::Relaxed))
    }

    /// The member list as this member has applied it.
    pub async fn members(&self) -> Result<Vec<Listed>, Error> {
        self.call("member list", STATUS_TIMEOUT, self.calls.members()).await
    }

    /// A linearizable read. It succeeds if the member follows a leader that a quorum confirms.
    pub async fn linearizable(&self) -> Result<(), Error> {
        self.call("linearizable read", STATUS_TIMEOUT * 2, self.calls.linearizable())
            .await
    }

    pub async fn add(&self, peer_urls: &[String], learner: bool) -> Result<Listed, Error> {
        self.call("member add", WRITE_TIMEOUT, self.calls.add(peer_urls.to_vec(), learner))
            .await
    }

    /// Makes a learner a voter. Fails until it has caught up.
    pub async fn promote(&self, id: u64) -> Result<(), Error> {
        self.call("member promote", WRITE_TIMEOUT, self.calls.promote(id)).await
    }

    /// Removes a member for good: its id is never used again.
    pub async fn remove(&self, id: u64) -> Result<(), Error> {
        self.call("member remove", WRITE_TIMEOUT, self.calls.remove(id)).await
    }

    pub async fn update(&self, id: u64, peer_urls: &[String]) -> Result<(), Error> {
        self.call(
            "member update",
            WRITE_TIMEOUT,
            self.calls.update(id, peer_urls.to_vec()),
        )
        .await
    }

    /// Transfers the leadership; only the leader can.
    pub async fn move_leader(&self, target: u64) -> Result<(), Error> {
        self.call("move leader", WRITE_TIMEOUT, self.calls.move_leader(target))
            .await
    }

    /// Returns free space of the database to the file system. Upstream etcd is blocked meanwhile.
    pub async fn defragment(&self) -> Result<(), Error> {
        self.call("defragment", self.scaled(MAINTENANCE_TIMEOUT), self.calls.defragment())
            .await
    }

    /// Deletes history before `revision`. With `physical`, returns after the space in the database is free.
    pub async fn compact(&self, revision: i64, physical: bool) -> Result<(), Error> {
        self.call(
            "compact",
            self.scaled(MAINTENANCE_TIMEOUT),
            self.calls.compact(revision, physical),
        )
        .await
    }

    /// Alarms of all members, with their member ids.
    pub async fn alarms(&self) -> Result<Vec<(u64, Alarm)>, Error> {
        self.call("alarm list", STATUS_TIMEOUT * 2, self.calls.alarms()).await
    }

    pub async fn disarm(&self, id: u64, alarm: Alarm) -> Result<(), Error> {
        self.call("alarm disarm", WRITE_TIMEOUT, self.calls.disarm(id, alarm))
            .await
    }

    /// Starts a downgrade to the previous minor version, such as `3.6`, or cancels the one in progress.
    pub async fn downgrade(&self, to: Option<String>) -> Result<(), Error> {
        self.call("downgrade", WRITE_TIMEOUT, self.calls.downgrade(to)).await
    }

    /// The hash at `revision`; 0 is the latest.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        let reading = Duration::from_secs(self.db_bytes.load(Ordering::Relaxed) / HASH_BYTES_PER_SECOND_MIN);
        self.call("hashkv", SCAN_TIMEOUT + reading, self.calls.hash_kv(revision))
            .await
    }

    /// The number of keys at `revision` in this member's own store.
    pub async fn count_keys(&self, revision: i64) -> Result<u64, Error> {
        self.call("count", self.scaled(SCAN_TIMEOUT), self.calls.count_keys(revision))
            .await
    }

    /// Streams a consistent copy of the database, followed by its SHA-256. The caller sets a deadline for each message.
    pub async fn snapshot(&self) -> Result<SnapshotStreaming, Error> {
        self.call("snapshot", WRITE_TIMEOUT, self.calls.snapshot()).await
    }

    /// The gRPC channel, for calls that `etcd_client` lacks. It logs in by itself. The caller sets deadlines.
    pub fn channel(&self) -> etcd_client::Channel {
        self.calls.channel()
    }

    /// Calls the service for users and roles.
    pub async fn auth<T, F>(&self, what: &'static str, call: impl FnOnce(AuthClient) -> F + Send) -> Result<T, Error>
    where
        F: Future<Output = Result<T, etcd_client::Error>> + Send,
    {
        let client = self.calls.auth();
        let response = async move { Ok(call(client).await?) };
        self.call(what, WRITE_TIMEOUT, Box::pin(response)).await
    }

    async fn call<T>(&self, what: &'static str, after: Duration, call: ResponseFuture<'_, T>) -> Result<T, Error> {
        let endpoint = || self.endpoint.clone();
        let after = if self.logs_in { after + LOGIN_TIMEOUT } else { after };
        match clock::timeout(after, call).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(CallError::Refused(source))) => Err(Error::Refused {
                endpoint: endpoint(),
                what,
                source,
            }),
            Ok(Err(CallError::Missing(missing))) => Err(Error::Incomplete {
                endpoint: endpoint(),
                what,
                missing,
            }),
            Err(_) => Err(Error::Timeout {
                endpoint: endpoint(),
                what,
                after,
            }),
        }
    }
}
