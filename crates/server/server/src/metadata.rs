//! The metadata of a gRPC call that the server interprets.
//!
//! Invariant: all paths of a call read its metadata here, so they agree on it. Of several values, the first one counts.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http2::RequestHead;
use tonic::metadata::MetadataMap;

#[derive(Debug, Clone, Default)]
pub struct Metadata {
    /// May be invalid UTF-8.
    pub client_version: Option<Bytes>,
    /// The client wants an error instead of waiting while the cluster has no leader.
    pub requires_leader: bool,
    pub token: Option<Bytes>,
    /// The call was translated from JSON by a gateway.
    pub is_from_gateway: bool,
    /// How long the client waits for the response.
    pub timeout: Option<Duration>,
    /// When the client stops waiting at the latest.
    pub deadline: Option<Instant>,
}

impl Metadata {
    fn read(get: impl Fn(&str) -> Option<Bytes>) -> Metadata {
        let timeout = get("grpc-timeout").and_then(|value| parse_timeout(&value));
        Metadata {
            client_version: get("client-api-version"),
            requires_leader: get("hasleader").is_some_and(|value| value == "true"),
            // gRPC clients send `token`, the JSON gateway passes on `authorization`.
            token: get("token").or_else(|| get("authorization")),
            is_from_gateway: get("grpcgateway-accept").is_some(),
            timeout,
            deadline: timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
        }
    }

    /// The token without its scheme; `None` also if it is not ASCII.
    pub fn token_text(&self) -> Option<&str> {
        let token = self.token.as_ref().filter(|token| token.is_ascii())?;
        let text = std::str::from_utf8(token).ok()?;
        Some(text.strip_prefix("Bearer ").unwrap_or(text))
    }
}

/// The index of the entry that created a simple token.
pub fn token_index(token: &str) -> Option<u64> {
    let (_, preceding_index) = token.split_once('.')?;
    preceding_index.parse::<u64>().ok()?.checked_add(1)
}

fn parse_timeout(value: &[u8]) -> Option<Duration> {
    let (unit, number) = value.split_last()?;
    let unit = match unit {
        b'H' => Duration::from_secs(3600),
        b'M' => Duration::from_secs(60),
        b'S' => Duration::from_secs(1),
        b'm' => Duration::from_millis(1),
        b'u' => Duration::from_micros(1),
        b'n' => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(std::str::from_utf8(number).ok()?.parse().ok()?)
}

impl From<&MetadataMap> for Metadata {
    fn from(map: &MetadataMap) -> Metadata {
        Metadata::read(|name| Some(Bytes::copy_from_slice(map.get(name)?.as_encoded_bytes())))
    }
}

impl From<&RequestHead> for Metadata {
    fn from(head: &RequestHead) -> Metadata {
        Metadata::read(|name| head.get(name).cloned())
    }
}
