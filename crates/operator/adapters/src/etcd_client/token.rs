//! A gRPC channel that adds a token to every call, and gets a new one when the member rejects it.
//!
//! Invariants:
//! 1. A call is sent again only after the member has rejected its credentials, so it is never applied twice.
//! 2. A token is kept until it is rejected. A login needs a quorum, and members without one must remain observable.
//! 3. A stream starts with a token that the member has just accepted. The member checks it again only when a watcher is
//!    created, so a watcher that is added much later needs a new stream.

use super::ServerError;
use super::login::{Login, TokenKey};
use crate::system::environment::{Environment, SystemEnvironment};
use bytes::Bytes;
use etcd_client::{Channel, Client, ConnectOptions, GetOptions};
use futures_util::{StreamExt, stream};
use http::HeaderValue;
use http::request::Parts;
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use parking_lot::Mutex;
use proto::etcdserverpb::AuthStatusRequest;
use proto::etcdserverpb::auth_client::AuthClient;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use tonic::Status;
use tonic::body::Body;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt};

type Request = http::Request<Body>;
type Response = http::Response<Body>;

const TOKEN_HEADER: &str = "token";
const REQUIRE_LEADER_HEADER: &str = "hasleader";
/// A token names the revision of the users and roles at its login. Reads of keys require the current one. All other
/// calls accept a later one too, such as this, which no cluster reaches and which JSON represents exactly.
const ANY_REVISION: u64 = 1 << 52;
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
/// Calls whose requests are streams, which cannot be sent again.
const STREAMS: [&str; 2] = ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"];

/// The login for the members of one cluster.
#[derive(Debug)]
pub struct Session {
    login: Login,
    /// Open channels. A learner accepts no login, but it accepts the tokens of the voters.
    channels: Mutex<Vec<Weak<TokenChannel>>>,
    /// Rotates the voter that is tried first, because it may hang.
    turn: AtomicUsize,
}

/// How one connection logs in.
#[derive(Debug, Clone)]
pub struct Authenticator {
    pub(super) session: Arc<Session>,
    /// Whether tokens may be signed with the keys of the login. Members of others get passwords only.
    pub(super) signs: bool,
}

#[derive(Debug)]
struct TokenChannel {
    transport: Channel,
    authenticator: Authenticator,
    /// What the member accepted last.
    accepted: Mutex<Option<Credential>>,
}

#[derive(Debug, Clone)]
enum Credential {
    Token(HeaderValue),
    /// Authentication is disabled, or the client certificate names the user.
    None,
}

impl Session {
    pub(super) fn new(login: Login) -> Arc<Session> {
        Arc::new(Session {
            login,
            channels: Mutex::default(),
            turn: AtomicUsize::new(0),
        })
    }

    pub(super) fn login(&self) -> &Login {
        &self.login
    }

    fn transports(&self) -> Vec<Channel> {
        let open = self
            .channels
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect::<Vec<_>>();
        let mut transports: Vec<_> = open.iter().map(|channel| channel.transport.clone()).collect();
        let first = self.turn.fetch_add(1, Ordering::Relaxed).checked_rem(transports.len());
        transports.rotate_left(first.unwrap_or(0));
        transports
    }
}

impl Authenticator {
    pub(super) fn wrap(&self, transport: Channel) -> Channel {
        let channel = Arc::new(TokenChannel {
            transport,
            authenticator: self.clone(),
            accepted: Mutex::default(),
        });
        let mut channels = self.session.channels.lock();
        channels.retain(|known| known.strong_count() > 0);
        channels.push(Arc::downgrade(&channel));
        let service = tower::service_fn(move |request| Arc::clone(&channel).call(request));
        Channel::Custom(BoxCloneSyncService::new(service))
    }
}

/// Returns the response unchanged, and its status if it ends without a message. With TLS, etcd sends such a status in
/// trailers instead of the headers.
async fn peek_status(response: Response) -> Result<(Response, Option<Status>), Status> {
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Ok((response, Some(status)));
    }
    let (parts, mut body) = response.into_parts();
    let first = body.frame().await.transpose()?;
    let trailers = first.as_ref().and_then(|frame| frame.trailers_ref());
    let status = trailers.and_then(Status::from_header_map);
    let frames = stream::iter(first.map(Ok)).chain(BodyStream::new(body));
    Ok((Response::from_parts(parts, Body::new(StreamBody::new(frames))), status))
}

impl TokenChannel {
    async fn call(self: Arc<Self>, request: Request) -> Result<Response, BoxError> {
        let path = request.uri().path();
        if path == AUTHENTICATE {
            return self.send(request, &Credential::None).await;
        }
        if !STREAMS.contains(&path) {
            return self.unary(request).await;
        }
        // A stream reports a rejection in its messages, which are not read here. So a read checks the token first.
        let channel = Arc::clone(&self);
        let service = tower::service_fn(move |request| {
            let channel = Arc::clone(&channel);
            async move { channel.unary(request).await }
        });
        let client = Client::from_channel(Channel::Custom(BoxCloneSyncService::new(service)), None).await?;
        let options = GetOptions::new().with_count_only().with_serializable();
        match client.kv_client().get("health", Some(options)).await.map_err(status_of) {
            // The user may have permissions for other keys only.
            Err(status) if !ServerError::PermissionDenied.matches(status.message()) => return Err(status.into()),
            Ok(_) | Err(_) => {}
        }
        let accepted = self.accepted.lock().clone();
        self.send(request, &accepted.unwrap_or(Credential::None)).await
    }

    /// Tries the last accepted credential, then signed tokens, then a login.
    async fn unary(&self, request: Request) -> Result<Response, BoxError> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        // `attempt` returns the member's rejection of a credential as its inner error. Only that leads to a retry.
        let accepted = self.accepted.lock().clone();
        if let Some(credential) = accepted
            && let Ok(response) = self.attempt(&parts, &body, credential).await?
        {
            return Ok(response);
        }

        let keys = self.authenticator.session.login.keys.iter();
        // `signs` is false for members that somebody else runs, which get only passwords.
        if self.authenticator.signs {
            for key in keys {
                if let Some(response) = self.attempt_signed(&parts, &body, key).await? {
                    return Ok(response);
                }
            }
        }

        // If the login fails, the call may still be open to everybody, or to the client certificate.
        let (credential, failure) = match self.log_in().await {
            Ok(credential) => (credential, None),
            Err(failure) => (Credential::None, Some(failure)),
        };
        let has_token = matches!(credential, Credential::Token(_));
        let mut outcome = self.attempt(&parts, &body, credential).await?;
        // The token for a learner comes from a voter, which may issue another type during an update. The learner may
        // still accept the call without a token.
        if outcome.is_err() && has_token {
            outcome = self.attempt(&parts, &body, Credential::None).await?.or(outcome);
        }
        // A failed login is the cause of the rejection, so it is the more useful error.
        outcome.map_err(|rejection| failure.unwrap_or(rejection).into())
    }

    /// Sends a call with a token that is signed here. `None` if the member rejects it.
    async fn attempt_signed(&self, parts: &Parts, body: &Bytes, key: &TokenKey) -> Result<Option<Response>, BoxError> {
        let user = &self.authenticator.session.login.user;
        let sign = |revision| key.token(user, revision, SystemEnvironment.now());
        let Some(token) = sign(ANY_REVISION) else {
            return Ok(None);
        };
        let Some(any) = credential(&token) else { return Ok(None) };
        match self.attempt(parts, body, any).await? {
            Ok(response) => return Ok(Some(response)),
            Err(status) if ServerError::OldAuthRevision.matches(status.message()) => {}
            Err(_) => return Ok(None),
        }
        let current = auth_revision(self.transport.clone(), &token).await;
        match current.and_then(sign).and_then(|token| credential(&token)) {
            Some(exact) => Ok(self.attempt(parts, body, exact).await?.ok()),
            None => Ok(None),
        }
    }

    /// Sends a call once. The inner error is the member's rejection of the credential.
    async fn attempt(
        &self,
        parts: &Parts,
        body: &Bytes,
        credential: Credential,
    ) -> Result<Result<Response, Status>, BoxError> {
        let request = Request::from_parts(parts.clone(), Body::new(Full::new(body.clone())));
        let (response, status) = peek_status(self.send(request, &credential).await?).await?;
        let is_rejection = |status: &Status| {
            let is = |error: ServerError| error.matches(status.message());
            is(ServerError::NoUser)
                || is(ServerError::InvalidToken)
                || is(ServerError::OldAuthRevision)
                || (is(ServerError::PermissionDenied) && matches!(credential, Credential::None))
        };
        if let Some(status) = status.filter(is_rejection) {
            *self.accepted.lock() = None;
            return Ok(Err(status));
        }
        *self.accepted.lock() = Some(credential);
        Ok(Ok(response))
    }

    async fn send(&self, mut request: Request, credential: &Credential) -> Result<Response, BoxError> {
        if let Credential::Token(token) = credential {
            request.headers_mut().insert(TOKEN_HEADER, token.clone());
        }
        self.transport.clone().oneshot(request).await
    }

    async fn log_in(&self) -> Result<Credential, Status> {
        let session = &self.authenticator.session;
        let mut outcome = log_in_at(self.transport.clone(), &session.login).await;
        if outcome
            .as_ref()
            .is_err_and(|status| ServerError::NotForLearner.matches(status.message()))
        {
            for transport in session.transports() {
                outcome = log_in_at(transport, &session.login).await;
                if !outcome
                    .as_ref()
                    .is_err_and(|status| !ServerError::AuthFailed.matches(status.message()))
                {
                    break;
                }
            }
        }
        outcome
    }
}

/// Logs in with the first password that the member accepts.
async fn log_in_at(transport: Channel, login: &Login) -> Result<Credential, Status> {
    // Without this option, a member that has no leader lets the login wait for its request timeout.
    let options = ConnectOptions::new().with_require_leader(true);
    let client = Client::from_channel(transport, Some(options)).await;
    let mut auth = client.map_err(status_of)?.auth_client();
    let mut outcome = Ok(Credential::None);
    for password in &login.passwords {
        let response = auth
            .authenticate(login.user.clone(), password.expose().to_owned())
            .await;
        match response.map_err(status_of) {
            Ok(response) => {
                return credential(response.token()).ok_or_else(|| Status::internal("the token is not ASCII"));
            }
            Err(status) if ServerError::AuthDisabled.matches(status.message()) => return Ok(Credential::None),
            Err(status) if ServerError::AuthFailed.matches(status.message()) => outcome = Err(status),
            Err(status) => return Err(status),
        }
    }
    outcome
}

/// The revision of the users and roles. Reading it needs a quorum.
async fn auth_revision(transport: Channel, token: &str) -> Option<u64> {
    let mut request = tonic::Request::new(AuthStatusRequest {});
    request.metadata_mut().insert(TOKEN_HEADER, token.parse().ok()?);
    request
        .metadata_mut()
        .insert(REQUIRE_LEADER_HEADER, "true".parse().ok()?);
    let response = AuthClient::new(transport).auth_status(request).await.ok()?;
    Some(response.into_inner().auth_revision)
}

fn credential(token: &str) -> Option<Credential> {
    let mut value = HeaderValue::from_str(token).ok()?;
    value.set_sensitive(true);
    Some(Credential::Token(value))
}

fn status_of(error: etcd_client::Error) -> Status {
    match error {
        etcd_client::Error::GRpcStatus(status) => status,
        other => Status::unavailable(other.to_string()),
    }
}
