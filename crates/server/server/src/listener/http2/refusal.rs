//! Sends clients to other members while this one cannot serve them.

use std::time::{Duration, Instant};

use http2::{Connection, ErrorCode, RequestHead};
use tokio::sync::watch;

pub const KEEP_ALIVE_PATH: &[u8] = b"/etcdserverpb.Lease/LeaseKeepAlive";
const STATUS_PATH: &[u8] = b"/etcdserverpb.Maintenance/Status";

/// Delays a new connection whose calls would be refused, by a quarter to three quarters of a second. A client regards a
/// server without a response to its preface as unavailable, so it uses its other endpoints meanwhile.
///
/// If this process pauses again and again, the delay ends right after a pause. The client's first call is then refused
/// before the next one, in which it would wait together with all that follow it.
pub(super) async fn delay_connection() {
    const STEP: Duration = Duration::from_millis(50);
    for step in 1..=15 {
        let began = Instant::now();
        tokio::time::sleep(STEP).await;
        if step >= 5 && began.elapsed() >= 2 * STEP {
            return;
        }
    }
}

/// The gRPC calls that a member refuses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Refusal {
    #[default]
    Nothing,
    /// It is sick, or has lost its leader. [`super::Calls`] refuses single calls of clients that have another way.
    Detour(Detour),
    /// Its disk hangs while another member leads, or it may be about to be removed. Lease renewals need no disk, and
    /// their clients may know no other endpoint.
    AllButRenewals {
        /// The index that it had applied when it started to refuse calls.
        applied: u64,
    },
    /// It was removed.
    Everything,
}

/// What a member that is sick or has lost its leader asks of its clients. Each request is made once for each number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Detour {
    /// Clients should reconnect, because a Service or a load balancer may then pick another member.
    pub reconnect: Option<u32>,
    /// Watch streams end, because they get no events here.
    pub end_watches: Option<u32>,
    /// Lease streams end, because their renewals do not reach a leader.
    pub end_renewals: Option<u32>,
    /// Changes with the clients that are sent away.
    pub evidence: u32,
}

impl Refusal {
    pub fn detour(self) -> Detour {
        match self {
            Refusal::Detour(detour) => detour,
            _ => Detour::default(),
        }
    }

    /// Whether a request with this [`needed_index`] is refused.
    pub(super) fn covers(self, needed_index: u64) -> bool {
        match self {
            Refusal::Nothing | Refusal::Detour(_) => false,
            Refusal::AllButRenewals { applied } => needed_index > applied,
            Refusal::Everything => true,
        }
    }
}

/// The log index that a member must have applied to serve a request. Only gRPC calls need the log, and a renewal needs
/// only the entry that created its simple token. So does the status, which reports why other calls are refused.
pub(super) fn needed_index(head: &RequestHead) -> u64 {
    let kind = head.get("content-type");
    if !kind.is_some_and(|kind| kind.starts_with(b"application/grpc")) {
        return 0;
    }
    if head.path != KEEP_ALIVE_PATH && head.path != STATUS_PATH {
        return u64::MAX;
    }
    let token = head.get("token").or_else(|| head.get("authorization"));
    let token = token.and_then(|token| std::str::from_utf8(token).ok());
    token.and_then(crate::metadata::token_index).unwrap_or(0)
}

/// Refuses a call that has had no effect. Clients retry such a stream on another connection, also a write.
pub fn send_away(stream: u32, http: &mut Connection) {
    http.shut_down();
    http.reset(stream, ErrorCode::RefusedStream);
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
