//! Google Cloud Storage and Azure Blob Storage as stores, based on `object_store`.
//!
//! ```text
//! location   the client for a destination, with its credentials     http   TLS, trust and address checks, as for S3
//! metadata   the identity of a pod on Google's Kubernetes
//! ```
//! Invariants:
//! - Only one part of an upload is in memory at a time.
//! - A failed upload is aborted: it leaves no partial object.
//! - Credentials never appear in errors, logs or `Debug` output.

mod http;
pub mod location;
mod metadata;

use super::store::RemoteCause::{Outage, Setting};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutPayload};
use tokio::io::AsyncRead;
use tokio_util::io::StreamReader;

use super::store::{Error, PART, Reader, in_time, read_part};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    Google,
    Azure,
}

/// A bucket or container. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Container {
    store: Arc<dyn ObjectStore>,
    service: Service,
    /// The address of the container, with a slash at its end.
    uri: String,
}

impl Service {
    fn scheme(self) -> &'static str {
        match self {
            Service::Google => "gs",
            Service::Azure => "az",
        }
    }

    /// The field of a destination, without what is below it.
    fn field(self) -> &'static str {
        match self {
            Service::Google => "destination.gcs",
            Service::Azure => "destination.azure",
        }
    }
}

impl Container {
    /// The address of an object for messages.
    pub fn uri(&self, key: &str) -> String {
        format!("{}{key}", self.uri)
    }

    /// Uploads an object, in parts unless it is small. On failure nothing becomes visible.
    pub async fn put(&self, key: &str, mut from: impl AsyncRead + Unpin, limit: Duration) -> Result<(), Error> {
        let path = path(key)?;
        let failed = |error| self.error("writing", key, &error);
        let mut part = read_part(self.uri(key), &mut from).await?;
        if part.len() < PART {
            let put = self
                .store
                .put_opts(&path, PutPayload::from(part), PutMode::Create.into())
                .await;
            return put.map(drop).map_err(|error| match error {
                object_store::Error::AlreadyExists { .. } => Error::Exists { uri: self.uri(key) },
                other => failed(other),
            });
        }
        // The library has no conditional multipart upload.
        let mut upload = self.store.put_multipart(&path).await.map_err(failed)?;
        let sent = async {
            while !part.is_empty() {
                upload.put_part(PutPayload::from(part)).await.map_err(failed)?;
                part = read_part(self.uri(key), &mut from).await?;
            }
            upload.complete().await.map(drop).map_err(failed)
        };
        let sent = in_time(limit, self.uri(key), sent).await;
        if sent.is_err()
            && let Err(error) = upload.abort().await
        {
            let error = self.error("aborting the upload of", key, &error);
            tracing::warn!(%error, "parts of a failed upload stay in the store until it deletes them");
        }
        sent
    }

    /// Opens an object; `None` if it does not exist.
    pub async fn get(&self, key: &str) -> Result<Option<Reader>, Error> {
        match self.store.get(&path(key)?).await {
            Ok(object) => {
                let stream = object.into_stream().map_err(std::io::Error::other);
                Ok(Some(Box::pin(StreamReader::new(stream))))
            }
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.error("reading", key, &error)),
        }
    }

    /// Deletes an object; succeeds if it does not exist.
    pub async fn delete(&self, key: &str) -> Result<(), Error> {
        match self.store.delete(&path(key)?).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.error("deleting", key, &error)),
        }
    }

    /// All keys with a prefix, sorted.
    pub async fn list(&self, prefix: &str) -> Result<Vec<String>, Error> {
        // The store lists whole directories.
        let directory = prefix
            .rsplit_once('/')
            .map(|(directory, _)| path(directory))
            .transpose()?;
        let mut objects = self.store.list(directory.as_ref());
        let mut keys = Vec::new();
        while let Some(object) = objects.next().await {
            let object = object.map_err(|error| self.error("listing", prefix, &error))?;
            let key = object.location.to_string();
            if key.starts_with(prefix) {
                keys.push(key);
            }
        }
        keys.sort();
        Ok(keys)
    }

    /// Adds the field that most likely causes the error, and the remedy.
    fn error(&self, doing: &'static str, key: &str, error: &object_store::Error) -> Error {
        use object_store::Error::{NotFound, PermissionDenied, Unauthenticated};
        let reason = root_cause(error);
        // Errors of listings and deletions have the status only in their text.
        let in_text = |status: &u16| reason.contains(&format!("status code: {status}"));
        let status = match error {
            Unauthenticated { .. } => Some(401),
            PermissionDenied { .. } => Some(403),
            NotFound { .. } => Some(404),
            _ => [401, 403, 404].into_iter().find(in_text),
        };
        let credentials = match self.service {
            Service::Google => Setting("destination.gcs.credentialsSecretRef"),
            Service::Azure => Setting("destination.azure.credentialsSecretRef"),
        };
        let (cause, remedy) = match (status, self.service) {
            (Some(401), _) => (
                credentials,
                "check the credentials, or the identity of the pod's service account",
            ),
            (Some(403), Service::Google) => (
                credentials,
                "the identity is valid but lacks permissions: it needs the role Storage Object User on the bucket",
            ),
            (Some(403), Service::Azure) if reason.contains("AuthorizationPermissionMismatch") => (
                credentials,
                "the identity is valid but lacks permissions: it needs the role Storage Blob Data Contributor on the container",
            ),
            // Azure answers a wrong key or signature with 403 too.
            (Some(403), Service::Azure) => (
                credentials,
                "check the credentials, the expiry of a signature, and the firewall of the storage account",
            ),
            (Some(404), Service::Google) => (
                Setting("destination.gcs.bucket"),
                "create the bucket, because Quorate does not create it",
            ),
            (Some(404), Service::Azure) => (
                Setting("destination.azure.container"),
                "create the container, because Quorate does not create it",
            ),
            _ => (Outage(self.service.field()), "check that the service is reachable"),
        };
        Error::Remote {
            cause,
            doing,
            uri: self.uri(key),
            reason,
            remedy,
        }
    }
}

/// The innermost error on one line.
fn root_cause(error: &object_store::Error) -> String {
    let text = super::store::root_cause(error).to_string();
    let reason = summarize_response(&text).unwrap_or(text);
    reason.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Replaces the XML document at the end of an error by its code and the first line of its message.
fn summarize_response(text: &str) -> Option<String> {
    let element = |name: &str| Some(super::xml::element(text, name)?.lines().next()?.to_owned());
    let (status, _) = text.split_once('<')?;
    let status = status.trim_end_matches('\u{feff}');
    let message = element("Message").map_or(String::new(), |message| format!(" ({})", message.trim_end_matches('.')));
    Some(format!("{status}{}{message}", element("Code")?))
}

fn path(key: &str) -> Result<Path, Error> {
    Path::parse(key).map_err(|_| Error::Key { key: key.to_owned() })
}
