//! Errors of calls, formatted like those of etcd's client.

use std::fmt;
use std::time::Instant;

use tonic::{Code, Status};

#[derive(Debug, Clone)]
pub(crate) enum CallError {
    /// An error returned by the server or the transport.
    Status {
        code: Code,
        message: String,
    },
    /// The command's timeout has expired.
    Deadline,
    Other(String),
}

/// The prefix of etcd's own errors, which are printed without their gRPC code.
const OWN: &str = "etcdserver: ";

/// Errors of etcd that its client does not know and therefore prints with their gRPC code.
const UNKNOWN_TO_THE_CLIENT: &[&str] = &[
    "etcdserver: invalid client api version",
    "etcdserver: watch canceled",
    "etcdserver: permission not given",
    "etcdserver: request timed out, waiting for the applied index took too long",
    "etcdserver: request canceled",
    "etcdserver: context deadline exceeded",
];

impl CallError {
    /// Converts the status of a failed call.
    pub(super) fn of(status: Status, deadline: Option<Instant>) -> CallError {
        let late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
        let from_transport = std::error::Error::source(&status).is_some();
        let (mut code, mut message) = (status.code(), status.message().to_owned());
        if late && (code == Code::DeadlineExceeded || code == Code::Cancelled || from_transport) {
            return CallError::Deadline;
        }
        if deadline.is_some() && from_transport && tls::describe(&status).contains("Timeout expired") {
            // The transport has the same timeout, and its timer may fire slightly earlier.
            return CallError::Deadline;
        }
        if from_transport {
            // A broken connection: gRPC always returns `Unavailable`, tonic several codes.
            code = Code::Unavailable;
            message = tls::describe(&status);
        }
        CallError::Status { code, message }
    }

    /// The error of a watch that was cancelled by the server.
    pub(crate) fn precondition(message: &str) -> CallError {
        CallError::Status {
            code: Code::FailedPrecondition,
            message: message.to_owned(),
        }
    }

    pub(crate) fn code(&self) -> Option<Code> {
        match self {
            CallError::Status { code, .. } => Some(*code),
            CallError::Deadline => Some(Code::DeadlineExceeded),
            CallError::Other(_) => None,
        }
    }

    /// Whether this is the given error of etcd.
    pub(crate) fn is(&self, text: &str) -> bool {
        matches!(self, CallError::Status { message, .. } if message == text)
    }

    /// The error as gRPC prints it.
    pub(super) fn rpc_text(&self) -> String {
        match self {
            CallError::Status { code, message } => format!("rpc error: code = {} desc = {message}", code_name(*code)),
            CallError::Deadline => "rpc error: code = DeadlineExceeded desc = context deadline exceeded".into(),
            CallError::Other(text) => text.clone(),
        }
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CallError::Status { message, .. }
                if message.starts_with(OWN) && !UNKNOWN_TO_THE_CLIENT.contains(&message.as_str()) =>
            {
                f.write_str(message)
            }
            CallError::Deadline => f.write_str("context deadline exceeded"),
            other => f.write_str(&other.rpc_text()),
        }
    }
}

fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_match_etcds_client() {
        for (code, message, text) in [
            (
                Code::NotFound,
                "etcdserver: requested lease not found",
                "etcdserver: requested lease not found",
            ),
            (
                Code::Unimplemented,
                "unknown method X",
                "rpc error: code = Unimplemented desc = unknown method X",
            ),
            (
                Code::Cancelled,
                "etcdserver: request canceled",
                "rpc error: code = Canceled desc = etcdserver: request canceled",
            ),
        ] {
            let failure = CallError::of(Status::new(code, message), None);
            assert_eq!(failure.to_string(), text);
        }
        let past = Some(Instant::now());
        let late = CallError::of(Status::deadline_exceeded("x"), past);
        assert_eq!(late.to_string(), "context deadline exceeded");
    }
}
