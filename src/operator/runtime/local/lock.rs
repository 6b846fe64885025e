//! Ensures that one operator manages a directory.
//!
//! Invariant: an open file holds the lock, so it is released when the process ends, however it ends.

use crate::system::clock;
use crate::system::files::{self, failed};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use std::fs::{File, OpenOptions};
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The lock can be held for a moment without an operator: by [`holder`], or by a child that a killed operator was just
/// starting.
const WAIT_FOR_RELEASE: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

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
    /// Locks `directory`, which is created if necessary, and writes this process's pid to the lock file.
    pub async fn take(directory: &Path) -> Result<Lock, Error> {
        files::make_directory(directory)?;
        let path = directory.join("lock");
        // The file has the pid of the current holder, so it is truncated only after it is locked.
        let mut unlocked = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(failed("open", &path))?;

        // Retry, because the lock can be held briefly without an operator: by a process that calls `holder` to test it,
        // or by a child that a killed operator was just starting.
        let start = clock::now();
        let mut file = loop {
            match Flock::lock(unlocked, FlockArg::LockExclusiveNonblock) {
                Ok(file) => break file,
                Err((file, Errno::EWOULDBLOCK)) => unlocked = file,
                Err((_, errno)) => return Err(failed("lock", &path)(errno.into()).into()),
            }
            if clock::since(start) >= WAIT_FOR_RELEASE {
                return Err(Error::Taken {
                    directory: directory.to_owned(),
                    pid: holder(directory).map_or("unknown".to_owned(), |pid| pid.to_string()),
                });
            }
            clock::sleep(RETRY_INTERVAL).await;
        };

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
    let file = File::open(&path).ok()?;
    // If the lock can be acquired, no operator holds it. It is released immediately.
    if Flock::lock(file, FlockArg::LockSharedNonblock).is_ok() {
        return None;
    }
    // Until an operator has the lock, the file contains the pid of the previous one.
    std::fs::read_to_string(&path).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn a_directory_has_one_operator() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(holder(dir.path()), None);
        let lock = Lock::take(dir.path()).await.unwrap();
        let refused = Lock::take(dir.path()).await.unwrap_err().to_string();
        assert!(refused.contains(&std::process::id().to_string()), "{refused}");
        assert_eq!(holder(dir.path()), i32::try_from(std::process::id()).ok());
        drop(lock);
        assert_eq!(holder(dir.path()), None);
        Lock::take(dir.path()).await.unwrap();
    }

    #[tokio::test]
    async fn a_query_for_the_holder_does_not_keep_an_operator_out() {
        let dir = tempfile::tempdir().unwrap();
        let file = File::create(dir.path().join("lock")).unwrap();
        let query = Flock::lock(file, FlockArg::LockSharedNonblock).unwrap();
        let mut taking = Box::pin(Lock::take(dir.path()));
        assert!((&mut taking).now_or_never().is_none());
        drop(query);
        let _lock = taking.await.unwrap();
        assert_eq!(holder(dir.path()), i32::try_from(std::process::id()).ok());
    }
}
