//! Google Cloud Storage and Azure Blob Storage as stores, based on `object_store`.
//!
//! ```text
//! location   the client for a destination, with its credentials     http     the adapter for the transport
//! metadata   the identity of a pod on Google's Kubernetes        errors   causes and remedies
//! user       credentials on a user's machine                        exclusive   conditional uploads in parts
//! ```
//! Invariants:
//! - Only one part of an upload is in memory at a time.
//! - A failed upload is aborted: it leaves no partial object.
//! - Credentials never appear in errors, logs or `Debug` output.

mod errors;
mod exclusive;
mod http;
pub mod location;
mod metadata;
pub(crate) mod user;

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutMultipartOptions, PutPayload};
use tokio::io::AsyncRead;
use tokio_util::io::StreamReader;

use super::error::Error;
use super::transfer::{Found, PART, Reader, abort_upload, in_time, read_part};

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
    /// The field, variable or file that the credentials come from, for errors.
    credentials_origin: &'static str,
    /// Set for Azure.
    exclusive: Option<exclusive::Exclusive>,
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

    pub(crate) fn field(&self) -> &'static str {
        self.service.field()
    }

    /// Uploads an object, in parts unless it is small. On failure nothing becomes visible.
    pub async fn put(&self, key: &str, mut from: impl AsyncRead + Unpin, limit: Duration) -> Result<(), Error> {
        let path = path(key)?;
        let failed = |error| match error {
            object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. } => {
                Error::Exists { uri: self.uri(key) }
            }
            other => self.error("writing", key, &other),
        };
        let mut part = read_part(self.uri(key), &mut from).await?;
        if part.len() < PART {
            let put = async {
                let put = self.store.put_opts(&path, part.into(), PutMode::Create.into()).await;
                put.map(drop).map_err(failed)
            };
            return in_time(limit, self.uri(key), put).await;
        }

        let mut options = PutMultipartOptions::default();
        if let Some(exclusive) = &self.exclusive {
            options.extensions.insert(exclusive.clone());
        }
        let mut upload = self.store.put_multipart_opts(&path, options).await.map_err(failed)?;
        let sent = async {
            while !part.is_empty() {
                upload.put_part(PutPayload::from(part)).await.map_err(failed)?;
                part = read_part(self.uri(key), &mut from).await?;
            }
            upload.complete().await.map(drop).map_err(failed)
        };
        let sent = in_time(limit, self.uri(key), sent).await;

        if sent.is_err() {
            let failed = |error| self.error("aborting the upload of", key, &error);
            abort_upload(self.uri(key), async { upload.abort().await.map_err(failed) }).await;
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
            Err(error) if errors::is_missing_object(&error) => Ok(None),
            Err(error) => Err(self.error("reading", key, &error)),
        }
    }

    pub async fn modified(&self, key: &str) -> Result<Option<jiff::Timestamp>, Error> {
        let head = self.store.head(&path(key)?).await;
        let head = head.map_err(|error| self.error("reading", key, &error))?;
        // The library reports the epoch if the response has no time.
        let time = jiff::Timestamp::from_second(head.last_modified.timestamp()).ok();
        Ok(time.filter(|time| *time > jiff::Timestamp::UNIX_EPOCH))
    }

    /// Deletes an object; succeeds if it does not exist.
    pub async fn delete(&self, key: &str) -> Result<(), Error> {
        match self.store.delete(&path(key)?).await {
            Err(error) if !errors::is_missing_object(&error) => Err(self.error("deleting", key, &error)),
            _ => Ok(()),
        }
    }

    pub async fn list(&self, prefix: &str, found: Found<'_>) -> Result<(), Error> {
        // The store lists whole directories.
        let directory = prefix
            .rsplit_once('/')
            .map(|(directory, _)| path(directory))
            .transpose()?;
        let mut objects = self.store.list(directory.as_ref());

        while let Some(object) = objects.next().await {
            let object = object.map_err(|error| self.error("listing", prefix, &error))?;
            let key = object.location.to_string();
            if key.starts_with(prefix) {
                found(key);
            }
        }
        Ok(())
    }
}

fn path(key: &str) -> Result<Path, Error> {
    Path::parse(key).map_err(|_| Error::Key { key: key.to_owned() })
}
