//! Applies log entries in layers: corrupt → capped → auth → quota → backend.
//!
//! Invariants:
//! - An entry has the same effect on every member: it depends only on the previous state. A waiting client or the size
//!   of this member's file can change the response, but not the state.
//! - Everything that can fail is checked before the first write.
//! - An unknown or malformed entry stops the member ([`ApplyError`]): skipping it would make members diverge silently.

mod auth;
mod backend;
mod capped;
mod conf_change;
mod corrupt;
mod keys;
mod nested;
pub mod request;
mod response;
mod steps;
mod v2;

pub use conf_change::ConfChangeOutcome;
pub use request::{DecodedRequest, Request};
pub use response::Response;
pub use steps::ApplyStep;
pub(crate) use steps::Applying;

use crate::error::Error;
use crate::membership::{ConfChangeError, UnknownMember};
use crate::version::{ParseVersionError, Version};

/// Why the member must stop: if it continued, its state would differ from that of the others.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum ApplyError {
    #[error("applying entry {index}: {error}")]
    Storage { index: u64, error: Error },
    /// This version cannot apply the entry.
    #[error("entry {index}: {reason}")]
    Entry { index: u64, reason: EntryError },
}

/// Why an entry cannot be applied.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum EntryError {
    #[error("the data is not an InternalRaftRequest ({0}); was the log written by something other than etcd?")]
    Undecodable(prost::DecodeError),
    #[error("the request has neither an id nor a header")]
    NoId,
    #[error("unknown request type; start the version that wrote the log")]
    UnknownRequest,
    #[error("unknown entry type {0}; only normal entries and simple configuration changes are expected")]
    UnknownType(i32),
    #[error("the last applied entry is {applied}: the entries in between are missing")]
    Gap { applied: u64 },
    /// A request to the v2 store that does not concern membership.
    #[error("a v2 request ({method} {path}): {}", crate::v2::REMEDY)]
    V2 { method: String, path: String },
    /// Logs written before etcd 3.5 contain passwords in clear text.
    #[error("a password in clear text, written by etcd before 3.5: let etcd 3.5 take a snapshot of this member first")]
    PlainPassword,
    #[error(transparent)]
    Change(#[from] ConfChangeError),
    #[error(transparent)]
    Attributes(#[from] UnknownMember),
    #[error("cluster version: {0}")]
    ClusterVersion(#[from] ParseVersionError),
    #[error("the cluster version is {cluster}, above this server's {server}: start a newer server")]
    ServerTooOld { cluster: Version, server: Version },
}

/// Work that the caller must do after an entry has been applied.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// A write did not fit between the end of the file and the quota, and no NOSPACE alarm is active. Propose one for
    /// this member, unless there is room in the file.
    BeyondQuota {
        cost_bytes: u64,
    },
    /// A compaction was scheduled; run compaction steps until this revision is done.
    CompactionScheduled {
        revision: i64,
        /// A client waits until the records are removed.
        is_physical: bool,
    },
    /// The cluster version changed. After a downgrade, take a snapshot soon, so that the older version need not replay
    /// newer entries.
    ClusterVersionChanged {
        from: Option<Version>,
        to: Version,
    },
    DowngradeChanged,
    AlarmsChanged,
    MembersChanged,
    /// Users, roles or the enabled flag changed.
    AuthChanged,
}

/// The outcome of a normal entry.
#[derive(Debug, Clone, PartialEq)]
pub struct ApplyOutcome {
    pub index: u64,
    pub term: u64,
    /// The id of the proposal, from the request or its header; 0 for the empty entry of a new leader.
    pub id: u64,
    /// The request type, e.g. `Put`; empty if there is no response.
    pub kind: &'static str,
    /// `None` for an empty entry and for one that was applied before a restart.
    pub result: Option<Result<Response, Error>>,
    pub actions: Vec<Action>,
}

/// Whether the data of a normal entry, written by etcd 3.5 or older, would stop a member that has not applied it yet: a
/// write of a v2 key, or a password in clear text.
pub fn stops_new_members(data: &bytes::Bytes) -> bool {
    match DecodedRequest::read(data) {
        Ok(decoded) => auth::check_passwords(&decoded.request).is_err(),
        Err(EntryError::V2 { .. }) => !crate::v2::is_skipped(data),
        Err(_) => false,
    }
}
