//! The copies of a survivor's data that earlier releases made before a recovery, and never deleted.

use crate::system::files::{self, Error};
use std::io::ErrorKind;
use std::path::PathBuf;

/// The copies of one member. The name of each is the prefix and a time in milliseconds.
#[derive(Debug, Clone)]
pub struct Copies {
    pub directory: PathBuf,
    pub prefix: String,
}

impl Copies {
    pub(super) fn exist(&self) -> Result<bool, Error> {
        Ok(!self.list()?.is_empty())
    }

    pub fn remove(&self) -> Result<(), Error> {
        self.remove_partial()?;
        self.list()?.iter().try_for_each(|copy| files::remove(copy))
    }

    /// Deletes a copy that was never finished.
    pub fn remove_partial(&self) -> Result<(), Error> {
        files::remove(&self.directory.join(format!(".{}partial", self.prefix)))
    }

    fn list(&self) -> Result<Vec<PathBuf>, Error> {
        let entries: Vec<_> = match std::fs::read_dir(&self.directory).and_then(Iterator::collect) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries.map_err(files::failed("list", &self.directory))?,
        };
        let is_copy = |name: &str| {
            name.strip_prefix(&self.prefix)
                .is_some_and(|time| time.parse::<u64>().is_ok())
        };
        let copies = entries
            .iter()
            .filter(|entry| entry.file_name().to_str().is_some_and(is_copy));
        Ok(copies.map(std::fs::DirEntry::path).collect())
    }
}
