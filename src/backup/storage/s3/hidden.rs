//! Finds and reads the objects that a delete marker hides in a bucket with versioning.
//!
//! Invariant: a server or credentials that cannot list versions have no hidden objects. An outage is an error.

use aws_sdk_s3::operation::list_object_versions::ListObjectVersionsOutput;
use aws_sdk_s3::types::ObjectVersion;
use std::collections::BTreeSet;

use super::Bucket;
use crate::backup::catalog::Thinning;
use crate::backup::storage::store::{Error, ErrorCause, Reader};

const FORBIDDEN: &str = "was deleted, and its last version may not be read: allow GetObjectVersion";

/// The key and the version after which a listing continues.
type Position = (Option<String>, Option<String>);

impl Bucket {
    /// `None` if versions cannot be listed.
    async fn page_of_versions(
        &self,
        prefix: &str,
        (key, version): Position,
    ) -> Result<Option<ListObjectVersionsOutput>, Error> {
        let request = self.client.list_object_versions().bucket(&self.name).prefix(prefix);
        match Box::pin(request.set_key_marker(key).set_version_id_marker(version).send()).await {
            Ok(page) => Ok(Some(page)),
            Err(error) => match error.raw_response().map(|response| response.status().as_u16()) {
                // Some servers ignore the parameter, and return another document.
                Some(200 | 400 | 403..=405 | 501) => Ok(None),
                _ => Err(self.error("listing the versions of", prefix, error)),
            },
        }
    }

    /// Adds the hidden objects to the visible ones, whose revisions it skips.
    pub(in crate::backup) async fn list_hidden(&self, prefix: &str, keys: &mut Thinning) -> Result<(), Error> {
        let (mut position, mut deleted) = (Position::default(), BTreeSet::new());
        while let Some(page) = self.page_of_versions(prefix, position.clone()).await? {
            let markers = page.delete_markers.into_iter().flatten();
            deleted.extend(
                markers
                    .filter(|marker| marker.is_latest == Some(true))
                    .filter_map(|marker| marker.key),
            );
            let mut last = None;
            for key in page.versions.into_iter().flatten().filter_map(|version| version.key) {
                if let Some(key) = deleted.take(&key) {
                    keys.add_hidden(key);
                }
                last = Some(key);
            }
            // The versions of the last key may be on the next page.
            deleted = BTreeSet::from_iter(deleted.pop_last());
            let next = (page.next_key_marker, page.next_version_id_marker);
            if page.is_truncated != Some(true) || next.0.is_none() || next == position {
                break;
            }
            let skipped = last.and_then(|last| keys.skip(&last));
            position = if skipped > next.0 { (skipped, None) } else { next };
        }
        Ok(())
    }

    async fn last_version(&self, key: &str) -> Result<Option<ObjectVersion>, Error> {
        let page = self.page_of_versions(key, Position::default()).await?;
        let mut versions = page.and_then(|page| page.versions).into_iter().flatten();
        Ok(versions.find(|version| version.key() == Some(key)))
    }

    pub(super) async fn hidden_version(&self, key: &str) -> Result<Option<ObjectVersion>, Error> {
        if self.shows_hidden {
            self.last_version(key).await
        } else {
            Ok(None)
        }
    }

    pub(super) async fn get_hidden(&self, key: &str) -> Result<Option<Reader>, Error> {
        match self.hidden_version(key).await? {
            Some(version) => self.get_version(key, version.version_id).await,
            None => Ok(None),
        }
    }

    async fn get_version(&self, key: &str, version: Option<String>) -> Result<Option<Reader>, Error> {
        let request = self.client.get_object().bucket(&self.name).key(key);
        match request.set_version_id(version).send().await {
            Ok(object) => Ok(Some(Box::pin(object.body.into_async_read()))),
            Err(error)
                if error
                    .raw_response()
                    .is_some_and(|response| response.status().as_u16() == 404) =>
            {
                Ok(None)
            }
            Err(error) => Err(match self.error("reading a version of", key, error) {
                error if error.cause() == Some(ErrorCause::Forbidden) => Error::Inaccessible {
                    uri: self.uri(key),
                    why: FORBIDDEN,
                },
                error => error,
            }),
        }
    }

    /// Tests with an existing object whether a restore could read it after its deletion, and describes the result.
    pub(in crate::backup) async fn protection(&self, key: &str) -> Result<&'static str, Error> {
        let Some(version) = self.last_version(key).await? else {
            return Ok("a restore cannot find deleted backups, because that needs versioning and ListBucketVersions");
        };
        if version.version_id().is_none_or(|id| id == "null" || id.is_empty()) {
            return Ok("deleted backups are lost, because the bucket has no versioning");
        }
        match self.get_version(key, version.version_id).await {
            Ok(Some(_)) => Ok("deleted backups can be restored while the bucket keeps their versions"),
            Ok(None) | Err(Error::Inaccessible { .. }) => {
                Ok("a restore cannot read deleted backups, because that needs GetObjectVersion")
            }
            Err(error) => Err(error),
        }
    }
}
