//! The checks, metrics and errors that all methods share (etcd server/etcdserver/api/v3rpc/interceptor.go).
//!
//! Invariant: every started call is counted as handled exactly once, a cancelled one as `Canceled`.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use replica::state_machine::Error as Refusal;
use tonic::metadata::MetadataMap;
use tonic::{Code, Response, Status};

use super::Api;
use super::method::Method;
use crate::auth::policy::{self, Rule};
use crate::auth::{Caller, Credentials};
use crate::handle::{Error, Handle};
use crate::listener::stopped;
use crate::member::Member;
use crate::metrics::MethodMetrics;

/// Election timeouts without a leader after which streams that require one are closed.
const NO_LEADER_TIMEOUTS: u32 = 3;

pub(super) fn status(error: Error) -> Status {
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
    finished: bool,
    /// The client wants the stream closed if the cluster loses its leader.
    pub requires_leader: bool,
}

impl Call {
    pub fn start(api: &Api, method: Method) -> Call {
        let call = Call {
            member: api.member.clone(),
            method,
            started: Instant::now(),
            finished: false,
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
    }

    /// Counts a message to the client.
    pub fn sent(&self) {
        self.metrics().sent();
    }

    /// Returns the duration of the call.
    pub fn finish(mut self, code: Code) -> Duration {
        self.finished = true;
        let duration = self.started.elapsed();
        self.metrics().handled(code as i32, duration);
        duration
    }

    /// Finishes the call with an error and returns its status.
    pub fn fail(self, error: Error) -> Status {
        let status = status(error);
        self.finish(status.code());
        status
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.finished {
            self.metrics().handled(Code::Cancelled as i32, self.started.elapsed());
        }
    }
}

impl Api {
    /// Runs a unary call after the common checks. Open methods always get [`Caller::AuthDisabled`].
    pub(super) async fn unary<T, H: Future<Output = Result<T, Error>>>(
        &self,
        method: Method,
        metadata: &MetadataMap,
        handler: impl FnOnce(Caller) -> H,
    ) -> Result<Response<T>, Status> {
        let call = Call::start(self, method);
        call.received();
        let result = match self.check(method, metadata, "unary").await {
            Ok((_, caller)) => handler(caller).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(response) => {
                self.finish_unary(call);
                Ok(Response::new(response))
            }
            Err(error) => Err(self.fail_unary(call, error)),
        }
    }

    /// Finishes a unary call that has a response.
    pub(super) fn finish_unary(&self, call: Call) {
        call.sent();
        self.warn_if_slow(call.method, call.finish(Code::Ok));
    }

    /// Finishes a unary call with an error and returns its status.
    pub(super) fn fail_unary(&self, call: Call, error: Error) -> Status {
        let status = status(error);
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
    pub(super) async fn stream(&self, method: Method, metadata: &MetadataMap) -> Result<(Call, Caller), Status> {
        let mut call = Call::start(self, method);
        match self.check(method, metadata, "stream").await {
            Ok((requires_leader, caller)) => {
                call.requires_leader = requires_leader;
                Ok((call, caller))
            }
            Err(error) => Err(call.fail(error)),
        }
    }

    /// Returns whether the client requires a leader, and who it is.
    async fn check(&self, method: Method, metadata: &MetadataMap, kind: &str) -> Result<(bool, Caller), Error> {
        let requires_leader = self.check_metadata(method, metadata, kind)?;
        Ok((requires_leader, self.authorize(method, metadata).await?))
    }

    /// Identifies the caller and checks the method's [`Rule`].
    async fn authorize(&self, method: Method, metadata: &MetadataMap) -> Result<Caller, Error> {
        let rule = policy::rule(method);
        if rule == Rule::Open {
            return Ok(Caller::AuthDisabled);
        }
        let caller = self.caller(metadata).await;
        match rule {
            Rule::Open | Rule::Keys | Rule::OnApply => {}
            Rule::User => {
                caller.user()?;
            }
            Rule::Root => self.member.auth.table.check_admin(&caller.info()?)?,
        }
        Ok(caller)
    }

    pub(super) async fn caller(&self, metadata: &MetadataMap) -> Caller {
        let member = &self.member;
        let credentials = Credentials {
            metadata,
            connection: &self.connection,
        };
        member.auth.caller(&credentials, &member.handle, member.uptime()).await
    }

    /// Returns whether the client requires a leader.
    fn check_metadata(&self, method: Method, metadata: &MetadataMap, kind: &str) -> Result<bool, Error> {
        if self.member.is_learner() && !is_served_by_learners(method) {
            return Err(Error::Refused(Refusal::NotSupportedForLearner));
        }
        // HTTP/2 header values may be invalid UTF-8, which Go rejects in the client version.
        let version = match metadata.get("client-api-version") {
            None => "unknown",
            Some(version) => std::str::from_utf8(version.as_encoded_bytes())
                .map_err(|_| Error::Refused(Refusal::InvalidClientApiVersion))?,
        };
        self.member.metrics.client_requests.with(&[kind, version]).inc();
        let requires_leader = metadata.get("hasleader").is_some_and(|value| value == "true");
        if requires_leader && self.member.leader() == 0 {
            return Err(Error::NoLeader);
        }
        Ok(requires_leader)
    }
}

/// Learners serve only serializable ranges, which the range handler checks.
fn is_served_by_learners(method: Method) -> bool {
    matches!(method, Method::Range | Method::Status | Method::Snapshot)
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

/// Resolves with the reason when the server must close a stream: shutdown, or the loss of a required leader.
pub(super) async fn close_reason(member: Arc<Member>, requires_leader: bool) -> Error {
    let mut stop = member.stop.clone();
    let leader_lost = async {
        match requires_leader {
            true => leader_lost(member.handle.clone()).await,
            false => std::future::pending().await,
        }
    };
    tokio::select! {
        () = stopped(&mut stop) => Error::Stopped,
        () = leader_lost => Error::NoLeader,
    }
}
