//! etcd's errors, with the exact messages and gRPC codes that clients see.
//!
//! Invariants:
//! - Clients map errors by message (`etcd api/v3/v3rpc/rpctypes/error.go`), so [`Error::message`] is part of the API.
//! - Errors without a gRPC mapping reach the client as [`Code::Unknown`] with their plain message. So do the two errors
//!   that etcd maps to its client-side type (`etcd server/etcdserver/api/v3rpc/util.go`).
//! - An error caused by a log entry is the same on every member, because it depends only on the state. The exceptions
//!   are storage failures ([`Error::is_fatal`]), after which the member must stop.

use std::borrow::Cow;
use std::fmt;

/// A gRPC status code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(i32)]
pub enum Code {
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Code {
    /// The code's number on the wire.
    pub fn number(self) -> i32 {
        self as i32
    }
}

macro_rules! errors {
    ($($(#[$doc:meta])* $name:ident = $code:ident, $text:literal;)*) => {
        /// An error as etcd reports it.
        #[derive(Debug, Clone, PartialEq, Eq, Hash)]
        pub enum Error {
            $($(#[$doc])* $name,)*
            /// Any error that etcd does not map: a plain message with [`Code::Unknown`].
            Other(String),
            /// The file system of the database is full. Nothing was written, and the same call succeeds once there is
            /// space.
            DiskFull(String),
            /// The member's disk or database failed. The member must stop, because its state may differ from that of
            /// the others.
            Storage(String),
            /// Like [`Error::Storage`], where the cause is that the content of the database is damaged or incomplete.
            StorageCorrupt(String),
            /// Like [`Error::Storage`], where the cause is a full file system. Unlike after [`Error::DiskFull`], a
            /// retry is not safe.
            StorageFull(String),
        }

        impl Error {
            /// Every error with a fixed message, in the order of declaration.
            pub const FIXED: &[Error] = &[$(Error::$name,)*];

            /// The message that clients see.
            pub fn message(&self) -> Cow<'_, str> {
                match self {
                    $(Error::$name => Cow::Borrowed($text),)*
                    Error::Other(text) => Cow::Borrowed(text),
                    Error::DiskFull(text)
                    | Error::Storage(text)
                    | Error::StorageCorrupt(text)
                    | Error::StorageFull(text) => {
                        Cow::Owned(format!("etcdserver: storage failed: {text}"))
                    }
                }
            }

            pub fn code(&self) -> Code {
                match self {
                    $(Error::$name => Code::$code,)*
                    Error::Other(_) | Error::DiskFull(_) | Error::Storage(_) | Error::StorageFull(_) => Code::Unknown,
                    // Clients retry on another member.
                    Error::StorageCorrupt(_) => Code::Unavailable,
                }
            }
        }
    };
}

errors! {
    EmptyKey = InvalidArgument, "etcdserver: key is not provided";
    /// `ignore_value` or `ignore_lease` on a missing key, or a transaction operation without a request.
    KeyNotFound = InvalidArgument, "etcdserver: key not found";
    /// `ignore_value` together with a value.
    ValueProvided = InvalidArgument, "etcdserver: value is provided";
    /// `ignore_lease` together with a lease.
    LeaseProvided = InvalidArgument, "etcdserver: lease is provided";
    /// The transaction exceeds `--max-txn-ops`.
    TooManyOps = InvalidArgument, "etcdserver: too many operations in txn request";
    /// The transaction might write a key twice.
    DuplicateKey = InvalidArgument, "etcdserver: duplicate key given in txn request";
    /// The `client-api-version` metadata is not valid text.
    InvalidClientApiVersion = InvalidArgument, "etcdserver: invalid client api version";
    InvalidSortOption = InvalidArgument, "etcdserver: invalid sort option";
    Compacted = OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    FutureRevision = OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    NoSpace = ResourceExhausted, "etcdserver: mvcc: database space exceeded";

    LeaseNotFound = NotFound, "etcdserver: requested lease not found";
    LeaseExists = FailedPrecondition, "etcdserver: lease already exists";
    /// The TTL exceeds 9,000,000,000 seconds.
    LeaseTtlTooLarge = OutOfRange, "etcdserver: too large lease TTL";
    /// This member does not manage leases because it is not the leader.
    NotPrimary = Unknown, "not a primary lessor";

    WatchCanceled = Canceled, "etcdserver: watch canceled";

    MemberExists = FailedPrecondition, "etcdserver: member ID already exist";
    PeerUrlExists = FailedPrecondition, "etcdserver: Peer URLs already exists";
    /// etcd sends this error without its gRPC code.
    MemberNotEnoughStarted = Unknown, "etcdserver: re-configuration failed due to not enough started members";
    MemberBadUrls = InvalidArgument, "etcdserver: given member URLs are invalid";
    /// The member does not exist or was removed.
    MemberNotFound = NotFound, "etcdserver: member not found";
    MemberNotLearner = FailedPrecondition, "etcdserver: can only promote a learner member";
    /// The learner's log is too far behind.
    LearnerNotReady = FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader";
    /// More learners than `--max-learners`.
    TooManyLearners = FailedPrecondition, "etcdserver: too many learner members in cluster";
    ClusterIdMismatch = FailedPrecondition, "etcdserver: cluster ID mismatch";

    /// The proposal exceeds `--max-request-bytes`.
    RequestTooLarge = InvalidArgument, "etcdserver: request is too large";
    /// Too many committed entries are waiting to be applied. etcd sends this error without its gRPC code.
    TooManyRequests = Unknown, "etcdserver: too many requests";

    RootUserNotExist = FailedPrecondition, "etcdserver: root user does not exist";
    RootRoleNotExist = FailedPrecondition, "etcdserver: root user does not have root role";
    UserAlreadyExists = FailedPrecondition, "etcdserver: user name already exists";
    UserEmpty = InvalidArgument, "etcdserver: user name is empty";
    /// The name does not fit into a database key. etcd accepts such a name and crashes.
    NameTooLong = InvalidArgument, "etcdserver: name of user or role is longer than 32768 bytes";
    UserNotFound = FailedPrecondition, "etcdserver: user name not found";
    RoleAlreadyExists = FailedPrecondition, "etcdserver: role name already exists";
    RoleNotFound = FailedPrecondition, "etcdserver: role name not found";
    RoleEmpty = InvalidArgument, "etcdserver: role name is empty";
    AuthFailed = InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    /// A password was given for a user without one.
    NoPasswordUser = Unknown, "auth: authentication failed, password was given for no password user";
    PermissionNotGiven = InvalidArgument, "etcdserver: permission not given";
    PermissionDenied = PermissionDenied, "etcdserver: permission denied";
    RoleNotGranted = FailedPrecondition, "etcdserver: role is not granted to the user";
    PermissionNotGranted = FailedPrecondition, "etcdserver: permission is not granted to the role";
    AuthNotEnabled = FailedPrecondition, "etcdserver: authentication is not enabled";
    InvalidAuthToken = Unauthenticated, "etcdserver: invalid auth token";
    /// The change would lock everybody out.
    InvalidAuthManagement = InvalidArgument, "etcdserver: invalid auth management";
    /// Permissions changed between the check and the execution.
    AuthOldRevision = InvalidArgument, "etcdserver: revision of auth store is old";

    NoLeader = Unavailable, "etcdserver: no leader";
    NotLeader = FailedPrecondition, "etcdserver: not leader";
    /// The leader changed while the request was in flight.
    LeaderChanged = Unavailable, "etcdserver: leader changed";
    /// The call is not available at the current cluster version.
    NotCapable = FailedPrecondition, "etcdserver: not capable";
    Stopped = Unavailable, "etcdserver: server stopped";
    Timeout = Unavailable, "etcdserver: request timed out";
    /// The request timed out and the leader changed shortly before.
    TimeoutDueToLeaderFail = Unavailable, "etcdserver: request timed out, possibly due to previous leader failure";
    /// The request timed out and connections to other members were down.
    TimeoutDueToConnectionLost = Unavailable, "etcdserver: request timed out, possibly due to connection lost";
    /// The entry was committed, but this member did not apply it in time.
    TimeoutWaitAppliedIndex = Unavailable,
        "etcdserver: request timed out, waiting for the applied index took too long";
    TimeoutLeaderTransfer = Unknown, "etcdserver: request timed out, leader transfer took too long";
    /// Too few members are connected to change the membership.
    Unhealthy = Unavailable, "etcdserver: unhealthy cluster";
    /// A CORRUPT alarm is active.
    Corrupt = DataLoss, "etcdserver: corrupt cluster";
    NotSupportedForLearner = FailedPrecondition, "etcdserver: rpc not supported for learner";
    BadLeaderTransferee = FailedPrecondition, "etcdserver: bad leader transferee";

    WrongDowngradeVersionFormat = InvalidArgument, "etcdserver: wrong downgrade target version format";
    /// The target is not exactly one minor version lower.
    InvalidDowngradeTargetVersion = InvalidArgument, "etcdserver: invalid downgrade target version";
    ClusterVersionUnavailable = FailedPrecondition, "etcdserver: cluster version not found during downgrade";
    DowngradeInProcess = FailedPrecondition, "etcdserver: cluster has a downgrade job in progress";
    NoInflightDowngrade = FailedPrecondition, "etcdserver: no inflight downgrade job";

    Canceled = Canceled, "etcdserver: request canceled";
    DeadlineExceeded = DeadlineExceeded, "etcdserver: context deadline exceeded";

    /// This version does not know the request in the log entry.
    UnknownMethod = Unknown, "etcdserver: unknown method";
    RangeStreamSort = Unimplemented, "RangeStream does not support custom sort orders";
    RangeStreamFilter = Unimplemented, "RangeStream does not support revision filters";
}

impl Error {
    /// Whether the member must stop: its storage failed, so its state may differ from that of the others.
    pub fn is_fatal(&self) -> bool {
        matches!(
            self,
            Error::Storage(_) | Error::StorageCorrupt(_) | Error::StorageFull(_)
        )
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message())
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_unique_and_prefixed() {
        let mut texts: Vec<_> = Error::FIXED.iter().map(Error::message).collect();
        let all = texts.len();
        texts.sort();
        texts.dedup();
        assert_eq!(
            texts.len(),
            all,
            "two errors share a message: clients could not tell them apart"
        );
        for error in Error::FIXED {
            let ours = matches!(error.code(), Code::Unknown | Code::Unimplemented);
            assert!(ours || error.message().starts_with("etcdserver: "), "{error:?}");
        }
    }

    #[test]
    #[ignore = "needs Go, for the source of etcd's API"]
    fn messages_and_codes_match_etcd() {
        let module = test_support::go_module("go.etcd.io/etcd/api/v3@v3.7.3");
        let source = std::fs::read_to_string(module.join("v3rpc/rpctypes/error.go")).unwrap();
        let mut seen = 0;
        for line in source.lines() {
            let Some((_, rest)) = line.split_once("status.Error(codes.") else {
                continue;
            };
            let Some((code, rest)) = rest.split_once(", \"") else {
                continue;
            };
            let text = rest.trim_end_matches("\")");
            let ours = Error::FIXED.iter().find(|error| error.message() == text);
            let ours = ours.unwrap_or_else(|| panic!("missing error {text:?}"));
            // Clients see these two without their code: see the module's invariants.
            if !matches!(ours, Error::MemberNotEnoughStarted | Error::TooManyRequests) {
                assert_eq!(format!("{:?}", ours.code()), code, "{text}");
            }
            seen += 1;
        }
        assert!(seen > 60, "found only {seen} errors: has the file format changed?");
    }
}
