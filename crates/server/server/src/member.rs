//! One etcd member, as the gRPC, HTTP and peer services use it: the run loop's handle, read access to the store,
//! configuration and metrics.
//!
//! Invariants:
//! - Nothing here blocks on the disk: reads use snapshots, writes go through the log.
//! - Requests that only the leader can serve are forwarded to it, so clients may send them to any member.

mod downgrade;
mod leader;
mod leases;
mod listings;
mod membership;
mod peer_requests;
mod read_threads;
mod reads;
mod renewals;
mod slow_reads;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use disk::RealDisk;
use proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType, InternalRaftRequest, ResponseHeader, alarm_request};
use replica::state_machine::Error as Refusal;
use replica::state_machine::lease::Leases;
use replica::state_machine::mvcc::{KvReader, WatchHub};
use replica::state_machine::quota::Quota;

use crate::admission::Admission;
use crate::auth::{Authentication, Caller, Credentials, Tokens};
use crate::clients::audit::Origin;
use crate::clients::{Clients, Store};
use crate::config::{Config, VERSION};
use crate::error::Error;
use crate::handle::{Handle, Response};
use crate::listener::Stop;
use crate::memory::Memory;
use crate::metadata::token_index;
use crate::metrics::Metrics;
use crate::peer::Transport;

pub(crate) use self::listings::{BUFFER_BYTES, Order, Reply, Stage};
pub(crate) use self::membership::parse_peer_urls;
pub(crate) use self::read_threads::ReadThreads;
pub(crate) use self::reads::is_short;
pub(crate) use self::renewals::{ForwardLimit, ForwardedRenewals};

pub struct Member {
    pub handle: Handle,
    pub kv: KvReader<RealDisk>,
    pub watches: WatchHub<RealDisk>,
    pub leases: Leases,
    /// When the run loop's clock was zero.
    pub clock: Instant,
    pub auth: Arc<Authentication>,
    pub clients: Clients,
    pub(crate) admission: Arc<Admission>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) read_threads: ReadThreads,
    pub(crate) renewals: ForwardedRenewals,
    pub config: Config,
    pub metrics: Arc<Metrics>,
    pub transport: Arc<Transport>,
    /// Becomes true when the member stops.
    pub stop: Stop,
    /// Becomes true when a peer reports that this member was removed from the cluster.
    pub(crate) removed: tokio::sync::watch::Receiver<bool>,
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Member({:x})", self.handle.member_id())
    }
}

impl Member {
    /// The time on the run loop's clock.
    pub fn uptime(&self) -> Duration {
        self.clock.elapsed()
    }

    /// Identifies a caller. Another member may have issued a simple token whose entry is not applied here yet, so an
    /// unknown one is rejected only after a wait for that entry.
    pub async fn caller(&self, credentials: &Credentials<'_>) -> Caller {
        let caller = self.auth.identify(credentials, self.uptime());
        if !matches!(caller, Caller::InvalidToken) {
            return caller;
        }

        let index = credentials.metadata.token_text().and_then(token_index);
        if let (Tokens::Simple, Some(index)) = (&self.auth.tokens, index) {
            tokio::select! {
                biased;
                // After a timeout the lookup below rejects the token.
                _ = self.handle.wait_applied(index) => {}
                // The entry may never come, for example if the token is older than a restore.
                Ok(()) = self.handle.read_barrier() => {}
            }
        }
        self.auth.caller_without_wait(credentials, self.uptime())
    }

    /// What the limits of clients are measured against.
    pub fn store(&self) -> Store<'_> {
        Store {
            kv: &self.kv,
            leases: &self.leases,
            quota: Quota::from_config(self.config.quota_backend_bytes),
            compacts_for_room: self.handle.compacts_for_room(),
        }
    }

    /// The current leader; 0 if there is none.
    pub fn leader(&self) -> u64 {
        self.handle.leader()
    }

    pub fn is_learner(&self) -> bool {
        self.handle.is_learner()
    }

    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.handle.alarms()
    }

    /// A header with the current revision.
    pub fn header(&self) -> ResponseHeader {
        ResponseHeader {
            revision: self.kv.current_revision(),
            ..self.header_without_revision()
        }
    }

    pub fn header_without_revision(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.handle.cluster_id(),
            member_id: self.handle.member_id(),
            revision: 0,
            raft_term: self.handle.term(),
        }
    }

    /// Completes a header from the state machine, which sets at most the revision.
    pub fn fill_header(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        *header = Some(match revision {
            0 => self.header(),
            revision => ResponseHeader {
                revision,
                ..self.header_without_revision()
            },
        });
    }

    /// Proposes a request on behalf of a caller, whose permissions are checked when it is applied. `kind` is the
    /// request's name in metrics.
    pub async fn propose(
        &self,
        kind: &'static str,
        caller: &Caller,
        origin: Option<Origin>,
        mut request: Box<InternalRaftRequest>,
    ) -> Result<Response, Error> {
        request.header = Some(caller.request_header()?);
        let started = Instant::now();
        let result = self.handle.propose_from(origin, request).await;
        self.observe_request(kind, started.elapsed(), result.is_ok());
        result
    }

    pub fn observe_request(&self, kind: &str, took: Duration, success: bool) {
        self.metrics
            .request_duration
            .with(&[kind, if success { "true" } else { "false" }])
            .observe_duration(took);
    }

    /// Waits until a write fits into the quota. Raises the NOSPACE alarm if nothing can make room for it.
    ///
    /// # Errors
    /// See [`Handle::wait_for_room`].
    pub async fn wait_for_room(&self, cost_bytes: u64, patience: Duration) -> Result<(), Error> {
        if self.handle.has_room(cost_bytes) {
            return Ok(());
        }
        // The future is boxed, so that the rare wait does not enlarge the future of every call.
        Box::pin(async {
            self.raise_if_no_space(self.handle.wait_for_room(cost_bytes, patience).await)
                .await
        })
        .await
    }

    async fn raise_if_no_space(&self, checked: Result<(), Error>) -> Result<(), Error> {
        if checked != Err(Error::Refused(Refusal::NoSpace)) {
            return checked;
        }
        if !self.alarms().iter().any(|alarm| alarm.alarm() == AlarmType::Nospace) {
            let quota_size_bytes = self.config.quota_backend_bytes;
            tracing::warn!(quota_size_bytes, "message exceeded backend quota; raising alarm");
        }
        // As in etcd, the client gets the quota error even if raising the alarm fails.
        if let Err(error) = self.raise_alarm(self.handle.member_id(), AlarmType::Nospace).await {
            tracing::warn!(%error, "failed to raise the NOSPACE alarm");
        }
        checked
    }

    /// Raises an alarm for a member, or for all if the id is 0, without a permission check.
    pub async fn raise_alarm(&self, member_id: u64, alarm: AlarmType) -> Result<(), Error> {
        let request = InternalRaftRequest {
            alarm: Some(AlarmRequest {
                member_id,
                action: alarm_request::AlarmAction::Activate.into(),
                alarm: alarm.into(),
            }),
            ..InternalRaftRequest::default()
        };
        self.propose("Alarm", &Caller::AuthDisabled, None, request.into())
            .await
            .map(|_| ())
    }

    /// The cluster version, which is also the storage version; `None` until it is decided.
    ///
    /// etcd's storage version follows the cluster version since 3.6 (etcd server/storage/schema), and older data is not
    /// supported here.
    pub fn cluster_version(&self) -> Option<String> {
        self.handle.membership().cluster_version.clone()
    }

    /// The body of `/version`.
    pub fn versions_json(&self) -> Bytes {
        let version = self.cluster_version();
        let cluster = version.as_deref().unwrap_or("not_decided");
        let storage = version.as_deref().unwrap_or("unknown");
        format!(r#"{{"etcdserver":"{VERSION}","etcdcluster":"{cluster}","storage":"{storage}"}}"#).into()
    }
}
