//! Errors of the raft crate.
//!
//! Invariants:
//! - Nothing in this crate panics on input from a peer or the disk; etcd raft panics in many of these places.
//! - After an error that is not [`Error::is_fatal`] the node remains usable: the message or proposal had no effect,
//!   except that a higher term may have been adopted from it.

use proto::raftpb::MessageType;

use crate::confchange::ConfChangeError;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The proposal was not appended: there is no leader, a leadership transfer is in progress, this leader is being
    /// removed, or the uncommitted tail is too large. Retry later or report the error to the client.
    #[error("raft proposal dropped")]
    ProposalDropped,
    /// A peer sent a message type that only the node itself may produce.
    #[error("raft: cannot step raft local message")]
    StepLocalMsg,
    /// A response from a node that is not part of the configuration.
    #[error("raft: cannot step as peer not found")]
    StepPeerNotFound,
    /// A message that no correct peer sends. It was ignored.
    #[error(
        "raft: invalid {kind} from {from:x}: {reason}; the message was ignored, \
         check the version and state of that peer"
    )]
    InvalidMessage {
        /// Message type, or `type N` for an unknown number.
        kind: String,
        from: u64,
        reason: String,
    },
    /// A field of [`crate::Config`] has an invalid value.
    #[error("raft config: {field} {reason}")]
    InvalidConfig { field: &'static str, reason: &'static str },
    /// A configuration change that does not fit the current configuration, which remains unchanged.
    #[error("raft: configuration change rejected: {0}")]
    ConfChange(#[from] ConfChangeError),
    /// The leader's commit index is beyond the end of this log, so entries that this member acknowledged are gone.
    /// Fatal: remove the member and add it again with an empty disk.
    #[error(
        "raft: commit index {commit} is beyond the last log index {last_index}: the log of this member was corrupted, \
         truncated or lost; replace the member"
    )]
    CommitBeyondLog {
        /// The leader's commit index.
        commit: u64,
        /// The last index of this member's log.
        last_index: u64,
    },
    /// The leader sent a different entry for an index that is committed here. Fatal: the histories have diverged.
    #[error(
        "raft: entry {index} from the leader conflicts with the committed log (committed up to {committed}); \
         this member and the leader have different histories, replace the member"
    )]
    ConflictWithCommitted {
        /// Index of the first conflicting entry.
        index: u64,
        /// The commit index of this member.
        committed: u64,
    },
    /// The stored hard state does not match the stored log. Fatal, detected at startup.
    #[error(
        "raft: stored commit index {commit} is outside of the stored log [{first}, {last}]; the write-ahead log of \
         this member is damaged; replace the member; keep its files until the others have a quorum"
    )]
    HardStateOutOfRange {
        /// The stored `HardState.commit`.
        commit: u64,
        /// The snapshot index: the lowest valid value.
        first: u64,
        /// The last stored index: the highest valid value.
        last: u64,
    },
    /// The application reported an impossible applied index. Fatal: a bug in the caller.
    #[error("raft: applied index {index} is outside of [{applied}, {committed}]")]
    AppliedOutOfRange {
        /// The reported index.
        index: u64,
        /// The previously applied index.
        applied: u64,
        /// The commit index.
        committed: u64,
    },
    /// The requested entries are not in the log. Fatal: log and storage disagree.
    #[error("raft: entries [{lo}, {hi}) are outside of the log [{first}, {last}]")]
    OutOfRange {
        /// First requested index.
        lo: u64,
        /// End of the requested range, exclusive.
        hi: u64,
        /// First index in the log.
        first: u64,
        /// Last index in the log.
        last: u64,
    },
    /// The stored configuration cannot be restored exactly. Fatal, detected at startup.
    #[error("raft: stored configuration {stored} was restored as {restored}")]
    ConfStateMismatch { stored: String, restored: String },
    #[error("raft storage: {0}")]
    Storage(#[from] StorageError),
    /// The API was called in a way that its contract forbids.
    #[error("raft: {0}")]
    Misuse(&'static str),
}

impl Error {
    /// Whether the node must stop: its log, its storage or its caller is broken, and further messages could do harm.
    pub fn is_fatal(&self) -> bool {
        match self {
            Error::ProposalDropped
            | Error::StepLocalMsg
            | Error::StepPeerNotFound
            | Error::InvalidMessage { .. }
            | Error::ConfChange(_) => false,
            Error::InvalidConfig { .. }
            | Error::CommitBeyondLog { .. }
            | Error::ConflictWithCommitted { .. }
            | Error::HardStateOutOfRange { .. }
            | Error::AppliedOutOfRange { .. }
            | Error::OutOfRange { .. }
            | Error::ConfStateMismatch { .. }
            | Error::Storage(_)
            | Error::Misuse(_) => true,
        }
    }

    pub(crate) fn invalid(kind: MessageType, from: u64, reason: impl Into<String>) -> Error {
        Error::InvalidMessage {
            kind: kind.as_str_name().to_owned(),
            from,
            reason: reason.into(),
        }
    }
}

/// Errors of a [`crate::Storage`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// The index is before the first one held; it is part of the snapshot.
    #[error("requested index is unavailable due to compaction")]
    Compacted,
    /// The index is after the last one held.
    #[error("requested entry at index is unavailable")]
    Unavailable,
    /// The offered snapshot is older than the current one.
    #[error("requested index is older than the existing snapshot")]
    SnapshotOutOfDate,
    /// The snapshot is still being created; retry later.
    #[error("snapshot is temporarily unavailable")]
    SnapshotTemporarilyUnavailable,
    /// Appending the entries would leave a gap after the last index.
    #[error("missing log entry [last: {last}, append at: {at}]")]
    Gap {
        last: u64,
        /// The index of the first entry to append.
        at: u64,
    },
    /// Any other error, for example a failed read.
    #[error("{0}")]
    Other(String),
}
