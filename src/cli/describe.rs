//! Descriptions that the command line and the status page share.

pub mod backups;
pub mod conditions;
pub mod outage;
pub mod tasks;
pub mod windows;

use crate::api::schedule::{parse_rfc3339, rfc3339};
use crate::planner::Timestamp;
use crate::system::environment::{Environment, SystemEnvironment};

/// The time since `then`, such as `5 min`.
pub fn age(then: Timestamp) -> String {
    match SystemEnvironment.timestamp().since(then).as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Removes the fraction from a time in RFC 3339.
pub fn to_the_second(time: &str) -> String {
    parse_rfc3339(time).map_or_else(|| time.to_owned(), rfc3339)
}

/// An error and its causes in one line. kube and tonic print responses as structures, so the chain ends with the
/// server's message. That of the API server names the user, the verb and the resource.
pub fn error(error: impl Into<anyhow::Error>) -> String {
    let mut parts: Vec<String> = Vec::new();
    for cause in error.into().chain() {
        let (text, is_complete) = match cause.downcast_ref() {
            Some(kube::Error::Api(status)) => (status.message.clone(), true),
            Some(kube::Error::Service(_)) => ("the Kubernetes API server cannot be reached".to_owned(), false),
            _ => (cause.to_string(), cause.is::<crate::etcd_client::Error>()),
        };
        // Many errors include the text of their source.
        if !parts.last().is_some_and(|previous| previous.contains(&text)) {
            parts.push(text);
        }
        if is_complete {
            break;
        }
    }
    parts.join(": ")
}

#[test]
fn grpc_status_is_reduced_to_its_message() {
    let status = tonic::Status::permission_denied("etcdserver: permission denied");
    let refused = crate::etcd_client::Error::Refused {
        endpoint: "https://db:2379".to_owned(),
        what: "range",
        source: Box::new(etcd_client::Error::GRpcStatus(status)),
    };
    assert_eq!(
        error(anyhow::Error::new(refused).context("reading the keys")),
        "reading the keys: https://db:2379: range failed: etcdserver: permission denied"
    );
}
