//! Deletes the versions of an object. In a bucket with versioning,
//! a plain delete only hides the object behind a marker.
//!
//! Invariants:
//! - Markers are deleted last, so that a deleted object never reappears.
//! - What Object Lock protects stays, and is reported with the end of its retention.

use aws_sdk_s3::error::ProvideErrorMetadata;
use aws_sdk_s3::types::ObjectLockLegalHoldStatus;
use jiff::Timestamp;

use super::Bucket;
use crate::storage::error::Error;

/// Why a version could not be deleted.
enum Obstacle {
    /// Object Lock protects it, until this time if it is known.
    Locked(Option<Timestamp>),
    /// The credentials may not delete versions. A lifecycle rule of the bucket can.
    Forbidden(Error),
    Failed(Error),
}

impl Bucket {
    /// Deletes an object; succeeds if it does not exist.
    pub async fn delete(&self, key: &str) -> Result<(), Error> {
        let deleted = self.client.delete_object().bucket(&self.name).key(key).send().await;
        let deleted = match deleted {
            // Google's S3 interface reports a missing object.
            Err(error) if error.code() == Some("NoSuchKey") => return Ok(()),
            deleted => deleted.map_err(|error| self.error("deleting", key, error))?,
        };
        if deleted.delete_marker() != Some(true) {
            return Ok(());
        }
        match self.delete_versions(key).await {
            Ok(()) => Ok(()),
            Err(Obstacle::Locked(until)) => Err(Error::Locked {
                uri: self.uri(key),
                until,
            }),
            Err(Obstacle::Forbidden(error)) => {
                tracing::warn!(%error, "the deleted object stays in the bucket as an old version: allow \
                    ListBucketVersions and DeleteObjectVersion, or let a lifecycle rule delete old versions");
                Ok(())
            }
            Err(Obstacle::Failed(error)) => Err(error),
        }
    }

    async fn delete_versions(&self, key: &str) -> Result<(), Obstacle> {
        let (versions, markers) = self.versions(key).await?;
        let mut locked: Option<Option<Timestamp>> = None;
        for version in &versions {
            match self.delete_version(key, version).await {
                Ok(()) => {}
                // An unknown end counts as the earliest.
                Err(Obstacle::Locked(until)) => locked = locked.max(Some(until)),
                Err(obstacle) => return Err(obstacle),
            }
        }
        if let Some(until) = locked {
            return Err(Obstacle::Locked(until));
        }
        for marker in &markers {
            self.delete_version(key, marker).await?;
        }
        Ok(())
    }

    /// Returns the ids of an object's versions, and of the markers that hide them.
    async fn versions(&self, key: &str) -> Result<(Vec<String>, Vec<String>), Obstacle> {
        let (mut versions, mut markers) = (Vec::new(), Vec::new());
        let (mut next_key, mut next_version) = (None, None);
        loop {
            let page = self
                .client
                .list_object_versions()
                .bucket(&self.name)
                .prefix(key)
                .set_key_marker(next_key)
                .set_version_id_marker(next_version);
            let page = page.send().await.map_err(|error| {
                let forbidden = error.code() == Some("AccessDenied");
                let error = self.error("listing the versions of", key, error);
                if forbidden {
                    Obstacle::Forbidden(error)
                } else {
                    Obstacle::Failed(error)
                }
            })?;

            // Other keys may begin with this one.
            let of_key = |found: Option<&str>, id: Option<&str>| {
                if found == Some(key) {
                    id.map(str::to_owned)
                } else {
                    None
                }
            };
            versions.extend(page.versions().iter().filter_map(|v| of_key(v.key(), v.version_id())));
            markers.extend(
                page.delete_markers()
                    .iter()
                    .filter_map(|m| of_key(m.key(), m.version_id())),
            );

            let is_last_page_of_key =
                page.is_truncated() != Some(true) || page.next_key_marker().is_none_or(|next| next != key);
            if is_last_page_of_key {
                return Ok((versions, markers));
            }
            next_key = page.next_key_marker().map(str::to_owned);
            next_version = page.next_version_id_marker().map(str::to_owned);
        }
    }

    async fn delete_version(&self, key: &str, version: &str) -> Result<(), Obstacle> {
        let delete = self
            .client
            .delete_object()
            .bucket(&self.name)
            .key(key)
            .version_id(version);
        let Err(error) = delete.send().await else { return Ok(()) };
        if matches!(error.code(), Some("NoSuchKey" | "NoSuchVersion")) {
            return Ok(());
        }
        if error.as_service_error().is_none() {
            return Err(Obstacle::Failed(self.error("deleting a version of", key, error)));
        }
        // Servers refuse locked versions with different codes, and S3 as if the rights were missing.
        let locked_until = self.locked_until(key, version).await;
        if locked_until.is_some() || reports_object_lock(error.code(), error.message()) {
            return Err(Obstacle::Locked(locked_until.flatten()));
        }
        let forbidden = error.code() == Some("AccessDenied");
        let error = self.error("deleting a version of", key, error);
        Err(if forbidden {
            Obstacle::Forbidden(error)
        } else {
            Obstacle::Failed(error)
        })
    }

    /// The end of a version's retention. `Some(None)`: a legal hold, which has no end.
    async fn locked_until(&self, key: &str, version: &str) -> Option<Option<Timestamp>> {
        let head = self
            .client
            .head_object()
            .bucket(&self.name)
            .key(key)
            .version_id(version);
        let object = head.send().await.ok()?;
        if object.object_lock_legal_hold_status() == Some(&ObjectLockLegalHoldStatus::On) {
            return Some(None);
        }
        let until = object.object_lock_retain_until_date()?;
        let until = Timestamp::from_second(until.secs()).ok()?;
        (until > Timestamp::now()).then_some(Some(until))
    }
}

/// Reading a version's retention needs a permission of its own, so the refusal may be the only evidence. S3 and MinIO
/// have no separate code for it.
fn reports_object_lock(code: Option<&str>, message: Option<&str>) -> bool {
    let message = message.unwrap_or_default().to_lowercase();
    match code {
        Some("ObjectLocked") => true,
        Some("AccessDenied" | "InvalidRequest") => {
            message.contains("object lock") || message.contains("worm protected")
        }
        _ => false,
    }
}

#[test]
fn other_errors_that_mention_a_lock_are_not_object_lock() {
    let is_locked = |code, message| reports_object_lock(Some(code), Some(message));
    assert!(is_locked(
        "AccessDenied",
        "Access Denied because object protected by object lock."
    ));
    assert!(is_locked(
        "InvalidRequest",
        "Object is WORM protected and cannot be overwritten"
    ));
    assert!(!is_locked("AccessDenied", "The request was blocked by a policy"));
    assert!(!is_locked(
        "SlowDown",
        "A timeout occurred while trying to lock a resource"
    ));
}
