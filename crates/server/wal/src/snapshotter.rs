//! `.snap` files: raft's snapshot metadata and the membership, stored next to the database (etcd
//! etcdserver/api/snap/snapshotter.go).
//!
//! Invariants:
//! - A `.snap` file gets its final name only once it is durable.
//! - An unreadable file is renamed to `.broken` and never used.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use disk::{Disk, File, Open};
use mutant::Bug;
use prost::Message;
use proto::raftpb::Snapshot;
use proto::{snappb, walpb};

use crate::Error;
use crate::names::{pair_name, parse_pair};

/// The `.snap` files of a directory.
#[derive(Debug, Clone)]
pub struct Snapshotter<D: Disk> {
    disk: D,
    dir: PathBuf,
}

impl<D: Disk> Snapshotter<D> {
    /// `dir` is `<data-dir>/member/snap`. It must exist when a snapshot is saved.
    pub fn new(disk: D, dir: &Path) -> Snapshotter<D> {
        Snapshotter {
            disk,
            dir: dir.to_owned(),
        }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Saves a snapshot durably. An empty one (index 0) is ignored.
    pub fn save(&self, snapshot: &Snapshot) -> Result<(), Error> {
        let Some(metadata) = snapshot.metadata.as_ref().filter(|metadata| metadata.index > 0) else {
            return Ok(());
        };
        let path = self.dir.join(pair_name(metadata.term, metadata.index, ".snap"));
        let data = Bytes::from(snapshot.encode_to_vec());
        let envelope = snappb::Snapshot {
            crc: disk::crc::of(&data),
            data,
        };
        let temporary = self.dir.join(format!("tmp-{:016x}", metadata.index));
        let file = self
            .disk
            .open(&temporary, Open::WriteOrCreate)
            .map_err(Error::allocating("creating", &temporary))?;
        file.set_len(0).map_err(Error::io("emptying", &temporary))?;
        file.write_all_at(&envelope.encode_to_vec(), 0)
            .map_err(Error::allocating("writing", &temporary))?;
        file.sync_data().map_err(Error::io("syncing", &temporary))?;
        self.disk
            .rename(&temporary, &path)
            .map_err(Error::io("renaming", &temporary))?;
        if mutant::planted(Bug::SkipSnapshotDirectorySync) {
            return Ok(());
        }
        self.disk.sync_dir(&self.dir).map_err(Error::io("syncing", &self.dir))
    }

    /// Returns the newest readable snapshot that is listed in `records`, if any. Renames unreadable files to `.broken`.
    pub fn load_newest(&self, records: &[walpb::Snapshot]) -> Result<Option<Snapshot>, Error> {
        for name in self.names_newest_first()? {
            let path = self.dir.join(&name);
            match self.read(&path) {
                Ok(snapshot) => {
                    let metadata = snapshot.metadata.as_ref();
                    let (index, term) = metadata.map_or((0, 0), |metadata| (metadata.index, metadata.term));
                    if records
                        .iter()
                        .any(|record| record.index() == index && record.term() == term)
                    {
                        return Ok(Some(snapshot));
                    }
                }
                Err(Error::Corrupt { .. }) => {
                    let broken = self.dir.join(format!("{name}.broken"));
                    self.disk.rename(&path, &broken).map_err(Error::io("renaming", &path))?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    pub fn read(&self, path: &Path) -> Result<Snapshot, Error> {
        let corrupt = |reason: String| Error::Corrupt {
            path: path.to_owned(),
            offset: 0,
            reason,
        };
        let file = self.disk.open(path, Open::Read).map_err(Error::io("opening", path))?;
        let len = file.len().map_err(Error::io("reading the length of", path))?;
        let mut bytes =
            vec![0; usize::try_from(len).map_err(|_| corrupt(format!("{len} bytes are too large for memory")))?];
        file.read_exact_at(&mut bytes, 0).map_err(Error::io("reading", path))?;
        let envelope = snappb::Snapshot::decode(Bytes::from(bytes)).map_err(|error| corrupt(error.to_string()))?;
        if envelope.data.is_empty() || envelope.crc == 0 {
            return Err(corrupt("the snapshot is empty".into()));
        }
        if disk::crc::of(&envelope.data) != envelope.crc {
            return Err(corrupt(format!(
                "checksum {:08x} does not match the contents",
                envelope.crc
            )));
        }
        Snapshot::decode(envelope.data).map_err(|error| corrupt(error.to_string()))
    }

    /// Path of a database received with a snapshot, until it replaces the current one.
    pub fn database_path(&self, index: u64) -> PathBuf {
        self.dir.join(format!("{index:016x}.snap.db"))
    }

    /// Removes leftovers of earlier runs: temporary files, and received databases older than `index`. Only call this
    /// before the directory is in use, because files being written have temporary names too.
    pub fn remove_leftovers(&self, index: u64) -> Result<(), Error> {
        self.remove_where(|name, received| {
            name.starts_with("tmp") || name.starts_with("db.tmp") || received.is_some_and(|at| at < index)
        })
    }

    /// Removes received databases older than `index`, but no files that are being written.
    pub fn remove_databases_before(&self, index: u64) -> Result<(), Error> {
        self.remove_where(|_, received| received.is_some_and(|at| at < index))
    }

    fn remove_where(&self, matches: impl Fn(&str, Option<u64>) -> bool) -> Result<(), Error> {
        for name in self.disk.list(&self.dir).map_err(Error::io("listing", &self.dir))? {
            let received = name
                .strip_suffix(".snap.db")
                .and_then(|hex| u64::from_str_radix(hex, 16).ok());
            if matches(&name, received) {
                let path = self.dir.join(name);
                self.disk.remove(&path).map_err(Error::io("removing", &path))?;
            }
        }
        Ok(())
    }

    /// Removes the oldest `.snap` files until `keep` remain, once there are more than twice as many: etcd, which does
    /// so every 30 s, also keeps more of them for a while, and its tests count them.
    pub fn purge(&self, keep: usize) -> Result<(), Error> {
        let names = self.names_newest_first()?;
        if names.len() <= keep.saturating_mul(2) {
            return Ok(());
        }
        for name in names.into_iter().skip(keep) {
            let path = self.dir.join(name);
            self.disk.remove(&path).map_err(Error::io("removing", &path))?;
        }
        Ok(())
    }

    fn names_newest_first(&self) -> Result<Vec<String>, Error> {
        let names = self.disk.list(&self.dir).map_err(Error::io("listing", &self.dir))?;
        Ok(names
            .into_iter()
            .rev()
            .filter(|name| parse_pair(name, ".snap").is_some())
            .collect())
    }
}
