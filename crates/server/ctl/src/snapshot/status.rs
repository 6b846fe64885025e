//! Reads the status of a snapshot file (etcdutl/snapshot/v3_snapshot.go, Status).
//!
//! Invariant: the hash covers the names, keys and values of all buckets in order. It is only suitable for comparing
//! snapshots.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use bolt::Item;
use bytes::Bytes;
use foldhash::fast::RandomState;
use prost::Message;
use proto::mvccpb::KeyValue;
use serde::Serialize;
use state_machine::mvcc::Revision;
use state_machine::schema::{Bucket, STORAGE_VERSION};
use state_machine::version::Version;

use super::verify;
use crate::database::{self, Error};

/// The status of a snapshot file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// CRC-32C of the whole content.
    pub hash: u32,
    /// The revision of the latest record.
    pub revision: i64,
    /// The number of live keys.
    pub total_key: usize,
    /// The size of the database in bytes.
    pub total_size: u64,
    /// The storage version; empty before etcd 3.6.
    pub version: String,
}

/// Validates a snapshot or database file and returns its status, without writing to the file.
///
/// # Errors
/// [`Error::File`] if it is truncated or modified, [`Error::Corrupt`] if the database in it is corrupt.
pub fn status(path: &Path, timeout: Option<Duration>) -> Result<Status, Error> {
    verify(path)?;
    let db = database::open(path, &database::read_only(), timeout)?;
    let read = db.read()?;
    let mut tally = Tally::default();
    let mut decoded = Ok(());
    let problems = bolt::check_and_visit(&read, &mut |item| {
        if decoded.is_ok() {
            decoded = tally.add(item);
        }
        ControlFlow::Continue(())
    });
    let path = path.to_owned();
    if !problems.is_empty() {
        let problems = problems.iter().map(ToString::to_string).collect();
        return Err(Error::Corrupt { path, problems });
    }
    decoded.map_err(|error| Error::Contents { path, error })?;
    Ok(Status {
        total_key: tally.live_keys.len(),
        total_size: read.size(),
        ..tally.status
    })
}

#[derive(Default)]
struct Tally {
    status: Status,
    bucket: Bytes,
    live_keys: HashSet<Box<[u8]>, RandomState>,
}

impl Tally {
    /// Adds the next item of the database to the status. The name of a bucket precedes its pairs. Key records arrive in
    /// revision order, so the last one determines the revision, and whether its key still exists.
    fn add(&mut self, item: Item) -> Result<(), state_machine::Error> {
        let status = &mut self.status;
        let (key, value) = match item {
            Item::Bucket(name) => {
                status.hash = disk::crc::append(status.hash, &name);
                self.bucket = name;
                return Ok(());
            }
            Item::Pair(key, value) => (key, value),
        };
        status.hash = disk::crc::append(disk::crc::append(status.hash, &key), &value);

        if self.bucket[..] == *Bucket::Meta.name()
            && key[..] == *STORAGE_VERSION
            && let Ok(version) = String::from_utf8_lossy(&value).parse::<Version>()
        {
            status.version = version.to_string();
        }

        if self.bucket[..] != *Bucket::Key.name() {
            return Ok(());
        }
        let (revision, tombstone) = Revision::decode(&key)?;
        status.revision = revision.main;
        let record = KeyValue::decode(value).map_err(|error| {
            let Revision { main, sub } = revision;
            state_machine::Error::Storage(format!("the record of revision {main}/{sub}: {error}"))
        })?;

        if tombstone {
            self.live_keys.remove(&record.key[..]);
        } else {
            // The key is copied, so that it does not keep a page in memory.
            self.live_keys.insert(record.key[..].into());
        }
        Ok(())
    }
}
