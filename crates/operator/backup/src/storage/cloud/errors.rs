//! Finds the cause of a failed request to Google or Azure, the field that most likely must be corrected,
//! and the remedy.

use super::{Container, Service};
use crate::storage::error::{self, Error, ErrorCause, IncompleteListing, NETWORK_REMEDY, TRUST_REMEDY, cause_of};
use crate::storage::xml;

/// A missing bucket has the same status as a missing object.
pub(super) fn is_missing_object(error: &object_store::Error) -> bool {
    let reason = root_cause(error);
    matches!(error, object_store::Error::NotFound { .. })
        && !reason.contains("NoSuchBucket")
        && !reason.contains("ContainerNotFound")
}

impl Container {
    /// Converts the error of a request for `key`. An error code that concerns only this object, which may be archived
    /// or under retention, has its own variant. Any other failure gets a cause, a field and a remedy.
    pub(super) fn error(&self, doing: &'static str, key: &str, error: &object_store::Error) -> Error {
        let reason = root_cause(error);
        // The service's error code, such as `BlobArchived`, is only available as a word in the text.
        let mut words = reason.split(|character: char| !character.is_ascii_alphabetic());
        if let Some(error) = words.find_map(|word| Error::of_object(word, self.uri(key))) {
            return error;
        }
        // Azure deletes in batches, and the library keeps only the status line of each result.
        if reason.contains("blob is immutable") {
            return Error::Retained { uri: self.uri(key) };
        }

        let ca_field = match self.service {
            Service::Google => "destination.gcs.caSecretRef",
            Service::Azure => "destination.azure.caSecretRef",
        };
        let (cause, field, remedy) = match cause_of(error) {
            Some(ErrorCause::Untrusted) => (ErrorCause::Untrusted, ca_field, TRUST_REMEDY),
            Some(cause) => (cause, self.field(), NETWORK_REMEDY),
            None if error::root_cause(error).is::<IncompleteListing>() => {
                (ErrorCause::Incomplete, self.field(), IncompleteListing::REMEDY)
            }
            None => self.refusal(error, &reason),
        };

        Error::Remote {
            cause,
            field,
            doing,
            uri: self.uri(key),
            reason,
            remedy,
        }
    }

    /// Derives the cause, the field and the remedy from the HTTP status. `reason` is the text of the error.
    fn refusal(&self, error: &object_store::Error, reason: &str) -> (ErrorCause, &'static str, &'static str) {
        use object_store::Error::{NotFound, PermissionDenied, Unauthenticated};
        // Errors of listings and deletions have the status only in their text.
        let in_text = |status: &u16| reason.contains(&format!("status code: {status}"));
        let status = match error {
            Unauthenticated { .. } => Some(401),
            PermissionDenied { .. } => Some(403),
            NotFound { .. } => Some(404),
            // Token endpoints refuse credentials with status 400.
            _ if reason.contains("invalid_grant") || reason.contains("invalid_client") => Some(401),
            _ => [401, 403, 404].into_iter().find(in_text),
        };

        let credentials = self.credentials_origin;
        match (status, self.service) {
            (Some(401), _) => (
                ErrorCause::Unauthenticated,
                credentials,
                "check the credentials, or the workload identity if there are none",
            ),
            (Some(403), Service::Google) => (
                ErrorCause::Forbidden,
                credentials,
                "the identity is valid but lacks permissions: it needs the role Storage Object User on the bucket",
            ),
            (Some(403), Service::Azure) if reason.contains("AuthorizationPermissionMismatch") => (
                ErrorCause::Forbidden,
                credentials,
                "the identity is valid but lacks permissions: \
                 it needs the role Storage Blob Data Contributor on the container",
            ),
            // Azure answers a wrong key or signature with 403 too.
            (Some(403), Service::Azure) => (
                ErrorCause::Unauthenticated,
                credentials,
                "check the credentials, the expiry of a signature, and the firewall of the storage account",
            ),
            (Some(404), Service::Google) => (
                ErrorCause::Misconfigured,
                "destination.gcs.bucket",
                "create the bucket, because Quorate does not create it",
            ),
            (Some(404), Service::Azure) => (
                ErrorCause::Misconfigured,
                "destination.azure.container",
                "create the container, because Quorate does not create it",
            ),
            _ => (
                ErrorCause::Unavailable,
                self.field(),
                "check that the service is reachable",
            ),
        }
    }
}

/// The innermost error on one line.
pub(super) fn root_cause(error: &object_store::Error) -> String {
    let text = error::root_cause(error).to_string();
    let reason = summarize_response(&text).unwrap_or(text);
    reason.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Replaces the XML document at the end of an error by its code and the first line of its message.
fn summarize_response(text: &str) -> Option<String> {
    let element = |name: &str| Some(xml::element(text, name)?.lines().next()?.to_owned());
    let (status, _) = text.split_once('<')?;
    let status = status.trim_end_matches('\u{feff}');
    let message = element("Message").map_or(String::new(), |message| format!(" ({})", message.trim_end_matches('.')));
    Some(format!("{status}{}{message}", element("Code")?))
}
