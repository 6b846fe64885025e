//! Sends clients to other members while this one cannot serve them.

use std::time::Duration;

use http2::RequestHead;
use tokio::sync::watch;

pub const KEEP_ALIVE_PATH: &[u8] = b"/etcdserverpb.Lease/LeaseKeepAlive";

/// How long a new connection waits during [`Refusal::AllButRenewals`]. A client regards a server without a response to its preface as
/// unavailable, so it uses its other endpoints meanwhile.
pub(super) const ACCEPT_DELAY: Duration = Duration::from_millis(500);

/// The gRPC calls that a member refuses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Refusal {
    #[default]
    Nothing,
    /// Its disk hangs while another member leads, or it may be about to be removed. Lease renewals need no disk, and their clients may know no other endpoint.
    AllButRenewals,
    /// It was removed.
    Everything,
}

/// Whether a request is a call that [`Refusal::AllButRenewals`] refuses.
pub(super) fn needs_disk(head: &RequestHead) -> bool {
    let kind = head.get("content-type");
    kind.is_some_and(|kind| kind.starts_with(b"application/grpc")) && head.path != KEEP_ALIVE_PATH
}

/// Waits for the next change.
pub(super) async fn changed(refuses: &mut Option<watch::Receiver<Refusal>>) -> Refusal {
    if let Some(refuses) = refuses
        && refuses.changed().await.is_ok()
    {
        return *refuses.borrow_and_update();
    }
    std::future::pending().await
}
