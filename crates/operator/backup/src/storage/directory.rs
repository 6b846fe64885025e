//! A directory as a store, for the local runtime and for mounted volumes.
//!
//! Invariants: a file is renamed to its final name only once it is complete and durable; it replaces no other file;
//! only its owner can read it; keys never escape the directory; a volume that hangs fails an operation as a stalled
//! connection does.

use std::io;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::fs;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};

use super::error::{Error, STALL_TIMEOUT, Stalled};
use super::progress::Watched;
use super::transfer::{CLEANUP_TIMEOUT, Found, Reader, in_time};

const CHUNK: usize = 256 * 1024;
/// A file is first synced after this many bytes, which a link of 1 Mbit/s moves within [`STALL_TIMEOUT`].
const UNSYNCED_BYTES_MIN: usize = 4 << 20;
/// The amount between two syncs doubles while they take less than this, and halves otherwise.
const QUICK_SYNC: Duration = Duration::from_secs(2);

/// One step of an operation on the volume.
async fn step<T>(call: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let done = tokio::time::timeout(STALL_TIMEOUT, call).await;
    done.unwrap_or_else(|_| Err(Stalled.into()))
}

/// The path of a key.
fn locate(root: &Path, key: &str) -> Result<PathBuf, Error> {
    let relative = Path::new(key);
    if key.is_empty() || !relative.components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(Error::Key { key: key.into() });
    }
    Ok(root.join(relative))
}

pub(crate) fn failed(what: &'static str, path: &Path, source: io::Error) -> Error {
    Error::File {
        what,
        path: path.into(),
        source,
    }
}

/// Whether a file is one that [`write`] has not finished for this key.
pub(crate) fn is_partial_of(file: &str, key: &str) -> bool {
    let (file, key) = (Path::new(file), Path::new(key));
    file.extension().is_some_and(|extension| extension == "partial")
        && file.with_extension("").with_extension("") == key.with_extension("")
}

pub async fn write(root: &Path, key: &str, from: fs::File, limit: Duration) -> Result<(), Error> {
    let path = locate(root, key)?;
    let parent = path.parent().unwrap_or(root).to_owned();
    step(fs::create_dir_all(&parent))
        .await
        .map_err(|error| failed("creating directory", &parent, error))?;
    let partial = path.with_extension(format!("{:016x}.partial", rand::random::<u64>()));
    let written = async {
        let mut file = step(create_private(&partial)).await?;
        copy(from, &mut file).await?;
        step(publish(&partial, &path)).await?;
        step(async { fs::File::open(&parent).await?.sync_all().await }).await
    };
    let written = async {
        written.await.map_err(|error: io::Error| match error.kind() {
            io::ErrorKind::AlreadyExists => Error::Exists {
                uri: path.display().to_string(),
            },
            _ => failed("writing", &path, error),
        })
    };
    let result = in_time(limit, path.display().to_string(), written).await;
    tokio::time::timeout(CLEANUP_TIMEOUT, fs::remove_file(&partial))
        .await
        .ok();
    result
}

/// Copies and syncs a file. A sync shows no progress, so none may have so much to write that it looks like a stall.
async fn copy(mut from: fs::File, to: &mut fs::File) -> io::Result<()> {
    let (mut chunk, mut unsynced, mut unsynced_max) = (vec![0; CHUNK], 0, UNSYNCED_BYTES_MIN);
    loop {
        let length = from.read(&mut chunk).await?;
        step(to.write_all(&chunk[..length])).await?;
        unsynced += length;
        if length > 0 && unsynced < unsynced_max {
            continue;
        }
        let started = Instant::now();
        step(to.flush()).await?;
        step(to.sync_all()).await?;
        if length == 0 {
            return Ok(());
        }
        unsynced = 0;
        unsynced_max = if started.elapsed() < QUICK_SYNC {
            unsynced_max * 2
        } else {
            (unsynced_max / 2).max(CHUNK)
        };
    }
}

/// Creates a file that only its owner can read. Fails if it exists.
pub(crate) async fn create_private(path: &Path) -> io::Result<fs::File> {
    fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .await
}

/// Gives a file its final name, unless that exists.
async fn publish(partial: &Path, path: &Path) -> io::Result<()> {
    match fs::hard_link(partial, path).await {
        // Some network file systems have no links. An empty file then reserves the name.
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            create_private(path).await?;
            fs::rename(partial, path).await
        }
        linked => linked,
    }
}

pub async fn read(root: &Path, key: &str) -> Result<Option<Reader>, Error> {
    let path = locate(root, key)?;
    match step(fs::File::open(&path)).await {
        Ok(file) => Ok(Some(Box::pin(BufReader::with_capacity(
            CHUNK,
            Watched::new(file, STALL_TIMEOUT),
        )))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("reading", &path, error)),
    }
}

pub async fn modified(root: &Path, key: &str) -> Result<Option<jiff::Timestamp>, Error> {
    let path = locate(root, key)?;
    let metadata = step(fs::metadata(&path)).await;
    let metadata = metadata.map_err(|error| failed("reading", &path, error))?;
    Ok(metadata.modified().ok().and_then(|time| time.try_into().ok()))
}

pub async fn remove(root: &Path, key: &str) -> Result<(), Error> {
    let path = locate(root, key)?;
    match step(fs::remove_file(&path)).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("removing", &path, error)),
        _ => Ok(()),
    }
}

/// Reads only the directories that can hold keys with the prefix.
pub async fn list(root: &Path, prefix: &str, found: Found<'_>) -> Result<(), Error> {
    let mut pending = vec![match prefix.rsplit_once('/') {
        Some((directory, _)) => locate(root, directory)?,
        None => root.to_owned(),
    }];
    while let Some(dir) = pending.pop() {
        let failed = |error| failed("listing", &dir, error);
        let mut entries = match step(fs::read_dir(&dir)).await {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            // Directories of the file system itself, such as `lost+found`, hold no backups.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && dir != root && is_of_volume(&dir) => {
                continue;
            }
            Err(error) => return Err(failed(error)),
        };

        while let Some(entry) = step(entries.next_entry()).await.map_err(failed)? {
            let path = entry.path();
            let key = path.strip_prefix(root).ok().and_then(Path::to_str);
            let Some(key) = key.filter(|key| key.starts_with(prefix)) else {
                continue;
            };
            match step(entry.file_type()).await {
                Ok(kind) if kind.is_dir() => pending.push(path),
                Ok(_) => found(key.to_owned()),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(failed(error)),
            }
        }
    }
    Ok(())
}

/// Whether a directory belongs to the file system or the file server, as `.snapshot`, `#recycle` and `@eaDir` do.
/// No cluster has such a name.
fn is_of_volume(directory: &Path) -> bool {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with(['.', '#', '@', '$']) || name == "lost+found" || name == "System Volume Information"
}
