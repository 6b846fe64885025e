//! The checks, limits, audit lines, metrics and errors that all methods share (etcd
//! server/etcdserver/api/v3rpc/interceptor.go).
//!
//! Invariant: every started call is counted as handled exactly once, a cancelled one as `Canceled`.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto::quoratepb::Counts;
use replica::state_machine::Error as Refusal;
use tonic::{Code, Response, Status};

use super::Api;
use super::barrier::Precondition;
use crate::auth::knowledge::{self, Knows, Through};
use crate::auth::policy::{self, Charged, Rule};
use crate::auth::{Caller, Credentials};
use crate::clients::ClientName;
use crate::clients::account::{Charge, Receipt};
use crate::clients::audit::{CallRecord, EndedCall, Origin};
use crate::clients::demand::Demand;
use crate::clients::operations::Subject;
use crate::clients::statistics::LARGE_LIST_BYTES;
use crate::error::Error;
use crate::handle::{Handle, NO_LEADER_TIMEOUTS, with_deadline};
use crate::listener::stopped;
use crate::member::Member;
use crate::metadata::Metadata;
use crate::method::{Method, MethodType};
use crate::metrics::MethodMetrics;

tokio::task_local! {
    /// The audit record of the unary call whose handler is running.
    static RECORD: Option<Arc<CallRecord>>;
}

/// Outside of a unary handler, this is a new record.
pub(super) fn current_record() -> Arc<CallRecord> {
    RECORD.try_with(Clone::clone).ok().flatten().unwrap_or_default()
}

pub(crate) fn status(error: Error) -> Status {
    Status::new(Code::from_i32(error.code().number()), error.to_string())
}

/// Counts a failure to read from a stream, unless the client merely disconnected.
pub(super) fn count_stream_failure(member: &Member, status: &Status, api: &str) {
    let disconnected = [
        Code::Cancelled,
        Code::DeadlineExceeded,
        Code::Unavailable,
        Code::Unknown,
    ];
    if !disconnected.contains(&status.code()) {
        member.metrics.stream_failures.with(&["receive", api]).inc();
    }
}

/// A call in progress. Dropping it without [`Call::finish`] counts it as cancelled.
#[derive(Debug)]
pub(super) struct Call {
    member: Arc<Member>,
    method: Method,
    started: Instant,
    /// When the client of a unary call stops waiting.
    pub deadline: Option<Instant>,
    finished: bool,
    /// The name of the connection until the caller is known.
    pub client: ClientName,
    pub subject: Subject,
    /// `None` without an audit log.
    pub origin: Option<Origin>,
    /// Settled with the response.
    pub charge: Option<Charge>,
    /// Why the call has ended, for the audit log.
    pub error: Option<Error>,
    /// What statistics count when the call ends, besides the request itself.
    counts: Counts,
    /// The client wants the stream closed if the cluster loses its leader.
    pub requires_leader: bool,
}

impl Call {
    pub fn start(api: &Api, method: Method) -> Call {
        let call = Call {
            member: api.member.clone(),
            method,
            started: Instant::now(),
            deadline: None,
            finished: false,
            client: api.client.clone(),
            subject: Subject::default(),
            origin: api.origin(&Caller::Anonymous),
            charge: None,
            error: None,
            counts: Counts::default(),
            requires_leader: false,
        };
        call.metrics().started();
        call
    }

    pub fn method(&self) -> Method {
        self.method
    }

    pub fn started(&self) -> Instant {
        self.started
    }

    fn metrics(&self) -> &MethodMetrics {
        self.member.metrics.grpc.method(self.method)
    }

    /// Counts a message from the client.
    pub fn received(&self) {
        self.metrics().received();
        if self.is_bidirectional() {
            self.count(
                Instant::now(),
                &Counts {
                    requests: 1,
                    ..Counts::default()
                },
            );
        }
    }

    fn is_bidirectional(&self) -> bool {
        self.method.method_type() == MethodType::BidiStream
    }

    /// Counts a response with keys.
    pub fn read(&mut self, receipt: Receipt) {
        self.counts.read_bytes += receipt.response_bytes as u64;
        if let Some(charge) = self.charge.take() {
            charge.settle(Some(receipt));
        }
    }

    /// Runs a handler until the client's deadline. The audit lines that it writes count for this call.
    pub fn scope<T, F: Future<Output = Result<T, Error>>>(
        &self,
        handler: F,
    ) -> impl Future<Output = F::Output> + use<T, F> {
        let record = self.origin.as_ref().map(|origin| origin.record.clone());
        RECORD.scope(record, with_deadline(self.deadline, handler))
    }

    fn count(&self, now: Instant, counts: &Counts) {
        if let Some(statistics) = &self.member.clients.statistics {
            statistics.count(now, &self.client, &self.subject.key, counts);
        }
    }

    fn end(&mut self, code: Code) -> Duration {
        self.finished = true;
        if let Some(mut origin) = self.origin.take() {
            origin.client = self.client.clone();
            origin.end_call(&EndedCall {
                method: self.method,
                subject: &self.subject,
                code,
                error: self.error.as_ref(),
            });
        }
        let now = Instant::now();
        let duration = now.saturating_duration_since(self.started);
        self.metrics().handled(code as i32, duration);
        // Their requests were counted when they arrived, and they last as long as their client wants.
        if !self.is_bidirectional() {
            let counts = Counts {
                requests: 1,
                writes: self.subject.written_bytes.is_some().into(),
                written_bytes: self.subject.written_bytes.unwrap_or(0),
                microseconds: duration.as_micros() as u64,
                large_lists: (self.counts.read_bytes >= LARGE_LIST_BYTES).into(),
                ..self.counts
            };
            self.count(now, &counts);
        }
        duration
    }

    fn status_of(&mut self, error: Error) -> Status {
        if let Error::Limited(limit) = error {
            self.counts.limited = 1;
            self.member.metrics.limited_requests.with(&[limit.name()]).inc();
        }
        if let Some(charge) = self.charge.take() {
            charge.settle(None);
        }
        self.error = Some(error.clone());
        status(error)
    }

    /// Counts a message to the client.
    pub fn sent(&self) {
        self.metrics().sent();
    }

    /// Returns the duration of the call.
    pub fn finish(mut self, code: Code) -> Duration {
        self.end(code)
    }

    /// Finishes the call with an error and returns its status.
    pub fn fail(mut self, error: Error) -> Status {
        let status = self.status_of(error);
        self.finish(status.code());
        status
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.finished {
            self.end(Code::Cancelled);
        }
    }
}

impl Api {
    /// Runs a unary call after the common checks. Open methods always get [`Caller::AuthDisabled`].
    pub(super) async fn unary<T, H: Future<Output = Result<T, Error>>>(
        &self,
        method: Method,
        metadata: impl Into<Metadata>,
        handler: impl FnOnce(Caller) -> H,
    ) -> Result<Response<T>, Status> {
        self.unary_if(Precondition::None, method, metadata, handler).await
    }

    /// The same for a request that may be refused without a quorum. The handler must check the precondition too.
    pub(super) async fn unary_if<T, H: Future<Output = Result<T, Error>>>(
        &self,
        precondition: Precondition,
        method: Method,
        metadata: impl Into<Metadata>,
        handler: impl FnOnce(Caller) -> H,
    ) -> Result<Response<T>, Status> {
        let (call, caller) = self
            .start_unary(method, &metadata.into(), Subject::default(), &precondition)
            .await?;
        match call.scope(handler(caller)).await {
            Ok(response) => {
                self.finish_unary(call);
                Ok(Response::new(response))
            }
            Err(error) => Err(self.fail_unary(call, error)),
        }
    }

    /// Starts a unary call after the common checks.
    pub(super) async fn start_unary(
        &self,
        method: Method,
        metadata: &Metadata,
        subject: Subject,
        precondition: &Precondition,
    ) -> Result<(Call, Caller), Status> {
        let mut call = Call::start(self, method);
        call.subject = subject;
        call.deadline = metadata.deadline;
        call.received();
        match self.check(&mut call, metadata, "unary", precondition).await {
            Ok(caller) => Ok((call, caller)),
            Err(error) => Err(self.fail_unary(call, error)),
        }
    }

    /// Finishes a unary call that has a response.
    pub(super) fn finish_unary(&self, call: Call) {
        call.sent();
        self.warn_if_slow(call.method, call.finish(Code::Ok));
    }

    /// Finishes a unary call with an error and returns its status.
    pub(super) fn fail_unary(&self, mut call: Call, error: Error) -> Status {
        let status = call.status_of(error);
        self.warn_if_slow(call.method, call.finish(status.code()));
        status
    }

    fn warn_if_slow(&self, method: Method, duration: Duration) {
        let limit = self.member.config.warning_unary_request_duration.positive();
        if limit.is_none_or(|limit| duration <= limit) {
            return;
        }
        let remote = match self.connection.remote {
            Some(address) => address.to_string(),
            None => "No remote client info.".to_owned(),
        };
        tracing::warn!(
            "time spent" = ?duration,
            remote,
            "response type" = format!("/{}/{}", method.service(), method.name()),
            "request stats"
        );
    }

    /// Starts a streaming call after the common checks.
    pub(super) async fn stream(&self, method: Method, metadata: impl Into<Metadata>) -> Result<(Call, Caller), Status> {
        let metadata = metadata.into();
        let mut call = Call::start(self, method);
        call.requires_leader = metadata.requires_leader;
        match self.check(&mut call, &metadata, "stream", &Precondition::None).await {
            Ok(caller) => Ok((call, caller)),
            Err(error) => Err(call.fail(error)),
        }
    }

    /// Makes the checks that all methods share, and returns the caller.
    async fn check(
        &self,
        call: &mut Call,
        metadata: &Metadata,
        kind: &str,
        precondition: &Precondition,
    ) -> Result<Caller, Error> {
        let version = self.check_client(call.method, metadata)?;
        self.member.metrics.client_requests.with(&[kind, version]).inc();
        self.check_leader(metadata)?;
        let policy = policy::of(call.method);
        if policy.rule == Rule::Open {
            return Ok(Caller::AuthDisabled);
        }

        let needs_barrier = match knowledge::of(call.method) {
            Knows::Acknowledged(Through::Barrier | Through::BarrierBeforeEntry) => true,
            Knows::Acknowledged(Through::Read | Through::Log | Through::Leader) | Knows::Local => false,
        };
        // The future is boxed, so that it does not enlarge that of every other call.
        if needs_barrier && let Err(error) = Box::pin(self.pass_barrier(call.method, metadata, precondition)).await {
            // The audit log names the caller, as far as this member knows it.
            call.client = self.client(&self.caller_now(metadata).unwrap_or(Caller::InvalidToken));
            return Err(error);
        }

        let caller = self.caller(metadata).await;
        call.client = self.client(&caller);
        let caller = self.authorize(policy.rule, caller)?;
        if policy.charged == Charged::AsEntry {
            self.admit(&caller, Demand::Entry, Duration::MAX).await?;
        }
        Ok(caller)
    }

    /// The same checks without waiting, counting or logging. `None` if one fails, or if the token is not known here
    /// yet.
    pub(super) fn check_now(&self, method: Method, metadata: &Metadata) -> Option<Caller> {
        self.check_client(method, metadata).ok()?;
        self.check_leader(metadata).ok()?;
        self.authorize(policy::of(method).rule, self.caller_now(metadata)?).ok()
    }

    /// Returns the client's version.
    fn check_client<'a>(&self, method: Method, metadata: &'a Metadata) -> Result<&'a str, Error> {
        if self.member.is_learner() && !is_served_by_learners(method) {
            return Err(Error::Refused(Refusal::NotSupportedForLearner));
        }
        // HTTP/2 header values may be invalid UTF-8, which Go rejects in the client version.
        match &metadata.client_version {
            None => Ok("unknown"),
            Some(version) => std::str::from_utf8(version).map_err(|_| Refusal::InvalidClientApiVersion.into()),
        }
    }

    fn check_leader(&self, metadata: &Metadata) -> Result<(), Error> {
        if metadata.requires_leader && self.member.leader() == 0 {
            return Err(Error::NoLeader);
        }
        Ok(())
    }

    pub(super) fn authorize(&self, rule: Rule, caller: Caller) -> Result<Caller, Error> {
        match rule {
            Rule::Open | Rule::Keys | Rule::OnApply => {}
            Rule::User => {
                caller.user()?;
            }
            Rule::Root => self.member.auth.table.check_admin(&caller.info()?)?,
        }
        Ok(caller)
    }

    pub(super) async fn caller(&self, metadata: &Metadata) -> Caller {
        let (member, credentials) = (&self.member, self.credentials(metadata));
        member.caller(&credentials).await
    }

    /// Identifies the caller once this member has applied everything that was acknowledged before.
    pub(super) async fn caller_after_barrier(&self, metadata: &Metadata) -> Result<Caller, Error> {
        self.member.handle.read_barrier().await?;
        Ok(self.caller(metadata).await)
    }

    /// `None` for a token that is invalid, or whose entry is not applied here yet.
    pub(super) fn caller_now(&self, metadata: &Metadata) -> Option<Caller> {
        let caller = self
            .member
            .auth
            .identify(&self.credentials(metadata), self.member.uptime());
        (!matches!(caller, Caller::InvalidToken)).then_some(caller)
    }

    pub(super) fn credentials<'a>(&'a self, metadata: &'a Metadata) -> Credentials<'a> {
        Credentials {
            metadata,
            connection: &self.connection,
        }
    }
}

/// Of the KV service, learners serve only serializable ranges, which the range handler checks.
/// Unlike in etcd, they serve HashKV, so that their data can be compared before a promotion.
fn is_served_by_learners(method: Method) -> bool {
    matches!(
        method,
        Method::Range | Method::Status | Method::Snapshot | Method::HashKv | Method::SetLimits | Method::Statistics
    )
}

/// Resolves when there has been no leader for three election timeouts.
pub(super) async fn leader_lost(handle: Handle) {
    let timeout = handle.limits().election_timeout * NO_LEADER_TIMEOUTS;
    let mut leadership = handle.leadership();
    loop {
        if leadership.wait_for(|now| now.leader == 0).await.is_err() {
            return;
        }
        let elected = leadership.wait_for(|now| now.leader != 0);
        if tokio::time::timeout(timeout, elected).await.is_err() {
            return;
        }
    }
}

/// A long-lived stream.
#[derive(Debug, Clone, Copy)]
pub(super) enum Stream {
    /// With the [identity](Api::identity) and the origin of its client.
    Watch(Option<(u64, u64)>),
    Renewals,
}

/// Resolves with the reason when the server must close a stream: shutdown, the loss of a required leader, or that its
/// client would wait here in vain.
pub(super) async fn close_reason(member: Arc<Member>, stream: Stream, requires_leader: bool) -> Error {
    let (handle, mut stop) = (&member.handle, member.stop.clone());
    let mut refusals = handle.refuses_clients();
    let at_start = refusals.borrow().detour();
    let must_leave = |refusal: &crate::listener::Refusal| match (stream, refusal.detour()) {
        (Stream::Renewals, detour) => detour.end_renewals > at_start.end_renewals,
        (Stream::Watch(client), detour) => {
            let has_other_way = client.is_some_and(|(client, origin)| handle.detours().sends_away(origin, client));
            has_other_way || detour.end_watches > at_start.end_watches
        }
    };
    tokio::select! {
        () = stopped(&mut stop) => Error::Stopped,
        () = leader_lost(handle.clone()), if requires_leader => Error::NoLeader,
        // Go's client closes a watch for good on "no leader", and resumes it after other errors with this code.
        true = async { refusals.wait_for(must_leave).await.is_ok() } => {
            let expects_leader = requires_leader || matches!(stream, Stream::Renewals);
            if expects_leader && handle.leader() == 0 { Error::NoLeader } else { Error::Timeout }
        }
    }
}
