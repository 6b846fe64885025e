//! The errors of a member on which callers branch.
//!
//! Many of them share a gRPC code, so they are recognized by their texts, which are part of etcd's interface
//! (api/v3rpc/rpctypes/error.go).

use super::Status;

/// Why a call has failed. One message can match several of these.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerError {
    AuthDisabled,
    AuthFailed,
    /// A password was given for a user that has none. Its message also matches [`ServerError::AuthFailed`].
    NoPasswordUser,
    /// The call carries no identity.
    NoUser,
    UserNotFound,
    PermissionDenied,
    InvalidToken,
    /// Users or roles have changed since the token was issued.
    OldAuthRevision,

    Compacted,
    FutureRevision,
    /// gRPC has rejected a request before the member saw it, or refuses to send the response.
    MessageTooLarge,
    /// This client's gRPC decoder has rejected the response.
    ResponseTooLarge,

    MemberNotFound,
    UnhealthyCluster,
    NotForLearner,

    TooManyRequests,
    NoLeader,
    LeaderChanged,
    TimedOut,
    Stopped,
}

impl ServerError {
    pub(super) fn matches(self, message: &str) -> bool {
        message.contains(match self {
            ServerError::AuthDisabled => "authentication is not enabled",
            ServerError::AuthFailed => "authentication failed",
            ServerError::NoPasswordUser => "no password user",
            ServerError::NoUser => "user name is empty",
            ServerError::UserNotFound => "user name not found",
            ServerError::PermissionDenied => "permission denied",
            ServerError::InvalidToken => "invalid auth token",
            ServerError::OldAuthRevision => "revision of auth store is old",
            ServerError::Compacted => "has been compacted",
            ServerError::FutureRevision => "future revision",
            ServerError::MessageTooLarge => "larger than max",
            ServerError::ResponseTooLarge => "message length too large",
            ServerError::MemberNotFound => "member not found",
            ServerError::UnhealthyCluster => "unhealthy cluster",
            ServerError::NotForLearner => "not supported for learner",
            ServerError::TooManyRequests => "too many requests",
            ServerError::NoLeader => "no leader",
            ServerError::LeaderChanged => "leader changed",
            ServerError::TimedOut => "timed out",
            ServerError::Stopped => "server stopped",
        })
    }
}

/// How Quorate's server reports in its status that it responds, but writes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WriteFault {
    #[error("the disk is full")]
    DiskFull,
    #[error("the disk is stalled")]
    DiskStalled,
    #[error("the quorum is stalled")]
    QuorumStalled,
}

impl Status {
    pub fn reports(&self, fault: WriteFault) -> bool {
        self.errors.iter().any(|error| error.starts_with(&fault.to_string()))
    }

    pub fn has_disk_fault(&self) -> bool {
        self.reports(WriteFault::DiskFull) || self.reports(WriteFault::DiskStalled)
    }

    pub fn has_alarm(&self) -> bool {
        self.errors.iter().any(|error| error.contains("alarm"))
    }
}
