//! An S3 bucket as a store, based on `aws-sdk-s3`.
//!
//! Invariants:
//! - Only one part of an upload is in memory at a time.
//! - A failed upload is aborted: it leaves neither a partial object nor billable parts.
//! - Requests are signed and use TLS; plain http only if the manifest allows it.
//! - Credentials never appear in errors, logs or `Debug` output.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aws_credential_types::Credentials;
use aws_credential_types::provider::SharedCredentialsProvider;
use aws_sdk_s3::Client;
use aws_sdk_s3::config::retry::RetryConfig;
use aws_sdk_s3::config::{
    BehaviorVersion, IdentityCache, Region, RequestChecksumCalculation, ResponseChecksumValidation,
    StalledStreamProtectionConfig,
};
use aws_sdk_s3::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_s3::primitives::ByteStream;
use aws_sdk_s3::types::{CompletedMultipartUpload, CompletedPart, ServerSideEncryption};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use md5::{Digest, Md5};
use tokio::io::AsyncRead;

use super::error::{Error, ErrorCause, IncompleteListing, STALL_TIMEOUT};
use super::transfer::{Found, PART, Reader, abort_upload, in_time, read_part};
use super::transport::Transport;
use super::transport::sdk::NoRetryAfterStall;
use quorate_adapters::system::address;
use quorate_adapters::system::proxy::Proxies;

mod download;
mod errors;
pub(crate) mod hidden;
pub mod identity;
pub(crate) mod location;
pub(crate) mod profile;
mod versions;

pub(crate) const CA_FIELD: &str = "destination.s3.caSecretRef";
pub(crate) const ENDPOINT_FIELD: &str = "destination.s3.endpoint";
pub const CREDENTIALS_FIELD: &str = "destination.s3.credentialsSecretRef";

/// A bucket with credentials, made from `spec.destination.s3` and its Secrets.
#[derive(Clone)]
pub struct Location {
    /// Base URL; `None` is AWS.
    pub endpoint: Option<String>,
    /// Must exist.
    pub bucket: String,
    pub region: String,
    /// `https://host/bucket/key` instead of `https://bucket.host/key`, as most servers other than AWS require.
    pub force_path_style: bool,
    pub allow_http: bool,
    /// Trusted CAs; `None` uses those of the system.
    pub ca_pem: Option<String>,
    /// [`static_credentials`] from a Secret, or the [`identity::CloudIdentity`] of the pod.
    pub credentials: SharedCredentialsProvider,
    /// The field or the variable that the credentials come from, for errors.
    pub credentials_origin: &'static str,
    /// Server-side encryption: `AES256` or `aws:kms`.
    pub sse: Option<String>,
    /// The key for `aws:kms`; `None` is the bucket's own, or that of AWS.
    pub kms_key_id: Option<String>,
    /// Refuse loopback and link-local addresses, and names that resolve to them.
    pub refuse_node_addresses: bool,
}

impl std::fmt::Debug for Location {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Location")
            .field("endpoint", &self.endpoint)
            .field("bucket", &self.bucket)
            .finish_non_exhaustive()
    }
}

pub fn static_credentials(
    access_key: &str,
    secret_key: &str,
    session_token: Option<String>,
) -> SharedCredentialsProvider {
    let keys = Credentials::new(access_key, secret_key, session_token, None, "EtcdBackup");
    SharedCredentialsProvider::new(keys)
}

/// The value of Content-MD5. Buckets with Object Lock refuse uploads without a checksum,
/// and every server knows this one.
fn md5(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(Md5::digest(bytes))
}

/// Rejects an endpoint that is not a URL, that is plain http without permission, or that is an address of the node.
pub(crate) fn check_endpoint(
    field: &'static str,
    endpoint: &str,
    allow_http: bool,
    refuse_node_addresses: bool,
) -> Result<(), Error> {
    let invalid = |reason| Err(Error::Invalid { field, reason });
    match endpoint.split_once("://") {
        Some(("https", host)) if !host.is_empty() => {}
        Some(("http", host)) if !host.is_empty() && allow_http => {}
        Some(("http", _)) => {
            let allow = field.replace("endpoint", "allowHTTP");
            return invalid(format!("{endpoint:?} is plain http: use https, or set {allow}: true"));
        }
        _ => return invalid(format!("{endpoint:?} is not a URL such as https://s3.example.com:9000")),
    }
    // The libraries panic on some malformed URLs.
    let is_port = |url: &http::Uri| url.port_u16().is_some() || url.authority().map(|all| all.as_str()) == url.host();
    let url = endpoint.parse::<http::Uri>().ok().filter(is_port);
    if url.is_none_or(|url| url.query().is_some() || url.host().is_none_or(str::is_empty) || endpoint.contains('#')) {
        return invalid(
            "it must be a URL without credentials, a query or spaces, such as https://s3.example.com:9000".into(),
        );
    }
    if refuse_node_addresses {
        address::check_host(address::host(endpoint)).or_else(|refused| invalid(refused.to_string()))?;
    }
    Ok(())
}

fn has_path(endpoint: &str) -> bool {
    endpoint.parse::<http::Uri>().is_ok_and(|url| url.path() != "/")
}

/// An S3 client for one bucket. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Bucket {
    client: Client,
    name: String,
    sse: Option<ServerSideEncryption>,
    kms_key_id: Option<String>,
    credentials_origin: &'static str,
    endpoint_has_path: bool,
    /// Deleted objects are read from their last versions.
    pub(crate) shows_hidden: bool,
    /// The deleted objects whose last versions a listing has named.
    pub(crate) known_versions: Arc<BTreeMap<String, hidden::Version>>,
}

impl Bucket {
    /// Creates a client without connecting. Fails for an invalid endpoint or CA.
    pub fn new(location: &Location) -> Result<Bucket, Error> {
        if let Some(endpoint) = &location.endpoint {
            let refuse = location.refuse_node_addresses;
            check_endpoint(ENDPOINT_FIELD, endpoint, location.allow_http, refuse)?;
        }
        let transport = Transport::new(
            CA_FIELD,
            location.ca_pem.as_deref(),
            location.refuse_node_addresses,
            Proxies::from_env(),
        )?;

        let mut config = aws_sdk_s3::Config::builder()
            .behavior_version(BehaviorVersion::latest())
            .http_client(transport.into_sdk_client())
            .region(Region::new(location.region.clone()))
            .credentials_provider(location.credentials.clone())
            .force_path_style(location.force_path_style)
            .retry_config(RetryConfig::standard().with_max_attempts(3))
            .retry_classifier(NoRetryAfterStall)
            // The transport detects stalls. The SDK's own limits would end slow transfers.
            .stalled_stream_protection(StalledStreamProtectionConfig::disabled())
            .identity_cache(IdentityCache::lazy().load_timeout(STALL_TIMEOUT).build())
            // Some servers other than AWS lack the checksums introduced in 2025; the manifest contains our own.
            .request_checksum_calculation(RequestChecksumCalculation::WhenRequired)
            .response_checksum_validation(ResponseChecksumValidation::WhenRequired);
        if let Some(endpoint) = &location.endpoint {
            config = config.endpoint_url(endpoint);
        }

        Ok(Bucket {
            client: Client::from_conf(config.build()),
            name: location.bucket.clone(),
            sse: location.sse.as_deref().map(ServerSideEncryption::from),
            kms_key_id: location.kms_key_id.clone(),
            credentials_origin: location.credentials_origin,
            endpoint_has_path: location.endpoint.as_deref().is_some_and(has_path),
            shows_hidden: false,
            known_versions: Arc::default(),
        })
    }

    /// The address of an object for messages.
    pub fn uri(&self, key: &str) -> String {
        format!("s3://{}/{key}", self.name)
    }

    /// Uploads an object, in parts unless it is small. On failure nothing becomes visible.
    pub async fn put(&self, key: &str, mut from: impl AsyncRead + Unpin, limit: Duration) -> Result<(), Error> {
        let first = read_part(self.uri(key), &mut from).await?;
        if first.len() < PART {
            let first = bytes::Bytes::from(first);
            let put = |condition| {
                self.client
                    .put_object()
                    .bucket(&self.name)
                    .key(key)
                    .set_server_side_encryption(self.sse.clone())
                    .set_ssekms_key_id(self.kms_key_id.clone())
                    .content_md5(md5(&first))
                    .body(ByteStream::from(first.clone()))
                    .set_if_none_match(condition)
                    .send()
            };
            return in_time(limit, self.uri(key), self.unless_exists(key, put)).await;
        }

        let create = self
            .client
            .create_multipart_upload()
            .bucket(&self.name)
            .key(key)
            .set_server_side_encryption(self.sse.clone())
            .set_ssekms_key_id(self.kms_key_id.clone());
        let upload = create.send().await.map_err(|error| self.error("writing", key, error))?;
        let id = upload.upload_id().unwrap_or_default().to_owned();
        let sent = in_time(limit, self.uri(key), self.put_parts(key, &id, first, &mut from)).await;

        // The parts of an upload that is not aborted stay in the bucket, and are billed.
        if sent.is_err() {
            let abort = self
                .client
                .abort_multipart_upload()
                .bucket(&self.name)
                .key(key)
                .upload_id(&id);
            let abort = async {
                let aborted = abort.send().await.map(drop);
                aborted.map_err(|error| self.error("aborting the upload of", key, error))
            };
            abort_upload(self.uri(key), abort).await;
        }
        sent
    }

    /// Sends `first` and then the rest of `from` as the parts of the multipart upload `id`. Completes the upload with a
    /// conditional write, so that a server which supports those does not replace an existing object.
    async fn put_parts(
        &self,
        key: &str,
        id: &str,
        first: Vec<u8>,
        from: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), Error> {
        let (mut parts, mut part) = (Vec::new(), first);
        while !part.is_empty() {
            let number = parts.len() as i32 + 1;
            let send = self
                .client
                .upload_part()
                .bucket(&self.name)
                .key(key)
                .upload_id(id)
                .part_number(number)
                .content_md5(md5(&part));
            let sent = send.body(ByteStream::from(part)).send().await;
            let sent = sent.map_err(|error| self.error("writing", key, error))?;
            parts.push(
                CompletedPart::builder()
                    .part_number(number)
                    .set_e_tag(sent.e_tag)
                    .build(),
            );
            part = read_part(self.uri(key), from).await?;
        }

        let parts = CompletedMultipartUpload::builder().set_parts(Some(parts)).build();
        let complete = |condition| {
            let request = self
                .client
                .complete_multipart_upload()
                .bucket(&self.name)
                .key(key)
                .upload_id(id);
            request
                .multipart_upload(parts.clone())
                .set_if_none_match(condition)
                .send()
        };
        self.unless_exists(key, complete).await
    }

    /// Sends a write with `If-None-Match: *`, and again without it if the server does not implement conditional writes.
    async fn unless_exists<T, E, F>(&self, key: &str, write: impl Fn(Option<String>) -> F) -> Result<(), Error>
    where
        F: Future<Output = Result<T, SdkError<E>>>,
        E: ProvideErrorMetadata + std::error::Error + 'static,
    {
        let describe = |error: SdkError<E>| {
            let status = match error.code() {
                Some("NotImplemented") => Some(501),
                _ => error.raw_response().map(|response| response.status().as_u16()),
            };
            (status, self.error("writing", key, error))
        };
        let mut written = write(Some("*".to_owned())).await.map(drop).map_err(describe);
        if matches!(written, Err((Some(501), _))) {
            written = write(None).await.map(drop).map_err(describe);
        }
        let Err((status, error)) = written else { return Ok(()) };

        // A lock may refuse the write before the condition is evaluated, and each server has its own code for that.
        let is_refusal = status.is_some_and(|status| (400..500).contains(&status) && !matches!(status, 408 | 429));
        let may_be_lock = is_refusal && error.cause().is_none_or(|cause| cause == ErrorCause::Unavailable);
        if status == Some(412) || (may_be_lock && self.confirms(key).await) {
            return Err(Error::Exists { uri: self.uri(key) });
        }
        Err(error)
    }

    /// Whether the server reports that an object exists and is not deleted.
    pub(super) async fn confirms(&self, key: &str) -> bool {
        Box::pin(self.client.head_object().bucket(&self.name).key(key).send())
            .await
            .is_ok()
    }

    /// Opens an object; `None` if it does not exist.
    pub async fn get(&self, key: &str) -> Result<Option<Reader>, Error> {
        if self.known_versions.contains_key(key) {
            return Box::pin(self.get_hidden(key)).await;
        }
        let request = self.client.get_object().bucket(&self.name).key(key);
        match request.clone().send().await {
            Ok(object) => Ok(Some(download::reader(request, object))),
            Err(error) if error.as_service_error().is_some_and(|error| error.is_no_such_key()) => {
                Box::pin(self.get_hidden(key)).await
            }
            Err(error) => Err(self.error("reading", key, error)),
        }
    }

    pub async fn modified(&self, key: &str) -> Result<Option<jiff::Timestamp>, Error> {
        let head = self.client.head_object().bucket(&self.name).key(key).send().await;
        let time = match head.map_err(|error| self.error("reading", key, error)) {
            Ok(head) => head.last_modified,
            Err(error) => self.hidden_version(key).await?.ok_or(error)?.modified,
        };
        Ok(time.and_then(|time| jiff::Timestamp::from_second(time.secs()).ok()))
    }

    pub async fn list(&self, prefix: &str, found: Found<'_>) -> Result<(), Error> {
        let mut token = None;
        // The SDK's paginator takes a page without a token for the last one, even if it is truncated.
        loop {
            let request = self.client.list_objects_v2().bucket(&self.name).prefix(prefix);
            let page = request.set_continuation_token(token.clone()).send().await;
            let page = page.map_err(|error| self.error(errors::LISTING, prefix, error))?;
            page.contents
                .into_iter()
                .flatten()
                .filter_map(|object| object.key)
                .for_each(&mut *found);
            let next = page.next_continuation_token.filter(|next| !next.is_empty());
            match (page.is_truncated, next) {
                (Some(false), _) | (None, None) => break,
                (_, Some(next)) if token.as_ref() != Some(&next) => token = Some(next),
                _ => return Err(self.truncated(errors::LISTING, prefix)),
            }
        }
        Ok(())
    }

    fn truncated(&self, doing: &'static str, prefix: &str) -> Error {
        Error::Remote {
            cause: ErrorCause::Incomplete,
            field: ENDPOINT_FIELD,
            doing,
            uri: self.uri(prefix),
            reason: IncompleteListing::NoToken.to_string(),
            remedy: IncompleteListing::REMEDY,
        }
    }

    /// The field and the remedy if a listing lacks an object that exists.
    pub(crate) fn listing_remedy(&self) -> Option<(&'static str, &'static str)> {
        self.endpoint_has_path.then_some((ENDPOINT_FIELD, errors::PATH_REMEDY))
    }
}
