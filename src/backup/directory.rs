//! A directory as a store, for the local runtime and for mounted volumes.
//!
//! Invariants: a file is renamed to its final name only once it is complete and durable; it replaces no other file; only its
//! owner can read it; keys never escape the directory.

use std::io;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use tokio::fs;
use tokio::io::{AsyncWriteExt, BufReader};

use super::store::{Error, Reader, in_time};

const CHUNK: usize = 256 * 1024;

/// The path of a key.
fn locate(root: &Path, key: &str) -> Result<PathBuf, Error> {
    let relative = Path::new(key);
    if key.is_empty() || !relative.components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(Error::Key { key: key.into() });
    }
    Ok(root.join(relative))
}

fn failed(what: &'static str, path: &Path, source: io::Error) -> Error {
    Error::File {
        what,
        path: path.into(),
        source,
    }
}

pub async fn write(root: &Path, key: &str, from: fs::File, limit: Duration) -> Result<(), Error> {
    let path = locate(root, key)?;
    let parent = path.parent().unwrap_or(root).to_owned();
    fs::create_dir_all(&parent)
        .await
        .map_err(|error| failed("creating directory", &parent, error))?;
    let partial = path.with_extension(format!("{:016x}.partial", rand::random::<u64>()));
    let written = async {
        let mut file = create_private(&partial).await?;
        tokio::io::copy_buf(&mut BufReader::with_capacity(CHUNK, from), &mut file).await?;
        file.flush().await?;
        file.sync_all().await?;
        publish(&partial, &path).await?;
        fs::File::open(&parent).await?.sync_all().await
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
    fs::remove_file(&partial).await.ok();
    result
}

/// Creates a file that only its owner can read. Fails if it exists.
pub(super) async fn create_private(path: &Path) -> io::Result<fs::File> {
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
    match fs::File::open(&path).await {
        Ok(file) => Ok(Some(Box::pin(BufReader::with_capacity(CHUNK, file)))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("reading", &path, error)),
    }
}

pub async fn remove(root: &Path, key: &str) -> Result<(), Error> {
    let path = locate(root, key)?;
    match fs::remove_file(&path).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("removing", &path, error)),
        _ => Ok(()),
    }
}

pub async fn list(root: &Path, prefix: &str) -> Result<Vec<String>, Error> {
    let mut keys = Vec::new();
    let mut pending = vec![root.to_owned()];
    while let Some(dir) = pending.pop() {
        let mut entries = match fs::read_dir(&dir).await {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(failed("listing", &dir, error)),
        };
        while let Some(entry) = entries
            .next_entry()
            .await
            .map_err(|error| failed("listing", &dir, error))?
        {
            let path = entry.path();
            if entry.file_type().await.is_ok_and(|kind| kind.is_dir()) {
                pending.push(path);
            } else if let Some(key) = path.strip_prefix(root).ok().and_then(Path::to_str)
                && key.starts_with(prefix)
            {
                keys.push(key.to_owned());
            }
        }
    }
    keys.sort();
    Ok(keys)
}
