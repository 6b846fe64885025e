//! The errors of all stores, and their causes.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;

/// A transfer without progress fails after this time.
/// A job may meet two stalls in a row, and must fail within two minutes.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(55);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An empty key, or one that would escape the directory.
    #[error("key {key:?} is not a plain relative path; use one such as \"backups/main\"")]
    Key { key: String },
    #[error("{what} {path}: {source}")]
    File {
        what: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("{field}: {remedy}. Error {doing} {uri}: {reason}")]
    Remote {
        cause: ErrorCause,
        /// The setting that the user should check.
        field: &'static str,
        doing: &'static str,
        uri: String,
        reason: String,
        remedy: &'static str,
    },
    /// The object is intact as far as is known, but only its owner can make it readable.
    #[error("{uri} {why}")]
    Inaccessible { uri: String, why: &'static str },
    /// A lock keeps the object in place and visible.
    #[error("{uri} is protected by a retention policy or a hold")]
    Retained { uri: String },
    /// The object is hidden, but its data cannot be deleted yet.
    #[error("{uri} is protected by Object Lock{}", until_text(.until))]
    Locked {
        uri: String,
        /// `None`: unknown, or a legal hold.
        until: Option<Timestamp>,
    },
    #[error("{uri} exists, and a backup is never overwritten: choose another key, or delete that object")]
    Exists { uri: String },
    #[error("{uri} was not written in time")]
    Late { uri: String },
    /// It lacks what is needed, and may be completed later.
    #[error("{field}: {reason}")]
    Secret { field: &'static str, reason: String },
    #[error("{field}: {reason}")]
    Invalid { field: &'static str, reason: String },
}

/// Why an operation on a store has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCause {
    /// There are no credentials, or the store does not accept them.
    Unauthenticated,
    /// The credentials are valid, but lack a permission.
    Forbidden,
    /// The object may neither be read nor listed, so it is unknown whether it exists.
    Undisclosed,
    /// Another setting, or what it names, must be corrected.
    Misconfigured,
    /// The store has returned only a part of a listing.
    Incomplete,
    /// The store's certificate cannot be verified.
    Untrusted,
    /// The connection has failed.
    Unreachable,
    /// A transfer has made no progress for [`STALL_TIMEOUT`].
    Stalled,
    /// The store has reported an error from which it may recover.
    Unavailable,
}

pub(crate) const NETWORK_REMEDY: &str = "check the store, and the network and proxies on the way to it";

const ARCHIVED: &str =
    "is in an archive class: restore or rehydrate it, and exempt the backups from lifecycle transitions";

pub(crate) const TRUST_REMEDY: &str = "name a Secret whose ca.crt has the store's CA or its self-signed \
    certificate, and use a host name of that certificate";

#[derive(Debug, thiserror::Error)]
#[error("the transfer made no progress for {STALL_TIMEOUT:?}")]
pub(crate) struct Stalled;

impl From<Stalled> for io::Error {
    fn from(stalled: Stalled) -> io::Error {
        io::Error::new(io::ErrorKind::TimedOut, stalled)
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum IncompleteListing {
    #[error("the listing is truncated, and has no new continuation token")]
    NoToken,
    #[error("the response is not a listing")]
    NotAListing,
    #[error("the listing ends early")]
    Cut,
}

impl IncompleteListing {
    pub const REMEDY: &str = "use the endpoint of a server that implements listings with continuation tokens, \
        and check the proxies on the way to it";
}

fn until_text(until: &Option<Timestamp>) -> String {
    until.map_or(String::new(), |until| format!(" until {until}"))
}

impl Error {
    /// The error for a code of S3, R2, Google or Azure that concerns only one object.
    pub(crate) fn of_object(code: &str, uri: String) -> Option<Error> {
        match code {
            "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated" => {
                Some(Error::Inaccessible { uri, why: ARCHIVED })
            }
            "RetentionPolicyNotMet"
            | "ObjectUnderActiveHold"
            | "ObjectLockedByBucketPolicy"
            | "BlobImmutableDueToPolicy"
            | "BlobImmutableDueToLegalHold" => Some(Error::Retained { uri }),
            _ => None,
        }
    }

    /// Whether a retry may succeed without manual action.
    pub fn retryable(&self) -> bool {
        match self {
            Error::Key { .. } | Error::Invalid { .. } | Error::Exists { .. } | Error::Inaccessible { .. } => false,
            Error::File { .. }
            | Error::Locked { .. }
            | Error::Retained { .. }
            | Error::Late { .. }
            | Error::Secret { .. } => true,
            Error::Remote { cause, .. } => matches!(
                cause,
                ErrorCause::Untrusted | ErrorCause::Unreachable | ErrorCause::Stalled | ErrorCause::Unavailable
            ),
        }
    }

    /// Why an operation on the store has failed. `None` if the error is about a setting or the state of an object.
    pub fn cause(&self) -> Option<ErrorCause> {
        match self {
            Error::Remote { cause, .. } => Some(*cause),
            Error::File { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
                Some(ErrorCause::Forbidden)
            }
            Error::File { source, .. } => Some(cause_of(source).unwrap_or(ErrorCause::Unavailable)),
            _ => None,
        }
    }
}

/// A request that got no response.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct TransportFailure {
    pub cause: ErrorCause,
    pub text: String,
}

/// What the transport has contributed to an error of a library above it.
pub(crate) fn cause_of(error: &(dyn std::error::Error + 'static)) -> Option<ErrorCause> {
    causes(error).find_map(|error| {
        let is_untrusted = matches!(error.downcast_ref(), Some(rustls::Error::InvalidCertificate(_)));
        let known = error.downcast_ref::<TransportFailure>().map(|failure| failure.cause);
        known
            .or(error.is::<Stalled>().then_some(ErrorCause::Stalled))
            .or(is_untrusted.then_some(ErrorCause::Untrusted))
    })
}

/// An error and everything that it wraps.
pub(crate) fn causes<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'a (dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error), |error| {
        // The source of an io::Error skips the error inside.
        match error.downcast_ref().and_then(io::Error::get_ref) {
            Some(inner) => Some(inner as _),
            None => error.source(),
        }
    })
}

/// The innermost error: the others only name the layer that failed.
pub(crate) fn root_cause<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    causes(error).last().unwrap_or(error)
}
