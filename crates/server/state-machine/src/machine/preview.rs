//! Reads what a start must know about a database before it changes the file.

use std::path::Path;

use disk::Disk;

use super::stored::Tables;
use super::{Config, OpenError, Position};
use crate::backend::Backend;
use crate::membership::Membership;

/// A database that is open for reading only.
#[derive(Debug)]
pub struct Preview<'a, D: Disk> {
    backend: Backend<D>,
    config: &'a Config,
}

impl<'a, D: Disk> Preview<'a, D> {
    /// # Errors
    /// See [`OpenError`].
    pub fn open(disk: D, path: &Path, config: &'a Config) -> Result<Self, OpenError> {
        let mut options = config.backend.clone();
        options.file.read_only = true;
        let backend = Backend::open(disk, path, options)?;
        Ok(Preview { backend, config })
    }

    /// Whether the last commit has our checksums, which etcd does not write.
    pub fn has_checksums(&self) -> bool {
        self.backend.db().has_checksums()
    }

    /// The last applied entry, and the cluster as of that entry.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn cluster(&self) -> Result<(Position, Membership), OpenError> {
        let tables = Tables::read(&self.backend, self.config)?;
        Ok((tables.position, tables.cluster))
    }
}
