//! Finds the cause of a failed S3 request, the field that most likely must be corrected, and the remedy.

use aws_credential_types::provider::error::CredentialsError;
use aws_sdk_s3::error::{ProvideErrorMetadata, SdkError};

use super::{Bucket, CA_FIELD, ENDPOINT_FIELD};
use crate::storage::error::{
    Error, ErrorCause, IncompleteListing, NETWORK_REMEDY, TRUST_REMEDY, cause_of, causes, root_cause,
};

pub(super) const LISTING: &str = "listing";
/// With such an endpoint, objects can be written and read, but a listing is taken for the request of an object.
pub(super) const PATH_REMEDY: &str = "remove the bucket or any other path from the endpoint. Earlier backups \
    are below that path, so put it in front of the prefix to keep them";

const REGION_FIELD: &str = "destination.s3.region";

type Diagnosis = (ErrorCause, &'static str, &'static str);

impl Bucket {
    /// Converts the error of a request for `key`. An error code that concerns only this object, which may be archived
    /// or under retention, has its own variant. Any other failure gets a cause, a field and a remedy.
    pub(super) fn error<E>(&self, doing: &'static str, key: &str, error: SdkError<E>) -> Error
    where
        E: ProvideErrorMetadata + std::error::Error + 'static,
    {
        let code = error.code().unwrap_or_default();
        if let Some(error) = Error::of_object(code, self.uri(key)) {
            return error;
        }

        let status = error.raw_response().map(|response| response.status().as_u16());
        let credentials = causes(&error).find_map(|cause| cause.downcast_ref::<CredentialsError>());
        let (cause, field, remedy) = match (credentials, cause_of(&error), status) {
            (Some(error), ..) => self.without_credentials(error),
            _ if causes(&error).any(|cause| cause.is::<IncompleteListing>()) => {
                (ErrorCause::Incomplete, ENDPOINT_FIELD, IncompleteListing::REMEDY)
            }
            (_, Some(ErrorCause::Untrusted), _) => (ErrorCause::Untrusted, CA_FIELD, TRUST_REMEDY),
            (_, Some(cause), _) => (cause, ENDPOINT_FIELD, NETWORK_REMEDY),
            (_, _, Some(status)) => self.refusal(doing, status, code),
            // No request could be made from the settings.
            (_, _, None) => (
                ErrorCause::Misconfigured,
                "destination.s3",
                "check the endpoint, the region, the bucket and the credentials for typing errors",
            ),
        };

        let mut reason = match (credentials, error.message(), status) {
            (Some(error), ..) => tls::describe(std::error::Error::source(error).unwrap_or(error)),
            (_, Some(message), _) if !code.is_empty() => format!("{code}: {message}"),
            (_, Some(message), _) => message.to_owned(),
            _ if !code.is_empty() => code.to_owned(),
            (_, _, Some(status @ 300..)) => format!("status {status}"),
            _ => root_cause(&error).to_string(),
        };

        let region = error
            .raw_response()
            .and_then(|response| response.headers().get("x-amz-bucket-region"));
        if let Some(region) = region.filter(|_| field == REGION_FIELD) {
            reason += &format!(" (the bucket is in region {region})");
        }

        Error::Remote {
            cause,
            field,
            doing,
            uri: self.uri(key),
            reason,
            remedy,
        }
    }

    fn without_credentials(&self, error: &CredentialsError) -> Diagnosis {
        let is_permanent = matches!(
            error,
            CredentialsError::InvalidConfiguration(_) | CredentialsError::CredentialsNotLoaded(_)
        );
        let cause = if is_permanent {
            ErrorCause::Unauthenticated
        } else {
            ErrorCause::Unavailable
        };
        match (self.credentials_origin, is_permanent) {
            (field @ super::CREDENTIALS_FIELD, true) => (
                cause,
                field,
                "check the role of the pod's service account, or name a Secret with keys here",
            ),
            (super::CREDENTIALS_FIELD, false) => {
                (cause, "destination.s3", "the pod's identity is temporarily unavailable")
            }
            (origin, _) => (cause, origin, "it provides no credentials: check it, or log in again"),
        }
    }

    fn refusal(&self, doing: &str, status: u16, code: &str) -> Diagnosis {
        let setting = |field, remedy| (ErrorCause::Misconfigured, field, remedy);
        match (code, status) {
            ("InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken" | "ExpiredToken" | "NotSignedUp", _)
            | (_, 401) => (
                ErrorCause::Unauthenticated,
                self.credentials_origin,
                "check the access key, the secret key and the region",
            ),
            ("AccessDenied", _) => (
                ErrorCause::Forbidden,
                self.credentials_origin,
                match doing {
                    LISTING => "the key is valid but lacks a permission: it needs ListBucket, at least for the prefix",
                    _ => {
                        "the key is valid but lacks permissions: it needs GetObject, PutObject, DeleteObject, \
                         AbortMultipartUpload and ListBucket (and GenerateDataKey and Decrypt of the key with \
                         aws:kms)"
                    }
                },
            ),
            ("RequestTimeTooSkewed", _) => (
                ErrorCause::Unavailable,
                "destination.s3",
                "synchronize the clocks of this machine and the store",
            ),
            (
                "KMS.NotFoundException"
                | "KMS.DisabledException"
                | "KMS.InvalidStateException"
                | "KMS.KMSInvalidStateException",
                _,
            ) => setting(
                "destination.s3.kmsKeyID",
                "use the id or ARN of an enabled key in the bucket's region",
            ),
            // In path style, the endpoint's path becomes part of the bucket's name.
            ("NoSuchBucket" | "InvalidBucketName", _) if self.endpoint_has_path => setting(
                ENDPOINT_FIELD,
                "remove the bucket or any other path from the endpoint, and check that the bucket exists",
            ),
            ("NoSuchBucket", _) => setting(
                "destination.s3.bucket",
                "create the bucket, because Quorate does not create it",
            ),
            ("PermanentRedirect" | "TemporaryRedirect" | "IllegalLocationConstraintException", _)
            | ("AuthorizationHeaderMalformed" | "InvalidRegionName", _)
            | ("", 301 | 307) => setting(
                REGION_FIELD,
                "set the region to the bucket's region; for a URL, set AWS_REGION",
            ),
            ("QuotaExceeded" | "InsufficientStorage" | "XMinioStorageFull" | "XMinioAdminBucketQuotaExceeded", _) => {
                setting(
                    "destination.s3.bucket",
                    "the bucket is full: raise its quota or shorten the retention",
                )
            }
            // With a path in the endpoint, the server takes a listing for a request to read an object.
            (_, 200 | 400 | 404 | 501) if doing == LISTING && self.endpoint_has_path => {
                setting(ENDPOINT_FIELD, PATH_REMEDY)
            }
            ("NoSuchKey", _) if doing == LISTING => setting(
                "destination.s3.forcePathStyle",
                "the server takes a listing for the request of an object: remove the bucket from the endpoint, and set \
                 forcePathStyle unless the server supports buckets in host names",
            ),
            _ => (ErrorCause::Unavailable, "destination.s3", "check the store"),
        }
    }
}
