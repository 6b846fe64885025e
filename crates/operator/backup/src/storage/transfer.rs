//! What the uploads, downloads and listings of all stores share.

use std::pin::Pin;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};

use super::error::Error;

/// Size of a part of an upload. All services allow at least 10,000 parts, so an object can have 156 GiB.
pub(crate) const PART: usize = 16 << 20;

/// Time limit for removing what a failed transfer has left. The store may be the reason for the failure.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Receives the keys of a listing.
pub type Found<'a> = &'a mut (dyn FnMut(String) + Send);

pub type Reader = Pin<Box<dyn AsyncRead + Send>>;

/// Reads the next part of an upload to `uri`. Only the last one is smaller than [`PART`].
pub(crate) async fn read_part(uri: String, from: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, Error> {
    let mut part = Vec::new();
    let read = from.take(PART as u64).read_to_end(&mut part).await;
    read.map_err(|source| Error::File {
        what: "reading the data for",
        path: uri.into(),
        source,
    })?;
    Ok(part)
}

/// Ends work that takes too long, so that its remains can be removed.
pub(crate) async fn in_time<T>(
    limit: Duration,
    uri: String,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let done = tokio::time::timeout(limit, work).await;
    done.unwrap_or(Err(Error::Late { uri }))
}

/// Aborts a multipart upload that has failed.
pub(crate) async fn abort_upload(uri: String, abort: impl Future<Output = Result<(), Error>>) {
    if let Err(error) = in_time(CLEANUP_TIMEOUT, uri, abort).await {
        tracing::warn!(%error, "parts of a failed upload stay in the store until a lifecycle rule removes them");
    }
}
