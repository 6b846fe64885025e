//! Finds and reads the objects that a delete marker hides in a bucket with versioning.
//!
//! Invariant: a server or credentials that cannot list versions have no hidden objects. An outage is an error, and
//! so is a listing that cannot be continued.

use aws_sdk_s3::error::ProvideErrorMetadata;
use aws_sdk_s3::operation::list_object_versions::ListObjectVersionsOutput;
use aws_sdk_s3::primitives::DateTime;
use aws_sdk_s3::types::ObjectVersion;
use std::collections::{BTreeMap, BTreeSet};

use super::{Bucket, download};
use crate::storage::error::{Error, ErrorCause};
use crate::storage::transfer::Reader;

const LISTING_VERSIONS: &str = "listing the versions of";
const FORBIDDEN: &str = "was deleted, and its last version may not be read: allow GetObjectVersion";

/// The last version of an object.
#[derive(Clone, Debug)]
pub(crate) struct Version {
    id: Option<String>,
    pub(super) modified: Option<DateTime>,
}

impl From<ObjectVersion> for Version {
    fn from(version: ObjectVersion) -> Version {
        Version {
            id: version.version_id,
            modified: version.last_modified,
        }
    }
}

/// The key and the version after which a listing continues.
#[derive(Clone, Debug, Default)]
pub(crate) struct Position {
    key: Option<String>,
    version: Option<String>,
    /// The last key with a delete marker. Its versions may be on the next page.
    deleted: Option<String>,
}

impl Position {
    /// The key need not exist.
    pub fn after(key: String) -> Position {
        Position {
            key: Some(key),
            ..Position::default()
        }
    }

    pub fn precedes(&self, key: &str) -> bool {
        self.key.as_deref() < Some(key)
    }
}

#[derive(Debug, Default)]
pub(crate) struct VersionPage {
    /// All keys, including those of which only a delete marker is left.
    pub keys: BTreeSet<String>,
    pub live: Vec<String>,
    pub hidden: BTreeMap<String, Version>,
    /// `None` on the last page.
    pub next: Option<Position>,
}

impl VersionPage {
    fn new(output: ListObjectVersionsOutput, position: &Position) -> VersionPage {
        let (mut page, mut deleted) = (VersionPage::default(), BTreeSet::from_iter(position.deleted.clone()));
        for marker in output.delete_markers.into_iter().flatten() {
            page.keys.extend(marker.key.clone());
            deleted.extend(marker.key.filter(|_| marker.is_latest == Some(true)));
        }
        for mut version in output.versions.into_iter().flatten() {
            let Some(key) = version.key.take() else { continue };
            page.keys.insert(key.clone());
            if deleted.remove(&key) {
                page.hidden.insert(key, version.into());
            } else if version.is_latest == Some(true) && !key.ends_with('/') {
                page.live.push(key);
            }
        }
        page.next = (output.is_truncated == Some(true)).then(|| Position {
            key: output.next_key_marker.filter(|key| !key.is_empty()),
            version: output.next_version_id_marker,
            deleted: deleted.pop_last(),
        });
        page
    }
}

/// Whether a response shows that versions can never be listed. The statuses 400 and 403 also report timeouts, expired
/// tokens and skewed clocks, so they need a known code.
fn is_unsupported(status: u16, code: &str) -> bool {
    match status {
        // Some servers ignore the parameter, and return another document.
        200 => code.is_empty(),
        400 => matches!(
            code,
            "NotImplemented" | "NotSupported" | "UnsupportedOperation" | "InvalidArgument" | "InvalidRequest"
        ),
        403 => matches!(code, "" | "AccessDenied" | "Forbidden"),
        404 | 405 | 501 => true,
        _ => false,
    }
}

impl Bucket {
    /// `None` if versions cannot be listed.
    async fn page_of_versions(
        &self,
        prefix: &str,
        position: &Position,
        entries_max: Option<i32>,
    ) -> Result<Option<ListObjectVersionsOutput>, Error> {
        let request = self.client.list_object_versions().bucket(&self.name).prefix(prefix);
        let request = request
            .set_key_marker(position.key.clone())
            .set_version_id_marker(position.version.clone());
        match Box::pin(request.set_max_keys(entries_max).send()).await {
            Ok(page) => Ok(Some(page)),
            Err(error) => {
                // Any other error, such as a response that was cut, says nothing about the server's abilities.
                let response = error.as_service_error().and(error.raw_response());
                let status = response.map(|response| response.status().as_u16());
                let code = error.code().unwrap_or_default();
                if position.key.is_none() && status.is_some_and(|status| is_unsupported(status, code)) {
                    return Ok(None);
                }
                Err(self.error(LISTING_VERSIONS, prefix, error))
            }
        }
    }

    /// One page of versions. The first one is empty if versions cannot be listed.
    pub(crate) async fn list_versions(
        &self,
        prefix: &str,
        position: &Position,
        entries_max: Option<i32>,
    ) -> Result<VersionPage, Error> {
        let output = self.page_of_versions(prefix, position, entries_max).await?;
        let page = output
            .map(|output| VersionPage::new(output, position))
            .unwrap_or_default();
        let is_stuck =
            |next: &Position| next.key.is_none() || (&next.key, &next.version) == (&position.key, &position.version);
        if page.next.as_ref().is_some_and(is_stuck) {
            return Err(self.truncated(LISTING_VERSIONS, prefix));
        }
        Ok(page)
    }

    async fn last_version(&self, key: &str) -> Result<Option<ObjectVersion>, Error> {
        let page = self.page_of_versions(key, &Position::default(), None).await?;
        let mut versions = page.and_then(|page| page.versions).into_iter().flatten();
        Ok(versions.find(|version| version.key() == Some(key)))
    }

    pub(super) async fn hidden_version(&self, key: &str) -> Result<Option<Version>, Error> {
        if let Some(known) = self.known_versions.get(key) {
            Ok(Some(known.clone()))
        } else if self.shows_hidden {
            Ok(self.last_version(key).await?.map(Version::from))
        } else {
            Ok(None)
        }
    }

    pub(super) async fn get_hidden(&self, key: &str) -> Result<Option<Reader>, Error> {
        match self.hidden_version(key).await? {
            Some(version) => self.get_version(key, version.id).await,
            None => Ok(None),
        }
    }

    async fn get_version(&self, key: &str, version: Option<String>) -> Result<Option<Reader>, Error> {
        let request = self.client.get_object().bucket(&self.name).key(key);
        let request = request.set_version_id(version);
        match request.clone().send().await {
            Ok(object) => Ok(Some(download::reader(request, object))),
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
    pub(crate) async fn protection(&self, key: &str) -> Result<&'static str, Error> {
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

#[test]
fn passing_errors_do_not_hide_versions() {
    for (status, code) in [(403, "AccessDenied"), (501, "NotImplemented"), (400, "InvalidArgument")] {
        assert!(is_unsupported(status, code), "{code}");
    }
    for (status, code) in [
        (400, "RequestTimeout"),
        (400, "ExpiredToken"),
        (400, ""),
        (403, "RequestTimeTooSkewed"),
        (200, "InternalError"),
        (503, "SlowDown"),
    ] {
        assert!(!is_unsupported(status, code), "{status} {code}");
    }
}
