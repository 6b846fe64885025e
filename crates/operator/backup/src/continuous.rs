//! The archive of a continuous backup in a store. The crate `archive` has its format and its logic.
//!
//! ```text
//! recorder   watches a member and uploads segments     maintenance   verifies, merges and deletes them
//! report     what the recorder tells the operator      replay        restores a revision or a time
//! backlog    the segments that wait for the store
//! proof      compares a replay with a snapshot         clock         notices jumps of the time of day
//! ```
//! Invariants:
//! - No byte of a segment is interpreted before its checksum was compared.
//! - A store that cannot be read proves nothing: only a segment that was read and found wrong counts as damaged.

pub mod backlog;
mod clock;
mod difference;
mod maintenance;
mod proof;
pub mod recorder;
pub mod replay;
pub mod report;

use super::Error;
use crate::artifact::seal::{Opener, Sealer};
use crate::objects::fetch;
use crate::storage::location::StoreLocation;
use crate::storage::store;
use archive::replay::RevisionAt;
use archive::{Segment, TimelineId};
use planner::Timestamp;
use quorate_adapters::system::environment::{Environment, SystemEnvironment};
use std::io::Write;
use std::path::Path;
use tokio::io::AsyncReadExt;

fn now() -> u64 {
    SystemEnvironment.timestamp().0
}

/// Converts an error of the crate `archive` about the object at `uri`.
pub(super) fn failure(uri: String) -> impl FnOnce(archive::Error) -> Error {
    move |error| match error {
        archive::Error::Malformed(_) | archive::Error::Diverged(_) => Error::Damaged {
            uri,
            what: error.to_string(),
        },
        archive::Error::Database(_) | archive::Error::Io(_) => Error::Tool(format!("replaying {uri}: {error}")),
    }
}

/// Downloads, verifies and decrypts a segment.
async fn read_segment(location: &StoreLocation, key: &str, segment: &Segment) -> Result<Vec<u8>, Error> {
    let uri = location.store.uri(key);
    if let Some(id) = &segment.key_id {
        fetch::must_have_key(location, id, &uri)?;
    }

    let reader = location.store.get(key).await?;
    let reader = reader.ok_or_else(|| Error::Missing { uri: uri.clone() })?;
    let mut stored = Vec::new();
    let read = reader
        .take(segment.bytes.saturating_add(1))
        .read_to_end(&mut stored)
        .await;
    read.map_err(|source| location.store.read_error(key, source))?;

    let damaged = |what: String| Error::Damaged { uri: uri.clone(), what };
    if !segment.matches(&stored) {
        return Err(damaged("its checksum differs from its name".to_owned()));
    }

    let Some(key) = location
        .keys
        .iter()
        .find(|key| Some(key.id()) == segment.key_id.as_deref())
    else {
        // The segment is not encrypted: a missing key was rejected above.
        return Ok(stored);
    };
    let (mut opener, mut file) = (Opener::new(key.clone()), Vec::with_capacity(stored.len()));
    for piece in stored.chunks(1 << 16) {
        file.extend(opener.push(piece).map_err(|error| damaged(error.to_string()))?);
    }
    file.extend(opener.finish().map_err(|error| damaged(error.to_string()))?);
    Ok(file)
}

/// Encrypts a segment if the location has a key, and writes it to a new file in `spool`.
fn spool_segment(
    location: &StoreLocation,
    spool: &Path,
    segment: Segment,
    file: Vec<u8>,
) -> Result<(Segment, tempfile::TempPath), Error> {
    let write = || {
        let key = location.keys.first();
        let stored = match key {
            None => file,
            Some(key) => {
                let mut sealer = Sealer::new(Vec::new(), key)?;
                sealer.write_all(&file)?;
                sealer.finish()?
            }
        };
        let mut spooled = tempfile::NamedTempFile::new_in(spool)?;
        spooled.write_all(&stored)?;
        Ok((
            segment.stored_as(&stored, key.map(|key| key.id().to_owned())),
            spooled.into_temp_path(),
        ))
    };
    write().map_err(Error::unwritable(spool))
}

/// Uploads an object whose name determines its content, so one that exists is as good.
async fn upload(location: &StoreLocation, key: &str, file: &Path) -> Result<(), Error> {
    // A recorder has no deadline. Its uploads fail only if they stall.
    match location.store.put_file(key, file, std::time::Duration::MAX).await {
        Ok(()) | Err(store::Error::Exists { .. } | store::Error::Retained { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Stores an empty object, whose name is the fact.
pub(super) async fn upload_empty(location: &StoreLocation, key: &str, spool: &Path) -> Result<(), Error> {
    std::fs::create_dir_all(spool).map_err(Error::unwritable(spool))?;
    let empty = tempfile::NamedTempFile::new_in(spool).map_err(Error::unwritable(spool))?;
    upload(location, key, empty.path()).await
}

/// The revision of the last change up to a time in a segment.
pub(super) async fn revision_at(
    location: &StoreLocation,
    key: &str,
    timeline: TimelineId,
    segment: &Segment,
    time: Timestamp,
) -> Result<i64, Error> {
    let mut found = RevisionAt {
        time: time.0,
        revision: segment.after,
    };
    let file = read_segment(location, key, segment).await?;
    archive::segment::read(&file, timeline, segment, &mut found).map_err(failure(location.store.uri(key)))?;
    Ok(found.revision)
}
