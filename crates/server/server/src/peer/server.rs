//! The HTTP server of the peer URLs.
//!
//! Invariants:
//! - Every response carries the version and cluster headers, errors included: a Go peer reads a missing version as
//!   2.0.0.
//! - 410 on a stream and 403 on a POST make a Go peer shut down, so only removed members get them. A request for
//!   another member gets a 412, whoever sent it.
//! - No request can panic this member: malformed ones get a 400, too large ones a 413.

mod api;
mod raft;
mod response;

use std::convert::Infallible;
use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Method, Request, StatusCode};
use hyper::body::Incoming;

use self::response::{HttpError, Response};
use super::incarnations;
use super::protocol::{
    CLUSTER_ID_HEADER, COMPRESSED_SNAPSHOT_PATH, CONSUMPTION_PATH, DRAIN_PATH, EXPECTED_INCARNATION_HEADER,
    FROM_HEADER, INCARNATION_HEADER, LEASE_RENEWALS_PATH, MIN_CLUSTER_VERSION, MIN_CLUSTER_VERSION_HEADER,
    SERVER_VERSION_HEADER, header, id_header,
};
use super::transport::Transport;
use crate::config::VERSION;

impl Transport {
    /// Answers one request to a peer URL.
    pub async fn serve(self: Arc<Self>, request: Request<Incoming>) -> Result<Response, Infallible> {
        let mut response = match self.route(request).await {
            Ok(response) => response,
            Err(HttpError(status, text)) => response::text(status, &text),
        };
        let headers = response.headers_mut();
        headers.insert(SERVER_VERSION_HEADER, HeaderValue::from_static(VERSION));
        if let Ok(value) = HeaderValue::from_str(&self.cluster_id()) {
            headers.insert(CLUSTER_ID_HEADER, value);
        }
        Ok(response)
    }

    async fn route(&self, request: Request<Incoming>) -> Result<Response, HttpError> {
        let path = request.uri().path().to_owned();
        let expect = |method: Method| {
            if *request.method() == method {
                return Ok(());
            }
            Err(HttpError(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed".into()))
        };

        if let Some(first) = self.first_member()
            && request.method() == Method::POST
            && ["/raft", "/raft/snapshot", COMPRESSED_SNAPSHOT_PATH].contains(&path.as_str())
        {
            self.check_cluster(request.headers())?;
            return self.reject_former_peer(first, request).await;
        }

        match path.as_str() {
            "/raft" => {
                expect(Method::POST)?;
                self.check_sender(request.headers()).await?;
                self.add_unknown_sender(request.headers());
                self.receive_message(request).await
            }
            // A sender uses this request to find out whether it may compress its snapshot.
            COMPRESSED_SNAPSHOT_PATH if request.method() == Method::GET => Ok(response::empty(StatusCode::NO_CONTENT)),
            "/raft/snapshot" | COMPRESSED_SNAPSHOT_PATH => {
                expect(Method::POST)?;
                self.check_sender(request.headers()).await?;
                self.add_unknown_sender(request.headers());
                self.receive_snapshot(request, path == COMPRESSED_SNAPSHOT_PATH).await
            }
            CONSUMPTION_PATH => {
                expect(Method::POST)?;
                self.check_sender(request.headers()).await?;
                self.consumption(request).await
            }
            DRAIN_PATH => {
                expect(Method::POST)?;
                self.check_sender(request.headers()).await?;
                self.drain(request.headers()).await
            }
            "/raft/probing" => Ok(response::probing()),
            "/members" => {
                expect(Method::GET)?;
                // A joining member learns here whether it is known with another data directory, and so has lost its
                // data. Its incarnation is not saved, because it may not have created that directory yet.
                if let Some((from, incarnation)) = self.sender_to_check(request.headers())? {
                    self.incarnations().check(from, incarnation).map_err(mismatch)?;
                }
                self.list_members()
            }
            "/members/hashkv" => {
                expect(Method::GET)?;
                self.hash_kv(request).await
            }
            "/version" => self.version(),
            "/downgrade/enabled" => self.downgrade_enabled().await,
            "/leases" | "/leases/internal" | LEASE_RENEWALS_PATH => {
                expect(Method::POST)?;
                self.lease(&path, request).await
            }
            _ => {
                if let Some(id) = path.strip_prefix("/members/promote/") {
                    expect(Method::POST)?;
                    self.promote(id, request.headers()).await
                } else if let Some(stream) = path.strip_prefix("/raft/stream/") {
                    expect(Method::GET)?;
                    self.check_sender(request.headers()).await?;
                    self.attach_stream(stream, request.headers())
                } else {
                    Err(HttpError(StatusCode::NOT_FOUND, "404 page not found".into()))
                }
            }
        }
    }

    /// Checks that a raft request comes from a compatible member of this cluster that has not lost its data.
    async fn check_sender(&self, headers: &HeaderMap) -> Result<(), HttpError> {
        self.check_cluster(headers)?;
        if let Some((from, incarnation)) = self.sender_to_check(headers)? {
            self.incarnations()
                .register(from, incarnation)
                .await
                .map_err(mismatch)?;
        }
        Ok(())
    }

    fn check_cluster(&self, headers: &HeaderMap) -> Result<(), HttpError> {
        let version = |name: &str| header(headers, name).and_then(major_minor);
        let (local, local_min) = (major_minor(VERSION), major_minor(MIN_CLUSTER_VERSION));
        // Members older than any supported version send no version.
        let remote = version(SERVER_VERSION_HEADER).or(Some((2, 0)));
        let remote_min = version(MIN_CLUSTER_VERSION_HEADER).or(Some((2, 0)));
        if remote < local_min || local < remote_min {
            return Err(HttpError(
                StatusCode::PRECONDITION_FAILED,
                "incompatible version".into(),
            ));
        }
        let remote = header(headers, CLUSTER_ID_HEADER).unwrap_or_default();
        if remote != self.cluster_id() {
            tracing::warn!(remote, "request from a member of another cluster");
            return Err(HttpError(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch".into()));
        }
        Ok(())
    }

    /// Checks the incarnation that the sender expects here, and returns its own ID and incarnation. A member whose data
    /// directory is another one than before has lost entries that it acknowledged, and must not vote or be counted
    /// under its old ID. Go members send no incarnation and are not checked.
    fn sender_to_check<'a>(&self, headers: &'a HeaderMap) -> Result<Option<(u64, &'a str)>, HttpError> {
        if let Some(expected) = header(headers, EXPECTED_INCARNATION_HEADER) {
            let own = self.client().identity();
            incarnations::check_own(own.member_id, own.incarnation, expected).map_err(mismatch)?;
        }
        // Only members are registered, so that requests with invented IDs use no memory.
        let from = id_header(headers, FROM_HEADER).filter(|from| self.link(*from).is_some());
        Ok(from.zip(header(headers, INCARNATION_HEADER)))
    }

    /// As it is written in headers.
    fn cluster_id(&self) -> String {
        format!("{:x}", self.client().identity().cluster_id)
    }
}

fn mismatch(error: incarnations::Error) -> HttpError {
    HttpError(StatusCode::PRECONDITION_FAILED, error.to_string())
}

/// Parses a version such as `3.7.3`.
fn major_minor(version: &str) -> Option<(u64, u64)> {
    let mut parts = version.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}
