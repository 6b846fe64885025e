//! Reads the body of a unary request. A large one waits in its socket until the account has room for it.

use std::net::SocketAddr;
use std::pin::pin;

use bytes::Bytes;
use http_body::Body;
use http_body_util::BodyExt as _;
use tonic::Status;

use crate::memory::{Grant, Memory, SMALL_REQUEST_BYTES, STALL_CHECK_INTERVAL, STALLED_CHECKS};

/// A request is in memory as text, as a message, and as an entry of the log.
const COPIES: u64 = 3;

pub(super) async fn read<B>(
    body: B,
    bytes_max: usize,
    memory: &Memory,
    remote: Option<SocketAddr>,
) -> Result<(Vec<u8>, Option<Grant>), Status>
where
    B: Body<Data = Bytes>,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let bytes = body.size_hint().upper().unwrap_or(u64::MAX).min(bytes_max as u64);
    let (mut body, mut text, mut grant) = (pin!(body), Vec::new(), None);
    loop {
        if grant.is_none() && text.len() as u64 > SMALL_REQUEST_BYTES {
            grant = Some(memory.reserve_request(COPIES * bytes).await);
        }

        let frame = match tokio::time::timeout(STALLED_CHECKS * STALL_CHECK_INTERVAL, body.frame()).await {
            Ok(Some(frame)) => frame.map_err(|error| Status::invalid_argument(error.into().to_string()))?,
            Ok(None) => break,
            Err(_) if grant.is_some() && memory.account.is_short() => {
                memory.report_stalled(remote);
                return Err(Status::unavailable("the rest of the request has not arrived"));
            }
            Err(_) => continue,
        };
        text.extend_from_slice(&frame.into_data().unwrap_or_default());
        if text.len() > bytes_max {
            return Err(too_large(bytes_max));
        }
    }
    Ok((text, grant))
}

pub(super) fn too_large(bytes_max: usize) -> Status {
    Status::resource_exhausted(format!(
        "grpc: received message larger than max (more than {bytes_max} bytes of JSON)"
    ))
}
