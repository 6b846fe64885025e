//! Errors of requests, with etcd's texts and gRPC codes.

use replica::state_machine::Code;
use replica::state_machine::Error as Refusal;

/// Invariant: `Display` is the text on the wire, byte for byte etcd's (etcd api/v3rpc/rpctypes/error.go); clients match
/// on it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Rejected by the state machine, or by a check before the proposal.
    #[error(transparent)]
    Refused(#[from] replica::state_machine::Error),
    #[error("etcdserver: server stopped")]
    Stopped,
    #[error("etcdserver: request timed out")]
    Timeout,
    /// A timeout, and the leader changed shortly after the request was made.
    #[error("etcdserver: request timed out, possibly due to previous leader failure")]
    TimeoutLeaderFailure,
    /// A timeout while this member had no connection to the leader, or the leader none to a quorum.
    #[error("etcdserver: request timed out, possibly due to connection lost")]
    TimeoutConnectionLost,
    /// Go's client logs in before it resumes a watch, and closes the watch for good if that fails with one of etcd's
    /// own texts. After any other text with the code `Unavailable`, it tries again.
    #[error("etcdserver: request timed out, a login needs a quorum")]
    TimeoutLogin,
    /// The client's deadline has passed, or a write has timed out while it waited for a leader.
    #[error("context deadline exceeded")]
    DeadlineExceeded,
    /// A timeout that clients must not retry by themselves, so its code is not `Unavailable`.
    #[error("etcdserver: request timed out, waiting for a quorum: {0}")]
    NoQuorum(&'static str),
    #[error("etcdserver: request timed out, leader transfer took too long")]
    TimeoutLeaderTransfer,
    /// Too many committed entries are not applied yet, or the admission queue is full.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// The client has exceeded a limit. The texts are those for an overloaded member and for a full database.
    #[error(
        "{}",
        match .0 {
            Limit::Storage | Limit::History => Error::Refused(Refusal::NoSpace),
            _ => Error::TooManyRequests
        }
    )]
    Limited(Limit),
    /// The encoded request is larger than `--max-request-bytes`.
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    #[error("etcdserver: no leader")]
    NoLeader,
    #[error("etcdserver: not leader")]
    NotLeader,
    /// The target of a leader transfer is unknown, a learner, or this member.
    #[error("etcdserver: bad leader transferee")]
    BadLeaderTransferee,
    /// The learner has less than 90 % of the leader's log.
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    #[error("etcdserver: member not found")]
    MemberNotFound,
    #[error("etcdserver: can only promote a learner member")]
    MemberNotLearner,
    /// A raft message addressed to another member; answered with 412, because etcd's 403 would stop the sender.
    #[error("cannot process message to mismatch member")]
    MismatchedMember,
    /// A raft message from a removed member; answered with 403, upon which the sender shuts down.
    #[error("cannot process message from removed member")]
    RemovedMember,
    /// The request needs a database commit. Its code is not `Unavailable`, which clients would retry silently.
    #[error("the disk is full: {0}")]
    DiskFull(String),
    /// The request cannot be executed within the memory limit. The request has had no effect.
    #[error("the request needs more memory than this member has: use a limit or fewer keys, or raise the memory limit")]
    ExceedsMemory,
    /// A local failure that the client did not cause; the text names the operation.
    #[error("{0}")]
    Internal(String),
}

/// A limit of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    Storage,
    Writes,
    Reads,
    History,
    Entries,
    Events,
    Logins,
    Watchers,
}

impl Limit {
    pub fn name(self) -> &'static str {
        match self {
            Limit::Storage => "storage",
            Limit::Writes => "writesPerSecond",
            Limit::Reads => "readBytesPerSecond",
            Limit::History => "history",
            Limit::Entries => "entries",
            Limit::Events => "events",
            Limit::Logins => "logins",
            Limit::Watchers => "watchers",
        }
    }
}

impl Error {
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(
            self,
            Error::Timeout
                | Error::TimeoutLeaderFailure
                | Error::TimeoutConnectionLost
                | Error::TimeoutLogin
                | Error::DeadlineExceeded
                | Error::NoQuorum(_)
        )
    }

    /// The gRPC status code.
    pub fn code(&self) -> Code {
        match self {
            Error::Refused(error) => error.code(),
            Error::Stopped
            | Error::Timeout
            | Error::TimeoutLeaderFailure
            | Error::TimeoutConnectionLost
            | Error::TimeoutLogin
            | Error::NoLeader => Code::Unavailable,
            Error::DeadlineExceeded => Code::DeadlineExceeded,
            Error::RequestTooLarge => Code::InvalidArgument,
            Error::NotLeader | Error::BadLeaderTransferee | Error::LearnerNotReady | Error::MemberNotLearner => {
                Code::FailedPrecondition
            }
            Error::ExceedsMemory => Code::ResourceExhausted,
            Error::MemberNotFound => Code::NotFound,
            Error::Limited(Limit::Storage | Limit::History) => Refusal::NoSpace.code(),
            Error::Limited(_) => Error::TooManyRequests.code(),
            Error::TimeoutLeaderTransfer
            | Error::NoQuorum(_)
            | Error::TooManyRequests
            | Error::MismatchedMember
            | Error::RemovedMember
            | Error::DiskFull(_)
            | Error::Internal(_) => Code::Unknown,
        }
    }
}
