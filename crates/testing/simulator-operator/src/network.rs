//! The operator's connections to simulated members.
//!
//! Invariant: only the transport is replaced. Every call passes through the operator's own gRPC client and its login.

mod auth;
mod calls;

use crate::faults::{Call, CallAction, Caller};
use crate::world::{State, World};
use bytes::{BufMut, Bytes};
use calls::{Context, Method};
use etcd_client::Channel;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use quorate::etcd_client::Access;
use quorate::etcd_client::api::{Connection, Dialer, Dialing, Opening};
use quorate::etcd_client::token::Authenticator;
use quorate::system::clock;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;
use tonic::body::Body;
use tower::BoxError;
use tower::util::BoxCloneSyncService;

/// A gRPC message is preceded by a compression flag and its length.
const FRAME_HEADER_BYTES: usize = 5;

/// The network between one process of the operator and all members.
#[derive(Debug, Clone)]
pub struct SimNetwork {
    pub world: World,
    pub caller: Caller,
}

fn host(endpoint: &str) -> &str {
    let authority = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    authority.rsplit_once(':').map_or(authority, |(host, _)| host)
}

pub(crate) fn port(url: &str) -> u16 {
    let port = url.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    port.unwrap_or(crate::etcd::CLIENT_PORT)
}

impl Dialer for SimNetwork {
    fn dial<'a>(
        &'a self,
        endpoint: &'a str,
        _: Option<&'a str>,
        access: Option<&'a Access>,
        login: Option<&'a Authenticator>,
    ) -> Dialing<'a> {
        Box::pin(async move {
            clock::sleep(Duration::from_millis(1)).await;
            let connection = Arc::new(SimConnection {
                network: self.clone(),
                address: host(endpoint).to_owned(),
                port: port(endpoint),
                access: access.filter(|_| endpoint.starts_with("https://")).cloned(),
            });
            let service = tower::service_fn(move |request| Arc::clone(&connection).call(request));
            Connection::new(endpoint, Channel::Custom(BoxCloneSyncService::new(service)), login).await
        })
    }

    fn open<'a>(&'a self, address: &'a str, port: i32) -> Opening<'a> {
        Box::pin(async move {
            clock::sleep(Duration::from_millis(1)).await;
            let refused = || std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
            let (tls, partitioned) = {
                let state = self.world.lock();
                if port == i32::from(quorate::backup::continuous::report::REPORT_PORT) {
                    if state.kubernetes.recorders_blocked {
                        return Err(refused());
                    }
                    return crate::kubernetes::recorder::connect(&state, &self.world, address).ok_or_else(refused);
                }
                // Simulated members have no metrics port.
                if port == 2381 {
                    return Err(refused());
                }
                let process = state.etcd.process_at(address).ok_or_else(refused)?;
                let partitioned = state.etcd.is_silent(process);
                (process.tls.clone(), partitioned)
            };
            if partitioned {
                std::future::pending::<()>().await;
            }
            let now = self.world.now();
            tls.and_then(|tls| tls.connect(port == 2380, now)).ok_or_else(refused)
        })
    }
}

/// A connection to one member.
struct SimConnection {
    network: SimNetwork,
    address: String,
    port: u16,
    access: Option<Access>,
}

/// The member's response, or an error of the transport.
type Outcome = Result<Response<Body>, BoxError>;

fn transport_error(message: &str) -> Outcome {
    Err(Status::unavailable(message).into())
}

fn encode(response: Result<Vec<u8>, Status>) -> Outcome {
    let message = match response {
        Ok(message) => message,
        Err(status) => return Ok(status.into_http()),
    };
    let mut frame = vec![0];
    frame.put_u32(message.len().try_into()?);
    frame.extend(message);
    let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, 0.into())]);
    let body = Full::new(Bytes::from(frame)).with_trailers(std::future::ready(Some(Ok(trailers))));
    Ok(Response::new(Body::new(body)))
}

impl SimConnection {
    async fn call(self: Arc<Self>, request: Request<Body>) -> Outcome {
        let (parts, body) = request.into_parts();
        let name = parts.uri.path().rsplit('/').next().unwrap_or_default();
        let Some(method) = calls::find(name).or_else(|| auth::find(name)) else {
            return encode(Err(Status::unimplemented(format!("{name} is not simulated"))));
        };
        let message = body.collect().await?.to_bytes().slice(FRAME_HEADER_BYTES..);
        let token = parts.headers.get("token").and_then(|token| token.to_str().ok());
        let world = &self.network.world;
        let effect = (method.effect)(&world.lock(), &self.address, &message);
        let action = if effect == calls::Effect::Nothing {
            CallAction::Deliver
        } else {
            clock::sleep(world.latency()).await;
            world.intercept(&Call {
                caller: self.network.caller,
                description: format!("calls {}: {name}", self.address),
                side_effect: effect == calls::Effect::Write,
                lease: false,
                is_to_member: true,
            })
        };
        match action {
            CallAction::Hang => std::future::pending().await,
            CallAction::Fail(_) => return encode(Err(calls::timed_out())),
            CallAction::TimeOut => {
                clock::sleep(Duration::from_secs(60)).await;
                return encode(Err(calls::timed_out()));
            }
            CallAction::Delay(delay) => clock::sleep(delay).await,
            CallAction::Deliver | CallAction::LoseResponse | CallAction::DeliverThenHang => {}
        }
        let response = world.update(|state| self.respond(state, &method, token, &message));
        match (response, action) {
            (None, _) | (_, CallAction::DeliverThenHang) => std::future::pending().await,
            (_, CallAction::LoseResponse) => transport_error("connection reset before the response arrived"),
            (Some(response), _) => response,
        }
    }

    /// Returns `None` if the member hangs or its node is partitioned.
    fn respond(&self, state: &mut State, method: &Method, token: Option<&str>, message: &[u8]) -> Option<Outcome> {
        let Some(process) = state.etcd.process_at(&self.address).cloned() else {
            return Some(transport_error("connection refused"));
        };
        if state.etcd.is_silent(&process) {
            return None;
        }
        let is_denied = state.kubernetes.restricts_operator && self.port != crate::etcd::CLIENT_PORT;
        if process.client_port != self.port || is_denied {
            return Some(transport_error("connection refused"));
        }
        let accepted = match &process.tls {
            Some(tls) => tls.accepts_client(self.access.as_ref(), state.store.now()),
            None => self.access.is_none(),
        };
        if !accepted {
            return Some(transport_error("transport: authentication handshake failed"));
        }

        let Some(data) = state.etcd.data(&process).cloned() else {
            return Some(transport_error("etcdserver: server stopped"));
        };
        let mut context = Context { state, process, data };
        let authorized = auth::authorize(&context, method.rule, token, self.access.as_ref());
        Some(encode(authorized.and_then(|()| (method.handle)(&mut context, message))))
    }
}
