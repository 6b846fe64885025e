//! Ensures that one operator manages a directory.
//!
//! Invariant: an open file holds the lock, so it is released when the process ends, however it ends.

use crate::system::files::{self, failed};
use nix::fcntl::{Flock, FlockArg};
use std::fs::{File, OpenOptions};
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("another operator (pid {pid}) manages {}; stop it first, or choose another --dir", directory.display())]
    Taken { directory: PathBuf, pid: String },
    #[error(transparent)]
    File(#[from] files::Error),
}

/// The exclusive lock of a directory.
#[derive(Debug)]
pub struct Lock {
    _file: Flock<File>,
}

impl Lock {
    /// Creates the directory if it does not exist.
    pub fn take(directory: &Path) -> Result<Lock, Error> {
        files::make_directory(directory)?;
        let path = directory.join("lock");
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(failed("open", &path))?;
        let mut file = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| Error::Taken {
            directory: directory.to_owned(),
            pid: holder(directory).map_or("unknown".to_owned(), |pid| pid.to_string()),
        })?;
        let written = (|| {
            file.set_len(0)?;
            file.rewind()?;
            writeln!(file, "{}", std::process::id())
        })();
        written.map_err(failed("write", &path))?;
        Ok(Lock { _file: file })
    }
}

/// The pid of the operator that manages `directory`, if there is one.
pub fn holder(directory: &Path) -> Option<i32> {
    let path = directory.join("lock");
    let pid = std::fs::read_to_string(&path).ok()?.trim().parse().ok()?;
    let file = File::open(&path).ok()?;
    // If the lock can be acquired, no process holds it. It is released immediately.
    Flock::lock(file, FlockArg::LockSharedNonblock).is_err().then_some(pid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_one_operator() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(holder(dir.path()), None);
        let lock = Lock::take(dir.path()).unwrap();
        let refused = Lock::take(dir.path()).unwrap_err().to_string();
        assert!(refused.contains(&std::process::id().to_string()), "{refused}");
        assert_eq!(holder(dir.path()), i32::try_from(std::process::id()).ok());
        drop(lock);
        assert_eq!(holder(dir.path()), None);
        Lock::take(dir.path()).unwrap();
    }
}
