//! Proves that a restore can find and read what is written to a store. A backup can be verified without that.
//!
//! Invariants:
//! - A probe uses the requests of a restore, in the directory of the cluster's backups.
//! - It writes one small object with a fixed name, so credentials that may not delete leave no more than that.

use crate::Error;
use crate::catalog::PROBE_SUFFIX;
use crate::objects::fetch;
use crate::objects::listing::{Incomplete, Listing};
use crate::storage::location::StoreLocation;
use crate::storage::store::{self, CLEANUP_TIMEOUT, ErrorCause, Store};
use api::status::ConditionReason;
use std::path::Path;
use std::time::Duration;

const CONTENT: &[u8] = b"Quorate tests its access to this store with this object. It can be deleted.\n";

/// The step of a restore that would fail.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProbeFailure {
    #[error("the store cannot be written: {0}")]
    Write(Error),
    #[error("a restore could not find the backups: {0}")]
    List(Error),
    #[error("a restore could not read the backups: {0}")]
    Read(Error),
    #[error("a restore could not read all backups: {0}")]
    Incomplete(Incomplete),
}

impl ProbeFailure {
    /// The reason of a condition. `None` after an outage, which proves nothing.
    pub fn reason(&self) -> Option<ConditionReason> {
        let (reason, error) = match self {
            ProbeFailure::Write(error) => (ConditionReason::WriteFailed, error),
            ProbeFailure::List(error) => (ConditionReason::ListingFailed, error),
            ProbeFailure::Read(error) => (ConditionReason::ReadFailed, error),
            ProbeFailure::Incomplete(incomplete) => {
                return incomplete.is_lasting.then_some(ConditionReason::ReadFailed);
            }
        };
        error.is_lasting().then_some(reason)
    }
}

/// Writes an object beside the backups of `cluster`, finds it and their manifests, reads it, opens the newest snapshot
/// and a segment, and deletes the object. On S3, it returns whether deleted backups could be restored.
pub(crate) async fn probe(
    location: &StoreLocation,
    cluster: &str,
    policy: &str,
    spool: &Path,
) -> Result<Option<&'static str>, ProbeFailure> {
    let (store, key) = (
        &location.store,
        format!("{}{cluster}/{policy}{PROBE_SUFFIX}", location.below()),
    );
    write(store, &key, spool).await.map_err(ProbeFailure::Write)?;
    let result = match (find_and_read(location, &key).await, store) {
        (Ok(()), Store::S3(bucket)) => Ok(Some(
            Box::pin(bucket.protection(&key))
                .await
                .unwrap_or("versions could not be tested"),
        )),
        (result, _) => result.map(|()| None),
    };
    // A restore deletes nothing, and retention reports its own failures.
    if let Ok(Err(error)) = tokio::time::timeout(CLEANUP_TIMEOUT, store.delete(&key)).await {
        tracing::info!(%error, "the test object stays in the store");
    }
    result
}

async fn write(store: &Store, key: &str, spool: &Path) -> Result<(), Error> {
    let file = std::fs::create_dir_all(spool).and_then(|()| tempfile::NamedTempFile::new_in(spool));
    let file = file.map_err(Error::unwritable(spool))?;
    std::fs::write(&file, CONTENT).map_err(Error::unwritable(spool))?;
    match store.put_file(key, file.path(), Duration::MAX).await {
        Ok(()) | Err(store::Error::Exists { .. } | store::Error::Retained { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Checks the access that a restore needs: lists and reads the test object at `key`, reads the manifests beside it, and
/// opens the newest snapshot and one segment.
async fn find_and_read(location: &StoreLocation, key: &str) -> Result<(), ProbeFailure> {
    let store = &location.store;
    find(store, crate::catalog::home(key), key).await?;

    let sha256 = {
        let mut hashing = crate::artifact::checksum::Hashing::new(());
        hashing.update(CONTENT);
        hashing.finish().sha256
    };
    // The test object may be left over from an earlier probe, and have moved to an archive storage class since. That
    // says nothing about the current backups.
    unless_archived(fetch::read(store, key, Some(&sha256), None).await)?;

    // A sample shows whether the credentials may read manifests. The surveys report single ones that are unreadable.
    let mut listing = Listing::beside(location, key);
    listing.is_sample = true;
    listing.refresh().await.map_err(ProbeFailure::Read)?;
    // Snapshots may have another KMS key or storage class than small objects. The daily check reads them completely.
    let manifests = listing.contents.manifests.iter();
    let listed = manifests.filter(|(snapshot, _)| listing.contents.keys.contains(*snapshot));
    if let Some((newest, _)) = listed.max_by_key(|(_, manifest)| manifest.taken_at) {
        let opened = store
            .get(newest)
            .await
            .map_err(|error| ProbeFailure::Read(error.into()))?;
        if opened.is_none() {
            return Err(ProbeFailure::Read(Error::Missing { uri: store.uri(newest) }));
        }
    }

    // A merge may have replaced the segment since the listing, so only a refusal counts.
    let is_segment = |key: &&String| archive::Segment::from_key(key).is_some();
    if let Some(segment) = listing.contents.keys.iter().rfind(is_segment) {
        unless_archived(store.get(segment).await.map(drop).map_err(Error::from))?;
    }

    match listing.incomplete {
        Some(incomplete) => Err(ProbeFailure::Incomplete(incomplete)),
        None => Ok(()),
    }
}

/// A left-over object may be old enough for an archive class, which says nothing about the current backups.
fn unless_archived(result: Result<(), Error>) -> Result<(), ProbeFailure> {
    match result {
        Err(Error::Store(store::Error::Inaccessible { .. })) => Ok(()),
        result => result.map_err(ProbeFailure::Read),
    }
}

/// Fails unless the listing of `prefix` has an object that is known to exist.
pub(crate) async fn find(store: &Store, prefix: &str, key: &str) -> Result<(), ProbeFailure> {
    let mut is_listed = false;
    let result = store.list_each(prefix, &mut |listed| is_listed |= listed == key).await;
    result.map_err(|error| ProbeFailure::List(error.into()))?;
    if is_listed {
        return Ok(());
    }
    let known = match store {
        Store::S3(bucket) => bucket.listing_remedy(),
        Store::Cloud(_) | Store::Directory(_) => None,
    };
    let (field, remedy) = known.unwrap_or((
        "destination",
        "check that the endpoint names only the server, and that no proxy caches or filters listings",
    ));
    let error = store::Error::Remote {
        cause: ErrorCause::Incomplete,
        field,
        doing: "listing",
        uri: store.uri(prefix),
        reason: format!("it lacks {key}, which was written"),
        remedy,
    };
    Err(ProbeFailure::List(error.into()))
}
