//! An etcd client with the features that etcdctl needs.
//!
//! Invariants:
//! - Reads are retried at other endpoints. Writes are sent once, because it is not known whether a failed write was
//!   executed, unless a learner rejects them.
//! - Errors have the same text as those of etcd's client, because scripts search for it.

mod call_error;
mod dial;
mod stream;
mod tls;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use proto::etcdserverpb as pb;
use tokio::task::JoinSet;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

pub(super) use call_error::CallError;
pub(super) use stream::WatchStream;
pub(super) use tls::TlsOptions;

use super::json::Json;
use super::log::log;
use dial::{Connection, DialError, DialOptions};

/// The API version sent with each call.
const API_VERSION: &str = "3.7";

/// The maximum number of attempts of a retryable call.
const TRIES_MAX: u32 = 100;
/// Interval between attempts.
const RETRY_WAIT: Duration = Duration::from_millis(25);

/// Delay before the next endpoint is dialled while the previous one has not responded.
const NEXT_ENDPOINT_AFTER: Duration = Duration::from_millis(300);
const REDIAL_WAIT: Duration = Duration::from_millis(200);

/// The error of a learner, which executes few calls. Another endpoint may belong to a voter.
const LEARNER: &str = "etcdserver: rpc not supported for learner";

/// The default maximum size of a request.
const REQUEST_BYTES_MAX: usize = 2 << 20;

/// Returns a random number below `count`.
fn random_below(count: usize) -> usize {
    use std::hash::{BuildHasher, RandomState};
    let random = RandomState::new().hash_one(0);
    usize::try_from(random % count.max(1) as u64).unwrap_or(0)
}

/// Whether a call may be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Policy {
    Repeatable,
    Once,
}

impl Policy {
    /// Whether a failed call is sent again, to another endpoint. A learner has not executed it (etcd
    /// client/v3/retry_interceptor.go, isSafeRetry).
    fn retries(self, failure: &CallError, endpoints: usize) -> bool {
        match self {
            _ if failure.is(LEARNER) => endpoints > 1,
            Policy::Repeatable => failure.code() == Some(Code::Unavailable),
            Policy::Once => false,
        }
    }
}

/// The endpoints and options of a client.
#[derive(Debug, Clone)]
pub(super) struct Config {
    pub endpoints: Vec<String>,
    pub dial_timeout: Duration,
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
    pub request_bytes_max: usize,
    pub response_bytes_max: usize,
    /// `None` if no TLS flag was set.
    pub tls: Option<TlsOptions>,
    /// Name and password.
    pub user: Option<(String, String)>,
    pub token: String,
    /// The logger name in log lines.
    pub logger: &'static str,
}

/// An etcd client. It connects when it is first used.
#[derive(Debug, Clone)]
pub(super) struct Client {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    config: Config,
    dial: DialOptions,
    connection: Mutex<Option<(usize, Connection)>>,
    token: Mutex<String>,
}

/// An error while creating a client.
pub(super) enum ConfigError {
    /// An invalid flag or file.
    Arguments(tls::TlsError),
    /// Authentication failed or no endpoint can be reached.
    Connection(CallError),
}

impl Client {
    /// Reads certificates and authenticates.
    pub async fn new(config: Config) -> Result<Client, ConfigError> {
        let tls_config = config.tls.as_ref().map(tls::config).transpose();
        let tls_config = tls_config.map_err(ConfigError::Arguments)?;

        if config.endpoints.is_empty() {
            let text = "etcdclient: no available endpoints";
            return Err(ConfigError::Connection(CallError::Other(text.into())));
        }
        if !config.token.is_empty() && config.user.is_some() {
            let text = "username/password or token is allowed, but not both";
            return Err(ConfigError::Connection(CallError::Other(text.into())));
        }
        let (send, receive) = (config.request_bytes_max, config.response_bytes_max);
        // A receive limit of 0 means that none was set.
        if receive > 0 && send > receive {
            let text =
                format!("gRPC message recv limit ({receive} bytes) must be greater than send limit ({send} bytes)");
            return Err(ConfigError::Connection(CallError::Other(text)));
        }

        let dial = DialOptions {
            tls: tls_config.map(Arc::new),
            timeout: config.dial_timeout,
            keepalive_time: config.keepalive_time,
            keepalive_timeout: config.keepalive_timeout,
        };
        let token = Mutex::new(config.token.clone());
        let client = Client {
            shared: Arc::new(Shared {
                config,
                dial,
                connection: Mutex::new(None),
                token,
            }),
        };

        client.sign_in().await.map_err(ConfigError::Connection)?;
        Ok(client)
    }

    pub fn endpoints(&self) -> &[String] {
        &self.shared.config.endpoints
    }

    /// Fetches a page from the first endpoint over HTTP/1.
    pub async fn fetch(&self, path: &str) -> Result<String, DialError> {
        dial::fetch(&self.endpoints()[0], &self.shared.dial, path).await
    }

    /// Authenticates the user, if there is one. Does nothing if authentication is disabled in the cluster.
    async fn sign_in(&self) -> Result<(), CallError> {
        let Some((name, password)) = self.shared.config.user.clone() else {
            return Ok(());
        };
        if name.is_empty() || password.is_empty() {
            return Ok(());
        }
        let timeout = self.shared.config.dial_timeout;
        let deadline = (!timeout.is_zero()).then(|| Instant::now() + timeout);
        let request = pb::AuthenticateRequest { name, password };
        let method = "/etcdserverpb.Auth/Authenticate";
        let response: Result<pb::AuthenticateResponse, CallError> =
            self.send(method, Policy::Once, &request, deadline).await;
        let token = match response {
            Ok(response) => response.token,
            Err(failure) if failure.is("etcdserver: authentication is not enabled") => String::new(),
            Err(failure) => return Err(failure),
        };
        *self.token() = token;
        Ok(())
    }

    fn token(&self) -> MutexGuard<'_, String> {
        self.shared.token.lock()
    }

    fn current(&self) -> MutexGuard<'_, Option<(usize, Connection)>> {
        self.shared.connection.lock()
    }

    /// Returns the current connection, or connects to the first endpoint that responds. It starts at a random endpoint
    /// to distribute the load of many invocations.
    ///
    /// # Errors
    /// The error of the last attempt when the deadline has passed.
    async fn connection(&self, deadline: Option<Instant>) -> Result<(usize, Connection), DialError> {
        if let Some(current) = self.current().clone() {
            return Ok(current);
        }

        let count = self.endpoints().len();
        let mut reason = DialError::NotAttempted;
        let mut first = random_below(count);
        loop {
            let round = self.round(first, &mut reason);
            let opened = match deadline {
                Some(deadline) => match tokio::time::timeout_at(deadline.into(), round).await {
                    Ok(opened) => opened,
                    Err(_) => return Err(reason),
                },
                None => round.await,
            };
            if let Some((index, connection)) = opened {
                *self.current() = Some((index, connection.clone()));
                return Ok((index, connection));
            }

            first = (first + 1) % count;
            let again = Instant::now() + REDIAL_WAIT;
            // If no further round fits, still wait for the deadline, because callers report that it was exceeded.
            if let Some(deadline) = deadline
                && deadline <= again
            {
                tokio::time::sleep_until(deadline.into()).await;
                return Err(reason);
            }
            tokio::time::sleep_until(again.into()).await;
        }
    }

    /// Dials all endpoints until one responds. A slow endpoint delays the next one only briefly.
    async fn round(&self, first: usize, reason: &mut DialError) -> Option<(usize, Connection)> {
        let count = self.endpoints().len();
        let mut dials = JoinSet::new();
        for offset in 0..count {
            let index = (first + offset) % count;
            let (endpoint, options) = (self.endpoints()[index].clone(), self.shared.dial.clone());
            dials.spawn(async move { (index, dial::dial(&endpoint, &options).await) });
            let last = offset + 1 == count;
            loop {
                let next = if last {
                    dials.join_next().await
                } else {
                    match tokio::time::timeout(NEXT_ENDPOINT_AFTER, dials.join_next()).await {
                        Ok(next) => next,
                        Err(_) => break,
                    }
                };
                match next {
                    Some(Ok((index, Ok(connection)))) => return Some((index, connection)),
                    Some(Ok((_, Err(error)))) => *reason = error,
                    Some(Err(_)) => {}
                    None => break,
                }
            }
        }
        None
    }

    /// Drops a failed connection, so that the next call connects to another endpoint.
    fn drop_connection(&self, index: usize) {
        let mut current = self.current();
        if current.as_ref().is_some_and(|(in_use, _)| *in_use == index) {
            *current = None;
        }
    }

    fn grpc(&self, connection: &Connection) -> Grpc<tonic::transport::Channel> {
        let limit = match self.shared.config.response_bytes_max {
            0 => i32::MAX as usize,
            bytes => bytes,
        };
        Grpc::new(connection.channel.clone())
            .max_decoding_message_size(limit)
            .max_encoding_message_size(usize::MAX)
    }

    fn add_metadata<T>(&self, mut request: Request<T>) -> Request<T> {
        let metadata = request.metadata_mut();
        metadata.insert("client-api-version", MetadataValue::from_static(API_VERSION));
        let token = self.token().clone();
        if let Ok(token) = MetadataValue::try_from(token.as_str())
            && !token.is_empty()
        {
            metadata.insert("token", token);
        }
        request
    }

    fn warn(&self, message: &str, method: &str, peer: &str, attempt: u32, error: &str) {
        let target = format!(
            "etcd-endpoints://{:p}/{}",
            Arc::as_ptr(&self.shared),
            self.endpoints()[0]
        );
        log(
            "warn",
            Some(self.shared.config.logger),
            concat!("etcdctl/client.rs:", line!()),
            message,
            &[
                ("target", Json::text(target)),
                ("peer", Json::text(peer)),
                ("method", Json::text(method)),
                ("attempt", Json::number(attempt)),
                ("error", Json::text(error)),
            ],
        );
    }

    /// Sends a request and returns the response. If the token is no longer valid, authenticates again and retries.
    ///
    /// # Errors
    /// The error returned by the server, or [`CallError::Deadline`].
    pub async fn call<Q, R>(
        &self,
        method: &'static str,
        policy: Policy,
        request: &Q,
        deadline: Option<Instant>,
    ) -> Result<R, CallError>
    where
        Q: Message + Default + Clone + 'static,
        R: Message + Default + 'static,
    {
        let mut renewals = 0;
        loop {
            let failure = match self.send(method, policy, request, deadline).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            let stale = failure.is("etcdserver: invalid auth token")
                || failure.is("etcdserver: revision of auth store is old")
                || failure.is("etcdserver: user name is empty") && self.shared.config.user.is_some();
            if !stale || !self.shared.config.token.is_empty() || renewals >= 10 {
                return Err(failure);
            }
            renewals += 1;
            self.sign_in().await?;
        }
    }

    async fn send<Q, R>(
        &self,
        method: &'static str,
        policy: Policy,
        request: &Q,
        deadline: Option<Instant>,
    ) -> Result<R, CallError>
    where
        Q: Message + Default + Clone + 'static,
        R: Message + Default + 'static,
    {
        let mut attempt = 0;
        loop {
            let opened = self.connection(deadline).await;
            let (index, connection) = opened.map_err(|reason| {
                let text = format!("rpc error: code = DeadlineExceeded desc = latest balancer error: {reason}");
                let no_peer = "Peer{Addr: <nil>, LocalAddr: <nil>, AuthInfo: <nil>}";
                self.warn("retrying of unary invoker failed", method, no_peer, attempt, &text);
                CallError::Deadline
            })?;

            let limit = match self.shared.config.request_bytes_max {
                0 => REQUEST_BYTES_MAX,
                bytes => bytes,
            };
            let size = request.encoded_len();
            let response = if size > limit {
                let text = format!("trying to send message larger than max ({size} vs. {limit})");
                Err(Status::resource_exhausted(text))
            } else {
                self.send_once(&connection, method, request, deadline).await
            };
            let status = match response {
                Ok(response) => return Ok(response),
                Err(status) => status,
            };

            let failure = CallError::of(status, deadline);
            self.warn(
                "retrying of unary invoker failed",
                method,
                &connection.peer,
                attempt,
                &failure.rpc_text(),
            );

            // Even if this call is not retried, the next one must not reuse an unavailable connection.
            let retries = policy.retries(&failure, self.endpoints().len());
            if retries || failure.code() == Some(Code::Unavailable) {
                self.drop_connection(index);
            }
            attempt += 1;
            if retries && attempt < TRIES_MAX {
                tokio::time::sleep(RETRY_WAIT).await;
                continue;
            }
            return Err(failure);
        }
    }

    async fn send_once<Q, R>(
        &self,
        connection: &Connection,
        method: &'static str,
        request: &Q,
        deadline: Option<Instant>,
    ) -> Result<R, Status>
    where
        Q: Message + Default + Clone + 'static,
        R: Message + Default + 'static,
    {
        let mut grpc = self.grpc(connection);
        let mut message = self.add_metadata(Request::new(request.clone()));
        let codec: ProstCodec<Q, R> = ProstCodec::default();
        let path = PathAndQuery::from_static(method);
        let Some(deadline) = deadline else {
            grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
            return Ok(grpc.unary(message, path, codec).await?.into_inner());
        };
        message.set_timeout(deadline.saturating_duration_since(Instant::now()));
        let calling = async {
            grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
            Ok(grpc.unary(message, path, codec).await?.into_inner())
        };
        match tokio::time::timeout_at(deadline.into(), calling).await {
            Ok(response) => response,
            Err(_) => Err(Status::deadline_exceeded("context deadline exceeded")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_retried_only_if_a_learner_rejected_them() {
        let unavailable = CallError::Status {
            code: Code::Unavailable,
            message: "etcdserver: no leader".into(),
        };
        let learner = CallError::Status {
            code: Code::FailedPrecondition,
            message: LEARNER.into(),
        };
        assert!(Policy::Repeatable.retries(&unavailable, 1));
        assert!(!Policy::Once.retries(&unavailable, 2));
        assert!(Policy::Once.retries(&learner, 2));
        assert!(!Policy::Repeatable.retries(&learner, 1));
    }
}
