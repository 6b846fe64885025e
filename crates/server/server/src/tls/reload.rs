//! Rebuilds a TLS configuration when one of its files has changed.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Error;

/// A configuration and the state of the files that it was built from.
pub(super) struct Reloading<T> {
    cached: Mutex<Cached<T>>,
}

struct Cached<T> {
    stamps: Vec<Option<FileStamp>>,
    config: Option<Arc<T>>,
}

impl<T> Default for Reloading<T> {
    fn default() -> Self {
        Reloading {
            cached: Mutex::new(Cached {
                stamps: Vec::new(),
                config: None,
            }),
        }
    }
}

/// Detects a changed file without reading it: replacing a file changes the inode, writing to it changes the times.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl FileStamp {
    /// `None` if the file cannot be read.
    fn read(path: &str) -> Option<FileStamp> {
        let metadata = std::fs::metadata(path).ok()?;
        Some(FileStamp {
            inode: metadata.ino(),
            size: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        })
    }
}

impl<T> Reloading<T> {
    /// Returns the configuration for the current content of `files`; empty paths are ignored. If it cannot be rebuilt,
    /// the last one that could be stays in use.
    pub fn get(&self, files: &[&String], build: impl FnOnce() -> Result<T, Error>) -> Result<Arc<T>, Error> {
        let files: Vec<&&String> = files.iter().filter(|path| !path.is_empty()).collect();
        // Taken before the files are read, so that a change in the meantime is noticed by the next call.
        let stamps: Vec<_> = files.iter().map(|path| FileStamp::read(path)).collect();
        let mut cached = self.cached.lock();
        let current = cached.config.clone();
        if let Some(config) = &current
            && cached.stamps == stamps
        {
            return Ok(config.clone());
        }
        let config = match (build(), current) {
            (Ok(config), previous) => {
                if previous.is_some() {
                    tracing::info!(?files, "reloaded TLS files");
                }
                Arc::new(config)
            }
            (Err(error), Some(previous)) => {
                tracing::warn!(%error, "cannot use the changed TLS files, keeping the previous ones");
                previous
            }
            (Err(error), None) => return Err(error),
        };
        cached.config = Some(config.clone());
        cached.stamps = stamps;
        Ok(config)
    }
}
