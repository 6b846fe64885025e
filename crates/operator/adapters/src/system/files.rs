//! Writes files atomically.
//!
//! Invariant: after a crash a file has either its old or its new content, and only the user of this process can read it,
//! because some files contain private keys.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// A file that cannot be read, written or understood.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The operating system refused.
    #[error("cannot {verb} {}: {source}", path.display())]
    Io {
        verb: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The content is not what this program writes.
    #[error("{} is damaged ({why}); it was written by quorate and must not be edited: restore it, or remove it if you accept the loss of its content", path.display())]
    Damaged { path: PathBuf, why: String },
}

/// Wraps an I/O error with what was tried on which path.
pub fn failed(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Io { verb, path, source }
}

/// Makes a directory and its parents, for the owner alone.
pub fn make_directory(path: &Path) -> Result<(), Error> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(failed("make", path))
}

/// Replaces the content of `path` in one step that survives a power cut. Returns whether the content changed.
pub fn write(path: &Path, content: &[u8]) -> Result<bool, Error> {
    write_together(&[(path, content)])
}

/// [`write`] for files that belong together, such as a key and its certificate. All are on disk before the first one is replaced,
/// so neither a slow nor a full disk leaves readers with a mix of old and new.
pub fn write_together(files: &[(&Path, &[u8])]) -> Result<bool, Error> {
    let changed: Vec<_> = files
        .iter()
        .filter(|(path, content)| !fs::read(path).is_ok_and(|old| old == *content))
        .collect();
    let written = (|| {
        for (path, content) in &changed {
            make_directory(parent(path))?;
            create_synced(&temporary(path), content).map_err(failed("write", path))?;
        }
        for (path, _) in &changed {
            fs::rename(temporary(path), path).map_err(failed("write", path))?;
        }
        for (path, _) in &changed {
            let synced = File::open(parent(path)).and_then(|directory| directory.sync_all());
            synced.map_err(failed("write", path))?;
        }
        Ok(!changed.is_empty())
    })();
    if written.is_err() {
        for (path, _) in &changed {
            // Best effort: the error that is reported is the one that matters.
            let _ = fs::remove_file(temporary(path));
        }
    }
    written
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("."))
}

fn temporary(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    parent(path).join(format!(".{name}.{}", std::process::id()))
}

fn create_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Moves a file or directory, and syncs the directory that it moves to.
pub fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    let directory = to.parent().unwrap_or(Path::new("/"));
    fs::rename(from, to)
        .and_then(|()| File::open(directory)?.sync_all())
        .map_err(failed("move into place", to))
}

/// As [`write`], for what is written again every second and may be a moment old after a power cut.
pub fn write_unsynced(path: &Path, content: &[u8]) -> Result<(), Error> {
    let temporary = path.with_extension("tmp");
    fs::write(&temporary, content)
        .and_then(|()| fs::rename(&temporary, path))
        .map_err(failed("write", path))
}

/// [`write`] of a value as JSON that a human can read.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> Result<bool, Error> {
    let mut text = serde_json::to_vec_pretty(value).map_err(|error| Error::Damaged {
        path: path.to_owned(),
        why: error.to_string(),
    })?;
    text.push(b'\n');
    write(path, &text)
}

/// The whole of a file, or nothing when there is none.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    match fs::read(path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(failed("read", path)(error)),
    }
}

/// A value that [`write_json`] wrote, or nothing when there is no file.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Error> {
    let Some(content) = read(path)? else { return Ok(None) };
    serde_json::from_slice(&content)
        .map(Some)
        .map_err(|error| Error::Damaged {
            path: path.to_owned(),
            why: error.to_string(),
        })
}

/// Removes a file or a directory with all that is in it; that there is none is fine.
pub fn remove(path: &Path) -> Result<(), Error> {
    let removed = match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", path)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_written_file_is_private_and_leaves_no_temporary_behind() {
        let dir = tempfile::tempdir().expect("temp dir");
        let path = dir.path().join("deep/er/key.pem");
        assert!(write(&path, b"one").expect("writes"));
        assert!(
            !write(&path, b"one").expect("writes"),
            "same content is not written again"
        );
        assert!(write(&path, b"two").expect("writes"));
        assert_eq!(fs::metadata(&path).expect("meta").permissions().mode() & 0o777, 0o600);
        let names: Vec<_> = fs::read_dir(path.parent().expect("parent")).expect("list").collect();
        assert_eq!(names.len(), 1);
    }

    #[test]
    fn a_key_stays_if_its_certificate_cannot_be_written() {
        let dir = tempfile::tempdir().expect("temp dir");
        let (key, certificate) = (dir.path().join("tls.key"), dir.path().join("tls.crt"));
        write_together(&[(&key, b"old"), (&certificate, b"old")]).expect("writes");
        fs::create_dir(temporary(&certificate)).expect("creates");
        write_together(&[(&key, b"new"), (&certificate, b"new")]).expect_err("a directory is in the way");
        assert_eq!(fs::read(&key).expect("reads"), b"old");
        assert!(!temporary(&key).exists());
    }

    #[test]
    fn a_damaged_file_is_named_and_a_missing_one_is_nothing() {
        let dir = tempfile::tempdir().expect("temp dir");
        let path = dir.path().join("volume.json");
        assert_eq!(read_json::<u32>(&path).expect("reads"), None);
        fs::write(&path, "{").expect("writes");
        assert!(
            read_json::<u32>(&path)
                .expect_err("damaged")
                .to_string()
                .contains("volume.json")
        );
    }
}
